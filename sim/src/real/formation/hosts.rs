//! Starts a node on each server with the same call every time, and restarts it whenever it stops.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use quorate::{
    Builder, Error, Stopped,
    cluster::environment::{Environment, KEEP_STATE, Space},
};
use quorate_runtime_tokio::{BoxFuture, StopReason};
use quorate_storage_conformance::Disk;
use tokio::time::timeout;

use super::{
    DEFEATS, DIVERGED, OLD_COPIES, OUTDATED, PATIENCE, STATES_LOST,
    bank::Ledger,
    careless,
    chronicle::Chronicle,
    credits::Credits,
    disk::{DataDir, delete_store, node_file},
    divergence,
    history::{Directory, History, NodeKey},
    logs::SLOT,
    node::AnyNode,
    offline::{self, Archive},
    operator,
    plan::{Plan, Trouble},
    port::{Port, Ports},
    releases::Release,
    restore::Restore,
    rollback::{self, Rollback},
    rollout::Rollout,
    state_dir::{watch_damage, with_state_of},
};
use crate::{
    real::env::{Exit, Flag, Gate, Nemesis, Network, Process, Run, Server, Transports, lock, sleep},
    report::timeline::Kind,
    rng::{Purpose, Rng},
};

/// A disk that is full, apart from its reserve.
pub(super) const FULL_DISK: Space = Space { free: 100 << 20, capacity: 1 << 40 };

/// Starts a release of the application in a process, on the host in a slot.
pub(super) type Launch =
    Box<dyn Fn(Builder, Release, usize, Arc<Process>) -> BoxFuture<Result<AnyNode, Error>> + Send + Sync>;

pub(super) struct World {
    pub(super) run: Arc<Run>,
    pub(super) plan: Plan,
    pub(super) network: Arc<Network>,
    pub(super) ports: Arc<Ports>,
    pub(super) hosts: Vec<Host>,
    pub(super) chronicle: Arc<Chronicle>,
    pub(super) history: Mutex<History>,
    pub(super) ledger: Mutex<Ledger>,
    pub(super) rollout: Mutex<Rollout>,
    pub(super) rollback: Mutex<Rollback>,
    pub(super) credits: Mutex<Credits>,
    pub(super) ambushes: Mutex<Rng>,
    pub(super) restore: Mutex<Option<Restore>>,
    /// The slots whose wall clocks are ahead for a while.
    pub(super) fast_clocks: Mutex<Vec<usize>>,
    /// No process starts before this time.
    pub(super) blackout_until: Mutex<u64>,
    transports: Arc<Transports>,
    launch: Launch,
    /// The operator has put all hosts into the peer lists.
    pub(super) lists_all: Flag,
    pub(super) learner_added: Flag,
    /// The number of servers that have run copies.
    pub(super) lab_servers: Mutex<usize>,
    retire: Flag,
}

pub(super) struct Host {
    pub(super) server: Arc<Server>,
    pub(super) state: Mutex<HostState>,
    retired: Flag,
}

#[derive(Default)]
pub(super) struct HostState {
    /// The address that the next process advertises.
    pub(super) address: String,
    /// The release that the next process runs.
    pub(super) release: Release,
    /// The slots that the next process lists, if not the same as the other hosts.
    pub(super) own_list: Option<Vec<usize>>,
    /// The peer list of the last process.
    pub(super) peers: Vec<String>,
    /// What happens to the disk before the next start.
    pub(super) mishap: Option<Mishap>,
    /// No process starts before this time, unless the faults have stopped.
    pub(super) away_until: u64,
    /// Whether a bit of its tables was flipped.
    pub(super) may_be_damaged: bool,
    /// Whether its disk has only the reserve left.
    pub(super) is_disk_full: bool,
    /// Whether its state was corrupted since the last wipe.
    pub(super) may_have_diverged: bool,
    /// Whether its last process has stopped because it had another state than the confirmed one.
    pub(super) has_other_state: bool,
    /// The small files in its directory that a node writes without a sync.
    pub(super) notes: BTreeMap<String, Vec<u8>>,
    /// The node, once its start has returned.
    pub(super) running: Option<Running>,
}

pub(super) enum Mishap {
    Wipe,
    LoseStore,
    OldCopy(Backup),
    Restore(Arc<Archive>),
    Recover,
    /// The tables are replaced by those on this disk, if it has any.
    OtherTables(Disk),
}

/// A copy of a data directory.
pub(super) struct Backup {
    pub(super) disk: Disk,
    pub(super) directory: Directory,
    pub(super) taken: u64,
}

