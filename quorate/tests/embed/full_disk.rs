//! A disk that fills up, under a state in memory and under tables.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate::{
    App, Builder, Error, Node, ProblemKind, Replicate,
    cluster::environment::Space,
    service::Context,
    tables::{AnyTable, Table, TableService, Tables, Tx},
    testing::Cluster,
};
use serde::{Deserialize, Serialize};

use crate::support::{has_problem, until};

const MIB: u64 = 1 << 20;
const PLENTY: u64 = 10_000;

/// The free MiB of each node's disk, whose reserve is 128 MiB.
#[derive(Clone)]
struct Disks(Arc<[AtomicU64; 3]>);

impl Disks {
    fn new() -> Self {
        Self(Arc::new([PLENTY; 3].map(AtomicU64::new)))
    }

    fn set(&self, position: usize, free: u64) {
        self.0[position].store(free, Relaxed);
    }

    fn attach(&self, builder: Builder, position: usize) -> Builder {
        let disks = self.clone();
        let measure = move || Space { free: disks.0[position].load(Relaxed) * MIB, capacity: 1 << 40 };
        builder.hooks(|hooks| hooks.measure_space(measure))
    }
}

#[derive(Serialize, Deserialize)]
enum Command {
    Add(u64),
    AddLater(u64),
    /// Adds 2 MiB to the tables.
    Fill,
    /// Sets the length of a text, and removes a number, if any.
    Store(usize, Option<u64>),
    /// Removes these, and counts the calls.
    Remove(Vec<u64>),
    /// Changes nothing.
    Look {
        is_refused: bool,
    },
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct InMemory(Vec<u64>);

impl App for InMemory {
    type Command = Command;
    type Reply = ();

    fn apply(&mut self, command: Command) {
        match command {
            Command::Add(number) | Command::AddLater(number) => self.0.push(number),
            Command::Fill | Command::Store(..) | Command::Look { .. } => {}
            Command::Remove(numbers) => self.0.retain(|number| !numbers.contains(number)),
        }
    }

    fn frees_space(command: &Command) -> bool {
        matches!(command, Command::Remove(_))
    }
}

const NUMBERS: Table<u64, ()> = Table::new("numbers");
const REMOVALS: Table<(), u64> = Table::new("removals");
const FILLER: Table<(), String> = Table::new("filler");
const TEXT: Table<(), String> = Table::new("text");

struct InTables;

impl TableService for InTables {
    type Command = Command;
    type Reply = ();
    type Error = ();
    type Event = ();
    const TABLES: &'static [&'static dyn AnyTable] = &[&NUMBERS, &REMOVALS, &FILLER, &TEXT];

    fn apply(tx: &mut Tx, command: Command, cx: &mut Context<Tables<Self>>) -> Result<(), ()> {
        match command {
            Command::Add(number) => tx.insert(NUMBERS, number, ()),
            Command::AddLater(number) => _ = cx.schedule(Duration::from_secs(20), Command::Add(number)),
            Command::Fill => tx.insert(FILLER, (), "x".repeat(2 << 20)),
            Command::Look { is_refused } => return if is_refused { Err(()) } else { Ok(()) },
            Command::Store(len, number) => {
                number.inspect(|number| _ = tx.remove(NUMBERS, number));
                tx.insert(TEXT, (), "x".repeat(len));
            }
            Command::Remove(numbers) => {
                numbers.into_iter().for_each(|number| _ = tx.remove(NUMBERS, number));
                tx.insert(REMOVALS, (), tx.get(REMOVALS, ()).unwrap_or(0) + 1);
            }
        }
        Ok(())
    }
}

async fn is_refusing<S: Replicate>(node: &Node<S>) -> bool {
    node.status().await.problem.is_some_and(|problem| problem.contains("refuses commands"))
}

