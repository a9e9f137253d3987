//! One host: its settings, the changes to its disk, and the main function of its processes.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use quorate::{
    Builder, Error, Stopped,
    cluster::environment::{Environment, KEEP_STATE, Space},
};
use quorate_runtime_tokio::StopReason;
use quorate_storage_conformance::Disk;

use super::{
    deployment::{Deployment, Launch},
    disk::{DataDir, delete_store, node_file},
    faults::{self, HostFault},
    node::AnyNode,
    operator::POLL,
    port::Port,
    state_dir::{watch_damage, with_state_of},
    stops,
    world::{Running, World},
};
use crate::{
    real::{
        checks::disks::Directory,
        env::{Exit, Process, Server, lock, sleep},
        harness::{
            Harness,
            supervisor::{Ending, Release, Supervised, Supervisor},
        },
    },
    report::timeline::Kind,
    rng::Purpose,
};

// The counters.
pub(crate) const OLD_COPIES: &str = "old copies restored";
pub(crate) const STATES_LOST: &str = "tables deleted or rolled back";

/// A disk that is full, apart from its reserve.
pub(crate) const FULL_DISK: Space = Space { free: 100 << 20, capacity: 1 << 40 };

pub(crate) struct Host {
    pub(crate) server: Arc<Server>,
    pub(crate) state: Mutex<HostState>,
    pub(super) supervisor: Arc<Supervisor>,
}

impl Host {
    pub(super) fn new(harness: &Harness, slot: usize) -> Self {
        Self {
            server: harness.servers[slot].clone(),
            state: Mutex::new(HostState { address: format!("h{slot}:7000"), ..HostState::default() }),
            supervisor: harness.supervisor(slot),
        }
    }
}

#[derive(Default)]
pub(crate) struct HostState {
    /// The address that the next process advertises.
    pub(crate) address: String,
    /// The release that the next process runs.
    pub(crate) release: Release,
    /// The slots that the next process lists, if not the same as the other hosts.
    pub(crate) own_list: Option<Vec<usize>>,
    /// The peer list of the last process.
    pub(crate) peers: Vec<String>,
    /// What happens to the disk before the next start.
    pub(crate) disk_change: Option<DiskChange>,
    /// No process starts before this time, unless the faults have stopped.
    pub(crate) away_until: u64,
    /// Whether a bit of its tables was flipped.
    pub(crate) may_be_damaged: bool,
    /// Whether its disk has only the reserve left.
    pub(crate) is_disk_full: bool,
    /// Whether its state was corrupted since the last wipe.
    pub(crate) may_have_diverged: bool,
    /// The small files in its directory that a node writes without a sync.
    pub(crate) notes: BTreeMap<String, Vec<u8>>,
    /// The node, once its start has returned.
    pub(crate) running: Option<Running>,
}

/// What happens to the disk of a host that is down.
pub(crate) enum DiskChange {
    Wipe,
    LoseStore,
    OldCopy(DirectoryCopy),
    /// The operator runs a command on the directory.
    Command(Box<dyn FnOnce() + Send>),
    /// The tables are replaced by those on this disk, if it has any.
    OtherTables(Disk),
}

/// A copy of a data directory.
pub(crate) struct DirectoryCopy {
    pub(crate) disk: Disk,
    pub(crate) directory: Directory,
    pub(crate) taken: u64,
}

/// What the server in `slot` runs.
pub(super) struct Program {
    pub(super) world: Arc<World>,
    pub(super) deployment: Arc<dyn Deployment>,
    pub(super) slot: usize,
}

impl Supervised for Program {
    async fn before_first_start(&self) {
        sleep(self.world.plan.starts[self.slot]).await;
        self.deployment.until_provisioned(self.slot).await;
    }

    async fn before_start(&self) {
        let World { run, hosts, blackout_until, .. } = &*self.world;
        let blackout = lock(blackout_until).saturating_sub(run.now());
        if blackout > 0 {
            sleep(blackout).await;
        }

        while lock(&hosts[self.slot].state).away_until > run.now() && run.during_faults(POLL).await {}
        self.world.change_disk(self.slot);
    }

    async fn main(&self, process: &Arc<Process>) {
        let (world, slot) = (&self.world, self.slot);
        let host = &world.hosts[slot];
        let own_list = lock(&host.state).own_list.clone();
        let listed = own_list.unwrap_or_else(|| world.listed());
        let (peers, address) = (world.addresses(&listed), lock(&host.state).address.clone());
        world.run.note(|| format!("slot {slot} starts at {address} with {peers:?}"));
        lock(&host.state).peers.clone_from(&peers);
        lock(&world.history).started(slot, listed);
        let release = lock(&host.state).release;
        let former = lock(&world.history).directory(slot).node();
        if let Some(key) = former.filter(|_| release == Release::Second) {
            lock(&world.on_first_release).remove(&key);
        }

        let builder = world.builder(&host.server, process, address, peers, Some(self.deployment.clone()));
        if world.plan.has_tables {
            let process = process.clone();
            let watch = watch_damage(world.clone(), slot, builder.health());
            world.run.spawn(async move { process.ended.unless(watch).await.unwrap_or_default() });
        }
        let launch = Launch { slot, release, process: process.clone() };
        let node = match process.terminate.unless(self.deployment.clone().launch(builder, launch)).await {
            Some(Ok(node)) => node,
            Some(Err(error)) => return self.failed(release, process, &error),
            None => return,
        };

        let key = lock(&world.history).directory(slot).node().filter(|key| key.id == node.id().0);
        let Some(key) = key else {
            return world
                .run
                .fail("identity", format!("slot {slot} runs as node {} without recording it", node.id()));
        };
        world.run.note(|| format!("slot {slot} runs as {key}"));
        let start =
            if release == Release::Second { "has started, with the second release" } else { "has started" };
        world.event_log.record(slot, Kind::Start, start);
        world.follow_leadership(slot, process, &node);

        if release == Release::First {
            lock(&world.on_first_release).insert(key);
        }
        lock(&host.state).running =
            Some(Running { node: node.clone(), key, slot, release, process: process.clone() });
        process.terminate.unless(node.stopped()).await;
        node.shutdown().await;
        match node.stopped().await {
            Stopped::Runtime(stopped) if matches!(stopped.why, StopReason::Shutdown) => {}
            stopped => self.failed(release, process, &stopped.into()),
        }
    }

