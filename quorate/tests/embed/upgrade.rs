//! New releases of an application, with and without a new version, and the initial state.

use std::{collections::BTreeSet, fs, sync::Mutex, time::Duration};

use quorate::{App, Error, Node, Stopped};
use serde::{Deserialize, Serialize};

use crate::support::{Cell, Counter, Log, Site, address, copy_dir, open, stop_all, until, within};

/// Release `V` of an account. Each migration raises the fee by 1.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
struct Account<const V: u32> {
    owner: String,
    balance: u64,
    #[serde(default)]
    migrations: Vec<(u32, u64)>,
}

/// Stands for a release that changes `apply` without a migration: these owners pay another 1, slowly.
static CHANGED: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());

/// Returns an empty account of `owner`, and switches between the original and the changed `apply` for it.
fn release<const V: u32>(owner: &'static str, is_changed: bool) -> Account<V> {
    let mut changed = CHANGED.lock().unwrap();
    changed.remove(owner);
    changed.extend(is_changed.then_some(owner));
    Account { owner: owner.into(), ..Account::default() }
}

#[derive(Serialize, Deserialize)]
enum Command {
    Deposit(u64),
    Reset,
}

impl<const V: u32> App for Account<V> {
    type Command = Command;
    type Reply = u64;
    const VERSION: u32 = V;

    fn apply(&mut self, command: Command) -> u64 {
        let mut fee = self.migrations.len() as u64;
        if CHANGED.lock().unwrap().contains(&*self.owner) {
            fee += 1;
            std::thread::sleep(Duration::from_millis(10));
        }
        self.balance = match command {
            Command::Deposit(amount) => self.balance + amount - fee,
            Command::Reset => 0,
        };
        self.balance
    }

    fn migrate(&mut self, version: u32) {
        self.migrations.push((version, self.balance));
    }

    fn required_version(command: &Command) -> u32 {
        if matches!(command, Command::Reset) { 2 } else { 1 }
    }
}

async fn start<const V: u32>(site: &Site, node: usize) -> quorate::Result<Node<Account<V>>> {
    within(site.builder(node).start(Account::default())).await
}

async fn deposit<A: App<Command = Command, Reply = u64>>(node: &Node<A>) -> u64 {
    node.propose(Command::Deposit(10)).await.unwrap()
}

#[track_caller]
fn assert_changed(error: &Error) {
    assert!(matches!(error, Error::Stopped(Stopped::StateChanged { .. })), "{error}");
    assert!(error.to_string().contains("Either run the previous release, or raise `VERSION`"), "{error}");
}

#[tokio::test]
async fn a_dead_member_is_named_and_holds_up_the_switch_only_until_it_is_replaced() {
    async fn start_quickly(site: &Site, node: usize) -> Node<Account<2>> {
        within(site.builder(node).election_timeout(TIMEOUT).start(Account::default())).await.unwrap()
    }

    const TIMEOUT: Duration = Duration::from_millis(200);
    let mut site = Site::new(3);
    let old = site.start_each(|builder| builder.election_timeout(TIMEOUT), |_| Account::<1>::default()).await;
    deposit(&old[0]).await;
    let mut new = Vec::new();
    for node in [0, 1] {
        old[node].shutdown().await;
        new.push(start_quickly(&site, node).await);
    }

    old[2].shutdown().await;
    let named = format!("waits for the nodes [{}]", old[2].id());
    until(async || {
        let problems = [new[0].status().await.problems, new[1].status().await.problems].concat();
        problems.iter().any(|problem| problem.to_string().contains(&named))
    })
    .await;

    site.addresses.push(address());
    new.push(start_quickly(&site, 3).await);
    until(async || new.iter().all(|node| node.version() == 2)).await;

    let members = new[2].members().await.unwrap();
    assert!(members.iter().all(|member| member.is_absent == (member.id == old[2].id())), "{members:?}");
}