/// Leaves the numbers 2 and 5, and returns with every disk as it was.
async fn fill_and_free<S: Replicate<Command = Command>>(cluster: &mut Cluster<S>, disks: &Disks) {
    let follower = (cluster.leader().await + 1) % 3;
    let other = (follower + 1) % 3;
    let add = async |cluster: &Cluster<S>, number| {
        cluster.node(other).propose(Command::Add(number)).await.map(drop)
    };
    add(cluster, 1).await.unwrap();

    disks.set(follower, 200);
    until(async || has_problem(cluster.node(follower), ProblemKind::Space).await).await;
    add(cluster, 2).await.unwrap();

    disks.set(follower, 100);
    until(async || is_refusing(cluster.node(other)).await).await;
    assert!(matches!(add(cluster, 3).await, Err(Error::NoSpace)));

    // The node drops its log, which it would otherwise keep for peers that lag.
    let applied = cluster.node(follower).raft().progress().borrow().applied;
    until(async || cluster.node(follower).raft().status().await.unwrap().raft.base.index.plus(5) >= applied)
        .await;

    cluster.restart(0..3).await.unwrap();
    assert!(cluster.node(follower).is_ready().await);
    assert!(matches!(add(cluster, 4).await, Err(Error::NoSpace)));

    let too_large = cluster.node(other).propose(Command::Remove(vec![1; 100_000])).await;
    assert!(matches!(too_large, Err(Error::NoSpace)));
    cluster.node(other).propose(Command::Remove(vec![1])).await.unwrap();

    disks.set(follower, PLENTY);
    until(async || !is_refusing(cluster.node(other)).await).await;
    add(cluster, 5).await.unwrap();
    assert!(!has_problem(cluster.node(follower), ProblemKind::Space).await);
}

/// Its author has not thought of full disks.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Unprepared<const VERSION: u32>(InMemory);

impl<const VERSION: u32> App for Unprepared<VERSION> {
    type Command = Command;
    type Reply = ();
    const VERSION: u32 = VERSION;

    fn apply(&mut self, command: Command) {
        assert!(!matches!(command, Command::Fill), "a bug");
        App::apply(&mut self.0, command);
    }
}

#[tokio::test(start_paused = true)]
async fn a_state_in_memory_takes_any_command_that_makes_it_smaller() {
    let disks = Disks::new();
    let shared = disks.clone();
    let start = move |builder, position| shared.attach(builder, position).start(Unprepared::<1>::default());
    let mut cluster = Cluster::start_with(3, start).await.unwrap();
    fill_and_free(&mut cluster, &disks).await;

    let node = cluster.node(0);
    disks.set(1, 100);
    until(async || is_refusing(node).await).await;
    for command in [Command::Remove(vec![9]), Command::Fill] {
        assert!(matches!(node.propose(command).await, Err(Error::NoSpace)));
    }

    // The repeat removes nothing, and still gets its reply.
    for _ in 0..2 {
        node.propose_once("key", Command::Remove(vec![2])).await.unwrap();
    }
    assert_eq!(node.read(|state| state.0.0.clone()).await.unwrap(), [5]);
    assert_eq!(node.status().await.failed_steps, 0);
}

#[tokio::test(start_paused = true)]
async fn a_command_that_cannot_be_tried_fails_at_its_deadline() {
    const TIMEOUT: Duration = Duration::from_secs(2);
    let disks = Disks::new();
    let shared = disks.clone();
    let start = move |builder: Builder, position| {
        shared.attach(builder.propose_timeout(TIMEOUT), position).start(Unprepared::<1>::default())
    };
    let cluster = Cluster::start_with(3, start).await.unwrap();
    let node = cluster.node(0);
    disks.set(1, 100);
    until(async || is_refusing(node).await).await;

    cluster.partition([0]);
    let began = tokio::time::Instant::now();
    let remove = || Command::Remove(vec![1]);
    let results = tokio::join!(node.propose(remove()), node.propose_once("key", remove()));

    assert!(matches!(results, (Err(Error::Unavailable(_)), Err(Error::Unavailable(_)))), "{results:?}");
    assert!(began.elapsed() < TIMEOUT + Duration::from_millis(100), "{:?}", began.elapsed());
}

#[tokio::test]
async fn an_upgrade_waits_for_room_for_its_backup() {
    let (dir, disks) = (tempfile::tempdir().unwrap(), Disks::new());
    let builder = || disks.attach(quorate::builder(dir.path()), 0);
    let node = builder().start(Unprepared::<1>::default()).await.unwrap();
    node.propose(Command::Add(1)).await.unwrap();
    node.raft().snapshot().await.unwrap();
    node.shutdown().await;

    disks.set(0, 150);
    let node = builder().start(Unprepared::<2>::default()).await.unwrap();
    until(async || has_problem(&node, ProblemKind::Migration).await).await;
    let problem = node.status().await.problem.unwrap();
    assert!(problem.contains("the switch to version 2 waits") && problem.contains("can spare"), "{problem}");
    assert_eq!(node.version(), 1);
    node.propose(Command::Add(2)).await.unwrap();

    disks.set(0, PLENTY);
    until(async || node.version() == 2).await;
    assert!(dir.path().join("before-version-2.backup").exists());
    until(async || node.status().await.problems.is_empty()).await;
}

