//! What the layer above needs to keep a doubtful state to itself, and to replace it.

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use quorate_core::{Index, NodeId, Snapshot, SnapshotInfo, SnapshotWriter as _, Snapshots as _, Store as _};
use quorate_runtime_tokio::{BoxFuture, Node, SnapshotGuard, SnapshotPolicy};
use tokio::time::sleep;

use crate::support::{Cluster, GROUP, Words, spawn_propose, until_status, within};

#[derive(Default)]
struct Guard {
    is_in_doubt: AtomicBool,
    obsolete: AtomicU64,
}

impl SnapshotGuard for Guard {
    fn approve(&self, _: Index, _: bool) -> BoxFuture<Result<(), String>> {
        Box::pin(ready(if self.is_in_doubt() { Err("it is in doubt".into()) } else { Ok(()) }))
    }

    fn is_in_doubt(&self) -> bool {
        self.is_in_doubt.load(SeqCst)
    }

    fn obsolete_through(&self) -> Index {
        Index(self.obsolete.load(SeqCst))
    }
}

fn attach(node: &Node<Words>, is_in_doubt: bool) -> Arc<Guard> {
    let guard = Arc::new(Guard { is_in_doubt: is_in_doubt.into(), ..Guard::default() });
    node.guard_snapshots(guard.clone());
    guard
}

async fn write(node: &Node<Words>, count: u32) {
    for word in 0..count {
        within(node.propose(word.to_string())).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_state_in_doubt_becomes_no_snapshot() {
    let policy = SnapshotPolicy { entries: 5, size_percent: 0, ..SnapshotPolicy::default() };
    let cluster = Cluster::in_virtual_time(1).started(|builder| builder.snapshots(policy.clone())).await;
    let node = cluster.node(NodeId(1));
    let guard = attach(node, true);

    write(node, 20).await;
    sleep(Duration::from_secs(60)).await;
    assert!(node.snapshot().await.unwrap_err().to_string().contains("it is in doubt"));
    assert_eq!(node.status().await.unwrap().raft.snapshot.index, Index(0));

    guard.is_in_doubt.store(false, SeqCst);
    write(node, 1).await;
    until_status(node, |status| status.raft.snapshot.index > Index(20)).await;
}

#[tokio::test(start_paused = true)]
async fn obsolete_entries_leave_the_log() {
    let cluster = Cluster::in_virtual_time(1).started(|builder| builder).await;
    let node = cluster.node(NodeId(1));
    let guard = attach(node, false);

    write(node, 3).await;
    let obsolete = node.progress().borrow().applied;
    guard.obsolete.store(obsolete.0, SeqCst);
    write(node, 1).await;
    until_status(node, |status| status.raft.base.index >= obsolete).await;
}

#[tokio::test(start_paused = true)]
async fn a_state_is_replaced_by_an_older_snapshot_and_the_log_after_it() {
    let mut cluster = Cluster::in_virtual_time(3).started(|builder| builder).await;
    let source = cluster.leader().await;
    let node = cluster.node(cluster.others(source)[0]).clone();
    attach(&node, true);

    write(&node, 10).await;
    let snapshot = cluster.node(source).snapshot().await.unwrap();
    write(&node, 7).await;
    let applied_before = node.read(|words| words.applied).await.unwrap();

    let meanwhile = spawn_propose(&node, "meanwhile");
    within(node.replace_state(vec![source], snapshot.index)).await.unwrap();
    meanwhile.await.unwrap().unwrap();

    assert_eq!(cluster.converged().await.len(), 18);
    assert!(node.read(|words| words.applied).await.unwrap() > applied_before + 7);

    node.shutdown().await;
    cluster.start_node(node.id(), |builder| builder).await;
    assert_eq!(cluster.node(node.id()).status().await.unwrap().raft.snapshot, snapshot);
    assert_eq!(cluster.converged().await.len(), 18);
}

#[tokio::test(start_paused = true)]
async fn a_marker_that_overtakes_a_fetched_snapshot_is_not_restored() {
    let cluster = Cluster::in_virtual_time(3).started(|builder| builder).await;
    let source = cluster.leader().await;
    let node = cluster.node(cluster.others(source)[0]);

    write(node, 3).await;
    let snapshot = cluster.node(source).snapshot().await.unwrap();
    write(node, 3).await;
    cluster.converged().await;

    // The store has the marker, and the driver has yet to hear of it.
    let status = node.status().await.unwrap().raft;
    let at = Snapshot { last: status.last, membership: status.membership };
    let mut marker = cluster.stores[&node.id()].snapshots().take(GROUP, &at).unwrap();
    marker.write(SnapshotInfo::MARKER).unwrap();
    marker.publish().unwrap();

    let error = within(node.replace_state(vec![source], snapshot.index)).await.unwrap_err();
    assert!(error.contains("has been replaced"), "{error}");
    assert_eq!(cluster.converged().await.len(), 6);
}

#[tokio::test(start_paused = true)]
async fn a_source_in_doubt_provides_no_state() {
    let cluster = Cluster::in_virtual_time(3).started(|builder| builder).await;
    let (node, source) = (cluster.node(NodeId(1)), cluster.node(NodeId(2)));
    attach(node, true);
    attach(source, true);

    write(node, 3).await;
    let error = within(node.replace_state(vec![source.id()], Index(1))).await.unwrap_err();
    assert!(error.contains("it is in doubt"), "{error}");
    assert_eq!(cluster.converged().await.len(), 3);
}
