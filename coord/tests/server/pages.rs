//! The version and health pages. The expected responses are those of etcd 3.5.16.

use http::StatusCode;
use quorate_coord::server::Cluster;

use crate::support::{Served, Setup, alone, leaderless_node, within};

const OK: StatusCode = StatusCode::OK;

#[tokio::test]
async fn a_healthy_node_reports_its_version_and_health() {
    let served = alone().await;
    within(served.node.leadership().wait_for(|now| now.leader.is_some())).await.unwrap();
    for (path, status, text) in [
        ("/version", OK, r#"{"etcdserver":"3.5.21","etcdcluster":"3.5.0"}"#),
        ("/health", OK, r#"{"health":"true","reason":""}"#),
        ("/health?serializable=true&exclude=NOSPACE", OK, r#"{"health":"true","reason":""}"#),
        ("/livez", OK, "ok\n"),
        ("/readyz", OK, "ok\n"),
        ("/livez?verbose", OK, "[+]serializable_read ok\n[+]disk ok\nok\n"),
        (
            "/readyz?verbose",
            OK,
            "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\nok\n",
        ),
        ("/readyz/linearizable_read", OK, "ok\n"),
        ("/livez/linearizable_read", StatusCode::NOT_FOUND, "404 page not found\n"),
        ("/metrics", StatusCode::NOT_FOUND, "404 page not found\n"),
        ("/", StatusCode::NOT_FOUND, "404 page not found\n"),
    ] {
        assert_eq!(served.get(path).await, (status, text.to_owned()), "{path}");
    }
    let refused = served.http("POST", "/health", "").await;
    assert_eq!(refused.status(), StatusCode::METHOD_NOT_ALLOWED);
    assert_eq!(refused.headers()["allow"], "GET");
    served.stop().await;
}

#[tokio::test]
async fn without_a_leader_a_node_is_alive_but_not_ready() {
    let cluster = Cluster { id: 1, members: vec![], quota_bytes: u64::MAX };
    let served = Served::start(leaderless_node().await, cluster, Setup::default()).await;
    let well = r#"{"health":"true","reason":""}"#;
    let ill = "{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n";
    let failed = "[+]data_corruption ok\n[+]serializable_read ok\n[-]linearizable_read failed: etcdserver: no leader\n\n";
    for (path, status, text) in [
        ("/health", StatusCode::SERVICE_UNAVAILABLE, ill),
        ("/health?serializable=true", OK, well),
        ("/livez", OK, "ok\n"),
        ("/readyz", StatusCode::SERVICE_UNAVAILABLE, failed),
        ("/readyz?exclude=linearizable_read", OK, "ok\n"),
    ] {
        assert_eq!(served.get(path).await, (status, text.to_owned()), "{path}");
    }
    served.stop().await;
}
