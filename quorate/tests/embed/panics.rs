//! A command or a timer that panics, in memory and on tables.

use std::{
    env,
    path::Path,
    process::{self, Output},
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use quorate::{
    App, Builder, Error, Node, ProblemKind, Replicate, Result, Typed,
    service::{Context, Service},
    tables::{AnyTable, Table, TableService, Tables, Tx, View},
    testing::Cluster,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{task::JoinSet, time::sleep};

use crate::support::{Cell, Log, Site, copy_dir, has_problem, until, within};

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Op {
    Add(u64),
    /// Has all kinds of effects, and then panics unless the release is a corrected one. That adds 1,000.
    Poison,
    /// Like `Poison`, but only the first replica to get there panics. Each test has its own number.
    PoisonOnce(usize),
    Abort,
    /// Locks a global mutex, and panics meanwhile if this is set.
    Lock(bool),
    /// Counts how often it is applied in this process.
    Count,
    Later(Box<Op>),
}

const BUGGY: bool = false;
const FIXED: bool = true;

/// How often each `PoisonOnce` has been executed. A replica may try it on a copy first.
static POISONED: [AtomicU64; 3] = [const { AtomicU64::new(0) }; 3];
static COUNTED: AtomicU64 = AtomicU64::new(0);

/// Applies `op` through `add`, which returns the new total.
fn run<S: Shop>(op: Op, is_fixed: bool, cx: &mut Context<S>, mut add: impl FnMut(u64) -> u64) -> u64 {
    let executions = if S::IS_ON_DISK { 1 } else { 2 };
    let total = match op {
        Op::Add(amount) => add(amount),
        Op::Poison | Op::PoisonOnce(_) => {
            let total = add(1000);
            let timer = cx.schedule(Duration::from_secs(1), Op::Add(1_000_000));
            let noise = cx.random();
            cx.emit(noise);

            let is_spared =
                matches!(op, Op::PoisonOnce(test) if POISONED[test].fetch_add(1, SeqCst) >= executions);
            assert!(is_fixed || is_spared, "poisoned");
            cx.cancel(timer);
            total
        }
        Op::Abort => process::abort(),
        Op::Lock(panics) => {
            static GLOBAL: Mutex<()> = Mutex::new(());
            let _guard = GLOBAL.lock().unwrap();
            assert!(!panics);
            add(1)
        }
        Op::Count => COUNTED.fetch_add(1, SeqCst),
        Op::Later(op) => {
            cx.schedule(Duration::from_secs(1), *op);
            add(0)
        }
    };
    cx.emit(total);
    total
}

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct InMemory<const IS_FIXED: bool> {
    total: u64,
    ballast: String,
}

impl InMemory<BUGGY> {
    /// Too large for a second execution, so that a panic leaves the state itself half changed.
    fn large() -> Self {
        Self { total: 0, ballast: "x".repeat(5 << 20) }
    }
}

impl<const IS_FIXED: bool> Service for InMemory<IS_FIXED> {
    type Command = Op;
    type Reply = u64;
    type Event = u64;

    fn apply(&mut self, op: Op, cx: &mut Context<Self>) -> u64 {
        run(op, IS_FIXED, cx, |amount| {
            self.total += amount;
            self.total
        })
    }
}

const TOTAL: Table<(), u64> = Table::new("total");

struct Rows<const IS_FIXED: bool>;

type OnTables<const IS_FIXED: bool> = Tables<Rows<IS_FIXED>>;

impl<const IS_FIXED: bool> TableService for Rows<IS_FIXED> {
    type Command = Op;
    type Reply = u64;
    type Error = ();
    type Event = u64;
    const TABLES: &'static [&'static dyn AnyTable] = &[&TOTAL];

    fn apply(tx: &mut Tx, op: Op, cx: &mut Context<Tables<Self>>) -> Result<u64, ()> {
        Ok(run(op, IS_FIXED, cx, |amount| {
            let total = tx.get(TOTAL, ()).unwrap_or(0) + amount;
            tx.insert(TOTAL, (), total);
            total
        }))
    }
}

/// What both kinds of state have in common.
trait Shop: Typed + Replicate<Command = Op, Event = u64, Reply: Send + DeserializeOwned> + 'static {
    const IS_ON_DISK: bool;

    fn start(builder: Builder) -> impl Future<Output = Result<Node<Self>>> + Send + 'static;
    fn total(state: &Self::State) -> u64;
}

