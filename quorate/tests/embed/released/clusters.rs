//! The data of three nodes that were killed under load opens whole, as do their backup and their archive.
//!
//! `../../fixtures/generate-cluster` wrote it, and recorded what the release itself finds in each source. The part named
//! `snapshot` has left the log, and the part named `log` has not.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    marker::PhantomData,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use quorate::{
    Error, Node,
    archive::Archive,
    backup::Recovery,
    history::{Cause, History, Moment},
    testing::Cluster,
};
use serde::Deserialize;
use tempfile::TempDir;
use tokio::{
    task::JoinSet,
    time::{self, Instant, timeout},
};

use super::{
    kinds::{
        Kind, VERSION,
        journal::{Command, Contents, Note},
        v0_1_3::date,
    },
    run, unpack,
};
use crate::support::{Site, secret, until, within};

const ROLES: [&str; 3] = ["deposed", "leader", "follower"];
const PARTS: [&str; 2] = ["snapshot", "log"];
/// The delay of the notes named `later`. The generator has used up less than half of it.
const DELAY: Duration = Duration::from_secs(200);
/// The date of the notes named `at`.
const YEAR_2200: u64 = 7_258_118_400;

/// Defines a module with these tests for each application.
macro_rules! tests {
    ($($module:ident: $kind:ty, $release:ident, [$($test:ident),*];)*) => {$(
        mod $module {
            #[allow(unused_imports, reason = "each module needs only some")]
            use {crate::released::{self, kinds::*}, quorate::tables::Tables};

            tests!(@each $kind, $release, each_directory_opens_alone, the_nodes_start_together $(, $test)*);
        }
    )*};
    (@each $kind:ty, $release:ident, $($test:ident),*) => {$(
        #[test]
        fn $test() {
            super::$test(&super::Fixture::<$kind>::extract(released::$release));
        }
    )*};
}

tests! {
    app_of_0_1_1: v0_1_1::Plain, V0_1_1, [];
    app_of_0_1_2: v0_1_1::Plain, V0_1_2, [the_backup_restores];
    service_of_0_1_2: v0_1_2::InMemory<VERSION>, V0_1_2, [the_backup_restores];
    tables_of_0_1_2: Tables<v0_1_2::InTables<VERSION>>, V0_1_2, [the_backup_restores];
    app_of_0_1_3: v0_1_1::Plain, V0_1_3, [the_backup_restores, the_archive_restores, the_archive_goes_on];
    service_of_0_1_3: v0_1_3::InMemory<VERSION>, V0_1_3, [the_backup_restores, the_archive_restores, the_archive_goes_on];
    tables_of_0_1_3: Tables<v0_1_3::InTables<VERSION>>, V0_1_3, [the_backup_restores, the_archive_restores, the_archive_goes_on];
}

fn each_directory_opens_alone<K: Kind>(fixture: &Fixture<K>) {
    check_ends_differ(&fixture.recorded);

    let mut replayed = BTreeSet::new();
    for role in ROLES {
        println!("opening {role}");
        let dir = fixture.path(role);
        let expected = &fixture.recorded.found[role];
        check_record::<K>(expected, &PARTS);
        replayed.extend(replay_directory::<K>(&dir, role, expected));

        Recovery::inspect(&dir).unwrap().force_single().unwrap();
        check_single(fixture, &dir, None, expected, &PARTS);
    }

    // Each kind of step is read from some node's log, and not only from a snapshot or a checkpoint.
    let mut steps = vec!["log/note"];
    if K::HAS_CONTEXT {
        steps.push("timer log/fired");
    }
    if K::NAME == "service" {
        steps.push("migration 3");
    }
    if K::HAS_EXTRAS {
        steps.extend(["log/once", "failed log/panic", "failed log/bug", "failed timer log/timer-bug"]);
    }
    for step in steps {
        assert!(replayed.contains(step), "{step} is not in {replayed:?}");
    }
}

