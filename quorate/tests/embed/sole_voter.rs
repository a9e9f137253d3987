//! A sole voter is its own second replica.

use std::{
    collections::{BTreeMap, HashSet},
    time::Duration,
};

use quorate::{
    App, Error, ProblemKind, Stopped,
    service::{Context, Service},
    tables::{AnyTable, Table, TableApp, Tx},
    testing::Cluster,
};
use serde::{Deserialize, Serialize};
use tokio::{task::JoinSet, time::sleep};

use crate::support::{Site, copy_dir, has_problem, open, until, within};

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct Desk {
    workers: HashSet<u32>,
    jobs: BTreeMap<u32, u32>,
    #[serde(skip)]
    last_id: u32,
    ballast: String,
}

#[derive(Serialize, Deserialize)]
enum Command {
    /// Adds 10,000 workers, and this many bytes.
    Hire(usize),
    /// Gives a job to the first worker.
    Assign(u32),
    /// Adds a job with the next id.
    Open,
    ListWorkers,
    /// Schedules a command that names the first workers.
    AssignLater,
}

impl Service for Desk {
    type Command = Command;
    type Reply = Vec<u32>;
    type Event = ();

    fn apply(&mut self, command: Command, cx: &mut Context<Self>) -> Vec<u32> {
        let first_two = self.workers.iter().take(2).fold(0, |all, worker| all * 10_000 + worker);
        match command {
            Command::Hire(bytes) => {
                self.workers.extend(0..10_000);
                self.ballast = "x".repeat(bytes);
            }
            Command::Assign(job) => {
                self.jobs.insert(job, first_two);
            }
            Command::AssignLater => {
                cx.schedule(Duration::from_secs(60), Command::Assign(first_two));
            }
            Command::Open => {
                self.last_id += 1;
                self.jobs.insert(self.last_id, 0);
                return vec![self.last_id];
            }
            Command::ListWorkers => return self.workers.iter().copied().collect(),
        }
        Vec::new()
    }
}

async fn alone() -> Cluster<Desk> {
    Cluster::start_with(1, |builder, _| builder.start(Desk::default())).await.unwrap()
}

async fn jobs(cluster: &Cluster<Desk>) -> BTreeMap<u32, u32> {
    cluster.node(0).read(|desk| desk.jobs.clone()).await.unwrap()
}

