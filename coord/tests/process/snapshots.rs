//! A node process that falls behind the compacted log catches up from a snapshot.

use crate::{
    common::{Cluster, Node, has_line, quorate, until},
    lost_state::orders,
    program::json,
};

use std::time::Duration;

use quorate_coord::pb::etcdserverpb::{
    HashKvRequest, PutRequest, RangeRequest, maintenance_client::MaintenanceClient,
};

const LIMIT: Duration = Duration::from_secs(60);

/// Puts these keys through a node; each is acknowledged.
async fn put(node: &Node, keys: std::ops::Range<u32>) {
    let mut kv = node.kv();
    for n in keys {
        let put = PutRequest::new(format!("key-{n:05}"), format!("{n:-<500}"));
        // An election can fail a put, and repeating it changes nothing that the tests compare.
        until("a put is acknowledged", LIMIT, async || {
            matches!(tokio::time::timeout(LIMIT, kv.put(put.clone())).await, Ok(Ok(_)))
        })
        .await;
    }
}

/// How many keys a node has by itself.
async fn count(node: &Node) -> Option<i64> {
    let all = RangeRequest::prefix("key-").count_only().serializable();
    let answer = tokio::time::timeout(Duration::from_secs(2), node.kv().range(all)).await;
    Some(answer.ok()?.ok()?.into_inner().count)
}