#[tokio::test]
async fn all_replicas_migrate_at_one_index_once_every_member_is_upgraded() {
    let site = Site::new(3);
    let old = site.start_each(|builder| builder, |_| Account::<1>::default()).await;
    assert_eq!(deposit(&old[0]).await, 10);
    old[0].raft().snapshot().await.unwrap();

    let mut new = Vec::new();
    for node in 0..2 {
        old[node].shutdown().await;
        new.push(start::<2>(&site, node).await.unwrap());
        deposit(&new[node]).await;
        let early = new[node].propose(Command::Reset).await;
        assert!(matches!(early, Err(Error::NeedsVersion { required: 2, current: 1, .. })), "{early:?}");
    }
    let mut versions: Vec<_> = new[0].members().await.unwrap().iter().map(|member| member.version).collect();
    versions.sort();
    assert_eq!(versions, [Some(1), Some(2), Some(2)]);

    // A node that is rolled back holds up the switch again.
    new[1].shutdown().await;
    let rolled_back = start::<1>(&site, 1).await.unwrap();
    old[2].shutdown().await;
    new.push(start::<2>(&site, 2).await.unwrap());
    assert_eq!((deposit(&rolled_back).await, new[2].version()), (40, 1));

    rolled_back.shutdown().await;
    new[1] = start::<2>(&site, 1).await.unwrap();
    assert_eq!((new[1].version(), deposit(&new[0]).await), (2, 49));
    assert_eq!(new[2].propose(Command::Reset).await.unwrap(), 0);
    for node in &new {
        assert_eq!(node.read(|account| account.migrations.clone()).await.unwrap(), [(2, 40)]);
    }
}

#[tokio::test]
async fn removing_the_last_old_member_switches_the_version() {
    let site = Site::new(3);
    let old = site.start_each(|builder| builder, |_| Account::<1>::default()).await;
    let mut new = Vec::new();
    for (position, node) in old[..2].iter().enumerate() {
        node.shutdown().await;
        new.push(start::<2>(&site, position).await.unwrap());
    }
    // A member that replaces itself is removed too, but must still be able to return.
    old[2].shutdown().await;
    fs::remove_dir_all(site.dir(2)).unwrap();
    let replaced = start::<1>(&site, 2).await.unwrap();
    replaced.shutdown().await;
    assert_eq!(new[0].version(), 1);
    until(async || new[0].remove_member(replaced.id()).await.is_ok()).await;
    until(async || new[0].version() == 2).await;
}

#[tokio::test]
async fn an_older_release_can_neither_start_nor_join_after_the_switch() {
    let site = Site::new(3);
    let mut nodes = site.start_each(|builder| builder, |_| Account::<2>::default()).await;
    for with_snapshot in [false, true] {
        if with_snapshot {
            nodes[2].raft().snapshot().await.unwrap();
        }
        nodes[2].shutdown().await;
        let error = start::<1>(&site, 2).await.unwrap_err();
        assert!(matches!(error, Error::Stopped(Stopped::Outdated { cluster: 2, release: 1, .. })), "{error}");
        nodes[2] = start::<2>(&site, 2).await.unwrap();
    }

    nodes[2].shutdown().await;
    fs::remove_dir_all(site.dir(2)).unwrap();
    let members = nodes[0].members().await.unwrap();
    let error = start::<1>(&site, 2).await.unwrap_err();
    assert!(error.to_string().contains("cannot join: the cluster has switched to version 2"), "{error}");
    assert_eq!(nodes[0].members().await.unwrap(), members);
    assert_eq!(deposit(&start::<2>(&site, 2).await.unwrap()).await, 9);
}

#[tokio::test]
async fn migrations_run_once_even_across_skipped_releases() {
    let [fresh, upgraded] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    open(&upgraded, Account::<1>::default()).await.unwrap().shutdown().await;
    for dir in [&fresh, &upgraded] {
        for with_snapshot in [false, true, false] {
            let node = open(dir, Account::<3>::default()).await.unwrap();
            assert_eq!(node.version(), 3);
            assert_eq!(node.read(|account| account.migrations.clone()).await.unwrap(), [(2, 0), (3, 0)]);
            if with_snapshot {
                node.raft().snapshot().await.unwrap();
            }
            node.shutdown().await;
        }
    }
}

