//! The outbox, and `wait_for`. The simulator's `effects` workload adds faults and tables.

use std::{
    future::pending,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use quorate::{
    App, Error, Node, ProblemKind,
    outbox::{Delivery, Outbox},
    testing::Cluster,
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::support::{Counter, has_problem, until, within};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Post(Outbox<Letter>);

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
enum Letter {
    /// Takes a second.
    Good,
    Fails,
    Hangs,
    Panics,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Send(Letter, usize),
    Delivered(Vec<u64>),
    Ignored(Vec<u64>),
    Replace,
}

impl App for Post {
    type Command = Command;
    type Reply = ();

    fn apply(&mut self, command: Command) {
        match command {
            Command::Send(letter, count) => (0..count).for_each(|_| _ = self.0.push(letter)),
            Command::Delivered(ids) => self.0.remove(ids),
            Command::Ignored(_) => {}
            Command::Replace => self.0 = Outbox::default(),
        }
    }
}

/// The id and the start of every attempt.
#[derive(Clone, Default)]
struct Attempts(Arc<Mutex<Vec<(u64, Instant)>>>);

impl Attempts {
    fn delivery(&self, node: &Node<Post>, delivered: fn(Vec<u64>) -> Command) -> Delivery {
        let attempts = self.clone();
        let send = move |id, letter| {
            attempts.0.lock().unwrap().push((id, Instant::now()));
            assert_ne!(letter, Letter::Panics);
            async move {
                match letter {
                    Letter::Good => sleep(SECOND).await,
                    Letter::Fails | Letter::Panics => return Err("no \u{1b}such address"),
                    Letter::Hangs => pending().await,
                }
                Ok(())
            }
        };
        node.deliver(|post| post.0.pending(), delivered, send)
    }

    fn ids(&self) -> Vec<u64> {
        self.0.lock().unwrap().iter().map(|(id, _)| *id).collect()
    }

    fn times_of(&self, item: u64) -> Vec<Instant> {
        self.0.lock().unwrap().iter().filter(|(id, _)| *id == item).map(|(_, time)| *time).collect()
    }
}

async fn start(configure: fn(Delivery) -> Delivery) -> (Cluster<Post>, Attempts) {
    let cluster = Cluster::start(Post::default).await.unwrap();
    let attempts = Attempts::default();
    for position in 0..3 {
        tokio::spawn(configure(attempts.delivery(cluster.node(position), Command::Delivered)));
    }

    // Items that are older than the leader's task get only half of the slots.
    sleep(5 * SECOND).await;
    (cluster, attempts)
}

async fn until_left(node: &Node<Post>, count: usize) {
    within(node.wait_for(move |post| (post.0.len() == count).then_some(()))).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn each_item_is_delivered_once_with_bounded_concurrency() {
    let (cluster, attempts) = start(|delivery| delivery.concurrency(4)).await;
    cluster.node(0).propose(Command::Send(Letter::Good, 20)).await.unwrap();
    until_left(cluster.node(1), 0).await;

    assert_eq!(attempts.ids(), Vec::from_iter(1..=20));
    assert_eq!((attempts.times_of(20)[0] - attempts.times_of(1)[0]).as_secs(), 4);

    // Ids go on after the outbox was empty, and an idle one adds nothing to the log.
    cluster.node(2).propose(Command::Send(Letter::Good, 1)).await.unwrap();
    until_left(cluster.node(1), 0).await;
    sleep(60 * SECOND).await;
    let last = cluster.node(0).raft().progress().borrow().last;
    sleep(60 * SECOND).await;
    assert_eq!((attempts.ids().pop(), cluster.node(0).raft().progress().borrow().last), (Some(21), last));
}

#[tokio::test(start_paused = true)]
async fn items_that_fail_back_off_and_block_no_others() {
    let (cluster, attempts) =
        start(|delivery| delivery.concurrency(4).timeout(5 * SECOND).backoff(SECOND, 4 * SECOND)).await;
    let leader = cluster.node(cluster.leader().await);
    let send = async |letter, count| leader.propose(Command::Send(letter, count)).await.unwrap();

    send(Letter::Fails, 1).await;
    sleep(12 * SECOND).await;
    let pauses: Vec<_> = attempts.times_of(1).windows(2).map(|pair| (pair[1] - pair[0]).as_secs()).collect();
    assert_eq!(pauses, [1, 2, 4, 4]);

    let problem = leader.status().await.problem.unwrap();
    assert!(problem.contains("item 1") && problem.contains("no \u{fffd}such address"), "{problem}");

    // These could keep every slot busy forever.
    send(Letter::Panics, 1).await;
    send(Letter::Hangs, 10).await;
    sleep(60 * SECOND).await;

    let began = Instant::now();
    send(Letter::Good, 4).await;
    until_left(leader, 12).await;
    assert!(began.elapsed() < 3 * SECOND, "{:?}", began.elapsed());
    assert!((1..=12).all(|id| attempts.times_of(id).len() > 1));

    // An item that is removed by hand is given up.
    leader.propose(Command::Delivered((1..=12).collect())).await.unwrap();
    let count = attempts.ids().len();
    sleep(60 * SECOND).await;
    assert_eq!(attempts.ids().len(), count);
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_repeats_an_item_with_its_id() {
    let (cluster, attempts) = start(|delivery| delivery).await;
    let leader = cluster.leader().await;
    cluster.node(leader).propose(Command::Send(Letter::Good, 1)).await.unwrap();
    until(async || !attempts.ids().is_empty()).await;

    cluster.partition([leader]);
    until_left(cluster.node(cluster.leader().await), 0).await;
    assert_eq!(attempts.ids(), [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_that_hangs_does_not_delay_new_items_on_a_new_leader() {
    let (cluster, attempts) = start(|delivery| delivery.concurrency(4)).await;
    let leader = cluster.leader().await;
    cluster.node(leader).propose(Command::Send(Letter::Hangs, 100)).await.unwrap();
    until(async || attempts.ids().len() == 4).await;

    cluster.partition([leader]);
    let leader = cluster.node(cluster.leader().await);
    until(async || attempts.times_of(1).len() == 2).await;

    let began = Instant::now();
    leader.propose(Command::Send(Letter::Good, 1)).await.unwrap();
    until_left(leader, 100).await;
    assert!(began.elapsed() < 2 * SECOND, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn removals_fit_a_small_limit_on_commands() {
    let start = |builder: quorate::Builder, _| builder.max_command_bytes(1024).start(Post::default());
    let cluster = Cluster::start_with(1, start).await.unwrap();
    tokio::spawn(Attempts::default().delivery(cluster.node(0), Command::Delivered).concurrency(4000));

    cluster.node(0).propose(Command::Send(Letter::Good, 2000)).await.unwrap();
    until_left(cluster.node(0), 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_replaced_outbox_is_reported_and_delivered() {
    let (cluster, attempts) = start(|delivery| delivery).await;
    let leader = cluster.node(cluster.leader().await);
    leader.propose(Command::Send(Letter::Good, 2)).await.unwrap();
    until_left(leader, 0).await;

    leader.propose(Command::Replace).await.unwrap();
    leader.propose(Command::Send(Letter::Good, 1)).await.unwrap();
    until_left(leader, 0).await;
    assert_eq!(attempts.ids(), [1, 2, 1]);
    assert!(leader.status().await.problem.unwrap().contains("`clear`"));
}

#[tokio::test(start_paused = true)]
async fn a_command_that_removes_nothing_is_reported() {
    let cluster = Cluster::start_with(1, |builder, _| builder.start(Post::default())).await.unwrap();
    let attempts = Attempts::default();
    tokio::spawn(attempts.delivery(cluster.node(0), Command::Ignored));

    cluster.node(0).propose(Command::Send(Letter::Good, 1)).await.unwrap();
    until(async || has_problem(cluster.node(0), ProblemKind::Task).await).await;
    sleep(60 * SECOND).await;
    assert_eq!(attempts.ids(), [1]);
}

#[tokio::test(start_paused = true)]
async fn wait_for_wakes_at_once_and_does_not_poll() {
    let cluster = Cluster::start(Counter::default).await.unwrap();
    let leader = cluster.leader().await;
    let follower = cluster.node((leader + 1) % 3).clone();
    sleep(60 * SECOND).await;

    let looks = Arc::new(AtomicUsize::new(0));
    let counted = looks.clone();
    let find = move |counter: &Counter| {
        counted.fetch_add(1, SeqCst);
        (counter.0 >= 2).then_some(counter.0)
    };
    let waiting = tokio::spawn(async move { follower.wait_for(find).await });
    sleep(600 * SECOND).await;
    assert_eq!(looks.load(SeqCst), 1);

    let began = Instant::now();
    cluster.node(leader).propose(1).await.unwrap();
    cluster.node(leader).propose(2).await.unwrap();
    assert_eq!(within(waiting).await.unwrap().unwrap(), 3);
    assert!(began.elapsed() < SECOND / 10);
}

#[tokio::test(start_paused = true)]
async fn wait_for_sees_a_snapshot_and_ends_with_its_node() {
    let start = |builder: quorate::Builder, _| {
        builder.config(|config| config.snapshots.keep_entries = 0).start(Counter::default())
    };
    let mut cluster = Cluster::start_with(3, start).await.unwrap();
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;

    let [reached, never] = [1, 2].map(|total| {
        let node = cluster.node(follower).clone();
        tokio::spawn(async move { node.wait_for(move |counter| (counter.0 == total).then_some(())).await })
    });
    sleep(SECOND).await;
    cluster.partition([follower]);
    cluster.node(leader).propose(1).await.unwrap();
    sleep(30 * SECOND).await;
    cluster.node(leader).raft().snapshot().await.unwrap();
    sleep(30 * SECOND).await;

    cluster.heal();
    within(reached).await.unwrap().unwrap();
    cluster.stop(follower).await;
    assert!(matches!(within(never).await.unwrap(), Err(Error::Stopped(_))));
}
