//! `auth-token-ttl`, as a flag and in `node.toml`.

use std::time::Duration;

use quorate_coord::pb::etcdserverpb::RangeRequest;
use tonic::{Code, Request};

use crate::{
    common::Cluster,
    program::{ENABLE_AUTH, admin, log_in},
};

#[tokio::test]
async fn an_unused_token_expires_after_the_configured_time() {
    let mut cluster = Cluster::make(3);
    let settings: [(u32, &[&str]); 3] = [(0, &[]), (1, &[]), (3600, &["--auth-token-ttl", "1"])];
    for (node, (ttl, flags)) in cluster.nodes.iter_mut().zip(settings) {
        node.configure(&format!("auth-token-ttl = {ttl}"), "");
        node.start_with(flags);
    }
    cluster.wait_for_leader().await;
    let first = &cluster.nodes[0];
    admin(first, &ENABLE_AUTH);
    let token = log_in(first, "root").await;

    // Polling would extend the token's lifetime. A longer delay does not change the outcome.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let mut codes = Vec::new();
    for node in &cluster.nodes {
        let mut get = Request::new(RangeRequest { key: "a".into(), ..RangeRequest::default() });
        get.metadata_mut().insert("token", token.parse().unwrap());
        codes.push(node.kv().range(get).await.map_or_else(|status| status.code(), |_| Code::Ok));
    }
    assert_eq!(codes, [Code::Ok, Code::Unauthenticated, Code::Unauthenticated]);
}
