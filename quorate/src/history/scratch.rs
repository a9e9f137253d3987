//! [`Scratch`]: the temporary directory in which a state on disk is replayed.

use std::{
    mem,
    path::Path,
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use quorate_core::{LogId, StateError, StateMachine};
use quorate_storage_redb::Identity;
use tempfile::TempDir;

use crate::{
    app::{Engine, OnDisk},
    apply::Sinks,
    env::{
        StateDir,
        state_dir::{Contents, Subdirectory, copy_state},
    },
    error::{Error, Result},
    machine::DiskMachine,
    replica::Replica,
    tables::{Rows, TableService},
};

/// A replay has the machine to itself, unlike a node.
const CACHE_BYTES: usize = 32 << 20;

/// The changes in memory are written once their entries have this size, or are this old. Larger checkpoints leave fewer
/// runs for a read to search.
const CHECKPOINT_BYTES: usize = 64 << 20;
const CHECKPOINT_TIME: Duration = Duration::from_secs(1);

pub(super) struct Scratch {
    dir: TempDir,
    contents: Contents,
    /// The checkpoint that is being written while the replay goes on.
    running: Option<JoinHandle<Result<(), StateError>>>,
    began: Instant,
    bytes: usize,
}

impl Scratch {
    pub(super) fn new(contents: Contents) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("quorate-replay-").tempdir();
        let dir = dir.map_err(|error| {
            Error::Replay(format!("can't create a temporary directory: {error}. Set TMPDIR"))
        })?;
        Ok(Self { dir, contents, running: None, began: Instant::now(), bytes: 0 })
    }

    pub(super) fn state_dir(&self) -> Arc<dyn StateDir> {
        Arc::new(Subdirectory::offline(self.dir.path(), self.contents))
    }

    /// Copies the state of the data directory `from`.
    pub(super) fn copy_from(&self, from: &Path) -> Result<()> {
        copy_state(from, self.dir.path(), self.contents).map_err(|error| {
            Error::Replay(format!(
                "can't copy the state to {}: {error}. TMPDIR chooses the place",
                self.dir.path().display()
            ))
        })
    }

    /// Notes that an entry of `bytes` has been applied, and begins a checkpoint if one is due.
    pub(super) fn applied<M: StateMachine>(
        &mut self,
        replica: &mut Replica<M>,
        at: LogId,
        bytes: usize,
    ) -> Result<(), StateError> {
        self.bytes += bytes;

        let is_due = self.bytes >= CHECKPOINT_BYTES || self.began.elapsed() >= CHECKPOINT_TIME;
        if is_due {
            self.begin_checkpoint(replica, at)?;
        }
        Ok(())
    }

    /// Writes all changes, and returns once they are on disk.
    pub(super) fn checkpoint<M: StateMachine>(
        &mut self,
        replica: &mut Replica<M>,
        at: LogId,
    ) -> Result<(), StateError> {
        self.begin_checkpoint(replica, at)?;
        self.finish_checkpoint()
    }

    fn begin_checkpoint<M: StateMachine>(
        &mut self,
        replica: &mut Replica<M>,
        at: LogId,
    ) -> Result<(), StateError> {
        self.finish_checkpoint()?;

        let pending = replica.begin_scratch_checkpoint(at)?;
        if let Some(pending) = pending {
            let running = thread::Builder::new().name("quorate-replay".into()).spawn(pending)?;
            self.running = Some(running);
        }

        self.began = Instant::now();
        self.bytes = 0;
        Ok(())
    }

    fn finish_checkpoint(&mut self) -> Result<(), StateError> {
        let Some(running) = mem::take(&mut self.running) else { return Ok(()) };
        running.join().unwrap_or_else(|_| Err("a checkpoint has panicked".into()))
    }
}

impl Drop for Scratch {
    /// The directory can only be deleted once nothing writes to it.
    fn drop(&mut self) {
        let _no_longer_needed = self.finish_checkpoint();
    }
}

pub(super) fn open_tables<S: TableService>(dir: &Arc<dyn StateDir>) -> Result<Rows<S>, StateError> {
    Ok(Rows::open(dir.clone(), CACHE_BYTES)?.offline())
}

pub(super) fn open<E: Engine>(
    dir: Arc<dyn StateDir>,
    identities: &[Identity],
    open: &impl Fn(&Arc<dyn StateDir>) -> Result<E, StateError>,
    sinks: Sinks<OnDisk<E>>,
) -> Result<DiskMachine<E>> {
    let machine = DiskMachine::standalone(dir, identities, open, sinks);
    machine.map_err(|error| Error::Replay(format!("can't open the state: {error}")))
}