fn the_nodes_start_together<K: Kind>(fixture: &Fixture<K>) {
    let Recorded { acknowledged, found, .. } = &fixture.recorded;
    let site = Site::new(3);
    let secret = secret();
    for (node, role) in ROLES.into_iter().enumerate() {
        fs::rename(fixture.path(role), site.dir(node)).unwrap();
    }

    run(async {
        // Either of the last two nodes can be elected, and its log then prevails.
        let mut possible = vec![found["leader"].clone(), found["follower"].clone()];
        for start in 1..=2 {
            let starts = (0..3).map(|node| K::start(site.builder(node).secret(&secret)));
            let nodes = within(JoinSet::from_iter(starts).join_all()).await;
            let nodes: Vec<_> = nodes.into_iter().map(Result::unwrap).collect();

            // A node that could not read its data would have rejoined under a new id.
            assert_eq!(BTreeSet::from_iter(nodes.iter().map(|node| node.id().0)), [1, 2, 3].into());
            let contents = read(&nodes[0]).await;
            assert!(possible.contains(&contents), "start {start}: {contents:#?}");
            assert!(
                acknowledged.iter().flat_map(BTreeMap::keys).all(|name| contents.notes.contains_key(name))
            );
            for node in &nodes {
                check_keys(fixture, node, &PARTS).await;
                assert_eq!(read(node).await, contents, "start {start}, node {}", node.id());
            }

            possible = vec![add_note(&nodes[0], format!("start/{start}")).await];
            for node in nodes {
                node.shutdown().await;
            }
        }
    });
}

fn the_backup_restores<K: Kind>(fixture: &Fixture<K>) {
    let expected = &fixture.recorded.found["backup"];
    check_record::<K>(expected, &PARTS[..1]);
    check_single(fixture, &fixture.path("restored"), Some(&fixture.path("backup")), expected, &PARTS[..1]);
}

fn the_archive_restores<K: Kind>(fixture: &Fixture<K>) {
    let Recorded { acknowledged, found, backup_micros, .. } = &fixture.recorded;
    let key = fs::read_to_string(fixture.path("archive.key")).unwrap();
    let archive = Archive::open(fixture.path("archive").to_str().unwrap(), &key).unwrap();
    let history = || History::from_archive(&archive).unwrap();
    archive.verify().unwrap();

    let expected = &found["archive"];
    check_record::<K>(expected, &PARTS);
    assert!(acknowledged[0].keys().all(|name| expected.notes.contains_key(name)));

    // From the oldest full backup, every step does what it did.
    let mut replay = K::replay(history()).unwrap();
    let steps = replay.check_transcript(fixture.path("transcript")).unwrap();
    assert!(steps > acknowledged[0].len() as u64, "{steps} steps");
    assert_eq!(replay.read(K::contents).unwrap(), *expected);

    let before_log = Moment::Time(SystemTime::UNIX_EPOCH + Duration::from_micros(*backup_micros));
    let replay = K::replay(history().start_at(before_log)).unwrap();
    assert_eq!(replay.read(K::contents).unwrap(), found["backup"]);

    let backup = fixture.path("end.backup");
    K::replay(history().start_at(Moment::End)).unwrap().write_backup(&backup).unwrap();
    check_single(fixture, &fixture.path("restored"), Some(&backup), expected, &PARTS);
}

fn the_archive_goes_on<K: Kind>(fixture: &Fixture<K>) {
    let key = fs::read_to_string(fixture.path("archive.key")).unwrap();
    let archive = Archive::open(fixture.path("archive").to_str().unwrap(), &key).unwrap();
    let archive = archive.retention(Duration::from_secs(100 * 365 * 86_400));
    let [before] = &archive.ranges().unwrap()[..] else { panic!("the fixture has a gap") };

    let site = Site::new(3);
    let secret = secret();
    for (node, role) in ROLES.into_iter().enumerate() {
        fs::rename(fixture.path(role), site.dir(node)).unwrap();
    }

    let mut expected = None;
    run(async {
        let starts = (0..3).map(|node| K::start(site.builder(node).secret(&secret).archive(archive.clone())));
        let nodes = within(JoinSet::from_iter(starts).join_all()).await;
        let nodes: Vec<_> = nodes.into_iter().map(Result::unwrap).collect();

        expected = Some(add_note(&nodes[0], "after the upgrade".into()).await);
        let last = nodes[0].raft().progress().borrow().commit.0;
        until(async || {
            let Some(leader) = nodes.iter().find(|node| node.leader() == Some(node.id())) else {
                return false;
            };
            let status = leader.status().await;
            status.restorable.last().is_some_and(|range| range.last_index >= last)
        })
        .await;
        for node in nodes {
            node.shutdown().await;
        }
    });

    let after = archive.ranges().unwrap();
    assert!(after[0].first_index == before.first_index && after[0].last_index >= before.last_index);
    let replay = K::replay(History::from_archive(&archive).unwrap().start_at(Moment::End)).unwrap();
    assert_eq!(replay.read(K::contents).ok(), expected);

    // Tables drop their log at this start, because it has a step that no longer fails, so what the kill had kept from the
    // archive stays a gap. Otherwise one log leads from the release's first full backup to the end.
    if K::NAME != "tables" {
        archive.verify().unwrap();
        let mut replay = K::replay(History::from_archive(&archive).unwrap()).unwrap();
        replay.skip_to(Moment::End).unwrap();
        assert_eq!(replay.read(K::contents).ok(), expected);
    }
}