#[track_caller]
fn assert_differs<T: std::fmt::Debug>(result: &quorate::Result<T>, part: &str) {
    let expected = format!("{part} differs between two executions");
    assert!(matches!(result, Err(Error::Panicked { why, .. }) if why.contains(&expected)), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn a_command_that_depends_on_the_order_of_a_hash_set_fails() {
    let mut cluster = alone().await;
    cluster.node(0).propose(Command::Hire(0)).await.unwrap();

    for _ in 0..2 {
        assert_differs(&cluster.node(0).propose(Command::Assign(7)).await, "`jobs.7` in the state");

        // The order of a reply changes nothing.
        assert_eq!(cluster.node(0).propose(Command::ListWorkers).await.unwrap().len(), 10_000);
        cluster.restart([0]).await.unwrap();
        assert_eq!(jobs(&cluster).await, [].into());
    }
}

#[tokio::test(start_paused = true)]
async fn so_does_one_whose_timer_depends_on_it() {
    let cluster = alone().await;
    cluster.node(0).propose(Command::Hire(0)).await.unwrap();
    assert_differs(&cluster.node(0).propose(Command::AssignLater).await, "a timer");
}

#[tokio::test(start_paused = true)]
async fn a_set_of_two_does_not_pass_by_chance() {
    let pair = || Desk { workers: [1, 2].into(), ..Desk::default() };
    let cluster = Cluster::start_with(1, move |builder, _| builder.start(pair())).await.unwrap();
    for job in 0..10 {
        assert_differs(&cluster.node(0).propose(Command::Assign(job)).await, "in the state");
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_that_depends_on_a_skipped_field_fails() {
    let mut cluster = alone().await;
    cluster.node(0).propose(Command::Open).await.unwrap();

    for _ in 0..2 {
        assert_differs(&cluster.node(0).propose(Command::Open).await, "in the state");
        cluster.restart([0]).await.unwrap();
        assert_eq!(jobs(&cluster).await, [(1, 0)].into());
    }
}

#[tokio::test(start_paused = true)]
async fn a_difference_that_is_found_late_keeps_what_clients_have_seen() {
    let mut cluster = alone().await;

    // The copy for the second command takes the whole budget, so the states are not compared after the third.
    for command in [Command::Hire(3 << 20), Command::ListWorkers, Command::Assign(7)] {
        cluster.node(0).propose(command).await.unwrap();
    }
    let seen = jobs(&cluster).await;

    sleep(Duration::from_secs(30)).await;
    cluster.node(0).propose(Command::ListWorkers).await.unwrap();
    assert!(cluster.node(0).status().await.problem.unwrap().contains("`jobs.7` in the state has differed"));
    assert_differs(&cluster.node(0).propose(Command::Assign(8)).await, "`jobs.8` in the state");

    cluster.restart([0]).await.unwrap();
    assert_eq!(jobs(&cluster).await, seen);
}

#[tokio::test(start_paused = true)]
async fn a_skipped_field_that_is_found_late_is_not_lost_to_a_snapshot() {
    let mut cluster = alone().await;

    // The copy for the third command lacks the last id, and takes the whole budget.
    for command in [Command::Open, Command::Hire(3 << 20), Command::ListWorkers] {
        cluster.node(0).propose(command).await.unwrap();
    }
    assert_eq!(cluster.node(0).propose(Command::Open).await.unwrap(), [2]);
    assert!(has_problem(cluster.node(0), ProblemKind::Application).await);

    sleep(Duration::from_secs(30)).await;
    cluster.restart([0]).await.unwrap();
    assert_eq!(cluster.node(0).read(|desk| desk.last_id).await.unwrap(), 2);
}

/// Replies with its total times `UNIT`.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct Meter<const UNIT: u64>(u64);

impl<const UNIT: u64> App for Meter<UNIT> {
    type Command = ();
    type Reply = u64;

    fn apply(&mut self, (): ()) -> u64 {
        self.0 += 1;
        self.0 * UNIT
    }
}

#[tokio::test]
async fn a_shutdown_under_load_leaves_no_reply_that_the_next_release_must_reproduce() {
    // A command arrives just after the confirmation in about every second round.
    for _ in 0..8 {
        shut_down_under_load_and_upgrade().await;
    }
}

async fn shut_down_under_load_and_upgrade() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir, Meter::<1>(0)).await.unwrap();

    let mut clients = JoinSet::new();
    for _ in 0..16 {
        let node = node.clone();
        clients.spawn(async move {
            let mut last = 0;
            while let Ok(total) = node.propose(()).await {
                last = total;
            }
            last
        });
    }
    until(async || node.read(|meter| meter.0 > 100).await.unwrap()).await;
    node.shutdown().await;
    let acknowledged = clients.join_all().await.into_iter().max().unwrap();

    let node = open(&dir, Meter::<1000>(0)).await.unwrap();
    assert_eq!(node.propose(()).await.unwrap(), (acknowledged + 1) * 1000);
}

#[tokio::test(start_paused = true)]
async fn a_cluster_reports_a_skipped_field_before_any_member_restarts() {
    let cluster = Cluster::start(Desk::default).await.unwrap();
    for _ in 0..2 {
        cluster.node(0).propose(Command::Open).await.unwrap();
    }
    until(async || has_problem(cluster.node(0), ProblemKind::Application).await).await;
}

pub(crate) const PRICES: Table<u32, u32> = Table::new("prices");

/// Stores a price less `DISCOUNT`, or for no price an arbitrary one.
pub(crate) struct Shop<const DISCOUNT: u32>;

impl<const DISCOUNT: u32> TableApp for Shop<DISCOUNT> {
    type Command = Option<u32>;
    type Reply = ();
    type Error = ();
    const TABLES: &'static [&'static dyn AnyTable] = &[&PRICES];

    fn apply(tx: &mut Tx, price: Option<u32>) -> Result<(), ()> {
        let arbitrary =
            || HashSet::<u32>::from_iter(0..10_000).iter().take(2).fold(0, |all, it| all * 10_000 + it);
        tx.insert(PRICES, 0, price.unwrap_or_else(arbitrary) - DISCOUNT);
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_that_writes_an_arbitrary_row_fails() {
    let cluster = Cluster::start_with(1, |builder, _| builder.start_tables::<Shop<0>>()).await.unwrap();
    assert_differs(&cluster.node(0).propose(None).await, "a row that it writes");
    assert_eq!(cluster.node(0).read(|view| view.get(PRICES, 0)).await.unwrap(), None);
}

#[tokio::test]
async fn after_a_crash_tables_refuse_a_release_that_would_change_an_acknowledged_row() {
    let site = Site::new(2);
    let node = within(quorate::builder(site.dir(0)).start_tables::<Shop<0>>()).await.unwrap();
    node.propose(Some(100)).await.unwrap().unwrap();

    // This copy is what a crash before the first checkpoint would leave.
    copy_dir(&site.dir(0), &site.dir(1));
    let error = within(quorate::builder(site.dir(1)).start_tables::<Shop<10>>()).await.unwrap_err();
    assert!(matches!(error, Error::Stopped(Stopped::StateChanged { .. })), "{error}");

    let previous = within(quorate::builder(site.dir(1)).start_tables::<Shop<0>>()).await.unwrap();
    assert_eq!(previous.read(|view| view.get(PRICES, 0)).await.unwrap(), Some(100));
}

#[tokio::test]
async fn a_state_can_be_kept_only_for_a_stopped_node_that_has_one() {
    let dir = tempfile::tempdir().unwrap();
    assert!(matches!(quorate::backup::keep_state(&dir), Err(Error::Backup(_))));

    let node = open(&dir, Desk::default()).await.unwrap();
    assert!(matches!(quorate::backup::keep_state(&dir), Err(Error::Backup(_))));
    node.shutdown().await;

    // It holds for one start.
    quorate::backup::keep_state(&dir).unwrap();
    let note = dir.path().join("quorate.keep-state");
    assert!(note.exists());
    open(&dir, Desk::default()).await.unwrap();
    assert!(!note.exists());
}
