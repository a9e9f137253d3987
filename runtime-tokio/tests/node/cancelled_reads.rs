//! Reads whose callers give up while waiting for an index.

use std::{sync::Arc, time::Duration};

use quorate_core::{Body, Index, NodeId};
use quorate_runtime_tokio::{Consistency, Node, ReadError, StopReason};
use tokio::time::{Instant, timeout};

use crate::{
    pause::Test,
    support::{Cluster, ELECTION, LONG, Words, alone, until, within},
};

const SHORT: Duration = Duration::from_millis(20);

const NEVER: Consistency = Consistency::AtLeast(Index(1_000));

/// Alone, with room for few reads, and with callers that wait so long.
async fn start(patience: Duration) -> Node<Words> {
    let builder = Node::builder(NodeId(1)).request_timeout(patience).shutdown_timeout(LONG);
    let builder = builder.max_pending(4).config(|config| config.max_reads = 4);
    let node = builder.store(alone()).start(Words::default()).await.unwrap();
    // Its first entry is there.
    within(node.until_applied(Index(1))).await.unwrap();
    node
}

/// Nothing of those that were given up is left, here or in the core.
async fn assert_forgotten(node: &Node<Words>) {
    assert_eq!(within(node.status()).await.unwrap().raft.pending, 0);
    assert_eq!(within(node.read(|words| words.words.len())).await, Ok(0));
}

#[tokio::test]
async fn timed_out_reads_free_their_slots() {
    let node = start(ELECTION).await;
    for round in 0..3 {
        let four = || (node.read_with(NEVER, |_| ()), node.read_with(NEVER, |_| ()));
        let ((a, b), (c, d)) = (four(), four());
        let all = within(async { tokio::join!(a, b, c, d) }).await;
        for outcome in <[_; 4]>::from(all) {
            assert!(matches!(outcome, Err(ReadError::NoLeader { .. })), "in round {round}: {outcome:?}");
        }
        assert_forgotten(&node).await;
    }
    within(node.shutdown()).await;
}

/// The follower never reaches the leader's read index, and later reads queue behind that request.
#[tokio::test]
async fn timed_out_reads_on_a_lagging_follower_free_their_slots() {
    let leader = Arc::new(Test::default());
    let builder = Node::builder(NodeId(2)).request_timeout(ELECTION).shutdown_timeout(LONG).max_pending(4);
    let node = leader.lead(builder.election_timeout(LONG)).await;
    leader.say(Body::Heartbeat { commit: Index(0), round: 1, quiesce: false });
    within(node.until_led_by(NodeId(1))).await.unwrap();
    let asked = || {
        let heard = leader.heard.lock().unwrap();
        heard.iter().find_map(|message| match message.body {
            Body::ReadIndex { id } => Some(id),
            _ => None,
        })
    };
    let answer = async {
        let id = until(asked).await;
        leader.say(Body::ReadIndexReply { id, index: Some(Index(1_000)) });
    };
    let (first, ()) = within(async { tokio::join!(node.read(|_| ()), answer) }).await;
    assert!(matches!(first, Err(ReadError::NoLeader { .. })), "{first:?}");
    for consistency in [Consistency::Linearizable, Consistency::Lease] {
        // Whoever answers this has heard of all that was given up before.
        within(node.status()).await.unwrap();
        let read = || node.read_with(consistency, |_| ());
        let all = within(async { tokio::join!(read(), read(), read(), read()) }).await;
        for outcome in <[_; 4]>::from(all) {
            assert!(matches!(outcome, Err(ReadError::NoLeader { .. })), "{consistency:?}: {outcome:?}");
        }
        within(node.status()).await.unwrap();
        assert_eq!(within(node.read_stale(|words| words.words.len())).await, Ok(0));
    }
    let begun = Instant::now();
    node.shutdown().await;
    assert!(begun.elapsed() < LONG / 2, "it took {:?}", begun.elapsed());
}

#[tokio::test]
async fn cancelled_read_frees_its_slot_and_leaves_others_pending() {
    let node = start(LONG).await;
    let other = tokio::spawn({
        let node = node.clone();
        async move { node.read_with(Consistency::AtLeast(Index(3)), |_| ()).await }
    });
    for _ in 0..10 {
        let dropped = timeout(SHORT, node.read_with(Consistency::AtLeast(Index(3)), |_| ())).await;
        assert!(dropped.is_err(), "{dropped:?}");
        assert_eq!(within(node.status()).await.unwrap().raft.pending, 1);
    }
    for word in ["entry 2", "entry 3"] {
        within(node.propose(word)).await.unwrap();
    }
    assert_eq!(within(other).await.unwrap(), Ok(()));
    within(node.shutdown()).await;
}

#[tokio::test]
async fn shutdown_does_not_wait_for_timed_out_reads() {
    let node = start(ELECTION).await;
    let outcome = within(node.read_with(NEVER, |_| ())).await;
    assert!(matches!(outcome, Err(ReadError::NoLeader { .. })), "{outcome:?}");
    let begun = Instant::now();
    node.shutdown().await;
    assert!(begun.elapsed() < LONG / 2, "it took {:?}", begun.elapsed());
}

/// The shutdown timeout counts from the first call.
#[tokio::test]
async fn repeated_shutdown_calls_do_not_extend_the_deadline() {
    let builder = Node::builder(NodeId(1)).request_timeout(2 * LONG).shutdown_timeout(Duration::from_secs(1));
    let node = builder.store(alone()).start(Words::default()).await.unwrap();
    let waiting = tokio::spawn({
        let node = node.clone();
        async move { node.read_with(NEVER, |_| ()).await }
    });
    within(async { while node.status().await.unwrap().raft.pending == 0 {} }).await;
    within(async { while timeout(SHORT, node.shutdown()).await.is_err() {} }).await;
    assert!(matches!(within(waiting).await.unwrap(), Err(ReadError::Stopped(_))));
}

/// The read does not need this leader, since the next one may commit the index.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_waiting_for_an_index_does_not_block_the_handover() {
    let mut cluster = Cluster::start_with(3, |builder| builder.shutdown_timeout(4 * ELECTION)).await;
    let leader = cluster.leader().await;
    let node = cluster.nodes.remove(&leader).unwrap();
    let term = within(node.status()).await.unwrap().raft.term;
    let waiting = tokio::spawn({
        let node = node.clone();
        async move { node.read_with(NEVER, |_| ()).await }
    });
    within(async { while node.status().await.unwrap().raft.pending == 0 {} }).await;
    within(node.shutdown()).await;
    let others = cluster.others(leader);
    let next = cluster.leader_of(&others).await;
    assert!(
        node.leadership().borrow().term > term,
        "node {next} leads with the consent of the one that stopped"
    );
    let stopped = within(waiting).await.unwrap();
    assert!(
        matches!(&stopped, Err(ReadError::Stopped(stopped)) if stopped.why == StopReason::Shutdown),
        "{stopped:?}"
    );
    cluster.shutdown().await;
}
