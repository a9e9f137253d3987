//! Tables: commands, reads and upgrades here, and further subjects in the modules.

mod changes;
mod declared;
mod example;
mod files;
mod indexes;
mod types;

use std::{
    path::{Path, PathBuf},
    sync::{
        OnceLock,
        atomic::{AtomicU8, Ordering::Relaxed},
        mpsc,
    },
    time::Duration,
};

use quorate::{
    Builder, Error, Node, Stopped,
    service::{Context, TimerId},
    tables::{AnyTable, Table, TableApp, TableService, Tables, Tx, View},
    testing::Cluster,
};
use serde::{Deserialize, Serialize};
use tokio::{sync::oneshot, time::sleep};

use crate::support::{Counter, Site, until, within};

const ROWS: Table<u64, String> = Table::new("rows");
const TIMERS: Table<(), TimerId> = Table::new("timers");
const LOSSY: Table<u8, Lossy> = Table::new("lossy");

#[derive(Default, Serialize, Deserialize)]
struct Lossy {
    #[serde(skip_deserializing)]
    field: u8,
}

#[derive(Serialize, Deserialize)]
enum Command {
    /// Appends this many rows of 1 KB, and returns the number of rows.
    Append(u64),
    /// Replaces the timer with one that appends a row after 5 s.
    Later,
    Lossy,
    /// Adds a row, and reads the first one as another type.
    Misread,
    /// Applies these commands, and then returns an error.
    Refuse(Vec<Command>),
}

/// `STEP` stands for a change of behaviour.
struct Journal<const VERSION: u32 = 1, const STEP: u64 = 1>;

impl<const VERSION: u32, const STEP: u64> TableService for Journal<VERSION, STEP> {
    type Command = Command;
    type Reply = u64;
    type Error = ();
    type Event = u64;
    const VERSION: u32 = VERSION;
    const TABLES: &'static [&'static dyn AnyTable] = &[&ROWS, &TIMERS, &LOSSY];

    fn apply(tx: &mut Tx, command: Command, cx: &mut Context<Tables<Self>>) -> Result<u64, ()> {
        match command {
            Command::Append(count) => {
                for _ in 0..count {
                    tx.insert(ROWS, last(tx) + STEP, "x".repeat(1000));
                }
                cx.emit(last(tx));
            }
            Command::Later => {
                tx.get(TIMERS, ()).map(|timer| cx.cancel(timer));
                tx.insert(TIMERS, (), cx.schedule(Duration::from_secs(5), Command::Append(1)));
            }
            Command::Lossy => {
                tx.remove(ROWS, 1);
                tx.insert(LOSSY, 0, Lossy { field: 1 });
            }
            Command::Misread => {
                tx.insert(ROWS, 2, String::new());
                tx.get(Table::<u64, bool>::new("rows"), 1);
            }
            Command::Refuse(commands) => {
                commands.into_iter().try_for_each(|command| Self::apply(tx, command, cx).map(drop))?;
                return Err(());
            }
        }
        Ok(last(tx))
    }

    fn migrate(tx: &mut Tx, _: u32, _: &mut Context<Tables<Self>>) {
        tx.insert(ROWS, last(tx) + 100, String::new());
        assert_ne!(last(tx), 113, "unlucky");
    }
}

type JournalNode = Node<Tables<Journal>>;

fn last(view: &View) -> u64 {
    view.iter(ROWS).next_back().map_or(0, |(key, _)| key)
}

fn count(view: &View) -> usize {
    view.iter(ROWS).count()
}

/// Keeps no log behind a marker, and caches no page.
fn eager(builder: Builder) -> Builder {
    builder.table_cache_bytes(0).config(|config| {
        config.snapshots.min_pause = Duration::from_millis(100);
        config.snapshots.keep_entries = 0;
    })
}

async fn open<S: TableService>(dir: &Path) -> quorate::Result<Node<Tables<S>>> {
    within(eager(quorate::builder(dir)).start_tables()).await
}

async fn cluster(nodes: usize) -> Cluster<Tables<Journal>> {
    Cluster::start_with(nodes, |builder, _| eager(builder).start_tables()).await.unwrap()
}

async fn append(node: &JournalNode, rows: u64) -> u64 {
    node.propose(Command::Append(rows)).await.unwrap().unwrap()
}