async fn hash(node: &Node) -> Option<(u32, i64)> {
    let mut client = MaintenanceClient::new(node.channel());
    let hash = client.hash_kv(HashKvRequest::default()).await.ok()?.into_inner();
    Some((hash.hash, hash.header?.revision))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_behind_the_compacted_log_catches_up_from_a_snapshot() {
    let mut cluster = Cluster::make(3);
    for node in &mut cluster.nodes {
        node.configure("", "[snapshots]\nentries = 200\nkeep-entries = 20\n");
        node.start();
    }
    let leader = usize::try_from(cluster.wait_for_leader().await - 1).unwrap();
    let [away, other] = [(leader + 1) % 3, (leader + 2) % 3];
    put(&cluster.nodes[leader], 0..20).await;
    until("the node has the first keys", LIMIT, async || count(&cluster.nodes[away]).await == Some(20)).await;
    cluster.nodes[away].kill();

    put(&cluster.nodes[leader], 20..500).await;
    for at in [leader, other] {
        cluster.nodes[at].logged(&["snapshot taken"]).await;
    }
    // What it lacks is gone with them.
    cluster.nodes[away].start();
    put(&cluster.nodes[leader], 500..600).await;
    until("the node is back", LIMIT, async || count(&cluster.nodes[away]).await == Some(600)).await;
    let log = cluster.nodes[away].log_text();
    assert!(log.contains("snapshot installed"), "it came by a snapshot");
    until("all have the same", LIMIT, async || {
        let mut all = Vec::new();
        for node in &cluster.nodes {
            all.push(hash(node).await);
        }
        all[0].is_some() && all.iter().all(|hash| *hash == all[0])
    })
    .await;

    // What it has is durable, and it can carry the cluster.
    cluster.nodes[away].kill();
    let found = json(quorate().args(["inspect", "--json"]).arg(cluster.nodes[away].data()).output().unwrap());
    let text = found.to_string();
    assert!(text.contains("\"snapshots\":[{"), "{text}");
    cluster.nodes[away].start();
    cluster.nodes[leader].kill();
    cluster.wait_for_leader().await;
    put(&cluster.nodes[away], 600..620).await;
    assert_eq!(count(&cluster.nodes[away]).await, Some(620));
}

/// Starts a cluster that serves metrics and takes its first snapshots after 40 entries.
async fn start_for_repair(size: u16) -> Cluster {
    crate::metrics::start(size, "[snapshots]\nentries = 40\nkeep-entries = 2\n").await
}

/// Waits for the node's first snapshot and flips a bit in it.
async fn damage_snapshot(node: &Node) {
    node.logged(&["snapshot taken"]).await;
    let files = std::fs::read_dir(node.data()).unwrap().map(|entry| entry.unwrap().path());
    let file = files.filter(|file| file.extension() == Some("snapshot".as_ref())).max().unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(file, bytes).unwrap();
}

/// Checks for the warning, and for the `doctor` finding that is derived from the metric.
fn assert_repair_is_reported(node: &Node, source: &str) {
    let log = node.log_text();
    assert!(has_line(&log, &["WARN", "repaired a damaged snapshot", source]), "{log}");
    let endpoint = node.endpoint();
    let doctor =
        quorate().args(["doctor", "--endpoints", &endpoint, "--metrics", &endpoint]).output().unwrap();
    let text = String::from_utf8_lossy(&doctor.stdout);
    assert!(text.contains("has repaired 1 damaged snapshot") && !text.contains("not replaced"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_repairs_the_snapshot_that_a_follower_needs() {
    for (size, affected) in [(3, 1), (5, 1), (5, 2)] {
        let mut cluster = start_for_repair(size).await;
        let quorum = usize::from(size / 2 + 1);
        cluster.nodes[quorum..].iter_mut().for_each(Node::kill);
        cluster.wait_for_leader().await;
        put(&cluster.nodes[0], 0..50).await;

        // The compaction is durable once a later write is.
        for node in &cluster.nodes[..affected] {
            node.logged(&["snapshot taken"]).await;
        }
        put(&cluster.nodes[0], 50..51).await;

        // A leader's send queue can still hold the compacted entries, and would deliver them to a follower that
        // returns soon. A restart empties it.
        for node in &mut cluster.nodes[..affected] {
            node.kill();
            node.start();
        }
        cluster.wait_for_leader().await;
        for node in &cluster.nodes[..affected] {
            damage_snapshot(node).await;
        }

        // Only nodes with a damaged snapshot can lead now, and they need the lagging nodes for a quorum.
        cluster.nodes[affected..quorum].iter_mut().for_each(Node::kill);
        cluster.nodes[quorum..].iter_mut().for_each(Node::start);
        for node in &cluster.nodes[quorum..] {
            until("the follower catches up", LIMIT, async || count(node).await == Some(51)).await;
            node.logged(&["snapshot installed"]).await;
        }
        put(&cluster.nodes[0], 51..52).await;

        cluster.nodes[affected..quorum].iter_mut().for_each(Node::start);
        cluster.wait_for_leader().await;
        let repaired =
            cluster.nodes.iter().find(|node| node.log_text().contains("repaired a damaged snapshot"));
        assert_repair_is_reported(repaired.expect("a repair is logged"), "memory");
    }
}

/// Damages the snapshots of the first `affected` nodes, and restarts all nodes in `order`.
async fn restart_with_damage(affected: usize, order: &[u64]) {
    let mut cluster = start_for_repair(u16::try_from(order.len()).unwrap()).await;
    put(&cluster.nodes[0], 0..50).await;
    for node in &cluster.nodes[..affected] {
        damage_snapshot(node).await;
    }
    // The compaction is durable once a later write is.
    put(&cluster.nodes[0], 50..51).await;
    for node in &cluster.nodes {
        until("the write is applied", LIMIT, async || count(node).await == Some(51)).await;
    }
    cluster.nodes.iter_mut().for_each(Node::kill);
    for id in order {
        let node = cluster.node(*id);
        node.start();
        until("the node serves or fetches", LIMIT, async || {
            assert!(node.runs());
            let log = node.log_text();
            log.contains("fetching one from a peer") || log.matches("serving clients").count() == 2
        })
        .await;
        if *id <= affected as u64 && *id == order[0] {
            // A node that waits for a peer still shuts down cleanly.
            node.stop("TERM");
            node.start();
        }
    }
    cluster.wait_for_leader().await;
    put(&cluster.nodes[0], 51..52).await;
    for node in &cluster.nodes {
        until("no write is lost", LIMIT, async || count(node).await == Some(52)).await;
        assert_eq!(hash(node).await.unwrap(), hash(&cluster.nodes[0]).await.unwrap());
    }
    assert_repair_is_reported(&cluster.nodes[0], "peer");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_restart_with_damaged_snapshots() {
    for order in orders(&[&[2, 3], &[1]]) {
        restart_with_damage(1, &order).await;
    }
    for order in orders(&[&[1, 2], &[3]]) {
        restart_with_damage(2, &order).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_nodes_restart_with_damaged_snapshots() {
    for order in orders(&[&[1], &[2, 3, 4, 5]]) {
        restart_with_damage(1, &order).await;
    }
    for order in orders(&[&[3, 4, 5], &[1, 2]]) {
        restart_with_damage(2, &order).await;
    }
}
