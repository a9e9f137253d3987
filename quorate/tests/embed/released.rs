//! Data directories and backups that releases wrote open with all their contents.
//!
//! `../fixtures/generate` wrote them. Each holds two rounds of commands. Except in those named `log`, the first round
//! is no longer in the log. Each is opened twice, because the first start may convert it.

#[path = "../fixtures/catalog.rs"]
mod catalog;
mod clusters;
mod kinds;
#[path = "../fixtures/ledger.rs"]
mod ledger;

use std::{cell::Cell, fs, path::PathBuf, process::Command, time::Duration};

use quorate::{App as _, Builder, Node, Replicate, service::TimerId, tables::Tables, testing::Cluster};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::time::{self, sleep};

use crate::{
    diary::{self, Diary, Note},
    support::{Site, until, within},
};
use catalog::{Catalog, ITEMS, LIFETIME, ROUNDS};

// The archives are named after the releases' commits.
const V0_1_1: &str = "e683e6d6";
const V0_1_2: &str = "a63b787e";
const V0_1_3: &str = "0562dcce";

#[tokio::test]
async fn the_directories_and_backups_of_an_app_open() {
    for release in [V0_1_1, V0_1_2, V0_1_3] {
        for name in ["log-stopped", "log-killed", "snapshot-stopped", "snapshot-killed"] {
            check_app(&Fixture::extract(release, name)).await;
        }
    }
    for fixture in since_0_1_2(&["log-backup", "snapshot-backup"]) {
        check_app(&fixture).await;
    }
}

#[test]
fn a_service_keeps_its_state_and_pending_timers() {
    for fixture in since_0_1_2(&["service-stopped", "service-killed", "service-backup"]) {
        run(async {
            check_service(&fixture).await;

            time::pause();
            let mut cluster =
                Cluster::start_with(1, |builder, _| builder.start(Diary::default())).await.unwrap();
            fixture.move_into(&mut cluster).await;
            // Downtime does not count, so the timers are still due after about 600 s and 700 s.
            sleep(Duration::from_secs(400)).await;
            assert_eq!(diary::numbers(cluster.node(0)).await, [10, 11, 20, 21, 1, 2]);
            sleep(Duration::from_secs(320)).await;
            assert_eq!(diary::numbers(cluster.node(0)).await, [10, 11, 20, 21, 1, 2, 24, 14]);
            cluster.stop(0).await;
        });
    }
}

#[test]
fn tables_keep_their_rows_and_pending_timers() {
    for fixture in since_0_1_2(&["tables-stopped", "tables-killed", "tables-backup"]) {
        run(async {
            for round in 3..=4 {
                let node = within(fixture.builder().start_tables::<Catalog>()).await.unwrap();
                check_rows(&node, round - 1).await;
                node.propose(catalog::Command::Stock(round)).await.unwrap().unwrap();
                node.shutdown().await;
            }

            time::pause();
            let mut cluster =
                Cluster::start_with(1, |builder, _| builder.start_tables::<Catalog>()).await.unwrap();
            fixture.move_into(&mut cluster).await;
            check_rows(cluster.node(0), 4).await;
            sleep(LIFETIME + Duration::from_secs(20)).await;
            assert_eq!(cluster.node(0).read(|view| view.iter(ITEMS).count()).await.unwrap(), 0);
            cluster.stop(0).await;
        });
    }
}

/// Applies each command twice while `is_faulty`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
struct Shaky {
    ledger: ledger::Ledger,
    #[serde(skip)]
    is_faulty: Cell<bool>,
}

impl quorate::App for Shaky {
    type Command = ledger::Command;
    type Reply = u64;

    fn apply(&mut self, command: ledger::Command) -> u64 {
        if self.is_faulty.get() {
            self.ledger.apply(command.clone());
        }
        self.ledger.apply(command)
    }
}

#[tokio::test]
async fn a_cluster_from_before_confirmed_states_confirms_them_without_a_switch() {
    let site = Site::new(3);
    fs::rename(Fixture::extract(V0_1_2, "log-stopped").path(), site.dir(0)).unwrap();
    let start = async |builder: Builder| {
        let shaky = Shaky { ledger: ledger::initial(), is_faulty: false.into() };
        within(builder.switch_manually(true).start(shaky)).await.unwrap()
    };
    let first = start(site.builder(0)).await;
    let _second = start(site.builder(1)).await;
    let third = start(site.builder(2)).await;

    third.read(|shaky| shaky.is_faulty.set(true)).await.unwrap();
    third.propose(ledger::Command::Close).await.unwrap();

    // The repair replaces the whole state.
    until(async || third.read(|shaky| shaky.is_faulty.get()).await.is_ok_and(|is_faulty| !is_faulty)).await;
    let ledger = async |node: &Node<Shaky>| node.read(|shaky| shaky.ledger.clone()).await.unwrap();
    assert_eq!(ledger(&third).await, ledger(&first).await);
}

/// The ledger's second version, whose migration fails unless `IS_SOUND`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
struct NextLedger<const IS_SOUND: bool>(ledger::Ledger);

impl<const IS_SOUND: bool> quorate::App for NextLedger<IS_SOUND> {
    type Command = ledger::Command;
    type Reply = u64;
    const VERSION: u32 = 2;

    fn apply(&mut self, command: ledger::Command) -> u64 {
        self.0.apply(command)
    }

    fn migrate(&mut self, _: u32) {
        assert!(IS_SOUND);
    }
}

