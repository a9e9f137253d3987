//! Passwords, hashes, tokens and private keys never appear in logs at any level, responses, errors or
//! metrics.

use std::fs;

use quorate_coord::pb::etcdserverpb::{
    AuthUserGetRequest, AuthenticateRequest, PutRequest, auth_client::AuthClient,
};
use tonic::{Request, metadata::MetadataValue};

use crate::{
    common::{Cluster, SECRET, quorate, quorate_with},
    server::get,
};

const PASSWORD: &str = "correct-horse-battery";
const WRONG: &str = "staple-horse-battery";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_never_contains_the_cluster_secret_or_credentials() {
    check(Cluster::make(3), vec![SECRET.to_owned()]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_never_contains_private_keys_or_credentials() {
    let cluster = Cluster::manual(3);
    let keys = cluster.nodes.iter().map(|node| fs::read_to_string(node.dir.join("node.key")).unwrap());
    let lines = keys.map(|key| key.lines().nth(1).unwrap().to_owned()).collect();
    check(cluster, lines).await;
}

async fn check(mut cluster: Cluster, mut secrets: Vec<String>) {
    for node in &mut cluster.nodes {
        node.says = Some("trace");
        node.start_with(&["--metrics", &format!("127.0.0.1:{}", node.port + 2)]);
    }
    let leader = cluster.wait_for_leader().await;
    // What a follower is asked goes to the leader over the network.
    let follower = cluster.nodes.iter().find(|node| node.id != leader).unwrap();
    let endpoints = ["--endpoints", &follower.endpoint()];

    let mut told = String::new();
    let mut run = |input: &str, args: &[&str]| {
        let output = quorate_with(input, &[args, &endpoints].concat());
        told += &String::from_utf8_lossy(&[output.stdout, output.stderr].concat());
        output.status.success()
    };
    assert!(run(&format!("{PASSWORD}\n"), &["user", "add", "root"]));
    assert!(run("", &["user", "grant-role", "root", "root"]));
    assert!(run("", &["auth", "enable"]));
    let [right, wrong] = [PASSWORD, WRONG].map(|password| format!("root:{password}"));
    assert!(run("", &["put", "a", "1", "--user", &right]));
    assert!(run(&format!("{PASSWORD}\n"), &["user", "passwd", "root", "--user", &right]));
    assert!(!run("", &["get", "a", "--user", &wrong]));
    assert!(!run("", &["get", "a", "--user", &right, "--no-such-flag"]));

    let mut auth = AuthClient::new(follower.channel());
    let login = |password: &str| AuthenticateRequest { name: "root".into(), password: password.into() };
    let token = auth.authenticate(login(PASSWORD)).await.unwrap().into_inner().token;
    told += &format!("{:?}", auth.authenticate(login(WRONG)).await.unwrap_err());
    let mut put = Request::new(PutRequest { key: "b".into(), ..PutRequest::default() });
    put.metadata_mut().insert("token", token.parse().unwrap());
    follower.kv().put(put).await.unwrap();
    // Somebody else's, or one that was changed on its way.
    let bad = format!("{token}x");
    let mut who = Request::new(AuthUserGetRequest { name: "root".into() });
    who.metadata_mut().insert("token", MetadataValue::try_from(&bad).unwrap());
    told += &format!("{:?}", auth.user_get(who).await.unwrap_err());

    secrets.extend([PASSWORD.to_owned(), WRONG.to_owned(), token, "$2b$".into(), "$2a$".into()]);
    let doctor = quorate().args(["doctor", "--user", &right]).args(endpoints).output().unwrap();
    told += &String::from_utf8_lossy(&[doctor.stdout, doctor.stderr].concat());
    for node in &mut cluster.nodes {
        let metrics = get(node.port + 2, "/metrics");
        assert!(metrics.len() > 1000);
        told += &metrics;
        node.stop("TERM");
        let log = node.log_text();
        assert!(log.contains("TRACE") && log.contains("DEBUG"), "little was logged");
        told += &log;
    }
    for secret in secrets {
        let line = told.lines().find(|line| line.contains(&secret));
        assert_eq!(line, None, "{secret}");
    }
}