/// A copy of one application's data.
struct Fixture<K> {
    root: TempDir,
    recorded: Recorded,
    kind: PhantomData<K>,
}

#[derive(Deserialize)]
struct Recorded {
    /// The notes of the load that were acknowledged in each of its two rounds, with their replies.
    acknowledged: [BTreeMap<String, u64>; 2],
    /// The reply for each idempotency key.
    replies: BTreeMap<String, u64>,
    /// A time at which the state was that of the backup.
    backup_micros: u64,
    /// The contents of each directory with all of its log applied, of the backup, and at the end of the archive.
    found: BTreeMap<String, Contents>,
}

impl<K: Kind> Fixture<K> {
    fn extract(release: &str) -> Self {
        let root = unpack(&format!("{release}-cluster"));
        let recorded = fs::read(root.path().join(K::NAME).join("recorded.json")).unwrap();
        Self { root, recorded: serde_json::from_slice(&recorded).unwrap(), kind: PhantomData }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(K::NAME).join(name)
    }
}

/// Checks that the three logs end as the names of their directories say.
fn check_ends_differ(Recorded { acknowledged, found, .. }: &Recorded) {
    let [deposed, leader, follower] = ROLES.map(|role| BTreeSet::from_iter(found[role].notes.keys()));
    let [first, second] = acknowledged.each_ref().map(|round| BTreeSet::from_iter(round.keys()));
    assert!(!first.is_empty() && !second.is_empty());

    assert!(deposed.is_superset(&first) && deposed.is_disjoint(&second) && !deposed.is_subset(&leader));
    assert!(follower.is_superset(&first) && follower.is_superset(&second));
    assert!(leader.is_superset(&follower) && leader != follower);
}

/// Checks that what the release has found, apart from the load, is what the generator has written in `parts`.
fn check_record<K: Kind>(contents: &Contents, parts: &[&str]) {
    // The version of the state in which each note was written.
    let mut expected = BTreeMap::new();
    for (part, version) in parts.iter().zip(2..) {
        let names = [("note", true), ("fired", K::HAS_CONTEXT), ("once", K::HAS_EXTRAS)];
        for (name, _) in names.into_iter().filter(|(_, is_written)| *is_written) {
            expected.insert(format!("{part}/{name}"), K::HAS_CONTEXT.then_some(version));
        }
    }
    if K::HAS_CONTEXT {
        expected.extend([2, 3].map(|version| (format!("version/{version}"), Some(version))));
    }

    let mut found = BTreeMap::new();
    for (text, note) in contents.notes.iter().filter(|(text, _)| *text != "filler") {
        assert_eq!(note.times, 1, "{text}");
        if !text.starts_with("load/") {
            found.insert(text.clone(), note.context.as_ref().map(|seen| seen.version));
        }
    }
    assert_eq!(found, expected);

    // Each part clears the outbox, posts two items and removes the first.
    let pending = (2 * parts.len() as u64, format!("{}/pending", parts[parts.len() - 1]));
    assert_eq!(contents.outbox, Vec::from_iter(K::HAS_EXTRAS.then_some(pending)));
    let indexes = if K::HAS_EXTRAS && K::NAME == "tables" { 2 } else { 0 };
    assert_eq!(Vec::from_iter(contents.indexes.iter().map(Vec::len)), vec![contents.notes.len(); indexes]);
}

/// Replays a directory offline. Returns a description of each step after its snapshot or checkpoint.
fn replay_directory<K: Kind>(dir: &Path, role: &str, expected: &Contents) -> Vec<String> {
    let history = History::open(dir).unwrap();
    assert!(history.uncommitted_entries() > 0 || role == "follower", "{role} has no uncommitted entries");
    let mut replay = K::replay(history.include_uncommitted()).unwrap();
    let first = replay.read(K::contents).unwrap();
    assert!(first.notes.contains_key("snapshot/note"), "the log is not compacted");

    let mut steps = Vec::new();
    let described = replay.run_until(Moment::End, |step| {
        let (timer, command) = match step.cause {
            Cause::Command(command) => ("", command),
            Cause::Timer(command) => ("timer ", command),
            Cause::Migration(version) => return steps.push(format!("migration {version}")),
            _ => panic!("a step at index {} cannot be decoded", step.index),
        };
        if let Command::Note(text) | Command::Panic(text) | Command::Bug(text) = command {
            let failed = if step.failure.is_some() { "failed " } else { "" };
            steps.push(format!("{failed}{timer}{text}"));
        }
    });
    described.unwrap();
    assert_eq!(replay.read(K::contents).unwrap(), *expected);
    steps
}

