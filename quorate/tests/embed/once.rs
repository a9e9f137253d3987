//! Idempotency keys, in memory and on tables. The simulator's `effects` workload adds faults.

use std::{collections::HashMap, time::Duration};

use quorate::{
    App, Builder, Error, Node, ProblemKind, Typed,
    tables::{AnyTable, Table, TableApp, Tables, Tx, View},
    testing::Cluster,
};
use serde::{Deserialize, Serialize};
use tokio::{task::JoinSet, time::sleep};

use crate::support::{has_problem, until, within};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Serialize, Deserialize)]
enum Command {
    Add(u64),
    AddAll(HashMap<u8, u64>),
    /// Adds 1, and has a reply of this length.
    Pad(usize),
    /// Is refused while the total is below this, and otherwise adds 1.
    Needs(u64),
    /// Adds 1, and then panics if the total is below this.
    PanicsBelow(u64),
}

/// The total, or why the command was refused.
type Reply = Result<String, String>;

fn apply(total: &mut u64, command: Command) -> Reply {
    match command {
        Command::Add(amount) => *total += amount,
        Command::AddAll(amounts) => *total += amounts.values().sum::<u64>(),
        Command::Pad(length) => {
            *total += 1;
            return Ok("x".repeat(length));
        }
        Command::Needs(least) if *total < least => return Err(format!("only {total}")),
        Command::Needs(_) => *total += 1,
        Command::PanicsBelow(least) => {
            *total += 1;
            assert!(*total >= least);
        }
    }
    Ok(total.to_string())
}

trait Till: Typed<Command = Command, Reply = Reply> {
    fn start(builder: Builder) -> impl Future<Output = quorate::Result<Node<Self>>> + Send + 'static;
    fn total(state: &Self::State) -> u64;
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct InMemory<const VERSION: u32 = 1>(u64);

impl<const VERSION: u32> App for InMemory<VERSION> {
    type Command = Command;
    type Reply = Reply;
    const VERSION: u32 = VERSION;

    fn apply(&mut self, command: Command) -> Reply {
        apply(&mut self.0, command)
    }
}

impl Till for InMemory {
    fn start(builder: Builder) -> impl Future<Output = quorate::Result<Node<Self>>> + Send + 'static {
        builder.start(Self::default())
    }

    fn total(state: &Self) -> u64 {
        state.0
    }
}

const TOTAL: Table<(), u64> = Table::new("total");

struct OnTables;

impl TableApp for OnTables {
    type Command = Command;
    type Reply = String;
    type Error = String;
    const TABLES: &'static [&'static dyn AnyTable] = &[&TOTAL];

    fn apply(tx: &mut Tx, command: Command) -> Reply {
        let mut total = <Tables<Self>>::total(tx);
        let reply = apply(&mut total, command);
        tx.insert(TOTAL, (), total);
        reply
    }
}

impl Till for Tables<OnTables> {
    fn start(builder: Builder) -> impl Future<Output = quorate::Result<Node<Self>>> + Send + 'static {
        builder.start_tables()
    }

    fn total(view: &View) -> u64 {
        view.get(TOTAL, ()).unwrap_or(0)
    }
}

async fn cluster<S: Till>(configure: fn(Builder) -> Builder) -> Cluster<S> {
    Cluster::start_with(3, move |builder, _| S::start(configure(builder))).await.unwrap()
}

async fn add<S: Till>(node: &Node<S>, key: &str, amount: u64) -> quorate::Result<u64> {
    Ok(node.propose_once(key, Command::Add(amount)).await?.unwrap().parse().unwrap())
}

async fn total<S: Till>(node: &Node<S>) -> u64 {
    node.read(S::total).await.unwrap()
}

/// Defines a test for each kind of state.
macro_rules! for_each_kind {
    ($($name:ident),+) => {$(
        mod $name {
            #[tokio::test(start_paused = true)]
            async fn in_memory() {
                super::$name::<super::InMemory>().await;
            }

            #[tokio::test(start_paused = true)]
            async fn on_tables() {
                super::$name::<super::Tables<super::OnTables>>().await;
            }
        }
    )+};
}

for_each_kind!(applied_once_everywhere, outcomes_that_are_kept, bounded_in_age_and_number);

async fn applied_once_everywhere<S: Till>() {
    let mut cluster = cluster::<S>(|builder| {
        builder.config(|config| {
            config.snapshots.min_pause = SECOND / 10;
            config.snapshots.keep_entries = 0;
            config.snapshots.hold_bytes = 0;
        })
    })
    .await;
    cluster.stop(2).await;

    // Concurrent repeats share entries.
    let mut calls = JoinSet::new();
    for position in [0, 1].repeat(5) {
        let node = cluster.node(position).clone();
        calls.spawn(async move { add(&node, "first", 5).await.unwrap() });
    }
    assert_eq!(calls.join_all().await, [5; 10]);
    assert!(matches!(add(cluster.node(1), "first", 6).await, Err(Error::KeyReused)));

    // Each map has another order, and so another encoding.
    for _ in 0..5 {
        let command = Command::AddAll((0..20).map(|key| (key, 1)).collect());
        assert_eq!(cluster.node(0).propose_once("map", command).await.unwrap().unwrap(), "25");
    }

    // The third node gets the keys in a snapshot, and leads after all have restarted.
    let applied = cluster.node(0).raft().progress().borrow().applied;
    for position in 0..2 {
        let node = cluster.node(position);
        until(async || {
            node.propose(Command::Add(0)).await.unwrap().unwrap();
            node.raft().snapshot().await.unwrap();
            node.raft().status().await.unwrap().raft.base.index >= applied
        })
        .await;
    }
    cluster.restart([2]).await.unwrap();
    assert!(cluster.node(2).raft().snapshot_counts().received > 0);

    cluster.restart(0..3).await.unwrap();
    let leader = cluster.leader().await;
    if leader != 2 {
        cluster.node(leader).raft().transfer_leadership(Some(cluster.node(2).id())).await.unwrap();
    }
    assert_eq!(add(cluster.node(2), "first", 5).await.unwrap(), 5);

    let file = cluster.dir(0).with_file_name("backup");
    cluster.node(0).backup(&file).await.unwrap();
    let restored = Cluster::start_with(1, move |builder, _| S::start(builder.restore(&file))).await.unwrap();
    assert_eq!(add(restored.node(0), "first", 5).await.unwrap(), 5);
    assert_eq!(total(restored.node(0)).await, 25);
}

