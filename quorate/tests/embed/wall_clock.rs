//! A command gets a confirmed time or waits, and a time that wrong clocks have moved ahead can be reset.

use std::{
    fs,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use quorate::{Error, Node, ProblemKind, testing::Cluster};
use tokio::time::{Instant, sleep};

use crate::diary::{Command, Diary, later, note, notes, numbers};

const SECOND: Duration = Duration::from_secs(1);
const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// Returns a correct clock that follows the paused one.
fn true_time() -> impl Fn() -> SystemTime {
    let wall = SystemTime::now();
    let began = Instant::now();
    move || wall + began.elapsed()
}

async fn assert_time(node: &Node<Diary>, expected: impl Fn() -> SystemTime) {
    note(node, 0).await;
    let found = notes(node).await.pop().unwrap().time;
    let expected = expected();
    assert!((expected - 5 * SECOND..expected + 5 * SECOND).contains(&found), "{found:?} is not {expected:?}");
}

#[tokio::test(start_paused = true)]
async fn commands_and_timers_wait_while_the_only_two_clocks_disagree() {
    let now = true_time();
    let mut cluster = Cluster::start(Diary::default).await.unwrap();
    later(cluster.node(0), 20, 1).await;
    for position in 0..3 {
        cluster.stop(position).await;
    }
    sleep(1000 * SECOND).await;
    cluster.set_clock(1, UNIX_EPOCH);
    cluster.restart(0..2).await.unwrap();

    for node in [cluster.node(0), cluster.node(1)] {
        let error = node.propose(Command::Note(2)).await.unwrap_err();
        assert!(matches!(&error, Error::Unavailable(why) if why.contains("differ by")), "{error}");
        assert!(node.status().await.problem.unwrap().contains("Correct the wrong one"));
        assert!(numbers(node).await.is_empty());
    }

    cluster.restart([2]).await.unwrap();
    assert_time(cluster.node(1), &now).await;
    assert_eq!(numbers(cluster.node(1)).await, [1, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_running_cluster_survives_a_dead_node_and_a_wrong_clock() {
    let now = true_time();
    let mut cluster = Cluster::start(Diary::default).await.unwrap();
    cluster.stop(2).await;

    for wrong in [UNIX_EPOCH, now() + YEAR] {
        cluster.set_clock(1, wrong);
        for position in 0..2 {
            assert_time(cluster.node(position), &now).await;
            sleep(100 * SECOND).await;
            cluster.restart([position]).await.unwrap();
            assert_time(cluster.node(position), &now).await;
        }
        let problems = cluster.node(0).status().await.problems;
        assert!(problems.iter().all(|problem| problem.kind == ProblemKind::Quorum), "{problems:?}");
        assert!(cluster.node(1).status().await.problem.unwrap().contains("clock differs"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_sole_member_that_lists_absent_peers_counts_its_downtime() {
    let now = true_time();
    let mut cluster = Cluster::start_with(2, |builder, _| builder.start(Diary::default())).await.unwrap();
    cluster.node(0).remove_member(cluster.node(1).id()).await.unwrap();
    cluster.stop(1).await;
    cluster.stop(0).await;

    sleep(1000 * SECOND).await;
    cluster.restart([0]).await.unwrap();
    assert_time(cluster.node(0), &now).await;

    // Its own word is no second clock for a node that joins and disagrees.
    fs::remove_dir_all(cluster.dir(1)).unwrap();
    cluster.set_clock(1, now() + YEAR);
    cluster.restart([1]).await.unwrap();
    assert!(matches!(cluster.node(1).propose(Command::Note(0)).await, Err(Error::Unavailable(_))));
    assert_time(cluster.node(0), &now).await;
}

#[tokio::test(start_paused = true)]
async fn skew_is_reported_and_a_reset_survives_replay_and_snapshots() {
    let now = true_time();
    let mut cluster = Cluster::start(Diary::default).await.unwrap();
    later(cluster.node(0), 500, 7).await;
    assert_eq!(cluster.node(0).status().await.clock_skew, Some(Duration::ZERO));

    // Node 2 takes the wrong time from its peers, and has no reason to ask them again soon.
    (0..2).for_each(|position| cluster.set_clock(position, now() + YEAR));
    sleep(70 * SECOND).await;
    assert_time(cluster.node(2), || now() + YEAR).await;
    (0..2).for_each(|position| cluster.set_clock(position, now()));
    assert_time(cluster.node(0), || now() + YEAR).await;

    let status = cluster.node(0).status().await;
    assert!(status.clock_skew.unwrap().abs_diff(YEAR) < 5 * SECOND, "{status:?}");
    assert!(status.problem.unwrap().contains("reset_clock"));

    cluster.node(0).reset_clock().await.unwrap();
    for position in [2, 1, 0] {
        assert_time(cluster.node(position), &now).await;
        assert_eq!(cluster.node(position).status().await.problem, None);
    }

    cluster.node(0).raft().snapshot().await.unwrap();
    for position in 0..3 {
        cluster.stop(position).await;
    }
    fs::remove_dir_all(cluster.dir(2)).unwrap();
    sleep(1000 * SECOND).await;
    cluster.restart(0..3).await.unwrap();
    for position in 0..3 {
        assert_time(cluster.node(position), &now).await;
    }

    assert!(!numbers(cluster.node(0)).await.contains(&7));
    sleep(450 * SECOND).await;
    assert_eq!(numbers(cluster.node(0)).await.last(), Some(&7));
}

#[tokio::test(start_paused = true)]
async fn a_reset_does_not_wait_for_a_member_that_has_never_started() {
    let cluster = Cluster::start(Diary::default).await.unwrap();
    let node = cluster.node(0);
    node.add_learner("absent.invalid:1").await.unwrap();
    node.reset_clock().await.unwrap();
}
