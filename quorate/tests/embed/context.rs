//! Time, random numbers and timers. The simulator's `timers` workload adds faults and wrong clocks.

use std::time::{Duration, SystemTime};

use quorate::{
    Error, ProblemKind,
    service::{Context, Service},
    testing::Cluster,
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    diary::{Command, Diary, later, note, notes, numbers},
    support::{Counter, has_problem, open, until},
};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn all_replicas_get_the_same_time_and_random_numbers() {
    let (wall, began) = (SystemTime::now(), Instant::now());
    let mut cluster = Cluster::start(Diary::default).await.unwrap();
    let mut expected = Vec::new();
    for position in 0..3 {
        note(cluster.node(position), 0).await;
        expected.push(wall + began.elapsed());
        // The time passes also while the cluster is idle or down.
        sleep(100 * SECOND).await;
        if position == 1 {
            for position in 0..3 {
                cluster.stop(position).await;
            }
            sleep(1000 * SECOND).await;
            cluster.restart(0..3).await.unwrap();
        }
    }
    let written = notes(cluster.node(0)).await;
    assert_eq!(
        [notes(cluster.node(1)).await, notes(cluster.node(2)).await],
        [written.clone(), written.clone()]
    );
    for (note, expected) in written.iter().zip(expected) {
        assert!((expected - SECOND..expected + SECOND).contains(&note.time), "{note:?} at {expected:?}");
    }
    assert!(written.is_sorted_by(|a, b| a.index < b.index && a.random != b.random));

    let other = Cluster::start(Diary::default).await.unwrap();
    note(other.node(0), 0).await;
    assert_ne!(notes(other.node(0)).await[0].random, written[0].random);
}

#[tokio::test(start_paused = true)]
async fn timer_fires_once_on_time_across_failovers_and_restarts() {
    let mut cluster = Cluster::start(Diary::default).await.unwrap();
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let began = Instant::now();
    later(cluster.node(follower), 100, 1).await;
    let cancelled = later(cluster.node(follower), 50, 2).await;

    // The new leader counts the time since the last entry.
    sleep(9 * SECOND).await;
    cluster.partition([leader]);
    cluster.leader().await;
    cluster.heal();
    for position in 0..3 {
        notes(cluster.node(position)).await;
        cluster.node(position).raft().snapshot().await.unwrap();
    }
    // So does a leader that shuts down.
    sleep(8 * SECOND).await;
    let leader = cluster.leader().await;
    cluster.restart([leader, (leader + 1) % 3, (leader + 2) % 3]).await.unwrap();

    let node = cluster.node(follower);
    assert_eq!(node.propose(Command::Cancel(cancelled)).await.unwrap(), Some(cancelled));
    assert_eq!(node.propose(Command::Cancel(cancelled)).await.unwrap(), None);
    assert_eq!(timeout(200 * SECOND, node.subscribe().next()).await, Ok(Some(Ok(1))));
    assert!((100 * SECOND..104 * SECOND).contains(&began.elapsed()), "{:?}", began.elapsed());
    cluster.restart(0..3).await.unwrap();
    sleep(200 * SECOND).await;
    assert_eq!(numbers(cluster.node(0)).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn time_without_a_quorum_counts_if_the_leader_kept_running() {
    let cluster = Cluster::start_with(2, |builder, _| builder.start(Diary::default())).await.unwrap();
    let node = cluster.node(cluster.leader().await);
    later(node, 100, 1).await;
    // This command stays in the leader's log, so only that node can be elected again.
    cluster.partition([0]);
    node.propose(Command::Note(2)).await.unwrap_err();
    sleep(100 * SECOND).await;
    cluster.heal();
    sleep(5 * SECOND).await;
    assert_eq!(numbers(node).await, [2, 1]);
}

#[tokio::test(start_paused = true)]
async fn clock_ticks_every_ten_seconds_only_while_timers_are_pending() {
    let cluster = Cluster::start(Diary::default).await.unwrap();
    let node = cluster.node(cluster.leader().await);
    let entries_within = async |seconds: u32| {
        // The replicas compare their states once more after a command.
        sleep(15 * SECOND).await;
        let before = node.raft().progress().borrow().last;
        sleep(seconds * SECOND).await;
        node.raft().progress().borrow().last.0 - before.0
    };
    // The ticks meet the periodic comparison of the states in each of its phases.
    for _ in 0..10 {
        let timer = later(node, 3600, 1).await;
        assert_eq!(entries_within(30).await, 3);
        node.propose(Command::Cancel(timer)).await.unwrap();
        sleep(6 * SECOND).await;
    }
    assert_eq!(entries_within(100).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_of_timers_fires_in_order_and_in_bounded_entries() {
    let cluster = Cluster::start_with(1, |builder, _| builder.start(Diary::default())).await.unwrap();
    let node = cluster.node(0);
    node.propose(Command::Later(2 * SECOND, 1..2500)).await.unwrap();
    later(node, 1, 0).await;
    later(node, u64::MAX, 9999).await;
    sleep(3 * SECOND).await;
    assert_eq!(numbers(node).await, Vec::from_iter(0..2500));
    let written = notes(node).await;
    let per_entry: Vec<usize> = written.chunk_by(|a, b| a.index == b.index).map(<[_]>::len).collect();
    assert_eq!(per_entry, [1, 1000, 1000, 499]);
}

#[tokio::test(start_paused = true)]
async fn unencodable_timer_fails_its_proposer_or_is_reported() {
    let cluster = Cluster::start(Diary::default).await.unwrap();
    let error = cluster.node(0).propose(Command::ScheduleUnencodable(0)).await.unwrap_err();
    assert!(
        matches!(&error, Error::Reply(why) if why.contains("a scheduled command was dropped")),
        "{error}"
    );
    note(cluster.node(1), 1).await;
    assert_eq!(numbers(cluster.node(2)).await, [1]);

    cluster.node(0).propose(Command::ScheduleUnencodable(1)).await.unwrap();
    sleep(3 * SECOND).await;
    assert!(has_problem(cluster.node(1), ProblemKind::Application).await);
    note(cluster.node(1), 2).await;
}

/// The second release of [`Counter`], which starts a timer when it is migrated.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Bonus(u64);

impl Service for Bonus {
    type Command = u64;
    type Reply = u64;
    type Event = ();
    const VERSION: u32 = 2;

    fn migrate(&mut self, _: u32, cx: &mut Context<Self>) {
        cx.schedule(Duration::from_millis(300), 100);
    }

    fn apply(&mut self, amount: u64, cx: &mut Context<Self>) -> u64 {
        self.0 += amount * u64::from(cx.version());
        self.0
    }
}

#[tokio::test]
async fn an_app_becomes_a_service_whose_migration_sets_a_timer() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir, Counter::default()).await.unwrap();
    node.propose(5).await.unwrap();
    node.shutdown().await;
    for is_replay in [false, true] {
        let began = Instant::now();
        let node = open(&dir, Bonus::default()).await.unwrap();
        until(async || node.read(|bonus| bonus.0).await.unwrap() == 205).await;
        assert!(is_replay || began.elapsed() >= Duration::from_millis(300));
        node.raft().snapshot().await.unwrap();
        node.shutdown().await;
    }
    assert_eq!(Bonus(0).apply(1, &mut Context::default()), 2);
}
