//! The console's HTTP endpoints. `.ci/console` tests its pages in a browser.

use std::{fs, path::Path, time::Duration};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Empty};
use hyper_util::rt::TokioIo;
use quorate_coord::pb::etcdserverpb::{LeaseGrantRequest, PutRequest, lease_client::LeaseClient};
use serde_json::{Value, json};
use tokio::net::TcpStream;

use crate::{
    common::{Cluster, until},
    program::{ENABLE_AUTH, admin, log_in},
};

const DEADLINE: Duration = Duration::from_secs(60);

async fn request(port: u16, method: &str, path: &str, token: Option<&str>) -> Response<Bytes> {
    let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let mut request = Request::builder().method(method).uri(path).header("host", "localhost");
    if let Some(token) = token {
        request = request.header("authorization", token);
    }
    let response = sender.send_request(request.body(Empty::<Bytes>::new()).unwrap()).await.unwrap();
    let (head, body) = response.into_parts();
    Response::from_parts(head, body.collect().await.unwrap().to_bytes())
}

async fn api(port: u16, name: &str, token: Option<&str>) -> Value {
    serde_json::from_slice(request(port, "GET", &format!("/ui/api/{name}"), token).await.body()).unwrap()
}

/// Waits until the node at `port` describes the members as `wanted`, in the order of their ids.
async fn await_members(port: u16, token: Option<&str>, wanted: [&str; 3]) {
    let state = |member: &Value| match (member["lag"].as_u64(), member["error"].is_string()) {
        (Some(0), _) => "current",
        (Some(_), _) => "behind",
        (None, true) => "down",
        (None, false) => "unknown",
    };
    until(&format!("the members are {wanted:?}"), DEADLINE, async || {
        api(port, "members", token).await.as_array().is_some_and(|all| all.iter().map(state).eq(wanted))
    })
    .await;
}

/// Waits until the node at `port` reports a finding whose text contains `what`.
async fn await_finding(port: u16, token: Option<&str>, level: &str, what: &str) {
    let matches = |it: &Value| it["level"] == level && it["what"].as_str().unwrap().contains(what);
    until(what, DEADLINE, async || {
        api(port, "findings", token).await.as_array().is_some_and(|all| all.iter().any(matches))
    })
    .await;
}

#[tokio::test]
async fn every_file_is_served_under_a_strict_policy() {
    let cluster = Cluster::start(1).await;
    let port = cluster.nodes[0].port;
    let assets = Path::new(env!("CARGO_MANIFEST_DIR")).join("server/src/http/console/assets");
    for directory in ["", "pages/"] {
        for entry in fs::read_dir(assets.join(directory)).unwrap() {
            let path = entry.unwrap().path();
            let content_type = match path.extension().and_then(|it| it.to_str()) {
                Some("html") => "text/html; charset=utf-8",
                Some("css") => "text/css; charset=utf-8",
                Some("js") => "text/javascript; charset=utf-8",
                Some("svg") => "image/svg+xml",
                _ => continue,
            };
            let url = format!("/ui/{directory}{}", path.file_name().unwrap().display());
            let response = request(port, "GET", &url, None).await;
            assert_eq!(response.headers()["content-type"], content_type, "{url}");
            assert!(*response.body() == fs::read(&path).unwrap(), "{url}");
        }
    }
    for (method, path, status) in [
        ("GET", "/ui", 200),
        ("GET", "/ui/?x", 200),
        ("GET", "/ui/none.js", 404),
        ("GET", "/ui/../mod.rs", 404),
        ("POST", "/ui/api/status", 405),
    ] {
        let response = request(port, method, path, None).await;
        assert_eq!(response.status(), status, "{path}");
        assert_eq!(response.headers()["x-content-type-options"], "nosniff");
        assert_eq!(response.headers()["cache-control"], "no-store");
        let policy = response.headers()["content-security-policy"].to_str().unwrap();
        for directive in [
            "default-src 'none';",
            "script-src 'self';",
            "frame-ancestors 'none';",
            "require-trusted-types-for 'script';",
        ] {
            assert!(policy.contains(directive), "{path}: {policy}");
        }
    }
}

