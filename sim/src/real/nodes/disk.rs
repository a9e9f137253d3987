//! A node's data directory on a simulated disk. It reports every durable step to the history.

use std::{
    fmt, io,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use quorate::cluster::environment::{self, Clock, Random};
use quorate_core::{GroupId, Membership, NodeId};
use quorate_runtime_tokio::{BoxFuture, HostBuilder};
use quorate_storage_conformance::Disk;
use quorate_storage_redb::{ArchiveReader, Directory, Error, Identity, Options, RedbStore};

use super::{
    deployment::Deployment,
    faults,
    plan::{CLOCK_ERROR, WrongClock},
    world::World,
};
use crate::{
    real::{
        checks::disks::{History, NodeKey},
        env::{Process, Server, lock, sleep, true_time},
    },
    rng::Rng,
};

const NODE_FILE: &str = "quorate.node";

/// Returns the node file on `disk`, or no bytes if there is none.
pub(crate) fn node_file(disk: &Disk) -> Vec<u8> {
    let read = disk.open(NODE_FILE).and_then(|file| {
        let mut bytes = vec![0; file.len()? as usize];
        file.read_at(0, &mut bytes).map(|()| bytes)
    });
    read.unwrap_or_default()
}

/// Replaces the node file atomically.
pub(crate) fn write_node_file(mount: &impl Directory, bytes: &[u8]) -> io::Result<()> {
    let new = format!("{NODE_FILE}.new");
    let file = mount.create(&new)?;
    file.write(0, bytes)?;
    file.sync_data()?;
    mount.rename(&new, NODE_FILE)?;
    mount.sync()
}

/// Deletes everything on `disk` except the node file.
pub(crate) fn delete_store(disk: &Disk) -> io::Result<()> {
    disk.list()?.iter().filter(|name| *name != NODE_FILE).try_for_each(|name| disk.remove(name))
}

/// The directory as one process sees it, and that process's random numbers and clock.
#[derive(Clone)]
pub(crate) struct DataDir {
    pub(crate) world: Arc<World>,
    pub(crate) server: Arc<Server>,
    pub(crate) process: Arc<Process>,
    pub(crate) deployment: Option<Arc<dyn Deployment>>,
    pub(crate) rng: Arc<Mutex<Rng>>,
}

impl DataDir {
    pub(crate) fn mount(&self) -> impl Directory {
        self.server.drive.mount(&self.process)
    }

    /// Runs `job` between two pauses, so that the process can end just before it or just after it.
    fn run<T: Send + 'static>(&self, job: impl FnOnce(&Self) -> T + Send + 'static) -> BoxFuture<T> {
        let (dir, most) = (self.clone(), self.world.plan.disk_delay);
        let [before, after] = [(); 2].map(|()| lock(&self.rng).magnitude(1_000, most));
        Box::pin(async move {
            sleep(before).await;
            let result = job(&dir);
            sleep(after).await;
            result
        })
    }

    /// Returns the history, unless this server runs a copy.
    fn history(&self) -> Option<MutexGuard<'_, History>> {
        (self.server.slot < self.world.hosts.len()).then(|| lock(&self.world.history))
    }

    fn open_store(&self, identity: Identity) -> Result<RedbStore, Error> {
        RedbStore::open_on(options(), self.mount(), identity)
    }
}

fn options() -> Options {
    Options::default().journal_bytes(32 << 10)
}

fn key(identity: Identity) -> NodeKey {
    NodeKey { cluster: identity.cluster as u64, id: identity.node.0 }
}

impl fmt::Debug for DataDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "slot-{}", self.server.slot)
    }
}

impl Random for DataDir {
    fn next(&self) -> u64 {
        lock(&self.rng).next()
    }
}

impl Clock for DataDir {
    fn wall(&self) -> Duration {
        let time = true_time(&self.world.run);
        if lock(&self.world.fast_clocks).contains(&self.server.slot) {
            return time + CLOCK_ERROR;
        }
        match self.world.plan.wrong_clock {
            Some(WrongClock { slot, is_fast: true, error }) if slot == self.server.slot => time + error,
            Some(WrongClock { slot, is_fast: false, error }) if slot == self.server.slot => time - error,
            Some(_) | None => time,
        }
    }