async fn outcomes_that_are_kept<S: Till>() {
    let mut cluster = cluster::<S>(|builder| builder).await;
    let once = async |position, key: &str, command| cluster.node(position).propose_once(key, command).await;

    assert_eq!(once(0, "refused", Command::Needs(10)).await.unwrap(), Err("only 0".into()));
    assert!(matches!(once(0, "panics", Command::PanicsBelow(10)).await, Err(Error::Panicked { .. })));
    add(cluster.node(0), "add", 10).await.unwrap();

    assert_eq!(once(1, "refused", Command::Needs(10)).await.unwrap(), Err("only 0".into()));
    assert!(matches!(once(1, "panics", Command::PanicsBelow(10)).await, Err(Error::Panicked { .. })));
    assert_eq!(once(1, "new", Command::PanicsBelow(10)).await.unwrap(), Ok("11".into()));

    assert_eq!(once(0, "long", Command::Pad(5000)).await.unwrap().unwrap().len(), 5000);
    assert!(
        matches!(once(1, "long", Command::Pad(5000)).await, Err(Error::Reply(why)) if why.contains("4096"))
    );

    for key in [String::new(), "k".repeat(256)] {
        assert!(matches!(once(0, &key, Command::Add(1)).await, Err(Error::Refused(_))));
    }
    assert_eq!(add(cluster.node(2), &"k".repeat(255), 1).await.unwrap(), 13);

    cluster.restart(0..3).await.unwrap();
    for position in 0..3 {
        let repeat = cluster.node(position).propose_once("panics", Command::PanicsBelow(10)).await;
        assert!(matches!(repeat, Err(Error::Panicked { .. })), "{repeat:?}");
        assert_eq!(total(cluster.node(position)).await, 13);
    }
}

async fn bounded_in_age_and_number<S: Till>() {
    let mut cluster = cluster::<S>(|builder| builder.remember_keys(100 * SECOND, 5)).await;
    for key in 1..=5 {
        assert_eq!(add(cluster.node(0), &key.to_string(), 1).await.unwrap(), key);
        sleep(10 * SECOND).await;
    }

    let error = add(cluster.node(1), "6", 1).await.unwrap_err();
    assert!(error.is_transient() && error.to_string().contains("remember_keys"), "{error}");
    until(async || has_problem(cluster.node(1), ProblemKind::Space).await).await;

    sleep(48 * SECOND).await;
    assert_eq!(add(cluster.node(1), "1", 1).await.unwrap(), 1);

    // Only the first key has expired.
    sleep(5 * SECOND).await;
    assert_eq!(add(cluster.node(1), "1", 2).await.unwrap(), 7);
    assert_eq!(add(cluster.node(1), "2", 1).await.unwrap(), 2);
    add(cluster.node(1), "6", 1).await.unwrap_err();

    // Downtime does not count, so a client that has waited for the cluster can still repeat its request.
    for position in 0..3 {
        cluster.stop(position).await;
    }
    sleep(1000 * SECOND).await;
    cluster.restart(0..3).await.unwrap();
    assert_eq!(add(cluster.node(2), "5", 1).await.unwrap(), 5);

    sleep(200 * SECOND).await;
    for key in 6..=10 {
        add(cluster.node(2), &key.to_string(), 1).await.unwrap();
    }
    for position in 0..3 {
        assert_eq!(total(cluster.node(position)).await, 12);
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_expires_even_if_more_are_due_than_an_entry_removes() {
    let cluster = cluster::<InMemory>(|builder| builder.remember_keys(10 * SECOND, 10_000)).await;
    let mut calls = JoinSet::new();
    for key in 0..3000 {
        let node = cluster.node(0).clone();
        calls.spawn(async move { add(&node, &key.to_string(), 0).await.unwrap() });
    }
    calls.join_all().await;

    sleep(2 * SECOND).await;
    add(cluster.node(0), "last", 1).await.unwrap();
    sleep(20 * SECOND).await;
    assert_eq!(add(cluster.node(0), "last", 1).await.unwrap(), 2);
}

#[tokio::test]
async fn keys_survive_an_upgrade() {
    let dir = tempfile::tempdir().unwrap();
    let node = within(quorate::open(dir.path(), InMemory::<1>(0))).await.unwrap();
    add(&node, "key", 5).await.unwrap();
    node.shutdown().await;

    let node = within(quorate::open(dir.path(), InMemory::<2>(0))).await.unwrap();
    assert_eq!(node.version(), 2);
    assert_eq!(node.propose_once("key", Command::Add(5)).await.unwrap(), Ok("5".into()));
    node.shutdown().await;
}

#[tokio::test]
async fn invalid_limits_are_refused() {
    for (lifetime, count) in [(Duration::ZERO, 1), (Duration::MAX, 1), (SECOND, 0)] {
        let dir = tempfile::tempdir().unwrap();
        let started =
            quorate::builder(dir.path()).remember_keys(lifetime, count).start(InMemory::<1>(0)).await;
        assert!(matches!(started, Err(Error::Config(why)) if why.contains("remember_keys")));
    }
}
