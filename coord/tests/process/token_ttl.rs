//! `auth-token-ttl`, as a flag and in `node.toml`.

use std::time::Duration;

use quorate_coord::pb::etcdserverpb::{AuthenticateRequest, RangeRequest, auth_client::AuthClient};
use tonic::{Code, Request};

use crate::common::{Cluster, quorate_with};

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
    for args in ["user add root", "user grant-role root root", "auth enable"] {
        let args = format!("{args} --endpoints {}", first.endpoint());
        let output = quorate_with("secret\n", &args.split(' ').collect::<Vec<_>>());
        assert!(output.status.success(), "{output:?}");
    }
    let login = AuthenticateRequest { name: "root".into(), password: "secret".into() };
    let token = AuthClient::new(first.channel()).authenticate(login).await.unwrap().into_inner().token;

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
