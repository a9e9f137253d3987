//! Commands continue during incremental log compaction, and compaction keeps up with them.

use std::time::Duration;

use quorate_core::Index;
use quorate_runtime_tokio::{MemoryStore, Node, SnapshotPolicy};

use crate::support::{Words, alone, start_alone_with, within};

/// The log has so many entries, each of which is a piece.
const PIECES: u64 = 2_000;

/// A node that has begun to cut its log, and up to where it is going to.
async fn cutting(store: &MemoryStore) -> (Node<Words>, Index) {
    let policy = SnapshotPolicy { keep_entries: 0, piece_bytes: 1, ..SnapshotPolicy::manual() };
    let node = start_alone_with(store, |builder| builder.snapshots(policy)).await;
    for _ in 0..PIECES {
        node.propose("old").await.unwrap();
    }
    store.set_commit_time(Duration::from_millis(2));
    let up_to = node.snapshot().await.unwrap().index;
    (node, up_to)
}

async fn base(node: &Node<Words>) -> Index {
    node.status().await.unwrap().raft.base.index
}

/// The store is never idle meanwhile, so commands must not be held until it is.
#[tokio::test]
async fn commands_commit_during_compaction() {
    let (node, up_to) = cutting(&alone()).await;
    for _ in 0..10 {
        within(node.propose("new")).await.unwrap();
    }
    let base = base(&node).await;
    assert!(Index(0) < base && base < up_to, "cut up to {base} of {up_to}");
}

#[tokio::test]
async fn compaction_outpaces_log_growth() {
    let (node, up_to) = cutting(&alone()).await;
    // Each is longer than all that is to go.
    for _ in 0..20 {
        within(node.propose(vec![7; 128 << 10])).await.unwrap();
    }
    assert_eq!(base(&node).await, up_to);
}