impl<const IS_FIXED: bool> Shop for InMemory<IS_FIXED> {
    const IS_ON_DISK: bool = false;

    fn start(builder: Builder) -> impl Future<Output = Result<Node<Self>>> + Send + 'static {
        builder.start(Self::default())
    }

    fn total(state: &Self) -> u64 {
        state.total
    }
}

impl<const IS_FIXED: bool> Shop for OnTables<IS_FIXED> {
    const IS_ON_DISK: bool = true;

    fn start(builder: Builder) -> impl Future<Output = Result<Node<Self>>> + Send + 'static {
        builder.start_tables()
    }

    fn total(view: &View) -> u64 {
        view.get(TOTAL, ()).unwrap_or(0)
    }
}

async fn cluster<S: Shop>() -> Cluster<S> {
    Cluster::start_with(3, |builder, _| S::start(builder)).await.unwrap()
}

async fn start<S: Shop>(site: &Site, position: usize) -> Node<S> {
    within(S::start(site.builder(position))).await.unwrap()
}

async fn propose<S: Shop>(node: &Node<S>, op: Op) -> Result<()> {
    node.propose(op).await.map(drop)
}

async fn total<S: Shop>(node: &Node<S>) -> u64 {
    node.read(S::total).await.unwrap()
}

async fn until_total<S: Shop>(node: &Node<S>, expected: u64) {
    until(async || node.read(S::total).await.is_ok_and(|total| total == expected)).await;
}

#[track_caller]
fn assert_panicked(result: &Result<()>) {
    assert!(matches!(result, Err(Error::Panicked { .. })), "{result:?}");
}

/// Defines each test for both kinds of state. It gets the buggy release and the fixed one.
macro_rules! for_both {
    ($($name:ident, start_paused = $is_paused:literal;)+) => {$(
        mod $name {
            use super::*;

            #[tokio::test(start_paused = $is_paused)]
            async fn in_memory() {
                super::$name::<InMemory<BUGGY>, InMemory<FIXED>>().await;
            }

            #[tokio::test(start_paused = $is_paused)]
            async fn on_tables() {
                super::$name::<OnTables<BUGGY>, OnTables<FIXED>>().await;
            }
        }
    )+};
}

for_both! {
    a_panic_fails_one_command_of_its_batch, start_paused = true;
    a_timer_that_panics_is_kept, start_paused = true;
    a_corrected_release_fires_a_timer_that_has_panicked, start_paused = false;
    a_panic_needs_no_answer_from_a_dead_member, start_paused = true;
    a_repair_needs_no_dead_member, start_paused = true;
    commands_and_reads_run_between_timers_that_panic, start_paused = true;
    a_voter_that_needs_a_snapshot_can_decide_a_step, start_paused = true;
    a_corrected_release_does_not_apply_a_failed_step, start_paused = false;
    a_success_outranks_a_majority_that_panics, start_paused = false;
    a_release_that_panics_at_an_acknowledged_command_does_not_start, start_paused = false;
    a_restored_cluster_does_not_apply_a_failed_step, start_paused = false;
    backups_succeed_while_commands_panic, start_paused = false;
}