#[derive(Clone)]
pub(super) struct Running {
    pub(super) node: AnyNode,
    pub(super) key: NodeKey,
    pub(super) slot: usize,
    pub(super) release: Release,
    pub(super) process: Arc<Process>,
}

impl World {
    pub(super) fn start(run: &Arc<Run>, plan: Plan, launch: Launch) -> Arc<Self> {
        Self::start_with(run, plan, Chronicle::new(run), launch)
    }

    pub(super) fn start_with(
        run: &Arc<Run>,
        plan: Plan,
        chronicle: Arc<Chronicle>,
        launch: Launch,
    ) -> Arc<Self> {
        let network = Network::new(run, plan.latency);
        let (ports, transports) =
            (Ports::new(run, &network, plan.late_calls, plan.starts.len()), Transports::new(run, &network));
        transports.gate.get_or_init(|| ports.clone() as Arc<dyn Gate>);
        let host = |slot| Host {
            server: Server::new(run, slot, 0),
            state: Mutex::new(HostState { address: format!("h{slot}:7000"), ..HostState::default() }),
            retired: Flag::default(),
        };
        let world = Arc::new(Self {
            run: run.clone(),
            hosts: (0..plan.starts.len()).map(host).collect(),
            chronicle,
            history: Mutex::new(History::new(run, &plan)),
            ledger: Mutex::default(),
            rollout: Mutex::default(),
            rollback: Mutex::default(),
            credits: Mutex::default(),
            ambushes: Mutex::new(run.rng(Purpose::Faults)),
            restore: Mutex::default(),
            fast_clocks: Mutex::default(),
            blackout_until: Mutex::default(),
            lists_all: Flag::default(),
            learner_added: Flag::default(),
            lab_servers: Mutex::default(),
            retire: Flag::default(),
            plan,
            network,
            ports,
            transports,
            launch,
        });
        for slot in 0..world.hosts.len() {
            run.spawn(SLOT.scope(slot, world.clone().supervise(slot)));
        }
        world
    }

    /// Starts the faults of the network, the processes and the disks, and the operator's troubles.
    pub(super) fn start_faults(self: &Arc<Self>) {
        self.nemesis().start();
        self.run.spawn(operator::make_trouble(self.clone()));
        if self.plan.has_slow_jobs {
            self.run.slow_down_jobs();
        }
    }

    pub(super) fn nemesis(self: &Arc<Self>) -> Nemesis {
        let world = self.clone();
        Nemesis {
            run: self.run.clone(),
            network: self.network.clone(),
            servers: self.hosts.iter().map(|host| host.server.clone()).collect(),
            faults: self.plan.faults.clone(),
            interval: self.plan.fault_interval,
            leader: Box::new(move || {
                let mut running = world.running().into_iter();
                running.find(|it| it.node.leader() == Some(it.node.id())).map(|it| it.slot)
            }),
        }
    }

    pub(super) fn running(&self) -> Vec<Running> {
        let all = self.hosts.iter().filter_map(|host| lock(&host.state).running.clone());
        all.filter(|running| running.process.is_alive()).collect()
    }

    /// Shuts a host down gracefully, so that it starts `release`.
    pub(super) fn restart(&self, slot: usize, release: Release) {
        let mut host = lock(&self.hosts[slot].state);
        host.release = release;
        host.running = None;
        self.hosts[slot].server.process().inspect(|process| process.terminate.set());
    }

    /// Returns whether the host serves with the release that it should run.
    pub(super) fn serves(&self, slot: usize) -> bool {
        let host = lock(&self.hosts[slot].state);
        host.running.as_ref().is_some_and(|it| it.release == host.release && it.process.is_alive())
    }

    pub(super) async fn until_serves(&self, slot: usize) {
        while !self.serves(slot) {
            sleep(operator::POLL).await;
        }
    }

    pub(super) fn any_running(&self, rng: &mut Rng) -> Option<Running> {
        let mut all = self.running();
        (!all.is_empty()).then(|| all.swap_remove(rng.index(all.len())))
    }

