//! Deferred cleanup runs between commands and when the node is idle.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use quorate_core::{Entry, NodeId, StateMachine};
use quorate_runtime_tokio::{
    Node, StopReason,
    sessions::{Limits, Sessions},
};

use crate::support::{alone, until, within};

/// It panics when so many are left.
const UNLUCKY: u64 = 1 << 40;

/// A command says how many chores there are from now on. They can be seen without a read, which would wake it.
#[derive(Clone, Default)]
struct Chores(Arc<AtomicU64>);

impl StateMachine for Chores {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.0.store(str::from_utf8(&entry.payload).unwrap().parse().unwrap(), Relaxed);
        Bytes::new()
    }

    fn is_brief(&self, _: &Entry) -> bool {
        true
    }

    fn is_tidy(&self) -> bool {
        self.0.load(Relaxed) == 0
    }

    fn tidy(&mut self) {
        assert!(!matches!(self.0.fetch_sub(1, Relaxed), 0 | UNLUCKY), "no such chore");
    }
}

async fn start<S: StateMachine>(machine: S) -> Node<S> {
    Node::builder(NodeId(1)).store(alone()).start(machine).await.unwrap()
}

#[tokio::test]
async fn cleanup_completes_on_an_idle_node() {
    let chores = Chores::default();
    let node = start(chores.clone()).await;
    for _ in 0..2 {
        node.propose("1000").await.unwrap();
        until(|| chores.is_tidy().then_some(())).await;
    }
}

#[tokio::test]
async fn cleanup_runs_through_sessions() {
    let chores = Chores(Arc::new(1_000.into()));
    let _node = start(Sessions::new(chores.clone(), Limits::default()).unwrap()).await;
    until(|| chores.is_tidy().then_some(())).await;
}

#[tokio::test]
async fn cleanup_does_not_block_commands_reads_or_shutdown() {
    let node = start(Chores::default()).await;
    for chores in [0, u64::MAX].repeat(50) {
        within(node.propose(chores.to_string())).await.unwrap();
        assert_eq!(within(node.read(Chores::is_tidy)).await, Ok(chores == 0));
    }
    within(node.shutdown()).await;
}

#[tokio::test]
async fn panic_in_cleanup_stops_the_node() {
    let node = start(Chores::default()).await;
    node.propose(UNLUCKY.to_string()).await.unwrap();
    assert!(matches!(within(node.stopped()).await.why, StopReason::Panicked { .. }));
}
