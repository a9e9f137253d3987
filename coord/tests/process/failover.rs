//! Which node leads after a crash, and with `--priority`.

use std::time::Duration;

use quorate_coord::pb::etcdserverpb::PutRequest;

use crate::common::{Cluster, until};

const LIMIT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_is_replaced_without_an_election_timeout() {
    let mut cluster =
        Cluster::make(3).run(&["--election-timeout", "10m", "--heartbeat-interval", "200"]).await;
    for _ in 0..3 {
        let leader = cluster.wait_for_leader().await;
        let mut follower = cluster.node(leader % 3 + 1).kv();
        let put = PutRequest { key: "key".into(), ..PutRequest::default() };
        follower.put(put.clone()).await.unwrap();
        cluster.node(leader).kill();
        until("a write succeeds", LIMIT, async || follower.put(put.clone()).await.is_ok()).await;
        cluster.node(leader).start_with(&["--election-timeout", "10m", "--heartbeat-interval", "200"]);
        let mut restarted = cluster.node(leader).kv();
        until("it has caught up", LIMIT, async || restarted.put(put.clone()).await.is_ok()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_priority_takes_over() {
    let mut cluster = Cluster::start(3).await;
    let preferred = cluster.wait_for_leader().await % 3 + 1;
    cluster.node(preferred).stop("TERM");
    cluster.node(preferred).start_with(&["--priority", "1"]);
    until("it leads", LIMIT, async || cluster.leader().await == Some(preferred)).await;
}