    /// Returns the slots that have been put into service.
    pub(super) fn in_service(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|slot| self.plan.starts[*slot] <= self.run.now()).collect()
    }

    /// Returns the slots that a peer list names now.
    pub(super) fn listed(&self) -> Vec<usize> {
        let added = self
            .in_service()
            .into_iter()
            .filter(|slot| (self.plan.lists_grow || self.lists_all.is_set()) && *slot >= self.plan.founders);
        (0..self.plan.founders).chain(added).collect()
    }

    pub(super) fn addresses(&self, slots: &[usize]) -> Vec<String> {
        slots.iter().map(|slot| lock(&self.hosts[*slot].state).address.clone()).collect()
    }

    pub(super) async fn until_formed(&self) {
        let formed = async {
            while self.running().len() < self.hosts.len() {
                sleep(operator::POLL).await;
            }
        };
        self.within_patience("the cluster has not formed", formed).await;
    }

    /// Fails the run unless `work` ends in time.
    pub(super) async fn within_patience(&self, failure: &str, work: impl Future<Output = ()>) {
        if timeout(PATIENCE, work).await.is_err() {
            let state = self.describe().await;
            self.run.fail("liveness", format!("{failure} after {PATIENCE:?}; {state}"));
        }
    }

    /// Describes every host, for a liveness violation.
    async fn describe(&self) -> String {
        let mut parts = Vec::new();
        for (slot, host) in self.hosts.iter().enumerate() {
            let node = lock(&self.history).directory(slot).node();
            let node = node.map_or_else(|| "empty".to_owned(), |node| node.to_string());
            let running = lock(&host.state).running.clone();
            let state = match running {
                Some(running) => {
                    let members = running.node.members().await;
                    format!("members {members:?}")
                }
                None => "not started".to_owned(),
            };
            parts.push(format!("slot {slot} at {}: {node}, {state}", lock(&host.state).address));
        }
        parts.join("; ")
    }

    /// Shuts all hosts down for good.
    pub(super) async fn stop(&self) {
        self.retire.set();
        for host in &self.hosts {
            host.server.process().inspect(|process| process.terminate.set());
            host.retired.wait().await;
        }
        self.ports.close();
    }

    /// Runs one process after another, like a service manager.
    async fn supervise(self: Arc<Self>, slot: usize) {
        let (host, run, mut rng) = (&self.hosts[slot], &self.run, self.run.rng(Purpose::Faults));
        sleep(self.plan.starts[slot]).await;
        if self.plan.learner == Some(slot) {
            self.learner_added.wait().await;
        }
        while !self.retire.is_set() {
            let blackout = lock(&self.blackout_until).saturating_sub(run.now());
            if blackout > 0 {
                sleep(blackout).await;
            }

            while lock(&host.state).away_until > run.now() && run.during_faults(operator::POLL).await {}

            self.suffer(slot);
            let process = host.server.boot();
            process.ended.unless(Box::pin(self.serve(slot, &process))).await;
            let ending = Self::ending_of(&process);
            if process.exit() == Some(Exit::PowerLoss) {
                // The operator's is synced.
                lock(&host.state).notes.retain(|name, _| name == KEEP_STATE);
                lock(&self.credits).lose_record();
            }
            let exit = host.server.halt();
            self.chronicle.tell(slot, Kind::Stop, ending);
            run.note(|| format!("slot {slot} ends: {exit:?}"));
            lock(&host.state).running = None;
            lock(&self.history).ended(slot, &node_file(&host.server.drive.copy()));
            self.suffer(slot);
            sleep(rng.magnitude(10_000, if run.calm.is_set() { 300_000 } else { self.plan.downtime })).await;
        }
        host.retired.set();
    }

    /// Says how a process has ended, before its server is halted.
    fn ending_of(process: &Process) -> &'static str {
        match process.exit() {
            Some(Exit::Killed) => "is killed",
            Some(Exit::PowerLoss) => "loses power",
            None if process.terminate.is_set() => "has shut down",
            None => "stops with an error",
        }
    }

    /// Applies the pending mishap to the disk of a host that is down.
    pub(super) fn suffer(&self, slot: usize) {
        let host = &self.hosts[slot];
        let Some(mishap) = lock(&host.state).mishap.take() else { return };
        match mishap {
            Mishap::Wipe => {
                self.run.note(|| format!("slot {slot} is wiped"));
                self.chronicle.tell(slot, Kind::Fault, "its data directory is deleted");
                host.server.drive.restore(&Disk::new());
                lock(&self.history).wipe(slot);
                lock(&host.state).notes.clear();
                lock(&host.state).may_have_diverged = false;
            }
            Mishap::LoseStore => {
                self.run.note(|| format!("slot {slot} loses its store"));
                let disk = host.server.drive.copy();
                delete_store(&disk).expect("a copy has no faults");
                host.server.drive.restore(&disk);
                lock(&self.history).lose_store(slot);
            }
            Mishap::OldCopy(backup) if operator::is_detectable(self, slot, &backup) => {
                self.run.note(|| format!("slot {slot} is rolled back to {} µs", backup.taken));
                self.chronicle.tell(slot, Kind::Fault, "its data directory is replaced by an old copy");
                self.run.add_named(OLD_COPIES, 1);
                let keeps_tables = self.plan.victim.is_some() && backup.taken.is_multiple_of(2);
                let mixed = keeps_tables.then(|| with_state_of(&backup.disk, &host.server.drive.copy()));
                host.server.drive.restore(&mixed.unwrap_or(Ok(backup.disk)).expect("a copy has no faults"));
                lock(&self.history).restore(slot, backup.directory);
            }
            Mishap::OldCopy(_) => {}
            Mishap::OtherTables(other) => {
                self.run.note(|| format!("slot {slot} loses its tables"));
                self.chronicle.tell(slot, Kind::Fault, "its tables are deleted, or replaced by an old copy");
                self.run.add_named(STATES_LOST, 1);
                let mixed = with_state_of(&host.server.drive.copy(), &other);
                host.server.drive.restore(&mixed.expect("a copy has no faults"));
            }
            Mishap::Restore(archive) => offline::restore(self, slot, &archive),
            Mishap::Recover => offline::recover(self, slot),
        }
    }

    /// The main function of a process.
    async fn serve(self: &Arc<Self>, slot: usize, process: &Arc<Process>) {
        let host = &self.hosts[slot];
        let own_list = lock(&host.state).own_list.clone();
        let listed = own_list.unwrap_or_else(|| self.listed());
        let (peers, address) = (self.addresses(&listed), lock(&host.state).address.clone());
        self.run.note(|| format!("slot {slot} starts at {address} with {peers:?}"));
        lock(&host.state).peers.clone_from(&peers);
        lock(&self.history).started(slot, listed);
        let release = lock(&host.state).release;
        let former = lock(&self.history).directory(slot).node();
        if let Some(key) = former.filter(|_| release == Release::Second) {
            lock(&self.rollout).holdouts.remove(&key);
        }

        let mut builder = self.builder(&host.server, process, address, peers);
        if let Some(file) = lock(&self.restore).as_ref().and_then(|restore| restore.file_for(slot)) {
            builder = builder.restore(file);
        }
        if self.plan.diverges.is_some() {
            let (process, probe) =
                (process.clone(), divergence::probe_start(self.clone(), slot, builder.health()));
            self.run.spawn(async move { process.ended.unless(probe).await.unwrap_or_default() });
        }
        if self.plan.has_tables {
            let process = process.clone();
            let watch = watch_damage(self.clone(), slot, builder.health());
            self.run.spawn(async move { process.ended.unless(watch).await.unwrap_or_default() });
        }
        let node =
            match process.terminate.unless((self.launch)(builder, release, slot, process.clone())).await {
                Some(Ok(node)) => node,
                Some(Err(error)) => return self.failed(slot, release, process, &error),
                None => return,
            };

        let key = lock(&self.history).directory(slot).node().filter(|key| key.id == node.id().0);
        let Some(key) = key else {
            return self
                .run
                .fail("identity", format!("slot {slot} runs as node {} without recording it", node.id()));
        };
        self.run.note(|| format!("slot {slot} runs as {key}"));
        let start =
            if release == Release::Second { "has started, with the second release" } else { "has started" };
        self.chronicle.tell(slot, Kind::Start, start);
        self.follow_leadership(slot, process, &node);

        if release == Release::First {
            lock(&self.rollout).holdouts.insert(key);
        }
        lock(&host.state).running =
            Some(Running { node: node.clone(), key, slot, release, process: process.clone() });
        process.terminate.unless(node.stopped()).await;
        node.shutdown().await;
        match node.stopped().await {
            Stopped::Runtime(stopped) if matches!(stopped.why, StopReason::Shutdown) => {}
            stopped => self.failed(slot, release, process, &stopped.into()),
        }
    }

    fn follow_leadership(&self, slot: usize, process: &Arc<Process>, node: &AnyNode) {
        let chronicle = self.chronicle.clone();
        let process = process.clone();
        let leadership = node.leadership();
        self.run.spawn(async move {
            process.ended.unless(chronicle.follow(slot, leadership)).await;
        });
    }

    /// Returns the settings with which `process` starts a node on `server`.
    pub(super) fn builder(
        self: &Arc<Self>,
        server: &Arc<Server>,
        process: &Arc<Process>,
        address: String,
        peers: Vec<String>,
    ) -> Builder {
        let (ports, transports, slot) = (self.ports.clone(), self.transports.clone(), server.slot);
        let port = Port { ports, transports, slot, address: address.clone(), process: process.clone() };
        let rng = Arc::new(Mutex::new(self.run.rng(Purpose::Disk)));
        let dir =
            Arc::new(DataDir { world: self.clone(), server: server.clone(), process: process.clone(), rng });
        quorate::builder("data")
            .advertise(address)
            .peers(peers)
            .election_timeout(self.plan.election_timeout)
            .table_cache_bytes(self.plan.table_cache)
            .config(|config| config.snapshots = self.plan.snapshots.clone())
            .hooks(|hooks| {
                if self.plan.troubles.contains(&Trouble::FillDisks) {
                    let world = self.clone();
                    hooks.measure_space(move || world.space_of(slot));
                }
                hooks.large_state_bytes = self.plan.is_state_large.then_some(0);
                hooks.environment = Some(Environment {
                    network: Some(Arc::new(port)),
                    disk: dir.clone(),
                    random: dir.clone(),
                    clock: dir,
                });
            })
    }

    fn space_of(&self, slot: usize) -> Space {
        let is_full = self.hosts.get(slot).is_some_and(|host| lock(&host.state).is_disk_full);
        if is_full { FULL_DISK } else { Space { free: 1 << 39, ..FULL_DISK } }
    }

    /// Checks that an injected fault explains why a node has stopped.
    fn failed(&self, slot: usize, release: Release, process: &Process, error: &Error) {
        if !process.is_alive() {
            return;
        }
        // A timeline numbers the nodes by their hosts.
        let what = format!("node {} in slot {slot} fails: {error}", slot + 1);
        self.run.note(|| what.clone());
        if rollback::explains(self, slot, release, error) || careless::explains(self, slot, error) {
            return;
        }

        let is_intact = lock(&self.history).intact(slot).is_some();
        let is_lost = !is_intact && lock(&self.history).directory(slot).node().is_some();
        match error {
            Error::Stopped(Stopped::Removed(_) | Stopped::LostState(_)) if is_intact => {
                self.run.fail("removal", format!("{what}; but its store is intact"));
            }
            Error::Stopped(Stopped::LostState(_)) => {}
            Error::Stopped(Stopped::OtherCluster { .. })
                if lock(&self.history).has_had_several_clusters() =>
            {
                self.run.add_named(DEFEATS, 1);
            }
            Error::Stopped(Stopped::Superseded { .. }) => {
                let has_later_timeline = lock(&self.history).supersede(slot);
                if !has_later_timeline {
                    self.run.fail("timeline", format!("{what}; but no later timeline has begun"));
                }
                self.run.add_named(DEFEATS, 1);

                // The error says to start with an empty directory. Until then the operator may recover the node.
                if self.run.calm.is_set() {
                    lock(&self.hosts[slot].state).mishap.get_or_insert(Mishap::Wipe);
                }
            }
            // The error says to start with an empty directory.
            Error::Stopped(Stopped::Removed(_)) => lock(&self.hosts[slot].state).mishap = Some(Mishap::Wipe),
            // A node without peers has nobody to ask for a new id.
            Error::Start(_) if is_lost && lock(&self.hosts[slot].state).peers.len() <= 1 => {
                self.lists_all.set();
            }
            Error::Stopped(Stopped::Engine { is_damaged: true, .. })
                if lock(&self.hosts[slot].state).may_be_damaged => {}
            // The error says to move the tables away. They are from before or after a self-replacement.
            Error::Start(why)
                if self.plan.victim == Some(slot) && why.contains("the state of another node") =>
            {
                lock(&self.hosts[slot].state).mishap.get_or_insert(Mishap::OtherTables(Disk::new()));
            }
            Error::Stopped(Stopped::Outdated { .. }) => self.outdated(slot, &what),
            Error::Start(why) if why.contains("the cluster has switched") => self.outdated(slot, &what),
            Error::Stopped(Stopped::Diverged { .. } | Stopped::StateChanged { .. }) => {
                if !lock(&self.hosts[slot].state).may_have_diverged {
                    return self.run.fail("version", what);
                }
                self.run.add_named(DIVERGED, 1);
            }
            _ if process.io_failed.is_set() => {}
            _ => self.run.fail("stop", what),
        }
    }

    /// Checks that the cluster was free to switch without the host in `slot`, and upgrades that host.
    fn outdated(&self, slot: usize, what: &str) {
        let node = lock(&self.history).intact(slot);
        if node.is_some_and(|node| lock(&self.rollout).holdouts.contains(&node)) {
            self.run.fail("version", format!("{what}; but it has been a member with that release"));
        }
        self.run.add_named(OUTDATED, 1);
        lock(&self.hosts[slot].state).release = Release::Second;
    }
}
