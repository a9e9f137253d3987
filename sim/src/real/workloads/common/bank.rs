//! [`Bank`]: clients that make deposits and read them, and pass the results to the checks.

use std::sync::{Arc, Mutex};

use quorate::Error;
use tokio::task::JoinHandle;

use super::{
    accounts::{BankNode, Downcast},
    backups::{Backup, RESTORES},
    copies::{COPIES, COPIES_REFUSED},
    releases, splits,
};
use crate::{
    Count,
    real::{
        checks::{
            credits::Credits,
            deposits::Deposits,
            disks::{FORMED, FORMED_AGAIN, INTERRUPTED, JOINED, MERGES, REPLACED},
            migrations::Migrations,
        },
        env::{Run, lock, sleep},
        nodes::{
            deployment,
            faults::MOVES,
            host::OLD_COPIES,
            operator::{self, LEFTOVERS},
            plan::Plan,
            stops::DEFEATS,
            world::{Running, World},
        },
    },
    rng::Purpose,
};

// The counters.
pub(crate) const PANICKED: &str = "commands that panicked";
pub(crate) const CONFIRMED: &str = "confirmed states checked";
const TOO_EARLY: &str = "commands before their version";

/// The counters of the workloads that follow the members of a cluster.
pub(crate) const MEMBER_COUNTERS: &[&str] =
    &[FORMED, FORMED_AGAIN, INTERRUPTED, JOINED, REPLACED, OLD_COPIES, MOVES, LEFTOVERS, operator::RESETS];

/// Those for further clusters.
pub(crate) const CLUSTER_COUNTERS: &[&str] = &[COPIES, COPIES_REFUSED, RESTORES, MERGES, DEFEATS];

/// A client's mean pause between two calls, in µs.
const THINK: u64 = 400_000;

pub(crate) struct Bank {
    pub(crate) world: Arc<World>,
    /// The releases that the hosts may run.
    releases: &'static [Downcast],
    deposits: Mutex<Deposits>,
    pub(crate) migrations: Mutex<Migrations>,
    pub(crate) credits: Mutex<Credits>,
}

/// A backup, and the first deposits in it.
pub(crate) struct BankBackup {
    pub(crate) backup: Backup,
    deposits: Vec<u64>,
}

impl Bank {
    /// Creates the hosts. The caller [starts](World::start) them with one of `releases`.
    pub(crate) fn new(run: &Arc<Run>, plan: Plan, releases: &'static [Downcast]) -> Arc<Self> {
        Arc::new(Self {
            world: World::new(run, plan),
            releases,
            deposits: Mutex::default(),
            migrations: Mutex::default(),
            credits: Mutex::default(),
        })
    }

    /// Creates the hosts, and starts them with the [sound releases](releases).
    pub(crate) fn start(run: &Arc<Run>, plan: Plan) -> Arc<Self> {
        let bank = Self::new(run, plan, releases::ALL);
        bank.world.start(&deployment::from_fn(|builder, launch| {
            Box::pin(releases::start(builder, launch.release, launch.slot))
        }));
        bank
    }

