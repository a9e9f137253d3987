//! Which node leads after a crash, and with `--priority`.

use std::time::Duration;

use quorate_coord::pb::etcdserverpb::PutRequest;

use crate::common::{Cluster, until};

const LIMIT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_is_replaced_without_an_election_timeout() {
    let mut cluster = Cluster::start(3).await;
    // The first election may need a timeout, so the nodes get the long one afterwards.
    for id in 1..=3 {
        cluster.node(id).stop("TERM");
        restart_with_a_long_timeout(&mut cluster, id).await;
    }
    for _ in 0..3 {
        let leader = cluster.wait_for_leader().await;
        cluster.node(leader).kill();
        write_through(&mut cluster, leader % 3 + 1).await;
        restart_with_a_long_timeout(&mut cluster, leader).await;
    }
}

async fn restart_with_a_long_timeout(cluster: &mut Cluster, id: u64) {
    cluster.node(id).start_with(&["--election-timeout", "10m", "--heartbeat-interval", "200"]);
    write_through(cluster, id).await;
}

async fn write_through(cluster: &mut Cluster, id: u64) {
    let mut kv = cluster.node(id).kv();
    let put = PutRequest { key: "key".into(), ..PutRequest::default() };
    until("a write succeeds", LIMIT, async || kv.put(put.clone()).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_priority_takes_over() {
    let mut cluster = Cluster::start(3).await;
    let preferred = cluster.wait_for_leader().await % 3 + 1;
    cluster.node(preferred).stop("TERM");
    cluster.node(preferred).start_with(&["--priority", "1"]);
    until("it leads", LIMIT, async || cluster.leader().await == Some(preferred)).await;
}
