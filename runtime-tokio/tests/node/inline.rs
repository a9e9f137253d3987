//! Brief commands and reads run inline on the driver task, and all others on the apply thread.

use std::thread;

use bytes::Bytes;
use quorate_core::{Entry, NodeId, StateMachine};
use quorate_runtime_tokio::{Consistency, Node, ProposeError, StopReason};
use tokio::task::JoinSet;

use super::support::alone;

/// Answers on which thread it is. What begins with "brief" is.
struct Where;

impl StateMachine for Where {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        assert!(!entry.payload.ends_with(b"panic"), "on {}", here());
        here().into()
    }

    fn is_brief(&self, command: &Entry) -> bool {
        command.payload.starts_with(b"brief")
    }
}

fn here() -> String {
    thread::current().name().unwrap_or_default().to_owned()
}

fn is_its_own(thread: &[u8]) -> bool {
    thread.starts_with(b"quorate-1-apply")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_brief_work_runs_inline() {
    let node = Node::builder(NodeId(1)).store(alone()).start(Where).await.unwrap();
    let mut elsewhere = [0; 2];
    for _ in 0..50 {
        let command = node.propose("brief").await.unwrap();
        let read = node.glance(Consistency::Linearizable, |_: &Where| here()).await.unwrap();
        elsewhere[0] += usize::from(!is_its_own(&command));
        elsewhere[1] += usize::from(!is_its_own(read.as_bytes()));

        let command = node.propose("as long as it likes").await.unwrap();
        let read = node.read(|_: &Where| here()).await.unwrap();
        assert!(is_its_own(&command) && is_its_own(read.as_bytes()), "{command:?}, {read}");
    }
    let long = Bytes::from([&b"brief"[..], &[0; 64 << 10]].concat());
    assert!(is_its_own(&node.propose(long).await.unwrap()), "so many bytes take longer");
    // Its thread may not have gone to sleep yet, now and then.
    assert!(elsewhere.iter().all(|count| *count > 0), "{elsewhere:?} of 50");
}

/// So many are proposed at once, again and again, until one of `threads` has done all of them. They are one batch, unless something else wakes the
/// driver in between; then the parts may each be brief.
async fn until_done_by(count: usize, threads: fn(&[u8]) -> bool) {
    let node = Node::builder(NodeId(1)).store(alone()).start(Where).await.unwrap();
    node.propose("brief").await.unwrap();
    let mut done = Vec::new();
    for _ in 0..50 {
        let mut proposers = JoinSet::new();
        for _ in 0..count {
            let node = node.clone();
            proposers.spawn(async move { node.propose("brief").await.unwrap() });
        }
        done = proposers.join_all().await;
        if done.iter().all(|thread| threads(thread)) {
            return;
        }
    }
    panic!("50 batches of {count}, the last one done by {done:?}");
}

#[tokio::test]
async fn batch_above_the_inline_limit_runs_on_the_apply_thread() {
    until_done_by(65, is_its_own).await;
}

#[tokio::test]
async fn current_thread_runtime_has_a_higher_inline_limit() {
    until_done_by(64, |thread| !is_its_own(thread)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn multi_thread_runtime_has_a_lower_inline_limit() {
    tokio::spawn(until_done_by(17, is_its_own)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn panic_in_an_inline_command_stops_the_node() {
    let node = Node::builder(NodeId(1)).store(alone()).start(Where).await.unwrap();
    node.propose("brief").await.unwrap();
    let Err(ProposeError::Unknown { why }) = node.propose("brief panic").await else { panic!("it panicked") };
    assert!(why.contains("its state machine panicked at entry"), "{why}");
    assert!(matches!(node.stopped().await.why, StopReason::Panicked { .. }));
}