/// Starts a node without peers on `dir`, and then again in virtual time, where its timers fire.
fn check_single<K: Kind>(
    fixture: &Fixture<K>,
    dir: &Path,
    backup: Option<&Path>,
    expected: &Contents,
    parts: &[&str],
) {
    run(async {
        let builder = backup.into_iter().fold(quorate::builder(dir), quorate::Builder::restore);
        let node = within(K::start(builder)).await.unwrap();
        assert_eq!(node.version(), if K::HAS_CONTEXT { VERSION } else { 1 });
        check_keys(fixture, &node, parts).await;
        assert_eq!(read(&node).await, *expected);
        let mut expected = add_note(&node, "new".into()).await;
        node.shutdown().await;

        time::pause();
        let mut cluster = Cluster::start_with(1, |builder, _| K::start(builder)).await.unwrap();
        cluster.stop(0).await;
        fs::remove_dir_all(cluster.dir(0)).unwrap();
        fs::rename(dir, cluster.dir(0)).unwrap();
        cluster.restart([0]).await.unwrap();
        assert_eq!(read(cluster.node(0)).await, expected);

        if K::HAS_CONTEXT {
            let began = Instant::now();
            expected = check_timers(cluster.node(0), &expected, parts, "later").await;
            assert!(began.elapsed() > DELAY / 2, "the timers have fired after {:?}", began.elapsed());
        }
        if K::HAS_EXTRAS {
            cluster.set_clock(0, date(YEAR_2200));
            check_timers(cluster.node(0), &expected, parts, "at").await;
        }
        cluster.stop(0).await;
    });
}

/// Waits for the note `name` of each part, and checks that the notes differ from `before` by these alone.
async fn check_timers<K: Kind>(node: &Node<K>, before: &Contents, parts: &[&str], name: &str) -> Contents {
    let texts = Vec::from_iter(parts.iter().map(|part| format!("{part}/{name}")));
    let count = before.notes.len() + texts.len();
    let fired = node.wait_for(move |state| Some(K::contents(state)).filter(|it| it.notes.len() >= count));

    let contents = timeout(2 * DELAY, fired).await.expect("the timers do not fire").unwrap();
    assert_eq!(without(&contents, &texts), before.notes);
    contents
}

/// Repeats the commands that had an idempotency key.
async fn check_keys<K: Kind>(fixture: &Fixture<K>, node: &Node<K>, parts: &[&str]) {
    if !K::HAS_EXTRAS {
        return;
    }

    for part in parts {
        let key = format!("{part}/once");
        let reply = node.propose_once(&key, Command::Note(key.clone())).await.unwrap();
        assert_eq!(K::count(reply), fixture.recorded.replies[&key]);
        let reused = node.propose_once(&key, Command::Note("another".into())).await.map(K::count);
        assert!(matches!(reused, Err(Error::KeyReused)), "{reused:?}");

        let key = format!("{part}/bug");
        let failed = node.propose_once(&key, Command::Bug(key.clone())).await.map(K::count);
        assert!(matches!(failed, Err(Error::Panicked { .. })), "{failed:?}");
    }
}

async fn read<K: Kind>(node: &Node<K>) -> Contents {
    within(node.read(K::contents)).await.unwrap()
}

/// Returns the contents afterwards.
async fn add_note<K: Kind>(node: &Node<K>, text: String) -> Contents {
    let before = read(node).await.notes;
    let reply = node.propose(Command::Note(text.clone())).await.unwrap();
    assert_eq!(K::count(reply), before.len() as u64 + 1);

    let contents = read(node).await;
    assert_eq!(without(&contents, &[text]), before);
    contents
}

/// Returns the notes except `texts`, each of which must have been written once.
fn without(contents: &Contents, texts: &[String]) -> BTreeMap<String, Note> {
    let mut notes = contents.notes.clone();
    for text in texts {
        assert_eq!(notes.remove(text).map(|note| note.times), Some(1), "{text}");
    }
    notes
}