    pub(crate) fn node<'a>(&self, running: &'a Running) -> &'a dyn BankNode {
        let node = self.releases.iter().find_map(|downcast| downcast(&running.node));
        node.expect("the workload has listed all its releases")
    }

    // ---- the stages of a run ----

    /// Starts clients that make deposits and reads on random nodes until the faults stop.
    pub(crate) fn start_clients(self: &Arc<Self>) -> [JoinHandle<()>; 2] {
        [(); 2].map(|()| self.world.run.spawn(self.clone().client()))
    }

    async fn client(self: Arc<Self>) {
        let world = &self.world;
        let mut rng = world.run.rng(Purpose::Clients);
        while world.run.during_faults(rng.exponential(THINK)).await {
            let Some(running) = world.any_running(&mut rng) else { continue };
            if rng.chance(0.75) {
                running.process.ended.unless(self.deposit(&running)).await;
            } else {
                running.process.ended.unless(self.audit(&running)).await;
            }
        }
    }

    /// Waits until all hosts are the voters of one cluster.
    pub(crate) async fn until_recovered(&self) {
        splits::until_one_cluster(&self.world).await;
        operator::until_whole(&self.world).await;
    }

    /// Waits for the clients, uses every node, and shuts the hosts down.
    pub(crate) async fn finish(&self, clients: [JoinHandle<()>; 2]) {
        for client in clients {
            drop(client.await);
        }
        self.use_every_node().await;
        self.world.stop().await;
    }

    /// Makes a deposit through every host, and checks the state of each.
    pub(crate) async fn use_every_node(&self) {
        for host in &self.world.hosts {
            loop {
                let running = lock(&host.state).running.clone();
                if let Some(running) = running
                    && self.deposit(&running).await
                    && self.audit(&running).await
                {
                    break;
                }
                sleep(THINK).await;
            }
        }
    }

    // ---- deposits ----

    /// Returns whether the deposit was acknowledged.
    pub(crate) async fn deposit(&self, running: &Running) -> bool {
        let (run, cluster) = (&self.world.run, running.key.cluster);
        let number = lock(&self.deposits).next_number();
        let least = lock(&self.deposits).len(cluster);
        let had_switched = lock(&self.migrations).has_switched(cluster);

        let result = self.node(running).deposit(number).await;
        if let Err(error @ Error::NeedsVersion { .. }) = &result {
            run.add_named(TOO_EARLY, 1);
            if had_switched {
                self.report(running, "version", Err(format!("after the switch, {error}")));
            }
        }
        if matches!(result, Err(Error::Panicked { .. })) {
            run.add_named(PANICKED, 1);
        }
        run.note(|| format!("deposit {number} at {}: {result:?}", running.key));
        run.digest(&(run.now(), number, result.as_ref().ok()));

        let (count, verdict) = match &result {
            Ok(position) => {
                (Count::Acknowledged, lock(&self.deposits).acknowledged(cluster, number, *position, least))
            }
            Err(Error::Unknown(_)) => (Count::Unknown, Ok(())),
            Err(error) => (Count::Refused, lock(&self.deposits).refused(number, error)),
        };
        run.count(count);
        self.report(running, "deposits", verdict);
        result.is_ok()
    }

    /// Reads a node's state and checks it. Returns whether the read succeeded.
    async fn audit(&self, running: &Running) -> bool {
        let cluster = running.key.cluster;
        let least = lock(&self.deposits).len(cluster);
        let had_switched = lock(&self.migrations).has_switched(cluster);

        let Ok(statement) = self.node(running).statement().await else { return false };
        self.world.run.count(Count::Reads);
        self.report(running, "version", lock(&self.migrations).check(cluster, &statement, had_switched));
        self.report(running, "deposits", lock(&self.deposits).read(cluster, &statement.deposits, least));
        true
    }

    fn report(&self, running: &Running, invariant: &'static str, verdict: Result<(), String>) {
        if let Err(what) = verdict {
            self.world.run.fail(invariant, format!("{}: {what}", running.key));
        }
    }

    // ---- credits ----

    /// Reads a node's credits and checks them, if it is the only one.
    pub(crate) async fn read_credits(&self, running: &Running) -> Option<Vec<u64>> {
        let credits = self.node(running).credits().await?;
        if self.world.hosts.len() == 1 {
            self.report(running, "shown", lock(&self.credits).check_shown(&credits));
        }
        Some(credits)
    }

    /// Checks `credits`, which the node has just shown, if it gets them confirmed. Returns them in that case.
    pub(crate) async fn confirm_credits(&self, running: &Running, credits: Vec<u64>) -> Option<Vec<u64>> {
        let node = self.node(running);

        // The state may be corrupted or replaced meanwhile.
        let is_confirmed = node.is_confirmed().await && node.credits().await?.starts_with(&credits);
        if is_confirmed {
            self.world.run.add_named(CONFIRMED, 1);
            self.report(running, "confirmed", lock(&self.credits).check_confirmed(&credits));
        }
        is_confirmed.then_some(credits)
    }

    // ---- backups ----

    pub(crate) async fn back_up(&self, running: &Running) -> Option<BankBackup> {
        let deposits = self.node(running).statement().await.ok()?.deposits;
        Some(BankBackup { deposits, backup: Backup::of(running).await? })
    }

    /// Notes that `cluster` was restored from `backup`.
    pub(crate) fn note_restore(&self, cluster: u64, backup: &BankBackup) {
        lock(&self.deposits).restored(cluster, &backup.deposits);
    }
}
