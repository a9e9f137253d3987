//! The directory of a node's tables on a simulated disk, and what can happen to it.

use std::{any::Any, io, path::Path};

use quorate::cluster::environment::StateDir;
use quorate_storage_memory::conformance::Disk;
use quorate_storage_redb::Directory as _;
use redb::{StorageBackend, backends::InMemoryBackend};

use super::{STATES_DAMAGED, disk::DataDir};
use crate::real::env::lock;

/// The disk has no directories, so the names of the state's files start with this.
const PREFIX: &str = "state/";

/// The node creates this file when it finds its state damaged.
const DAMAGED: &str = "quorate.damaged";

/// Returns a copy of `disk` with the state of `other`.
pub(super) fn with_state_of(disk: &Disk, other: &Disk) -> io::Result<Disk> {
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

impl DataDir {
    fn note_damage(&self) {
        let slot = self.server.slot;
        if !self.process.is_alive() {
            return;
        }

        self.world.run.add_named(STATES_DAMAGED, 1);
        if !lock(&self.world.hosts[slot].state).may_be_damaged {
            let what = format!("slot {slot} finds its tables damaged, though only a crash has hit them");
            self.world.run.fail("tables", what);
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
        job();
    }
}

/// A directory that forgets its files, for tables that never restart.
#[derive(Debug)]
pub(super) struct Volatile;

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
