//! The contract of `propose`: deadlines, cancellation and the size limit.

use std::time::Duration;

use bytes::Bytes;
use quorate::{App, Builder, Error, Node, core::RoleKind};
use serde::{Deserialize, Serialize};
use tokio::{
    task::JoinSet,
    time::{Instant, advance, pause, timeout},
};

use crate::support::{Cell, Counter, Site, leader, stop_all, within};

/// Returns the only running node of a cluster, which knows no leader, and the position of another.
async fn without_quorum<A: App + Default>(
    site: &Site,
    configure: fn(Builder) -> Builder,
) -> (Node<A>, usize) {
    let mut nodes = site.start_each(configure, |_| A::default()).await;
    let leader = leader(&nodes).await;
    let (alone, other) = ((leader + 1) % 3, (leader + 2) % 3);
    stop_all(&[nodes[other].clone(), nodes[leader].clone()]).await;
    within(nodes[alone].raft().until(|now| now.leadership.leader.is_none())).await.unwrap();
    (nodes.swap_remove(alone), other)
}

#[tokio::test]
async fn without_a_leader_each_call_is_unavailable_at_its_own_deadline() {
    let site = Site::new(3);
    let configure = |builder: Builder| builder.propose_timeout(Duration::from_secs(20));
    let (node, _) = without_quorum::<Cell<String>>(&site, configure).await;
    pause();
    let mut calls = JoinSet::new();
    // More calls than there are batches in flight, and some that are too large for a batch.
    for bytes in (0..40).map(|call| if call % 10 == 0 { 2000 } else { 1 }) {
        let node = node.clone();
        calls.spawn(async move {
            let began = Instant::now();
            (node.propose("x".repeat(bytes)).await, began.elapsed())
        });
        advance(Duration::from_millis(300)).await;
    }
    for (result, took) in calls.join_all().await {
        assert!(matches!(&result, Err(Error::Unavailable(why)) if why.contains("no leader")), "{result:?}");
        assert!((20_000..20_100).contains(&took.as_millis()), "{took:?}");
    }
}

#[tokio::test]
async fn a_command_that_was_sent_is_unknown_at_its_deadline() {
    let site = Site::new(3);
    let configure = |builder: Builder| {
        builder.propose_timeout(Duration::from_secs(3)).config(|config| config.check_quorum = false)
    };
    let mut nodes = site.start_each(configure, |_| Counter::default()).await;
    let leader = nodes.remove(leader(&nodes).await);
    leader.propose(1).await.unwrap();

    // The followers vanish. If they announced their stop, the leader would not send the command.
    for node in &nodes {
        node.raft().shutdown().await;
    }
    pause();
    let result = within(leader.propose(1)).await;
    assert!(matches!(&result, Err(Error::Unknown(why)) if why.contains("within 3s")), "{result:?}");
}

#[tokio::test]
async fn a_call_does_not_wait_for_a_slow_shutdown() {
    let site = Site::new(3);
    let configure = |builder: Builder| builder.config(|config| config.check_quorum = false);
    let mut nodes = site.start_each(configure, |_| Counter::default()).await;
    let leader = nodes.remove(leader(&nodes).await);
    for node in &nodes {
        node.raft().shutdown().await;
    }
    pause();

    // The shutdown waits for this command, which cannot be committed.
    assert!(timeout(Duration::from_millis(100), leader.propose(1)).await.is_err());
    let calls = async { (leader.propose(1).await, leader.read(|_| ()).await) };

    tokio::select! {
        biased;
        _ = leader.raft().stopped() => panic!("the calls have waited until the node has stopped"),
        () = leader.raft().shutdown() => unreachable!("the node stops before its shutdown returns"),
        results = calls => {
            assert!(matches!(results, (Err(Error::Stopped(_)), Err(Error::Stopped(_)))), "{results:?}");
        }
    }
}

#[tokio::test]
async fn a_cancelled_command_that_never_left_the_node_is_dropped() {
    let site = Site::new(3);
    let (node, other) = without_quorum::<Counter>(&site, |builder| builder).await;
    // Both commands are in one batch.
    let cancelled = timeout(Duration::from_millis(100), node.propose(100));
    let restart = async {
        cancelled.await.unwrap_err();
        site.start(other).await
    };
    let (kept, _other) = tokio::join!(node.propose(1), restart);
    assert_eq!((kept.unwrap(), node.propose(1).await.unwrap()), (1, 2));
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Discard;

impl App for Discard {
    type Command = Bytes;
    type Reply = usize;

    fn apply(&mut self, command: Bytes) -> usize {
        assert!(command != "panic");
        command.len()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_size_limit_applies_on_the_leader_and_its_followers() {
    // The encoding adds 6 bytes.
    let command = |bytes: usize| Bytes::from(vec![0; bytes - 6]);
    let site = Site::new(2);
    let configure =
        |builder: Builder| builder.max_command_bytes(5 << 20).election_timeout(Duration::from_secs(3));
    for node in &site.start_each(configure, |_| Discard).await {
        assert_eq!(node.propose(command(5 << 20)).await.unwrap(), (5 << 20) - 6);
        let refused = node.propose(command((5 << 20) + 1)).await;
        assert!(
            matches!(&refused, Err(Error::Refused(why)) if why.contains("limit is 5242880")),
            "{refused:?}"
        );
    }
}

#[tokio::test]
async fn log_limit_grows_to_fit_the_largest_command() {
    let dir = tempfile::tempdir().unwrap();
    let builder = quorate::builder(dir.path()).config(|config| config.limits.max_uncommitted_bytes = 1000);
    let node = within(builder.max_command_bytes(3000).start(Discard)).await.unwrap();
    let mut calls = JoinSet::new();
    for bytes in [2996].into_iter().chain([1000; 20]) {
        let node = node.clone();
        calls.spawn(async move { assert_eq!(node.propose(vec![0; bytes].into()).await.unwrap(), bytes) });
    }
    within(calls.join_all()).await;
}

#[tokio::test]
async fn a_stopped_node_is_not_the_leader() {
    for crash in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let builder = quorate::builder(dir.path()).hooks(|hooks| hooks.stops_at_failure = true);
        let node = within(builder.start(Discard)).await.unwrap();
        assert_eq!(node.leader(), Some(node.id()));
        if crash {
            assert!(matches!(node.propose("panic".into()).await, Err(Error::Unknown(_))));
            within(node.stopped()).await;
        } else {
            node.shutdown().await;
        }
        assert_eq!(
            (node.leader(), node.raft().progress().borrow().leadership.role),
            (None, RoleKind::Follower)
        );
        assert!(matches!(node.propose(Bytes::new()).await, Err(Error::Stopped(_))));
    }
}
