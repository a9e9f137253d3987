//! Replays of directories and backups.

pub(crate) mod bank;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use quorate::{
    Error, Node, Typed,
    history::{Cause, History, Moment},
    testing::Cluster,
};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::support::{Counter, open, until, within};
use bank::*;

/// Fails unless `result` is an error that contains `expected`.
#[track_caller]
pub(crate) fn assert_fails<T>(result: quorate::Result<T>, expected: &str) {
    let error = result.err().unwrap_or_else(|| panic!("no error about '{expected}'"));
    assert!(error.to_string().contains(expected), "{error}");
}

/// Returns the files below `dir`, which may be changing.
pub(crate) fn files(dir: &Path) -> BTreeSet<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { [path].into() }).collect()
}

/// Returns the contents of all files below `dir`.
pub(crate) fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    assert!(dir.is_dir());
    files(dir).into_iter().map(|file| (file.clone(), fs::read(file).unwrap())).collect()
}

/// Makes a history with a timer, a repeated key, a step that fails, and a mistake.
async fn act<S: Typed<Command = Command>>(node: &Node<S>) {
    node.propose(deposit("ada", 10)).await.unwrap();
    node.propose(Command::Later(1)).await.unwrap();
    sleep(Duration::from_millis(2)).await;
    for _ in 0..2 {
        node.propose_once("key", deposit("bob", 200)).await.unwrap();
    }
    assert!(matches!(node.propose(Command::Jam).await, Err(Error::Panicked { .. })));
    node.propose(Command::Wipe).await.unwrap();
    node.propose(deposit("eve", 5)).await.unwrap();
}

async fn stopped_bank() -> TempDir {
    let root = tempfile::tempdir().unwrap();
    let node = open(root.path().join("data"), Bank::<FIRST>::default()).await.unwrap();
    act(&node).await;
    node.shutdown().await;
    root
}

fn history(root: &TempDir) -> History {
    History::open(root.path().join("data")).unwrap()
}