#[expect(clippy::extra_unused_type_parameters, reason = "the macro passes both")]
async fn a_panic_fails_one_command_of_its_batch<Buggy: Shop, Fixed>() {
    let log = Log::capture();
    let recorder = DebuggingRecorder::new();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let mut cluster = cluster::<Buggy>().await;
    let follower = cluster.node((cluster.leader().await + 1) % 3).clone();
    let mut events = follower.subscribe();

    // The first round needs a rebuild from the initial state, and the third one from a snapshot.
    for round in 1..=3 {
        let mut calls = JoinSet::new();
        for op in [Op::Add(1), Op::Poison, Op::Add(1), Op::Poison, Op::Add(1)] {
            let node = follower.clone();
            calls.spawn(async move { (matches!(op, Op::Poison), propose(&node, op).await) });
        }
        for (is_poison, result) in calls.join_all().await {
            if is_poison { assert_panicked(&result) } else { result.unwrap() }
        }

        for position in 0..3 {
            assert_eq!(total(cluster.node(position)).await, 3 * round);
        }
        for expected in 3 * round - 2..=3 * round {
            assert_eq!(events.next().await, Some(Ok(expected)));
        }
        if round == 2 {
            follower.raft().snapshot().await.unwrap();
            sleep(Duration::from_secs(700)).await;
            propose(&follower, Op::Add(0)).await.unwrap();
            assert_eq!(events.next().await, Some(Ok(6)));
        }
    }

    let error = propose(&follower, Op::Poison).await.unwrap_err().to_string();
    for text in ["`Poison` at index", "panics.rs:", "poisoned"] {
        assert!(error.contains(text) && log.contains(text), "{error}");
    }
    assert_eq!(follower.status().await.failed_steps, 7);
    assert!(follower.is_ready().await && has_problem(&follower, ProblemKind::Application).await);

    let mut metrics = recorder.snapshotter().snapshot().into_vec();
    metrics.retain(|(key, ..)| key.key().name() == "quorate_failed_steps_total");
    let labelled =
        metrics.iter().find(|(key, ..)| key.key().labels().any(|it| it.value() == follower.id().to_string()));
    assert_eq!(labelled.unwrap().3, DebugValue::Counter(7));

    drop(follower);
    cluster.restart(0..3).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    assert_eq!((total(cluster.node(0)).await, cluster.node(0).status().await.failed_steps), (9, 7));
}

#[expect(clippy::extra_unused_type_parameters, reason = "the macro passes both")]
async fn a_timer_that_panics_is_kept<Buggy: Shop, Fixed>() {
    let mut cluster = cluster::<Buggy>().await;
    for op in [Op::Add(1), Op::Poison, Op::Add(2)] {
        propose(cluster.node(0), Op::Later(op.into())).await.unwrap();
    }

    // It is due after 1 s, and then after pauses of 1, 2, 4, 8 and 16 s.
    sleep(Duration::from_secs(45)).await;
    assert_eq!((total(cluster.node(0)).await, cluster.node(0).status().await.failed_steps), (3, 6));

    // The status shows it for as long as it is pending, also after a start from a snapshot.
    sleep(Duration::from_secs(700)).await;
    cluster.node(0).raft().snapshot().await.unwrap();
    cluster.restart([0]).await.unwrap();
    until(async || cluster.node(0).status().await.problem.is_some_and(|it| it.contains("timer"))).await;
}

async fn a_corrected_release_fires_a_timer_that_has_panicked<Buggy: Shop, Fixed: Shop>() {
    let site = Site::new(1);
    let buggy = start::<Buggy>(&site, 0).await;
    propose(&buggy, Op::Later(Op::Poison.into())).await.unwrap();
    until(async || buggy.status().await.failed_steps > 0).await;
    buggy.shutdown().await;

    let fixed = start::<Fixed>(&site, 0).await;
    until_total(&fixed, 1000).await;
    until(async || fixed.status().await.problem.is_none()).await;
}

#[expect(clippy::extra_unused_type_parameters, reason = "the macro passes both")]
async fn a_panic_needs_no_answer_from_a_dead_member<Buggy: Shop, Fixed>() {
    let mut cluster = cluster::<Buggy>().await;
    let dead = cluster.leader().await;
    cluster.stop(dead).await;

    let node = cluster.node(cluster.leader().await);
    assert_panicked(&propose(node, Op::Poison).await);
    let began = tokio::time::Instant::now();
    assert_panicked(&propose(node, Op::Poison).await);
    assert!(began.elapsed() < Duration::from_millis(500), "it waited again");

    cluster.restart([dead]).await.unwrap();
    assert_eq!(total(cluster.node(dead)).await, 0);
}

#[expect(clippy::extra_unused_type_parameters, reason = "the macro passes both")]
async fn a_voter_that_needs_a_snapshot_can_decide_a_step<Buggy: Shop, Fixed>() {
    decide_with_a_voter_that_needs_a_snapshot::<Buggy>(false).await;

    // Only a state on disk is stored with an undecided step.
    if Buggy::IS_ON_DISK {
        decide_with_a_voter_that_needs_a_snapshot::<Buggy>(true).await;
    }
}