    fn host(&self, id: NodeId) -> Option<HostBuilder> {
        Some(self.server.host(id))
    }
}

impl environment::Disk for DataDir {
    fn describe(&self) -> String {
        format!("{self:?}")
    }

    fn read_note(&self, name: &str) -> Vec<u8> {
        let host = self.world.hosts.get(self.server.slot);
        host.and_then(|host| lock(&host.state).notes.get(name).cloned()).unwrap_or_default()
    }

    fn write_note(&self, name: &str, bytes: &[u8]) {
        if let Some(host) = self.world.hosts.get(self.server.slot).filter(|_| self.process.is_alive()) {
            lock(&host.state).notes.insert(name.to_owned(), bytes.to_vec());
        }
    }

    fn read(&self) -> BoxFuture<io::Result<Option<Vec<u8>>>> {
        self.run(|dir| {
            let Some(file) = dir.mount().open(NODE_FILE)? else { return Ok(None) };
            let mut bytes = vec![0; file.len()? as usize];
            file.read(0, &mut bytes).map(|()| Some(bytes))
        })
    }

    fn write(&self, bytes: Vec<u8>) -> BoxFuture<io::Result<()>> {
        self.run(move |dir| {
            write_node_file(&dir.mount(), &bytes)?;
            if dir.history().is_some_and(|mut history| history.observe(dir.server.slot, &bytes)) {
                faults::strike_after_step(&dir.world, dir.server.slot);
            }
            Ok(())
        })
    }

    fn identity(&self) -> BoxFuture<Result<Option<Identity>, Error>> {
        self.run(|dir| {
            // Opening a store under a wrong identity changes nothing, and the error has the right one.
            let refusal = |cluster| dir.open_store(Identity { cluster, node: NodeId(0) }).map(drop);
            let cluster = match refusal(0) {
                Err(Error::Missing { .. }) => return Ok(None),
                Err(Error::WrongCluster { found, .. }) => found,
                other => return other.map(|()| None),
            };
            match refusal(cluster) {
                Err(Error::WrongNode { found, .. }) => {
                    let identity = Identity { cluster, node: found };
                    dir.deployment.as_ref().inspect(|it| it.found_store(dir.server.slot, identity));
                    Ok(Some(identity))
                }
                other => other.map(|()| None),
            }
        })
    }

    fn create(&self, identity: Identity, membership: Membership) -> BoxFuture<Result<(), Error>> {
        self.run(move |dir| {
            let mount = dir.mount();
            let set_aside = || -> io::Result<()> {
                for name in mount.list()?.iter().filter(|name| *name != NODE_FILE) {
                    mount.remove(name)?;
                }
                mount.sync()
            };
            set_aside().map_err(|source| Error::Io { doing: "moving the former store aside", source })?;
            RedbStore::create_on(options(), mount, identity, &[(GroupId::default(), membership)])?.close()?;
            if dir.history().map(|history| history.created(dir.server.slot, key(identity))).is_some() {
                faults::strike_after_step(&dir.world, dir.server.slot);
            }
            Ok(())
        })
    }

    fn restore(&self, identity: Identity, mut archive: ArchiveReader) -> BoxFuture<Result<(), Error>> {
        self.run(move |dir| {
            let alone = Membership::of_voters([identity.node]);
            RedbStore::restore_on(dir.mount(), identity, GroupId::default(), alone, &mut archive)?.close()
        })
    }

    fn open(&self, identity: Identity) -> BoxFuture<Result<RedbStore, Error>> {
        self.run(move |dir| {
            let store = dir.open_store(identity)?;
            if let Some(mut history) = dir.history() {
                history.opened(key(identity));
            }
            Ok(store)
        })
    }

    fn state(&self) -> Option<Arc<dyn environment::StateDir>> {
        Some(Arc::new(self.clone()))
    }

    fn is_simulated(&self) -> bool {
        true
    }

    fn close(&self) -> BoxFuture<()> {
        Box::pin(async {})
    }
}
