//! A replica whose state differs from the others'.

use std::{
    cell::Cell,
    collections::HashMap,
    fs,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    time::Duration,
};

use bytes::Bytes;
use quorate::{
    App, Builder, Error, Node, Stopped,
    core::{Entry, Index, StateError, StateMachine},
    members::Registry,
    testing::Cluster,
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::sole_voter::{PRICES, Shop};
use crate::support::{Log, Site, stop_all, until, within};

/// Adds `STEP` for each command. A read can corrupt it, as faulty memory would.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct Tally<const STEP: u64 = 1>(Cell<u64>);

/// A total that is slow to hash.
const SLOW: u64 = u64::MAX;

impl<const STEP: u64> App for Tally<STEP> {
    type Command = ();
    type Reply = HashMap<u64, ()>;

    fn apply(&mut self, (): ()) -> HashMap<u64, ()> {
        *self.0.get_mut() += STEP;
        (0..20).map(|key| (key, ())).collect()
    }

    fn state_hash(&self) -> Option<u64> {
        if self.0.get() == SLOW {
            std::thread::sleep(Duration::from_millis(300));
        }
        Some(self.0.get())
    }
}

/// Starts three nodes, whose total is 1 and confirmed.
async fn start(configure: fn(Builder) -> Builder) -> Cluster<Tally> {
    let cluster = Cluster::start_with(3, move |builder, _| configure(builder).start(Tally::default()));
    let cluster = cluster.await.unwrap();
    cluster.node(0).propose(()).await.unwrap();
    sleep(Duration::from_secs(3)).await;
    cluster
}

fn without_log(builder: Builder) -> Builder {
    builder.config(|config| config.snapshots.keep_entries = 0)
}

async fn corrupt(node: &Node<Tally>, total: u64) {
    node.read(move |tally| tally.0.set(total)).await.unwrap();
}

async fn total(node: &Node<Tally>) -> Option<u64> {
    node.read(|tally| tally.0.get()).await.ok()
}

async fn until_total(node: &Node<Tally>, expected: u64) {
    until(async || total(node).await == Some(expected) && node.is_ready().await).await;
}

fn last_index(node: &Node<Tally>) -> Index {
    node.raft().progress().borrow().last
}

/// Gives each node another total, and waits until they have noticed.
async fn start_dispute(cluster: &Cluster<Tally>) {
    for position in 0..3 {
        corrupt(cluster.node(position), 99 + position as u64).await;
    }
    cluster.node(0).propose(()).await.unwrap();
    for position in 0..3 {
        until(async || cluster.node(position).status().await.is_diverged).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_cluster_writes_nothing() {
    let cluster = start(|builder| builder).await;
    let before = last_index(cluster.node(0));
    sleep(Duration::from_secs(120)).await;
    assert_eq!(last_index(cluster.node(0)), before);
}

#[tokio::test(start_paused = true)]
async fn an_idle_replica_repairs_itself_and_keeps_its_id() {
    for (offset, with_snapshot) in [(0, false), (1, false), (1, true)] {
        let mut cluster = start(|builder| builder).await;
        let victim = (cluster.leader().await + offset) % 3;
        let id = cluster.node(victim).id();
        if with_snapshot {
            cluster.node(victim).raft().snapshot().await.unwrap();
        }

        corrupt(cluster.node(victim), 1000).await;
        until_total(cluster.node(victim), 1).await;
        let mut files = fs::read_dir(cluster.dir(victim)).unwrap();
        assert!(files.any(|file| file.unwrap().file_name().to_string_lossy().starts_with("diverged-at-")));

        cluster.restart([victim]).await.unwrap();
        assert_eq!((cluster.node(victim).id(), total(cluster.node(victim)).await), (id, Some(1)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_diverges_again_stops_and_a_restart_heals_it() {
    let mut cluster = start(|builder| builder).await;
    let victim = cluster.node(2).clone();
    corrupt(&victim, 1000).await;
    until_total(&victim, 1).await;

    corrupt(&victim, 1000).await;
    let stopped = within(victim.stopped()).await;
    assert!(matches!(stopped, Stopped::Diverged { node, .. } if node == victim.id()), "{stopped}");
    assert!(matches!(victim.read_stale(|_| ()).await, Err(Error::Stopped(Stopped::Diverged { .. }))));
    assert!(matches!(victim.propose(()).await, Err(Error::Stopped(Stopped::Diverged { .. }))));

    cluster.restart([2]).await.unwrap();
    assert_eq!(total(cluster.node(2)).await, Some(1));
}

#[tokio::test]
async fn a_busy_replica_is_repaired_and_its_corruption_reaches_no_snapshot() {
    let site = Site::new(3);
    let nodes = site.start_each(without_log, |_| Tally::<1>::default()).await;
    let done = AtomicBool::new(false);
    let load = async || {
        let mut count = 0;
        while !done.load(SeqCst) {
            nodes[0].propose(()).await.unwrap();
            count += 1;
        }
        count
    };
    let fault = async {
        nodes[0].propose(()).await.unwrap();
        corrupt(&nodes[2], 1 << 40).await;
        nodes[2].raft().snapshot().await.unwrap_err();
        until(async || total(&nodes[2]).await.is_some_and(|total| total < 1 << 40)).await;
        done.store(true, SeqCst);
    };
    let (first, second, ()) = tokio::join!(load(), load(), fault);
    assert_eq!(total(&nodes[2]).await, Some(first + second + 1));

    nodes[2].shutdown().await;
    let restarted = within(site.builder(2).start(Tally::default())).await.unwrap();
    assert_eq!(total(&restarted).await, Some(first + second + 1));
}

#[tokio::test(start_paused = true)]
async fn a_majority_with_the_same_corruption_cannot_change_a_confirmed_state() {
    let cluster = start(|builder| builder).await;
    cluster.node(2).raft().snapshot().await.unwrap();
    corrupt(cluster.node(0), 1000).await;
    corrupt(cluster.node(1), 1000).await;
    for position in 0..3 {
        until_total(cluster.node(position), 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_disputed_state_is_not_saved_and_gets_no_second_vote() {
    let (mut cluster, log) = (start(without_log).await, Log::capture());
    let wrong = cluster.leader().await;
    let (right, absent) = ((wrong + 1) % 3, (wrong + 2) % 3);
    cluster.stop(absent).await;
    corrupt(cluster.node(wrong), 1000).await;
    cluster.node(wrong).propose(()).await.unwrap();
    until(async || log.contains("no majority agrees")).await;

    for position in [wrong, right] {
        let (node, file) = (cluster.node(position), cluster.dir(position).join("saved"));
        assert!(!node.is_ready().await);
        assert!(node.status().await.problem.unwrap().contains("keep_state"));
        node.raft().snapshot().await.unwrap_err();
        assert!(matches!(node.backup(&file).await, Err(Error::Unavailable(_))));
        node.backup_unconfirmed(&file).await.unwrap();
    }

    cluster.restart([absent]).await.unwrap();
    for position in 0..3 {
        until_total(cluster.node(position), 2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_does_not_finish_its_start_during_a_dispute() {
    let mut cluster = start(|builder| builder).await;
    start_dispute(&cluster).await;

    let error = cluster.restart([0]).await.unwrap_err();
    assert!(error.to_string().contains("no majority agrees"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn keep_state_ends_a_dispute_and_outlasts_a_restart() {
    let mut cluster = start(|builder| builder).await;
    let leader = cluster.leader().await;
    start_dispute(&cluster).await;

    let (kept, caller) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.node(caller).keep_state(cluster.node(kept).id()).await.unwrap();
    for _ in 0..2 {
        for position in 0..3 {
            until_total(cluster.node(position), 100 + kept as u64).await;
        }
        cluster.restart(0..3).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn keep_state_for_a_member_that_is_down_fails_and_commands_resume() {
    let mut cluster = start(|builder| builder).await;
    let absent = cluster.node(2).id();
    cluster.stop(2).await;
    cluster.leader().await;

    let error = cluster.node(0).keep_state(absent).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    assert!(matches!(cluster.node(0).keep_state(quorate::NodeId(9)).await, Err(Error::Membership(_))));
    cluster.node(0).propose(()).await.unwrap();
    assert_eq!(total(cluster.node(1)).await, Some(2));
}

#[tokio::test(start_paused = true)]
async fn nobody_answers_during_a_dispute() {
    // One node has a session, and one has yet to register its own.
    let mut cluster = start(|builder| builder).await;
    cluster.restart([1]).await.unwrap();
    sleep(Duration::from_secs(3)).await;
    start_dispute(&cluster).await;

    for node in (0..3).map(|position| cluster.node(position)) {
        let results =
            [node.propose(()).await.map(drop), node.read(|_| ()).await, node.read_stale(|_| ()).await];
        for result in results {
            assert!(matches!(&result, Err(Error::Unavailable(why)) if why.contains("differ")), "{result:?}");
        }
    }

    // None of the refused commands takes effect.
    cluster.node(0).keep_state(cluster.node(0).id()).await.unwrap();
    until_total(cluster.node(2), 100).await;
}

#[tokio::test(start_paused = true)]
async fn the_member_whose_tables_were_kept_starts_again() {
    let mut cluster = Cluster::start_with(3, |builder, _| builder.start_tables::<Shop<0>>()).await.unwrap();
    cluster.node(0).propose(None).await.unwrap().unwrap();
    until(async || cluster.node(1).status().await.is_diverged).await;

    cluster.node(1).keep_state(cluster.node(1).id()).await.unwrap();
    let kept = cluster.node(1).read(|view| view.get(PRICES, 0)).await.unwrap();
    for position in [1, 0, 1] {
        cluster.restart([position]).await.unwrap();
        assert_eq!(cluster.node(position).read(|view| view.get(PRICES, 0)).await.unwrap(), kept);
    }
}

#[tokio::test(start_paused = true)]
async fn no_setting_of_the_runtime_turns_comparisons_off() {
    let cluster = start(|builder| builder.config(|config| config.state_hash_every = None)).await;
    corrupt(cluster.node(2), 1000).await;
    until_total(cluster.node(2), 1).await;
}

#[tokio::test]
async fn a_new_member_may_not_vote_before_it_has_matched_a_confirmed_state() {
    let site = Site::new(2);
    let first = site.builder(0).peers([&site.addresses[0]]).start(Tally::<1>::default());
    let first = within(first).await.unwrap();

    let id = first.add_learner(&site.addresses[1]).await.unwrap();
    let may_vote = async || first.raft().read(move |replica| replica.may_vote(id.0)).await.unwrap();
    assert!(!may_vote().await);

    let _learner = within(site.builder(1).start(Tally::<1>::default())).await.unwrap();
    until(may_vote).await;
}

#[tokio::test]
async fn joining_nodes_with_another_apply_never_serve_or_vote() {
    let site = Site::new(3);
    let first = site.builder(0).peers([&site.addresses[0]]).start(Tally::<1>::default());
    let first = within(first).await.unwrap();
    first.propose(()).await.unwrap();

    for joiner in [1, 2] {
        let error = within(site.builder(joiner).start(Tally::<2>::default())).await.unwrap_err();
        assert!(matches!(error, Error::Stopped(Stopped::Diverged { .. })), "{error}");
        assert!(!error.to_string().contains("empty directory"), "{error}");
    }
    assert_eq!(first.members().await.unwrap().iter().filter(|member| member.is_voter).count(), 1);
    assert_eq!(total(&first).await, Some(1));

    let corrected = within(site.builder(2).start(Tally::default())).await.unwrap();
    assert_eq!(total(&corrected).await, Some(1));
}

#[tokio::test]
async fn a_confirmed_bad_release_is_rolled_back_with_the_step_that_the_error_names() {
    for size in [1, 3] {
        let site = Site::new(size);
        let mut bad = site.start_each(|builder| builder, |_| Tally::<2>::default()).await;
        bad[0].propose(()).await.unwrap();

        bad[0].shutdown().await;
        let error = within(site.builder(0).start(Tally::<1>::default())).await.unwrap_err();
        assert!(error.to_string().contains("keep-state"), "{error}");
        bad[0] = within(site.builder(0).start(Tally::default())).await.unwrap();
        bad[0].keep_state_for_rollback(bad[0].id()).await.unwrap();

        let mut good: Vec<Node<Tally>> = Vec::new();
        for (position, node) in bad.iter().enumerate() {
            node.shutdown().await;
            good.push(within(site.builder(position).start(Tally::default())).await.unwrap());
        }

        // The rollback ends without a command.
        until(async || good[0].status().await.problem.is_none()).await;
        good[0].propose(()).await.unwrap();

        for node in &good {
            assert_eq!(total(node).await, Some(3));
        }

        stop_all(&good).await;
        let again = site.start_each(|builder| builder, |_| Tally::default()).await;
        assert_eq!(total(&again[0]).await, Some(3));
    }
}

#[tokio::test]
async fn a_stopped_node_keeps_its_state_only_if_no_majority_runs_with_another() {
    let site = Site::new(3);
    let old = site.start_each(|builder| builder, |_| Tally::<1>::default()).await;
    old[0].propose(()).await.unwrap();
    old[2].shutdown().await;

    quorate::backup::keep_state(site.dir(2)).unwrap();
    let error = within(site.builder(2).start(Tally::<2>::default())).await.unwrap_err();
    assert!(matches!(error, Error::Stopped(Stopped::Diverged { .. })), "{error}");
    assert_eq!(total(&old[0]).await, Some(1));

    // The others stop at their replays until that state is kept, and are restarted.
    stop_all(&old).await;
    quorate::backup::keep_state(site.dir(2)).unwrap();
    let start = async |position| loop {
        if let Ok(node) = site.builder(position).start(Tally::<2>::default()).await {
            break node;
        }
    };
    let new: [_; 3] = within(async { tokio::join!(start(0), start(1), start(2)) }).await.into();
    assert_eq!(new[0].read(|tally| tally.0.get()).await.unwrap(), 2);
}

#[tokio::test]
async fn a_busy_cluster_is_rolled_back_and_a_tie_keeps_the_leaders_replies() {
    let site = Site::new(3);
    let bad = site.start_each(|builder| builder, |_| Tally::<2>::default()).await;
    bad[2].keep_state_for_rollback(bad[2].id()).await.unwrap();
    let roll_back =
        async |position| within(site.builder(position).start(Tally::<1>::default())).await.unwrap();

    // The first node diverges again and again, and must still finish its start.
    let is_done = AtomicBool::new(false);
    let load = async {
        while !is_done.load(SeqCst) {
            bad[2].propose(()).await.unwrap();
        }
    };
    let restart_first = async {
        bad[0].shutdown().await;
        let first = roll_back(0).await;
        is_done.store(true, SeqCst);
        first
    };
    let ((), first) = tokio::join!(load, restart_first);

    let bad_total = async || bad[2].read(|tally| tally.0.get()).await.unwrap();
    until_total(&first, bad_total().await).await;
    bad[1].shutdown().await;

    // The node that has left may have handed over to either.
    until(async || {
        first.leader() == Some(first.id())
            || bad[2].raft().transfer_leadership(Some(first.id())).await.is_ok()
    })
    .await;
    let expected = bad_total().await + 1;
    first.propose(()).await.unwrap();
    until(async || first.status().await.is_diverged).await;

    let second = roll_back(1).await;
    until_total(&second, expected).await;
}

/// Counts commands, but only once it is flushed. It takes no snapshots.
#[derive(Default)]
struct Buffered {
    pending: u64,
    total: Cell<u64>,
}

impl StateMachine for Buffered {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, _: &Entry) -> Bytes {
        self.pending += 1;
        Bytes::new()
    }

    fn flush(&mut self) -> Result<(), StateError> {
        *self.total.get_mut() += std::mem::take(&mut self.pending);
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        assert_eq!(self.pending, 0, "it is hashed before a flush");
        Some(self.total.get())
    }
}

#[tokio::test(start_paused = true)]
async fn a_hand_written_machine_is_flushed_for_a_hash_and_stops_if_it_cannot_be_repaired() {
    let mut cluster =
        Cluster::start_with(3, |builder, _| builder.start_machine(Buffered::default)).await.unwrap();
    let load = async || {
        for _ in 0..300 {
            cluster.node(0).propose(Bytes::new()).await.unwrap();
            sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::join!(load(), load());

    cluster.node(2).read(|machine| machine.total.set(0)).await.unwrap();
    assert!(matches!(within(cluster.node(2).stopped()).await, Stopped::Diverged { .. }));
    cluster.restart([2]).await.unwrap();
    assert_eq!(cluster.node(2).read(|machine| machine.total.get()).await.unwrap(), 600);
}

#[tokio::test]
async fn starts_when_hashing_outlasts_the_request_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let builder =
        quorate::builder(dir.path()).config(|config| config.request_timeout = Duration::from_millis(200));
    let node = within(builder.start(Tally::<0>(Cell::new(SLOW)))).await.unwrap();

    // After a command, a snapshot needs a comparison of its own.
    node.propose(()).await.unwrap();
    within(node.raft().snapshot()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_order_of_a_map_in_a_reply_raises_no_alarm() {
    let cluster = start(|builder| builder.config(|config| config.state_hash_every = Some(1))).await;
    cluster.node(0).propose(()).await.unwrap();
    let index = last_index(cluster.node(0));
    for node in (0..3).map(|position| cluster.node(position)) {
        until(async || node.raft().agreement().borrow().confirmed >= index).await;
        assert_eq!(*node.raft().divergences().borrow(), []);
    }
}