async fn decide_with_a_voter_that_needs_a_snapshot<Buggy: Shop>(restarts_leader: bool) {
    // The second node helps to commit the command, and then stops without a vote.
    let mut cluster = Cluster::start_with(3, |builder, position| {
        let builder = builder
            .hooks(|hooks| hooks.stops_at_failure = position == 1)
            .priority(if position == 0 { 9 } else { 1 });
        Buggy::start(builder.config(|config| {
            config.snapshots.min_pause = Duration::from_millis(100);
            config.snapshots.keep_entries = 0;
            config.snapshots.hold_bytes = 0;
        }))
    })
    .await
    .unwrap();
    until(async || cluster.leader().await == 0).await;
    let behind = cluster.node(0).raft().progress().borrow().commit;
    cluster.stop(2).await;

    let leader = cluster.node(0).clone();
    until(async || {
        propose(&leader, Op::Add(1)).await.unwrap();
        if !Buggy::IS_ON_DISK {
            leader.raft().snapshot().await.unwrap();
        }
        leader.raft().status().await.unwrap().raft.base.index > behind.plus(20)
    })
    .await;
    let expected = total(&leader).await;
    assert!(matches!(propose(&leader, Op::Poison).await, Err(Error::Unknown(_))));
    within(cluster.node(1).stopped()).await;

    if restarts_leader {
        // The verdict is overdue by then, and a checkpoint has the step.
        sleep(Duration::from_secs(10)).await;
        cluster.stop(0).await;
    }
    drop(leader);

    within(cluster.restart(if restarts_leader { vec![0, 2] } else { vec![2] })).await.unwrap();
    propose(cluster.node(2), Op::Add(1)).await.unwrap();
    assert_eq!(total(cluster.node(2)).await, expected + 1);
    assert_eq!(cluster.node(0).status().await.failed_steps, 1);
}

async fn a_corrected_release_does_not_apply_a_failed_step<Buggy: Shop, Fixed: Shop>() {
    for size in [1, 3] {
        let site = Site::new(size);
        let starts: Vec<_> =
            (0..size).map(|position| tokio::spawn(Buggy::start(site.builder(position)))).collect();
        let mut buggy = Vec::new();
        for start in starts {
            buggy.push(within(start).await.unwrap().unwrap());
        }
        propose(&buggy[0], Op::Add(1)).await.unwrap();
        assert_panicked(&propose(&buggy[0], Op::Poison).await);

        let mut fixed = Vec::new();
        for (position, node) in buggy.iter().enumerate() {
            node.shutdown().await;
            fixed.push(start::<Fixed>(&site, position).await);
            assert_eq!(total(&fixed[position]).await, 1);
        }

        propose(&fixed[0], Op::Poison).await.unwrap();
        assert_eq!(total(&fixed[size - 1]).await, 1001);
    }
}

async fn a_success_outranks_a_majority_that_panics<Buggy: Shop, Fixed: Shop>() {
    let site = Site::new(3);
    let (fixed, first, second) =
        tokio::join!(start::<Fixed>(&site, 0), start::<Buggy>(&site, 1), start::<Buggy>(&site, 2));

    for (round, leader) in [(1, first.id()), (2, fixed.id())] {
        until(async || {
            let _not_the_leader = tokio::join!(
                fixed.raft().transfer_leadership(Some(leader)),
                first.raft().transfer_leadership(Some(leader)),
                second.raft().transfer_leadership(Some(leader))
            );
            fixed.leader() == Some(leader)
        })
        .await;

        propose(&second, Op::Poison).await.unwrap();
        assert_eq!(total(&fixed).await, 1000 * round);
        until_total(&first, 1000 * round).await;
        until_total(&second, 1000 * round).await;
    }
    assert_eq!(first.status().await.failed_steps, 0);
}

#[tokio::test(start_paused = true)]
async fn a_panic_on_one_node_fails_no_command() {
    let cluster = cluster::<InMemory<BUGGY>>().await;
    propose(cluster.node(0), Op::PoisonOnce(0)).await.unwrap();

    for position in 0..3 {
        until_total(cluster.node(position), 1000).await;
    }
    assert!((0..3).any(|position| cluster.node(position).raft().snapshot_counts().received > 0));
}

