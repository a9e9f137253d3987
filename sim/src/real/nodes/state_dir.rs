//! The directory of a node's tables on a simulated disk, and what can happen to it.

use std::{any::Any, io, path::Path, sync::Arc};

use quorate::{Health, ProblemKind, cluster::environment::StateDir};
use quorate_storage_conformance::Disk;
use quorate_storage_redb::Directory as _;
use redb::{StorageBackend, backends::InMemoryBackend};

use super::{disk::DataDir, world::World};
use crate::real::env::{lock, sleep};

pub(crate) const STATES_DAMAGED: &str = "damaged tables found";

/// The disk has no directories, so the names of the state's files start with this.
const PREFIX: &str = "state/";

/// The node creates this file when it finds its state damaged.
const DAMAGED: &str = "quorate.damaged";

/// In µs.
const STATUS_INTERVAL: u64 = 1_000_000;

/// Returns a copy of `disk` with the state of `other`.
pub(crate) fn with_state_of(disk: &Disk, other: &Disk) -> io::Result<Disk> {
    let state =
        |disk: &Disk| disk.list().map(|names| names.into_iter().filter(|name| name.starts_with(PREFIX)));
    let mixed = disk.copy();
    state(&mixed)?.try_for_each(|name| mixed.remove(&name))?;
    for name in state(other)? {
        let file = other.open(&name)?;
        let mut bytes = vec![0; file.len()? as usize];
        file.read_at(0, &mut bytes)?;
        mixed.create(&name)?.write_at(0, &bytes)?;
    }
    Ok(mixed)
}

/// Waits until a node reports damage. If no command needs the page, nothing on its disk shows that.
pub(crate) async fn watch_damage(world: Arc<World>, slot: usize, health: Health) {
    while !health.status().await.problems.iter().any(|problem| problem.kind == ProblemKind::Diverged) {
        sleep(STATUS_INTERVAL).await;
    }
    world.note_damage(slot);
}

impl World {
    /// Checks that a node which has found damage has a reason to.
    fn note_damage(&self, slot: usize) {
        self.run.add_named(STATES_DAMAGED, 1);
        if !lock(&self.hosts[slot].state).may_be_damaged {
            let what = format!("slot {slot} finds its tables damaged, though only a crash has hit them");
            self.run.fail("tables", what);
        }
    }
}

impl DataDir {
    fn note_damage(&self) {
        if self.process.is_alive() {
            self.world.note_damage(self.server.slot);
        }
    }
}

impl StateDir for DataDir {
    fn path(&self) -> &Path {
        Path::new("state")
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        Ok(Box::new(()))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self
            .mount()
            .list()?
            .iter()
            .filter_map(|name| Some(name.strip_prefix(PREFIX)?.to_owned()))
            .collect())
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn StorageBackend>> {
        if name == DAMAGED {
            self.note_damage();
        }

        let mount = self.mount();
        let name = format!("{PREFIX}{name}");
        let file = mount.open(&name)?.map_or_else(|| mount.create(&name), Ok)?;
        mount.sync().map(|()| file)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mount = self.mount();
        mount.remove(&format!("{PREFIX}{name}")).and_then(|()| mount.sync())
    }

    fn discard(&self, keep: bool) -> io::Result<()> {
        if keep {
            self.note_damage();
        }

        // A real directory is renamed in one step. Here the node's own marks go last.
        let mut names = self.list()?;
        names.sort_by_key(|name| name.starts_with("quorate."));
        names.iter().try_for_each(|name| self.remove(name))
    }

    fn is_simulated(&self) -> bool {
        true
    }

    fn spawn(&self, job: Box<dyn FnOnce() + Send>) {
        let delay = self.world.run.job_delay();
        if delay.is_zero() {
            return job();
        }

        // The node handles a panic of its job, as it does on a thread.
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            job();
        });
    }
}

/// A directory that forgets its files, for tables that never restart.
#[derive(Debug)]
pub(crate) struct Volatile;

impl StateDir for Volatile {
    fn path(&self) -> &Path {
        Path::new("state")
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        Ok(Box::new(()))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(Vec::new())
    }

    fn open(&self, _: &str) -> io::Result<Box<dyn StorageBackend>> {
        Ok(Box::new(InMemoryBackend::new()))
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn discard(&self, _: bool) -> io::Result<()> {
        Ok(())
    }

    fn spawn(&self, job: Box<dyn FnOnce() + Send>) {
        job();
    }
}