#[tokio::test]
async fn a_new_version_on_a_new_release_of_the_crate_switches_only_if_its_migration_works() {
    let fixture = Fixture::extract(V0_1_2, "snapshot-stopped");

    let node = within(fixture.builder().start(NextLedger::<false>(ledger::initial()))).await.unwrap();
    assert_eq!(node.version(), 1);
    node.shutdown().await;

    let node = within(fixture.builder().start(NextLedger::<true>(ledger::initial()))).await.unwrap();
    assert_eq!(node.version(), 2);
    node.shutdown().await;

    let root = tempfile::tempdir().unwrap();
    let restoring = quorate::builder(root.path()).restore(fixture.path().join("before-version-2.backup"));
    assert_eq!(within(restoring.start(ledger::initial())).await.unwrap().version(), 1);
}

/// Runs `check` on a new runtime. After virtual time, a runtime's clock stays ahead of that of a real node's threads.
fn run(check: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(check);
}

fn unpack(archive: &str) -> TempDir {
    let root = tempfile::tempdir().unwrap();
    let archive = format!("{}/tests/fixtures/{archive}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let output = Command::new("tar").args(["-xzof", &archive]).current_dir(&root).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    root
}

/// Extracts each of `names` from the archive of 0.1.2 and of every later release.
fn since_0_1_2(names: &'static [&'static str]) -> impl Iterator<Item = Fixture> {
    [V0_1_2, V0_1_3]
        .into_iter()
        .flat_map(move |release| names.iter().map(move |name| Fixture::extract(release, name)))
}

/// A copy of one directory or backup of an archive.
struct Fixture {
    root: TempDir,
    name: &'static str,
}

impl Fixture {
    fn extract(release: &str, name: &'static str) -> Self {
        println!("opening {name} of {release}");
        Self { root: unpack(release), name }
    }

    fn path(&self) -> PathBuf {
        self.root.path().join(self.name)
    }

    fn is_backup(&self) -> bool {
        self.name.ends_with("backup")
    }

    fn data_dir(&self) -> PathBuf {
        if self.is_backup() { self.root.path().join("restored") } else { self.path() }
    }

    fn builder(&self) -> Builder {
        let builder = quorate::builder(self.data_dir());
        if self.is_backup() { builder.restore(self.path()) } else { builder }
    }

    /// Restarts the only node of a test cluster on this data, so that its timers run in virtual time.
    async fn move_into<S: Replicate>(self, cluster: &mut Cluster<S>) {
        cluster.stop(0).await;
        fs::remove_dir_all(cluster.dir(0)).unwrap();
        fs::rename(self.data_dir(), cluster.dir(0)).unwrap();
        cluster.restart([0]).await.unwrap();
    }
}

/// Checks the state and adds commands, twice.
async fn check_app(fixture: &Fixture) {
    let mut expected = ledger::initial();
    for round in 1..=2 {
        for command in ledger::sequential(round).into_iter().chain(ledger::concurrent(round)) {
            expected.apply(command);
        }
    }
    for round in 3..=4 {
        let node = within(fixture.builder().start(ledger::initial())).await.unwrap();
        assert_eq!(node.read(Clone::clone).await.unwrap(), expected, "before round {round}");
        let members = node.members().await.unwrap();
        let members: Vec<_> = members.iter().map(|member| (&*member.name, member.is_voter)).collect();
        assert_eq!(members, [("node-1", true)]);
        for command in ledger::sequential(round) {
            assert_eq!(node.propose(command.clone()).await.unwrap(), expected.apply(command));
        }
        node.shutdown().await;
    }
}

/// Checks the notes, cancels two of the timers, and adds the notes 1 and 2.
async fn check_service(fixture: &Fixture) {
    let recorded = fs::read(fixture.path().with_extension("json")).unwrap();
    let (mut notes, timers): (Vec<Note>, [TimerId; 2]) = serde_json::from_slice(&recorded).unwrap();

    for start in 1..=2 {
        let node = within(fixture.builder().start(Diary::default())).await.unwrap();
        // A replay gives each command the time, random number and index that the release gave it.
        assert_eq!(diary::notes(&node).await, notes, "start {start}");
        for timer in timers {
            let was_pending = node.propose(diary::Command::Cancel(timer)).await.unwrap().is_some();
            assert_eq!(was_pending, start == 1);
        }

        diary::note(&node, start).await;
        notes = diary::notes(&node).await;
        assert!(notes.is_sorted_by_key(|note| note.time), "{notes:?}");
        node.shutdown().await;
    }
}

/// Checks that every round up to `last` was stocked once, and that only round 0 has been cleared.
async fn check_rows(node: &Node<Tables<Catalog>>, last: u8) {
    let rounds: Vec<_> = node.read(|view| view.iter(ROUNDS).collect()).await.unwrap();
    assert_eq!(rounds, Vec::from_iter((0..=last).map(|round| (round, 1))));
    let items: Vec<_> = node.read(|view| view.iter(ITEMS).collect()).await.unwrap();
    assert_eq!(items, Vec::from_iter((1..=last).flat_map(catalog::items)));
}

/// With a second trait in scope, these calls would be ambiguous.
#[test]
fn a_glob_import_and_generic_code_still_compile() {
    use quorate::*;

    async fn _generic<A: App>(node: &Node<A>, command: <A as App>::Command) -> Result<A::Reply> {
        node.propose(command).await
    }

    let mut counter = crate::support::Counter(1);
    assert_eq!((counter.apply(2), counter.is_brief()), (3, false));
}