    async fn after_exit(&self, ending: Ending, downtime: u64) {
        let (world, slot) = (&self.world, self.slot);
        let host = &world.hosts[slot];
        if ending.fault == Some(Exit::PowerLoss) {
            // The operator's note is synced.
            lock(&host.state).notes.retain(|name, _| name == KEEP_STATE);
            self.deployment.lost_power();
        }

        let text = match ending.fault {
            Some(Exit::Killed) => "is killed",
            Some(Exit::PowerLoss) => "loses power",
            None if ending.was_requested => "has shut down",
            None => "stops with an error",
        };
        world.event_log.record(slot, Kind::Stop, text);
        lock(&host.state).running = None;
        lock(&world.history).ended(slot, &node_file(&host.server.drive.copy()));

        world.change_disk(slot);
        sleep(downtime).await;
    }
}

impl Program {
    /// Checks that a fault explains why the node has stopped.
    fn failed(&self, release: Release, process: &Process, error: &Error) {
        if !process.is_alive() {
            return;
        }

        // A timeline numbers the nodes by their hosts.
        let slot = self.slot;
        let what = format!("node {} in slot {slot} fails: {error}", slot + 1);
        self.world.run.note(|| what.clone());
        if !self.deployment.explains(slot, release, error) {
            stops::check(&self.world, slot, process, error, what);
        }
    }
}

impl World {
    /// Returns the settings with which `process` starts a node on `server`. Only a host has a `deployment`.
    pub(crate) fn builder(
        self: &Arc<Self>,
        server: &Arc<Server>,
        process: &Arc<Process>,
        address: String,
        peers: Vec<String>,
        deployment: Option<Arc<dyn Deployment>>,
    ) -> Builder {
        let (ports, transports, slot) = (self.ports.clone(), self.harness.transports.clone(), server.slot);
        let port = Port { ports, transports, slot, address: address.clone(), process: process.clone() };
        let rng = Arc::new(Mutex::new(self.run.rng(Purpose::Disk)));
        let dir = Arc::new(DataDir {
            world: self.clone(),
            server: server.clone(),
            process: process.clone(),
            deployment,
            rng,
        });
        quorate::builder("data")
            .advertise(address)
            .peers(peers)
            .election_timeout(self.plan.election_timeout)
            .table_cache_bytes(self.plan.table_cache)
            .config(|config| config.snapshots = self.plan.snapshots.clone())
            .hooks(|hooks| {
                if self.plan.host_faults.contains(&HostFault::FillDisks) {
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

    /// Applies the pending change to the disk of a host that is down.
    fn change_disk(&self, slot: usize) {
        let host = &self.hosts[slot];
        let Some(disk_change) = lock(&host.state).disk_change.take() else { return };
        match disk_change {
            DiskChange::Wipe => {
                self.run.note(|| format!("slot {slot} is wiped"));
                self.event_log.record(slot, Kind::Fault, "its data directory is deleted");
                host.server.drive.restore(&Disk::new());
                lock(&self.history).wipe(slot);
                lock(&host.state).notes.clear();
                lock(&host.state).may_have_diverged = false;
            }
            DiskChange::LoseStore => {
                self.run.note(|| format!("slot {slot} loses its store"));
                let disk = host.server.drive.copy();
                delete_store(&disk).expect("a copy has no faults");
                host.server.drive.restore(&disk);
                lock(&self.history).lose_store(slot);
            }
            DiskChange::OldCopy(copy) if faults::is_detectable(self, slot, &copy) => {
                self.run.note(|| format!("slot {slot} is rolled back to {} µs", copy.taken));
                self.event_log.record(slot, Kind::Fault, "its data directory is replaced by an old copy");
                self.run.add_named(OLD_COPIES, 1);
                let keeps_tables = self.plan.victim.is_some() && copy.taken.is_multiple_of(2);
                let mixed = keeps_tables.then(|| with_state_of(&copy.disk, &host.server.drive.copy()));
                host.server.drive.restore(&mixed.unwrap_or(Ok(copy.disk)).expect("a copy has no faults"));
                lock(&self.history).restore(slot, copy.directory);
            }
            DiskChange::OldCopy(_) => {}
            DiskChange::OtherTables(other) => {
                self.run.note(|| format!("slot {slot} loses its tables"));
                self.event_log.record(
                    slot,
                    Kind::Fault,
                    "its tables are deleted, or replaced by an old copy",
                );
                self.run.add_named(STATES_LOST, 1);
                let mixed = with_state_of(&host.server.drive.copy(), &other);
                host.server.drive.restore(&mixed.expect("a copy has no faults"));
            }
            DiskChange::Command(command) => command(),
        }
    }

    fn follow_leadership(&self, slot: usize, process: &Arc<Process>, node: &AnyNode) {
        let event_log = self.event_log.clone();
        let process = process.clone();
        let leadership = node.leadership();
        self.run.spawn(async move {
            process.ended.unless(event_log.follow(slot, leadership)).await;
        });
    }
}