#[tokio::test]
async fn what_is_optional_goes_before_a_write_is_refused() {
    let (dir, disks) = (tempfile::tempdir().unwrap(), Disks::new());
    let node = disks.attach(quorate::builder(dir.path()), 0).start(InMemory::default()).await.unwrap();
    for number in 0..2 {
        node.propose(Command::Add(number)).await.unwrap();
        node.raft().snapshot().await.unwrap();
    }
    for name in ["diverged-at-5.backup", "before-version-2.backup"] {
        std::fs::write(dir.path().join(name), "a state").unwrap();
    }
    let count = |part: &str| {
        let files = std::fs::read_dir(dir.path()).unwrap().flatten();
        files.filter(|file| file.file_name().to_string_lossy().contains(part)).count()
    };
    let counts = || [".snapshot", "diverged", "before-version"].map(count);

    disks.set(0, 200);
    until(async || has_problem(&node, ProblemKind::Space).await).await;
    assert_eq!(counts(), [2, 1, 1]);

    disks.set(0, 150);
    until(async || counts() == [1, 0, 1]).await;
    node.propose(Command::Add(2)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_standby_with_a_full_disk_gets_no_vote() {
    let disks = Disks::new();
    let shared = disks.clone();
    let start = move |builder: Builder, position: usize| {
        shared.attach(builder, usize::from(position == 3)).start(InMemory::default())
    };

    // With four voters, a silent one becomes a standby.
    let mut cluster = Cluster::start_with(4, start).await.unwrap();
    let (node, standby) = (cluster.node(0).clone(), cluster.node(3).id());
    let votes =
        async || node.members().await.is_ok_and(|all| all.iter().any(|it| it.id == standby && it.is_voter));
    cluster.stop(3).await;
    until(async || node.is_ready().await && !votes().await).await;

    disks.set(1, 100);
    cluster.restart([3]).await.unwrap();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(!votes().await);
    node.propose(Command::Add(1)).await.unwrap();

    disks.set(1, PLENTY);
    until(votes).await;
}

#[tokio::test(start_paused = true)]
async fn a_state_in_memory_refuses_growth_and_takes_removals() {
    let disks = Disks::new();
    let shared = disks.clone();
    let start = move |builder, position| shared.attach(builder, position).start(InMemory::default());
    let mut cluster = Cluster::start_with(3, start).await.unwrap();

    fill_and_free(&mut cluster, &disks).await;
    assert_eq!(cluster.node(0).read(|state| state.0.clone()).await.unwrap(), [2, 5]);
}

async fn tables(disks: &Disks) -> Cluster<Tables<InTables>> {
    let disks = disks.clone();
    Cluster::start_with(3, move |builder, position| disks.attach(builder, position).start_tables())
        .await
        .unwrap()
}

#[tokio::test(start_paused = true)]
async fn tables_refuse_growth_and_take_removals() {
    let disks = Disks::new();
    let mut cluster = tables(&disks).await;

    fill_and_free(&mut cluster, &disks).await;
    for position in 0..3 {
        let numbers = cluster.node(position).read(|view| view.iter(NUMBERS).keys().collect::<Vec<_>>());
        assert_eq!(numbers.await.unwrap(), [2, 5]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_counts_the_bytes_of_a_command() {
    let disks = Disks::new();
    let cluster = tables(&disks).await;
    let node = cluster.node((cluster.leader().await + 1) % 3);
    for command in [Command::Add(1), Command::Add(2), Command::Store(1000, None)] {
        node.propose(command).await.unwrap().unwrap();
    }

    disks.set(0, 100);
    until(async || is_refusing(node).await).await;
    for (len, removed, is_refused) in [
        (2000, Some(1), true),
        (1000, None, true),
        (1010, Some(1), false),
        (900, None, true),
        (400, None, false),
    ] {
        let result = node.propose(Command::Store(len, removed)).await;
        assert!(matches!(result, Ok(Ok(())) | Err(Error::NoSpace)), "{result:?}");
        assert_eq!(result.is_err(), is_refused, "{len} bytes, removing {removed:?}");
    }
    assert_eq!(node.read(|view| view.iter(NUMBERS).keys().collect::<Vec<_>>()).await.unwrap(), [2]);
}

#[tokio::test(start_paused = true)]
async fn a_node_holds_no_more_log_for_a_peer_than_its_disk_can_spare() {
    let disks = Disks::new();
    let mut cluster = tables(&disks).await;
    let position = cluster.leader().await;
    let leader = cluster.node(position).clone();
    cluster.stop((position + 1) % 3).await;

    // The warning is 10 MiB away.
    disks.set(position, 266);
    let written = leader.raft().progress().borrow().applied.plus(1);
    for _ in 0..60 {
        leader.propose(Command::Remove(vec![u64::MAX; 50_000])).await.unwrap().unwrap();
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    leader.raft().snapshot().await.unwrap();

    until(async || leader.raft().status().await.unwrap().raft.base.index > written).await;
    assert!(!has_problem(&leader, ProblemKind::Space).await);
}

#[tokio::test(start_paused = true)]
async fn a_full_node_holds_little_log_for_a_peer_and_writes_no_snapshot_that_would_fill_it() {
    let disks = Disks::new();
    let mut cluster = tables(&disks).await;
    let position = cluster.leader().await;
    let leader = cluster.node(position).clone();
    cluster.stop((position + 1) % 3).await;

    let base = async || leader.raft().status().await.unwrap().raft.base.index;
    leader.propose(Command::Fill).await.unwrap().unwrap();
    let written = leader.raft().progress().borrow().applied;
    leader.propose(Command::Add(1)).await.unwrap().unwrap();

    disks.set(position, 20);
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert!(base().await < written, "a short lag is held");

    disks.set(position, PLENTY);
    until(async || !is_refusing(&leader).await).await;
    for _ in 0..12 {
        leader.propose(Command::Remove(vec![u64::MAX; 50_000])).await.unwrap().unwrap();
    }
    disks.set(position, 20);
    until(async || base().await >= written).await;

    let error = leader.raft().snapshot().await.unwrap_err();
    assert!(error.to_string().contains("would fill the disk"), "{error}");
    assert!(leader.is_ready().await);
}

#[tokio::test(start_paused = true)]
async fn a_timer_is_not_lost_to_a_full_disk_and_a_removed_node_ends_the_alarm() {
    let disks = Disks::new();
    let cluster = tables(&disks).await;
    let node = cluster.node(0);
    node.propose(Command::AddLater(7)).await.unwrap().unwrap();

    disks.set(2, 100);
    until(async || is_refusing(node).await).await;
    until(async || node.read(|view| view.contains_key(NUMBERS, 7)).await.unwrap()).await;

    node.remove_member(cluster.node(2).id()).await.unwrap();
    until(async || node.propose(Command::Add(8)).await.is_ok()).await;
}

#[tokio::test(start_paused = true)]
async fn a_repeat_gets_its_reply_while_new_keys_are_refused() {
    let disks = Disks::new();
    let measured = disks.clone();
    let start = move |builder, position| measured.attach(builder, position).start(InMemory::default());
    let cluster = Cluster::start_with(3, start).await.unwrap();
    let node = cluster.node(0);
    node.propose_once("before", Command::Add(1)).await.unwrap();

    disks.set(1, 100);
    until(async || is_refusing(node).await).await;
    node.propose_once("before", Command::Add(1)).await.unwrap();
    assert!(matches!(node.propose_once("during", Command::Add(2)).await, Err(Error::NoSpace)));

    disks.set(1, PLENTY);
    until(async || !is_refusing(node).await).await;
    node.propose_once("during", Command::Add(2)).await.unwrap();
    assert_eq!(node.read(|state| state.0.clone()).await.unwrap(), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn tables_take_a_new_key_only_with_a_command_that_frees_space() {
    let disks = Disks::new();
    let measured = disks.clone();
    let start = move |builder, position| measured.attach(builder, position).start_tables::<InTables>();
    let cluster = Cluster::start_with(3, start).await.unwrap();
    let node = cluster.node(0);
    node.propose(Command::Add(1)).await.unwrap().unwrap();
    node.propose(Command::Remove(Vec::new())).await.unwrap().unwrap();

    disks.set(1, 100);
    until(async || is_refusing(node).await).await;
    for is_refused in [false, true] {
        assert!(matches!(node.propose_once("key", Command::Look { is_refused }).await, Err(Error::NoSpace)));
        assert_eq!(node.propose(Command::Look { is_refused }).await.unwrap().is_err(), is_refused);
    }
    node.propose_once("key", Command::Remove(vec![1])).await.unwrap().unwrap();
}