#[expect(clippy::extra_unused_type_parameters, reason = "the macro passes both")]
async fn a_repair_needs_no_dead_member<Buggy: Shop, Fixed>() {
    let mut cluster = cluster::<Buggy>().await;
    cluster.stop(2).await;
    propose(cluster.node(0), Op::PoisonOnce(1 + usize::from(Buggy::IS_ON_DISK))).await.unwrap();
    propose(cluster.node(1), Op::Add(1)).await.unwrap();

    for position in 0..2 {
        until_total(cluster.node(position), 1001).await;
    }
    assert!((0..2).any(|position| cluster.node(position).raft().snapshot_counts().received > 0));
}

/// Repeats a command that panics until it is aborted.
fn repeat_poison<S: Shop>(node: &Node<S>) -> JoinSet<()> {
    let (mut client, node) = (JoinSet::new(), node.clone());
    client.spawn(async move {
        loop {
            propose(&node, Op::Poison).await.unwrap_err();
            sleep(Duration::from_millis(5)).await;
        }
    });
    client
}

/// Another build with the same fault.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
#[serde(transparent)]
struct Rebuilt(InMemory<BUGGY>);

impl App for Rebuilt {
    type Command = Op;
    type Reply = u64;

    fn apply(&mut self, op: Op) -> u64 {
        let Op::Add(amount) = op else { panic!("poisoned") };
        self.0.total += amount;
        self.0.total
    }
}

#[tokio::test]
async fn a_deploy_goes_on_while_a_command_panics_in_both_builds() {
    let site = Site::new(3);
    let old = site.start_each(|builder| builder, |_| InMemory::<BUGGY>::default()).await;

    // The client uses the node that stops next, so that the build's last step is one that panics.
    let mut new = Vec::new();
    for (position, node) in (0..).zip(&old) {
        let failed = node.status().await.failed_steps;
        let _client = repeat_poison(node);
        until(async || node.status().await.failed_steps > failed).await;
        node.shutdown().await;

        let rebuilt = within(site.builder(position).start(Rebuilt::default())).await.unwrap();
        assert_eq!(rebuilt.propose(Op::Add(1)).await.unwrap(), position as u64 + 1);
        new.push(rebuilt);
    }
}

#[expect(clippy::extra_unused_type_parameters, reason = "the macro passes both")]
async fn commands_and_reads_run_between_timers_that_panic<Buggy: Shop, Fixed>() {
    let cluster = cluster::<Buggy>().await;
    let node = cluster.node(0);
    let mut calls = JoinSet::new();
    for _ in 0..100 {
        let node = node.clone();
        calls.spawn(async move { propose(&node, Op::Later(Op::Poison.into())).await.unwrap() });
    }
    calls.join_all().await;

    // A sleep would return only once the nodes have nothing left to do.
    let mut progress = node.raft().progress();
    while node.status().await.failed_steps == 0 {
        progress.changed().await.unwrap();
    }
    propose(node, Op::Add(1)).await.unwrap();
    assert_eq!(total(node).await, 1);
    assert!(node.status().await.failed_steps < 100, "the timers have gone first");
}

async fn a_release_that_panics_at_an_acknowledged_command_does_not_start<Buggy: Shop, Fixed: Shop>() {
    let site = Site::new(1);
    let fixed = start::<Fixed>(&site, 0).await;
    propose(&fixed, Op::Poison).await.unwrap();

    // The copy is as after a crash, before the command was confirmed.
    let crashed = site.root.path().join("crashed");
    copy_dir(&site.dir(0), &crashed);
    fixed.shutdown().await;

    for is_confirmed in [true, false] {
        if !is_confirmed {
            copy_dir(&crashed, &site.dir(0));
        }
        // Tables need not apply a confirmed command again.
        match within(Buggy::start(site.builder(0).election_timeout(Duration::from_secs(1)))).await {
            Ok(buggy) if is_confirmed && Buggy::IS_ON_DISK => buggy.shutdown().await,
            Ok(_) => panic!("it has started"),
            Err(error) => assert!(error.to_string().contains("poisoned"), "{error}"),
        }

        let fixed = start::<Fixed>(&site, 0).await;
        assert_eq!(total(&fixed).await, 1000);
        fixed.shutdown().await;
    }
}