/// Waits until the log no longer has any command that has been applied so far.
async fn until_compacted(node: &JournalNode) {
    node.read(|_| ()).await.unwrap();
    let applied = node.raft().progress().borrow().applied;
    append(node, 0).await;
    append(node, 0).await;
    until(async || node.raft().status().await.unwrap().raft.base.index >= applied).await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_command_leaves_no_row_timer_or_event() {
    let cluster = cluster(1).await;
    let (node, mut events) = (cluster.node(0), cluster.node(0).subscribe());
    node.propose(Command::Later).await.unwrap().unwrap();
    let refused = Command::Refuse(vec![Command::Append(7), Command::Later, Command::Later]);
    assert_eq!(node.propose(refused).await.unwrap(), Err(()));
    sleep(Duration::from_secs(20)).await;
    assert_eq!(append(node, 1).await, 2);
    assert_eq!([events.next().await, events.next().await], [Some(Ok(1)), Some(Ok(2))]);
}

#[tokio::test(start_paused = true)]
async fn a_value_of_the_wrong_type_fails_only_its_own_call() {
    let cluster = cluster(1).await;
    let node = cluster.node(0);
    append(node, 1).await;
    let error = node.propose(Command::Lossy).await.unwrap_err();
    assert!(matches!(&error, Error::Encode(why) if why.to_string().contains("lossy[")), "{error}");
    let error = node.propose(Command::Misread).await.unwrap_err();
    assert!(matches!(&error, Error::Panicked { why, .. } if why.contains("table `rows`")), "{error}");
    for result in [
        node.read(|view| view.get(Table::<u64, bool>::new("rows"), 1).is_some()).await,
        node.read(|view| view.iter(Table::<u8, String>::new("rows")).next().is_some()).await,
    ] {
        assert!(matches!(&result, Err(Error::Refused(why)) if why.contains("table `rows`")), "{result:?}");
    }
    assert!(
        matches!(node.read(|_| panic!("oops")).await, Err::<(), _>(Error::Refused(why)) if why.contains("oops"))
    );
    assert_eq!(node.read(count).await.unwrap(), 1);
}

#[tokio::test]
async fn a_long_scan_sees_one_state_and_holds_up_no_write() {
    let dir = tempfile::tempdir().unwrap();
    let node = open::<Journal>(dir.path()).await.unwrap();
    append(&node, 10).await;
    let ((began, has_begun), (resume, paused)) = (oneshot::channel(), mpsc::channel());
    let scan = node.read(move |view| {
        let mut rows = view.iter(ROWS);
        began.send(rows.next()).unwrap();
        paused.recv_timeout(Duration::from_secs(60)).map(|()| rows.count())
    });
    let writes = async {
        has_begun.await.unwrap();
        append(&node, 10).await;
        until_compacted(&node).await;
        resume.send(()).unwrap();
    };
    assert_eq!(tokio::join!(scan, writes).0.unwrap(), Ok(9));
}

#[tokio::test]
async fn a_scan_ends_once_its_caller_has_gone() {
    let dir = tempfile::tempdir().unwrap();
    let node = open::<Journal>(dir.path()).await.unwrap();
    append(&node, 10).await;

    let (began, has_begun) = oneshot::channel();
    let (resume, paused) = mpsc::channel();
    let (row_sender, mut rows) = tokio::sync::mpsc::unbounded_channel();
    let scan = node.read(move |view| {
        began.send(()).unwrap();
        paused.recv_timeout(Duration::from_secs(60)).unwrap();
        view.iter(ROWS).for_each(|row| row_sender.send(row).unwrap());
    });
    tokio::select! {
        _ = scan => unreachable!(),
        _ = has_begun => {}
    }

    resume.send(()).unwrap();
    assert_eq!(within(rows.recv()).await, None);
    assert_eq!(node.read(count).await.unwrap(), 10);
}

#[tokio::test(start_paused = true)]
async fn restarts_keep_rows_and_timers_without_a_snapshot() {
    // The node that stops first misses a few entries, which the others must still have.
    let keep = |builder| eager(builder).config(|config| config.snapshots.keep_entries = 20);
    let mut cluster = Cluster::start_with(3, move |builder, _| keep(builder).start_tables()).await.unwrap();
    append(cluster.node(0), 100).await;
    cluster.node(0).propose(Command::Later).await.unwrap().unwrap();
    let written = cluster.node(0).raft().status().await.unwrap().raft.last.index;
    for node in (0..3).map(|position| cluster.node(position)) {
        while node.raft().status().await.unwrap().raft.base.index < written {
            assert_eq!(append(node, 0).await, 100, "the timer fired before the log was compacted");
            sleep(Duration::from_millis(20)).await;
        }
        assert!(node.raft().snapshot_counts().taken_bytes < 10_000);
    }
    assert_eq!(append(cluster.node(0), 1).await, 101);
    for _ in 0..2 {
        cluster.restart(0..3).await.unwrap();
    }
    sleep(Duration::from_secs(20)).await;
    for position in 0..3 {
        assert_eq!(cluster.node(position).read(count).await.unwrap(), 102);
        assert_eq!(cluster.node(position).raft().snapshot_counts().received, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_was_down_gets_the_log_and_no_snapshot() {
    let mut cluster = cluster(3).await;
    for was_leader in [false, true] {
        until_compacted(cluster.node(cluster.leader().await)).await;
        let stopped = (cluster.leader().await + usize::from(!was_leader)) % 3;
        cluster.stop(stopped).await;
        let mut rows = 0;
        for _ in 0..10 {
            rows = append(cluster.node((stopped + 1) % 3), 1).await;
            sleep(Duration::from_secs(1)).await;
        }
        cluster.restart([stopped]).await.unwrap();
        assert_eq!(cluster.node(stopped).read(last).await.unwrap(), rows);
        assert_eq!(cluster.node(stopped).raft().snapshot_counts().received, 0, "{was_leader}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_slow_snapshot_is_enough_while_writes_go_on() {
    let slow = |builder: Builder, _| {
        let builder = eager(builder).config(|config| {
            config.snapshots.hold_bytes = 100;
            config.snapshot_limits.chunk_bytes = 4 << 10;
            config.snapshot_limits.send_rate = (20 << 10).try_into().ok();
        });
        builder.start_tables::<Journal>()
    };
    let mut cluster = Cluster::start_with(3, slow).await.unwrap();
    let position = cluster.leader().await;
    let (leader, follower) = (cluster.node(position).clone(), (position + 1) % 3);
    append(&leader, 200).await;
    until_compacted(&leader).await;
    cluster.stop(follower).await;
    std::fs::remove_dir_all(cluster.dir(follower)).unwrap();
    let write = async {
        let mut taken_at_first = None;
        loop {
            append(&leader, 0).await;
            let counts = leader.raft().snapshot_counts();
            if counts.sent_bytes > 0 && counts.sent == 0 {
                assert_eq!(
                    *taken_at_first.get_or_insert(counts.taken),
                    counts.taken,
                    "a marker during the transfer"
                );
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        started = cluster.restart([follower]) => started.unwrap(),
        () = write => {}
    }
    assert_eq!(cluster.node(follower).read(count).await.unwrap(), 200);
    assert_eq!(cluster.node(follower).raft().snapshot_counts().received, 1);
}

/// In real time, because a command takes no virtual time.
#[tokio::test]
async fn a_node_that_replays_slow_commands_takes_checkpoints_meanwhile() {
    const COMMANDS: u8 = 100;
    static STATE: OnceLock<PathBuf> = OnceLock::new();
    static UNSAVED: AtomicU8 = AtomicU8::new(0);

    struct Slow;

    impl TableApp for Slow {
        type Command = ();
        type Reply = ();
        type Error = ();
        const TABLES: &'static [&'static dyn AnyTable] = &[&ROWS];

        fn apply(tx: &mut Tx, (): ()) -> Result<(), ()> {
            // The first checkpoint removes this file.
            if STATE.get().is_some_and(|state| state.join("quorate.unfinished").exists()) {
                UNSAVED.fetch_add(1, Relaxed);
                std::thread::sleep(Duration::from_millis(200));
            }
            tx.insert(ROWS, last(tx) + 1, String::new());
            Ok(())
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let start = || within(quorate::builder(dir.path()).start_tables::<Slow>());
    let node = start().await.unwrap();
    for _ in 0..COMMANDS {
        node.propose(()).await.unwrap().unwrap();
    }
    node.shutdown().await;
    std::fs::remove_dir_all(STATE.get_or_init(|| dir.path().join("state"))).unwrap();

    let node = start().await.unwrap();
    assert_eq!(node.read(last).await.unwrap(), u64::from(COMMANDS));
    assert!((1..COMMANDS).contains(&UNSAVED.load(Relaxed)), "{UNSAVED:?}");
}

#[tokio::test]
async fn upgrades_migrate_once_and_a_forgotten_version_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let node = quorate::builder(dir.path()).start_tables::<Journal>().await.unwrap();
    append(&node, 1).await;
    node.shutdown().await;
    // A checkpoint may have followed the command, which must be replayed.
    std::fs::remove_dir_all(dir.path().join("state")).unwrap();
    for _ in 0..2 {
        let changed = open::<Journal<1, 2>>(dir.path()).await;
        assert!(matches!(changed, Err(Error::Stopped(Stopped::StateChanged { .. }))), "{changed:?}");
    }
    for _ in 0..2 {
        let node = open::<Journal<2>>(dir.path()).await.unwrap();
        assert_eq!((node.version(), node.read(last).await.unwrap()), (2, 101));
        node.raft().snapshot().await.unwrap();
        node.shutdown().await;
    }
    let outdated = open::<Journal>(dir.path()).await;
    assert!(matches!(outdated, Err(Error::Stopped(Stopped::Outdated { .. }))), "{outdated:?}");
}

#[tokio::test]
async fn a_forgotten_version_is_found_although_no_log_is_replayed() {
    let dir = tempfile::tempdir().unwrap();
    let node = open::<Journal>(dir.path()).await.unwrap();
    for command in [Command::Later, Command::Append(1), Command::Later, Command::Refuse(vec![Command::Later])]
    {
        let _refused = node.propose(command).await.unwrap();
    }
    until_compacted(&node).await;
    node.shutdown().await;

    for _ in 0..2 {
        let error = open::<Journal<1, 2>>(dir.path()).await.unwrap_err();
        assert!(matches!(error, Error::Stopped(Stopped::StateChanged { .. })), "{error}");
        assert!(error.to_string().contains("the row rows[1] differs"), "{error}");

        open::<Journal>(dir.path()).await.unwrap().shutdown().await;
    }

    // The operator accepts the change, and no later start objects to it.
    quorate::backup::keep_state(dir.path()).unwrap();
    open::<Journal<1, 2>>(dir.path()).await.unwrap().shutdown().await;
    open::<Journal<1, 2>>(dir.path()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_status_shows_a_timer_that_returns_an_error() {
    struct Landlord;

    impl TableService for Landlord {
        /// Whether it is the timer.
        type Command = bool;
        type Reply = ();
        type Error = String;
        type Event = ();
        const TABLES: &'static [&'static dyn AnyTable] = &[];

        fn apply(_: &mut Tx, is_timer: bool, cx: &mut Context<Tables<Self>>) -> Result<(), String> {
            cx.schedule(Duration::from_secs(1), true);
            if is_timer { Err("no tenant".into()) } else { Ok(()) }
        }
    }

    let cluster = Cluster::start_with(3, |builder, _| builder.start_tables::<Landlord>()).await.unwrap();
    cluster.node(0).propose(false).await.unwrap().unwrap();
    until(async || cluster.node(1).status().await.problem.is_some_and(|it| it.contains("no tenant"))).await;
}

#[tokio::test]
async fn a_migration_that_fails_leaves_no_row_and_the_old_version() {
    let dir = tempfile::tempdir().unwrap();
    let node = open::<Journal>(dir.path()).await.unwrap();
    append(&node, 13).await;
    node.shutdown().await;

    let node = open::<Journal<2>>(dir.path()).await.unwrap();
    assert_eq!((node.version(), node.read(last).await.unwrap()), (1, 13));
    assert!(node.status().await.problem.unwrap().contains("unlucky"));
    node.shutdown().await;

    assert_eq!(append(&open::<Journal>(dir.path()).await.unwrap(), 1).await, 14);
}

#[tokio::test]
async fn tables_that_a_bad_release_has_changed_are_repaired_after_its_rollback() {
    let site = Site::new(3);
    let start =
        async |position| within(eager(site.builder(position)).start_tables::<Journal>()).await.unwrap();
    let nodes = <[_; 3]>::from(tokio::join!(start(0), start(1), start(2)));

    // So far, both releases have done the same.
    until_compacted(&nodes[2]).await;
    nodes[2].shutdown().await;

    // It repairs itself once, and then stops.
    let bad = within(eager(site.builder(2)).start_tables::<Journal<1, 2>>()).await.unwrap();
    let mut rows = 0;
    until(async || {
        rows = append(&nodes[0], 1).await;
        bad.status().await.role == quorate::Role::Stopped
    })
    .await;
    assert!(matches!(bad.stopped().await, Stopped::Diverged { .. }));
    bad.shutdown().await;

    for _ in 0..2 {
        let node = start(2).await;
        assert_eq!((node.id(), node.read(last).await.unwrap()), (nodes[2].id(), rows));
        node.shutdown().await;
    }
}

#[tokio::test]
async fn tables_and_a_state_in_memory_refuse_each_others_data() {
    let (tables, memory) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let node = open::<Journal>(tables.path()).await.unwrap();
    until_compacted(&node).await;
    node.shutdown().await;
    let error = quorate::open(tables.path(), Counter(0)).await.unwrap_err().to_string();
    assert!(error.contains("`start_tables`"), "{error}");

    quorate::open(memory.path(), Counter(7)).await.unwrap().shutdown().await;
    let error = open::<Journal>(memory.path()).await.unwrap_err().to_string();
    assert!(error.contains("a state in memory"), "{error}");
    assert_eq!(quorate::open(memory.path(), Counter(7)).await.unwrap().propose(1).await.unwrap(), 8);
}