#[tokio::test]
async fn a_changed_apply_is_refused_and_the_previous_release_still_works() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir, release::<1>("ada", false)).await.unwrap();
    deposit(&node).await;
    node.shutdown().await;

    assert_changed(&open(&dir, release::<1>("ada", true)).await.unwrap_err());
    // A new version does not excuse a change before its migration, and the failed start switches nothing.
    assert_changed(&open(&dir, release::<2>("ada", true)).await.unwrap_err());
    let node = open(&dir, release::<1>("ada", false)).await.unwrap();
    assert_eq!(deposit(&node).await, 20);
    node.shutdown().await;

    // The operator accepts the change, and no later start objects to it.
    quorate::backup::keep_state(dir.path()).unwrap();
    for _ in 0..2 {
        let node = open(&dir, release::<1>("ada", true)).await.unwrap();
        assert_eq!(node.read(|account| account.balance).await.unwrap(), 18);
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_changed_apply_is_refused_after_a_crash() {
    let site = Site::new(2);
    let node = open(site.dir(0), release::<1>("grace", false)).await.unwrap();
    let applied = || node.raft().progress().borrow().applied;
    deposit(&node).await;
    let deposited = applied();

    for is_confirmed in [false, true] {
        // The node appends a comparison and its report.
        until(async || !is_confirmed || applied() >= deposited.plus(2)).await;

        // This copy is what a crash would leave.
        copy_dir(&site.dir(0), &site.dir(1));
        for _ in 0..2 {
            assert_changed(&open(site.dir(1), release::<1>("grace", true)).await.unwrap_err());
        }
        let previous = open(site.dir(1), release::<1>("grace", false)).await.unwrap();
        assert_eq!(deposit(&previous).await, 20);
        previous.shutdown().await;
    }
}

#[tokio::test]
async fn a_release_that_reads_a_snapshot_differently_is_refused() {
    #[derive(Clone, Default, Debug, Serialize, Deserialize)]
    struct Renamed {
        #[serde(default)]
        total: u64,
    }
    impl App for Renamed {
        type Command = Command;
        type Reply = ();

        fn apply(&mut self, _: Command) {}
    }

    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir, Account::<1>::default()).await.unwrap();
    deposit(&node).await;
    node.raft().snapshot().await.unwrap();
    node.shutdown().await;
    assert_changed(&open(&dir, Renamed::default()).await.unwrap_err());
}

#[tokio::test]
async fn a_wrong_replay_is_never_written_to_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir, release::<1>("alan", false)).await.unwrap();
    for _ in 0..60 {
        deposit(&node).await;
    }
    node.shutdown().await;

    // A snapshot becomes due during the slow replay.
    let eager = quorate::builder(dir.path()).config(|config| {
        config.limits.max_applying_bytes = 1;
        config.snapshots.entries = 10;
        config.snapshots.keep_entries = 0;
    });
    for _ in 0..2 {
        assert_changed(&eager.clone().start(release::<1>("alan", true)).await.unwrap_err());
    }
    assert_eq!(deposit(&open(&dir, release::<1>("alan", false)).await.unwrap()).await, 610);
}

#[tokio::test]
async fn the_initial_state_that_formed_the_cluster_wins_at_every_start() {
    let (site, log) = (Site::new(3), Log::capture());
    let mut nodes = site.start_each(|builder| builder, |node| Counter(100 * (node as u64 + 1))).await;
    let total = nodes[0].propose(1).await.unwrap();
    assert!([101, 201, 301].contains(&total) && log.contains("initial state is ignored"));
    for node in &nodes {
        assert_eq!(node.read(|counter| counter.0).await.unwrap(), total);
    }
    nodes[1].raft().snapshot().await.unwrap();
    stop_all(&nodes).await;
    fs::remove_dir_all(site.dir(2)).unwrap();
    nodes = site.start_each(|builder| builder, |_| Counter(7)).await;
    for node in &nodes {
        assert_eq!(node.read(|counter| counter.0).await.unwrap(), total);
    }
}

#[tokio::test]
async fn an_initial_state_may_be_larger_than_a_log_entry() {
    let (dir, log, text) = (tempfile::tempdir().unwrap(), Log::capture(), "0123456789".repeat(1000));
    for initial in [&*text, &*text, "another"] {
        assert!(!log.contains("initial state is ignored"));
        let builder =
            quorate::builder(dir.path()).config(|config| config.limits.max_uncommitted_bytes = 1000);
        let node = within(builder.start(Cell(initial.to_owned()))).await.unwrap();
        assert_eq!(node.read(|cell| cell.0.clone()).await.unwrap(), text);
        node.shutdown().await;
    }
    assert!(log.contains("initial state is ignored"));
}