async fn a_restored_cluster_does_not_apply_a_failed_step<Buggy: Shop, Fixed: Shop>() {
    let site = Site::new(1);
    let file = site.root.path().join("backup");
    let first = start::<Buggy>(&site, 0).await;
    assert_panicked(&propose(&first, Op::Poison).await);
    first.backup(&file).await.unwrap();
    first.shutdown().await;

    let restored = Site::new(1);
    let buggy = within(Buggy::start(restored.builder(0).restore(&file))).await.unwrap();
    assert_panicked(&propose(&buggy, Op::Poison).await);
    buggy.shutdown().await;

    let fixed = start::<Fixed>(&restored, 0).await;
    assert_eq!((total(&fixed).await, fixed.status().await.failed_steps), (0, 2));
}

#[expect(clippy::extra_unused_type_parameters, reason = "the macro passes both")]
async fn backups_succeed_while_commands_panic<Buggy: Shop, Fixed>() {
    let site = Site::new(1);
    let node = start::<Buggy>(&site, 0).await;
    for round in 0..10 {
        let file = site.root.path().join(format!("backup-{round}"));
        let (backup, result) = tokio::join!(node.backup(&file), propose(&node, Op::Poison));
        backup.unwrap();
        assert_panicked(&result);
    }

    let cluster = cluster::<Buggy>().await;
    let _client = repeat_poison(cluster.node(0));
    for round in 0..9 {
        cluster.node(round % 3).backup(site.root.path().join(format!("busy-{round}"))).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn many_panics_in_one_entry_need_one_rebuild() {
    let cluster = Cluster::start_with(1, |builder, _| builder.start(InMemory::large())).await.unwrap();
    propose(cluster.node(0), Op::Count).await.unwrap();

    let mut calls = JoinSet::new();
    for _ in 0..20 {
        let node = cluster.node(0).clone();
        calls.spawn(async move { propose(&node, Op::Poison).await });
    }
    calls.join_all().await.iter().for_each(assert_panicked);
    assert_eq!(COUNTED.load(SeqCst), 2);
}

#[tokio::test(start_paused = true)]
async fn a_state_can_be_kept_if_the_only_member_that_could_apply_is_lost() {
    #[derive(Default, Serialize, Deserialize)]
    struct Picky {
        #[serde(skip)]
        is_fixed: std::cell::Cell<bool>,
        total: u64,
    }

    static HAS_APPLIED: AtomicBool = AtomicBool::new(false);

    /// So that nobody gets the corrected member's state.
    impl Clone for Picky {
        fn clone(&self) -> Self {
            assert!(!(self.is_fixed.get() && HAS_APPLIED.load(SeqCst)), "no copies");
            Self { is_fixed: self.is_fixed.clone(), total: self.total }
        }
    }

    impl App for Picky {
        type Command = u64;
        type Reply = ();

        fn apply(&mut self, amount: u64) {
            assert!(amount > 0 || self.is_fixed.get());
            HAS_APPLIED.fetch_or(amount == 0, SeqCst);
            self.total += amount;
        }
    }

    let mut cluster = Cluster::start(Picky::default).await.unwrap();
    cluster.node(0).read(|picky| picky.is_fixed.set(true)).await.unwrap();
    let _any_outcome = tokio::join!(cluster.node(0).propose(0), cluster.node(0).propose(0));
    until(async || has_problem(cluster.node(0), ProblemKind::Application).await).await;
    assert!(has_problem(cluster.node(1), ProblemKind::Diverged).await);

    cluster.stop(0).await;
    let kept = cluster.node(1).id();
    until(async || cluster.node(1).keep_state(kept).await.is_ok()).await;
    cluster.node(2).propose(5).await.unwrap();
    assert_eq!(cluster.node(1).read(|picky| picky.total).await.unwrap(), 5);
}

#[tokio::test(start_paused = true)]
async fn wait_for_outlasts_a_late_verdict() {
    let cluster = cluster::<InMemory<BUGGY>>().await;
    let position = cluster.leader().await;
    let leader = cluster.node(position).clone();
    let cut_off = (position + 1) % 3;
    let follower = cluster.node(cut_off).clone();

    let waiter = follower.clone();
    let waiting = tokio::spawn(async move { waiter.wait_for(|it| (it.total > 0).then_some(it.total)).await });
    propose(&leader, Op::Add(0)).await.unwrap();
    sleep(Duration::from_secs(60)).await;

    // The follower applies the command, but does not hear the verdict.
    let mut progress = follower.raft().progress();
    let applied = progress.borrow().applied;
    let cut = async {
        progress.wait_for(|progress| progress.applied > applied).await.unwrap();
        cluster.partition([cut_off]);
    };
    let _any_outcome = tokio::join!(propose(&leader, Op::Poison), cut);
    assert!(
        matches!(follower.read_stale(|_| ()).await, Err(Error::Unavailable(why)) if why.contains("verdict"))
    );
    sleep(Duration::from_secs(60)).await;

    cluster.heal();
    propose(&leader, Op::Add(5)).await.unwrap();
    assert_eq!(within(waiting).await.unwrap().unwrap(), 5);
}

#[tokio::test]
async fn a_command_that_only_one_member_can_decode_stops_nobody() {
    let site = Site::new(3);
    let narrow = |position| within(site.builder(position).start(Cell(0_u32)));
    let (wide, first, second) =
        tokio::join!(within(site.builder(0).start(Cell(0_u64))), narrow(1), narrow(2));
    let (wide, narrow) = (wide.unwrap(), [first.unwrap(), second.unwrap()]);

    let refused = wide.propose(1 << 33).await;
    assert!(matches!(&refused, Err(Error::Unavailable(why)) if why.contains("not proposed")), "{refused:?}");

    wide.propose(7).await.unwrap();
    for node in &narrow {
        until(async || node.read(|cell| cell.0).await.is_ok_and(|value| value == 7)).await;
    }
}

// ---- what ends the process ----

/// In a child process, proposes a good command and then `fatal`, unless an earlier run has. Returns `false` in the parent.
async fn run_as_child(fatal: Op) -> bool {
    let Some(dir) = env::var_os("QUORATE_TEST_DIR") else { return false };
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    let node = quorate::open(dir, InMemory::large()).await.unwrap_or_else(|error| panic!("{error}"));

    if total(&node).await == 0 {
        propose(&node, Op::Lock(false)).await.unwrap();
        propose(&node, fatal).await.unwrap_err();
        panic!("{}", node.stopped().await);
    }
    assert_eq!((total(&node).await, node.status().await.failed_steps), (1, 1));
    node.shutdown().await;
    true
}

/// Runs `test` in a child process. Returns whether it has succeeded, and its log.
fn run_child(test: &str, dir: &Path, skip: &str) -> (bool, String) {
    let mut child = process::Command::new(env::current_exe().unwrap());
    child.args(["--exact", &format!("panics::{test}"), "--nocapture"]);
    child.env("QUORATE_TEST_DIR", dir).env("QUORATE_SKIP", skip).current_dir(dir);

    let Output { status, stderr, .. } = child.output().unwrap();
    (status.success(), String::from_utf8(stderr).unwrap())
}

fn place_in(log: &str) -> &str {
    log.split_once("`QUORATE_SKIP=").and_then(|(_, rest)| rest.split_once('`')).expect(log).0
}

#[tokio::test]
async fn a_step_that_aborts_is_named_and_can_be_skipped() {
    if run_as_child(Op::Abort).await {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let run = |skip: &str| run_child("a_step_that_aborts_is_named_and_can_be_skipped", dir.path(), skip);

    for _ in 0..2 {
        let (has_succeeded, log) = run("");
        assert!(!has_succeeded && !log.contains("QUORATE_SKIP"), "{log}");
    }
    let (_, log) = run("");
    let index: u64 = place_in(&log).parse().unwrap();
    assert!(run("12x").1.contains("QUORATE_SKIP has"));

    // All the other entries are ignored.
    let all: Vec<_> = (1..=index + 50).map(|index| index.to_string()).collect();
    let (has_succeeded, log) = run(&all.join(","));
    assert!(has_succeeded && log.contains("does not skip"), "{log}");

    let (has_succeeded, log) = run("");
    assert!(has_succeeded, "{log}");
}

#[tokio::test]
async fn a_panic_that_poisons_a_mutex_loses_no_earlier_command() {
    if run_as_child(Op::Lock(true)).await {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let run =
        |skip: &str| run_child("a_panic_that_poisons_a_mutex_loses_no_earlier_command", dir.path(), skip);

    let (_, first) = run("");
    let (has_succeeded, second) = run("");
    assert!(!has_succeeded && place_in(&first) == place_in(&second), "{second}");

    for skip in [place_in(&first), ""] {
        let (has_succeeded, log) = run(skip);
        assert!(has_succeeded, "{log}");
    }
}