#[tokio::test]
async fn the_api_needs_a_login_and_does_not_forward_it() {
    let cluster = Cluster::manual(3).run(&["--election-timeout", "3s"]).await;
    for node in &cluster.nodes {
        await_members(node.port, None, ["current"; 3]).await;
    }
    let first = &cluster.nodes[0];
    admin(first, &ENABLE_AUTH);
    let token = log_in(first, "root").await;
    for name in ["status", "traffic", "members", "findings", "leases", "locks"] {
        assert_eq!(api(first.port, name, None).await["message"], "etcdserver: user name is empty", "{name}");
        assert_eq!(api(first.port, name, Some("x")).await["message"], "etcdserver: invalid auth token");
    }
    let token = Some(token.as_str());
    let status = api(first.port, "status", token).await;
    assert_eq!((&status["user"], &status["member"]), (&json!("root"), &json!("1")));
    assert_eq!(status["keys"]["quota"], 2_u64 << 30);
    assert_eq!(status["certificates"][0]["name"], "peer certificate");
    // These nodes record no metrics.
    let traffic = api(first.port, "traffic", token).await;
    assert!(traffic["commit"].as_u64() > Some(0) && traffic["buckets"].is_null(), "{traffic}");

    until("a follower knows only its own progress", DEADLINE, async || {
        let status = api(first.port, "status", token).await;
        let Some(leader) = status["leader"].as_str() else { return false };
        let follower = &cluster.nodes[leader.parse::<usize>().unwrap() % 3];
        let members = api(follower.port, "members", token).await;
        let known = members.as_array().into_iter().flatten().filter(|member| member["lag"].is_u64());
        let findings = api(follower.port, "findings", token).await.to_string();
        known.count() == 1 && findings.contains("they were not checked")
    })
    .await;
}

#[tokio::test]
async fn leader_and_follower_report_a_stopped_member() {
    let mut cluster = Cluster::start(3).await;
    await_members(cluster.nodes[2].port, None, ["current"; 3]).await;
    cluster.node(3).kill();
    let [one, two] = [0, 1].map(|index| {
        let port = cluster.nodes[index].port;
        async move {
            await_members(port, None, ["current", "current", "down"]).await;
            await_finding(port, None, "problem", "member 3").await;
        }
    });
    tokio::join!(one, two);
}

#[tokio::test]
async fn leases_and_locks_show_only_what_the_user_may_read() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    for id in [1, 2, 3, i64::MAX] {
        LeaseClient::new(node.channel()).lease_grant(LeaseGrantRequest { id, ttl: 3600 }).await.unwrap();
    }
    let keys = [
        ("app/job/7fffffffffffffff", i64::MAX),
        ("app/job/1", 1),
        ("app/plain", 1),
        ("app/2a", 2),
        ("db/2", 2),
    ];
    for (key, lease) in keys {
        node.kv().put(PutRequest { key: key.into(), lease, ..PutRequest::default() }).await.unwrap();
    }
    admin(
        node,
        &[
            "user add ann",
            "role add app",
            "role grant-permission app read app/ --prefix",
            "user grant-role ann app",
        ],
    );
    admin(node, &ENABLE_AUTH);
    let column = |list: &Value, field: &str| -> Value {
        list.as_array().unwrap().iter().map(|item| item[field].clone()).collect()
    };
    // The names of locks are in base64: `app/job` and `db`.
    let max = i64::MAX.to_string();
    for (user, leases, locks) in [
        ("root", json!(["1", "2", "3", max]), json!(["YXBwL2pvYg==", "ZGI="])),
        ("ann", json!(["1", max]), json!(["YXBwL2pvYg=="])),
    ] {
        let token = log_in(node, user).await;
        // A position beyond the end selects the last page.
        assert_eq!(column(&api(node.port, "leases?skip=900", Some(&token)).await["items"], "id"), leases);
        let found = api(node.port, "locks", Some(&token)).await;
        assert_eq!(column(&found["items"], "name"), locks);
        assert_eq!(column(&found["items"][0]["contenders"], "lease"), json!([max, "1"]));
        assert_eq!(request(node.port, "GET", "/ui/api/locks?skip=-1", Some(&token)).await.status(), 400);
    }
}