fn index_of<S: Typed<Command = Command>>(mut replay: quorate::history::Replay<S>, wanted: &Command) -> u64 {
    let found = replay
        .find_map(|step| matches!(step.cause, Cause::Command(it) if it == wanted).then_some(step.index));
    found.unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_follower_shows_each_step_and_is_not_changed() {
    let mut cluster = Cluster::start(Bank::<FIRST>::default).await.unwrap();
    let follower = (cluster.leader().await + 1) % 3;
    act(cluster.node(follower)).await;
    assert_fails(History::open(cluster.dir(follower)), "is using it");
    cluster.stop(follower).await;
    let before = contents(&cluster.dir(follower));

    // The step that has failed stays failed under a release that could apply it.
    let mut replay =
        History::open(cluster.dir(follower)).unwrap().replay(Bank::<CORRECTED>::default()).unwrap();
    let mut steps = Vec::new();
    let count = replay.run_until(Moment::End, |step| {
        assert!(step.time.is_some() && step.failure.is_some() == step.reply.is_none(), "{step:?}");
        let total: u64 = step.state.accounts.values().sum();
        steps.push(format!("{:?} {:?} {:?} {total}", step.cause, step.reply, step.events));
    });
    assert_eq!(count.unwrap(), 7);
    assert_eq!(
        steps,
        [
            r#"Command(Deposit("ada", 10)) Some(10) ["ada"] 10"#,
            "Command(Later(1)) Some(0) [] 10",
            r#"Timer(Deposit("timer", 7)) Some(7) ["timer"] 17"#,
            r#"Command(Deposit("bob", 200)) Some(200) ["bob"] 217"#,
            "Command(Jam) None [] 217",
            "Command(Wipe) Some(0) [] 0",
            r#"Command(Deposit("eve", 5)) Some(5) ["eve"] 5"#,
        ]
    );
    drop(replay);
    assert!(contents(&cluster.dir(follower)) == before);
}

#[tokio::test]
async fn a_backup_of_the_moment_before_a_mistake_is_restored_with_its_keys() {
    let root = stopped_bank().await;
    let mistake = index_of(history(&root).replay(Bank::<FIRST>::default()).unwrap(), &Command::Wipe);

    let file = root.path().join("before");
    let mut oldest = history(&root).replay(Bank::<FIRST>::default()).unwrap();
    assert_fails(oldest.write_backup(&file), "Choose a moment");
    assert_fails(oldest.migrate(), "Choose a moment");
    assert_fails(oldest.to_tables::<TableBank>(), "Choose a moment");

    // Replays share the directory, and keep a node out.
    assert_fails(open(root.path().join("data"), Bank::<FIRST>::default()).await, "in use");
    let mut replay =
        history(&root).start_at(Moment::Index(mistake - 1)).replay(Bank::<FIRST>::default()).unwrap();
    replay.write_backup(&file).unwrap();
    assert_fails(replay.write_backup(&file), "already exists");
    assert_fails(replay.skip_to(Moment::Index(1)), "is before");
    assert_fails(replay.skip_to(Moment::Index(1 << 40)), "ends at index");

    for _start in 0..2 {
        let builder = quorate::builder(root.path().join("new")).restore(&file);
        let node = within(builder.start(Bank::<FIRST>::default())).await.unwrap();
        assert_eq!(node.propose_once("key", deposit("bob", 200)).await.unwrap(), 200);
        let accounts = node.read(|bank| bank.accounts.clone()).await.unwrap();
        assert_eq!(Vec::from_iter(accounts.into_values()), [10, 200, 7]);
        node.shutdown().await;
    }

    // A backup alone has no steps, which must not look like a search without a result.
    assert_fails(
        History::open(&file).unwrap().replay(Bank::<FIRST>::default()).unwrap().find_map(|_| Some(())),
        "no step",
    );
    assert_fails(History::open(&file).unwrap().replay(Counter::default()), "cannot decode the snapshot");
    assert_fails(History::open(&file).unwrap().replay_tables::<TableBank>(), "not one on disk; use `replay`");
    assert_fails(History::open(root.path()), "not the data directory");
}

#[tokio::test]
async fn a_service_is_replayed_to_a_time_and_an_app_is_not() {
    let root = stopped_bank().await;
    let at = |time| history(&root).start_at(Moment::Time(time)).replay(Bank::<FIRST>::default());
    let mut replay = history(&root).replay(Bank::<FIRST>::default()).unwrap();
    let wiped =
        replay.find_map(|step| step.time.filter(|_| step.state.accounts.is_empty())).unwrap().unwrap();
    drop(replay);

    assert_eq!(at(wiped - Duration::from_micros(1)).unwrap().state().accounts.len(), 3);
    assert_eq!(at(wiped).unwrap().state().accounts.len(), 0);
    assert_fails(at(wiped - Duration::from_secs(3600)), "before the first entry");
    assert_fails(at(wiped + Duration::from_secs(3600)), "cannot tell what happened later");

    open(root.path().join("app"), Counter::default()).await.unwrap().shutdown().await;
    let app = History::open(root.path().join("app")).unwrap();
    assert_fails(
        app.start_at(Moment::Time(SystemTime::now())).replay(Counter::default()),
        "no times for an `App`",
    );
}

#[tokio::test]
async fn a_transcript_names_the_first_step_that_differs() {
    let root = stopped_bank().await;
    let file = root.path().join("transcript");
    let first = || history(&root).replay(Bank::<FIRST>::default()).unwrap();
    assert_eq!(first().write_transcript(&file).unwrap(), 7);
    assert_eq!(first().check_transcript(&file).unwrap(), 7);
    assert_eq!(
        history(&root).replay(Bank::<CORRECTED>::default()).unwrap().check_transcript(&file).unwrap(),
        7
    );

    let step =
        format!("the command `Deposit` at index {}, position ", index_of(first(), &deposit("bob", 200)));
    let mut changed = history(&root).replay(Bank::<CHANGED_FEE>::default()).unwrap();
    assert_fails(changed.check_transcript(&file), &step);
    assert_fails(changed.write_backup(root.path().join("wrong")), "has another reply");
    drop(changed);
    let hidden = || history(&root).replay(Bank::<HIDDEN_FEE>::default()).unwrap().check_transcript(&file);
    assert_fails(hidden(), &step);
    assert_fails(hidden(), "leads to another state");
    assert_fails(
        history(&root).replay(Bank::<BRITTLE>::default()).unwrap().check_transcript(&file),
        "cannot wipe",
    );

    let other = stopped_bank().await;
    assert_fails(
        history(&other).replay(Bank::<FIRST>::default()).unwrap().check_transcript(&file),
        "of cluster",
    );

    let mut bytes = fs::read(&file).unwrap();
    bytes[40] ^= 1;
    fs::write(&file, bytes).unwrap();
    assert_fails(first().check_transcript(&file), "damaged");
}

#[tokio::test]
async fn the_confirmed_hashes_expose_a_changed_release() {
    let root = tempfile::tempdir().unwrap();
    let node = open(root.path().join("data"), Bank::<FIRST>::default()).await.unwrap();
    node.propose(deposit("ada", 100)).await.unwrap();
    node.shutdown().await;

    let changed = |history: History| history.start_at(Moment::End).replay(Bank::<CHANGED_FEE>::default());
    let mut replay = history(&root).replay(Bank::<CHANGED_FEE>::default()).unwrap();
    assert_fails(replay.skip_to(Moment::End), "computes another state");
    drop(replay);
    assert_eq!(changed(history(&root).ignore_hashes()).unwrap().state().accounts["ada"], 99);
}

#[tokio::test]
async fn a_migration_is_tried_and_replayed() {
    let root = stopped_bank().await;
    let at_end = || history(&root).start_at(Moment::End);
    assert_eq!(at_end().replay(Bank::<FIRST>::default()).unwrap().migrate().unwrap(), None);
    assert_fails(at_end().replay(Bank::<BAD_MIGRATION>::default()).unwrap().migrate(), "a bad migration");

    let mut replay = at_end().replay(Bank::<SECOND_VERSION>::default()).unwrap();
    assert!(replay.migrate().unwrap().is_some());
    assert_eq!((replay.version(), replay.state().accounts["eve"]), (2, 500));
    assert_fails(replay.skip_to(Moment::End), "cannot go on");
    replay.write_backup(root.path().join("migrated")).unwrap();

    let builder = quorate::builder(root.path().join("new")).restore(root.path().join("migrated"));
    let node = within(builder.start(Bank::<SECOND_VERSION>::default())).await.unwrap();
    assert_eq!(node.propose(deposit("eve", 1)).await.unwrap(), 501);
}

#[tokio::test]
async fn a_panic_of_the_caller_is_its_own() {
    let root = stopped_bank().await;
    let mut replay = history(&root).replay(Bank::<FIRST>::default()).unwrap();
    let panic =
        catch_unwind(AssertUnwindSafe(|| replay.run_until(Moment::End, |_| panic!("mine")))).unwrap_err();
    assert_eq!(panic.downcast_ref(), Some(&"mine"));
    replay.skip_to(Moment::End).unwrap();
}

#[tokio::test]
async fn tables_begin_at_their_last_checkpoint_or_at_a_backup() {
    let root = tempfile::tempdir().unwrap();
    let (dir, early, before) =
        (root.path().join("data"), root.path().join("early"), root.path().join("before"));
    let builder = quorate::builder(&dir).config(|config| {
        config.snapshots.keep_entries = 40;
        config.snapshots.min_pause = Duration::from_millis(10);
    });
    let node = within(builder.start_tables::<TableBank>()).await.unwrap();
    node.backup(root.path().join("too-early")).await.unwrap();
    until(async || {
        node.propose(deposit("filler", 1)).await.unwrap().unwrap();
        node.raft().status().await.unwrap().raft.base.index.0 > 30
    })
    .await;
    node.backup(&early).await.unwrap();
    act(&node).await;
    node.shutdown().await;
    let unchanged = contents(&dir);

    let mut replay =
        history(&root).start_at(Moment::End).replay_tables::<TableBank<SECOND_VERSION>>().unwrap();
    assert_eq!(replay.read(|view| Vec::from_iter(view.iter(ACCOUNTS))).unwrap(), [("eve".into(), 5)]);
    assert!(replay.migrate().unwrap().is_some());
    assert_eq!(replay.read(|view| view.get(ACCOUNTS, "migrated")).unwrap(), Some(1));
    assert_fails(history(&root).replay(Bank::<FIRST>::default()), "replay_tables");
    assert_fails(history(&root).with_backup(root.path().join("too-early")), "the log goes from");

    let joined = || history(&root).with_backup(&early).unwrap();
    let transcript = root.path().join("transcript");
    assert_eq!(joined().replay_tables::<TableBank>().unwrap().write_transcript(&transcript).unwrap(), 7);
    assert_fails(
        joined().replay_tables::<TableBank<CHANGED_FEE>>().unwrap().check_transcript(&transcript),
        "`Deposit`",
    );

    let mistake = joined()
        .replay_tables::<TableBank>()
        .unwrap()
        .find_map(|step| step.state.is_empty(ACCOUNTS).then_some(step.index));
    let moment = Moment::Index(mistake.unwrap().unwrap() - 1);
    joined().start_at(moment).replay_tables::<TableBank>().unwrap().write_backup(&before).unwrap();
    assert!(contents(&dir) == unchanged);

    let node = within(quorate::builder(root.path().join("new")).restore(before).start_tables::<TableBank>())
        .await
        .unwrap();
    assert_eq!(node.propose(deposit("bob", 1)).await.unwrap(), Ok(201));
}

#[tokio::test]
async fn a_state_in_memory_moves_to_tables_with_timers_keys_and_outbox() {
    let root = tempfile::tempdir().unwrap();
    let node = open(root.path().join("data"), Bank::<FIRST>::default()).await.unwrap();
    node.propose_once("key", deposit("bob", 200)).await.unwrap();
    node.propose(Command::Later(1500)).await.unwrap();
    node.backup(root.path().join("old")).await.unwrap();
    node.shutdown().await;

    let old = History::open(root.path().join("old")).unwrap().replay(Bank::<FIRST>::default()).unwrap();
    let mut new = old.to_tables::<TableBank<SECOND_VERSION>>().unwrap();
    new.write(|tx| {
        old.state().accounts.iter().for_each(|(name, balance)| tx.insert(ACCOUNTS, name, balance));
    })
    .unwrap();
    new.write(|tx| RECEIPTS.copy_from(tx, &old.state().receipts)).unwrap();
    assert_fails(new.write(|tx| tx.insert(quorate::tables::Table::<u8, u8>::new("other"), 1, 1)), "other");
    new.write_backup(root.path().join("tables")).unwrap();

    for _start in 0..2 {
        let builder = quorate::builder(root.path().join("new")).restore(root.path().join("tables"));
        let node = within(builder.start_tables::<TableBank<SECOND_VERSION>>()).await.unwrap();
        assert_eq!(node.propose_once("key", deposit("bob", 200)).await.unwrap(), Ok(200));
        within(node.wait_for(|view| view.get(ACCOUNTS, "timer"))).await.unwrap();

        let rows =
            node.read(|view| (Vec::from_iter(view.iter(ACCOUNTS)), Vec::from_iter(RECEIPTS.pending(view))));
        assert_eq!(
            rows.await.unwrap(),
            (vec![("bob".into(), 200), ("timer".into(), 7)], vec![(1, "bob".into())])
        );
        node.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn entries_that_may_not_be_committed_are_replayed_only_on_request() {
    let mut cluster = Cluster::start(Counter::default).await.unwrap();
    let leader = cluster.leader().await;
    cluster.node(leader).propose(1).await.unwrap();
    cluster.partition([leader]);
    assert!(
        tokio::time::timeout(Duration::from_millis(500), cluster.node(leader).propose(10)).await.is_err()
    );
    cluster.stop(leader).await;

    let history = || History::open(cluster.dir(leader)).unwrap();
    assert!(history().uncommitted_entries() > 0);
    assert_eq!(history().start_at(Moment::End).replay(Counter::default()).unwrap().state().0, 1);
    assert_eq!(
        history().include_uncommitted().start_at(Moment::End).replay(Counter::default()).unwrap().state().0,
        11
    );
}
