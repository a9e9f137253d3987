//! A simulated process.
//!
//! Its tasks cannot be killed, because the runtime under test spawns them. Once the process has ended, the disk,
//! the network and the clients ignore them instead, and they stop when their handles are dropped.

use std::sync::{Mutex, OnceLock};

use super::{Flag, disk::Change, lock};

/// How a process ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Exit {
    /// The operating system keeps the unsynced writes, for now.
    Killed,
    /// Any part of the unsynced writes is lost.
    PowerLoss,
}

#[derive(Default, Debug)]
pub(crate) struct Process {
    /// The time at which it started.
    pub(crate) started: u64,
    pub(crate) ended: Flag,
    /// Asks for a graceful shutdown.
    pub(crate) terminate: Flag,
    /// An injected disk error has reached the process.
    pub(crate) io_failed: Flag,
    /// Its disk was wiped or rolled back, so no peer may accept its messages.
    pub(crate) lost_state: Flag,
    pub(super) sync_failed: Flag,
    exit: OnceLock<Exit>,
    fuse: Mutex<Option<Fuse>>,
}

/// Ends a process between two disk operations.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fuse {
    /// The number of operations that still succeed.
    pub(super) operations: u64,
    /// Start counting only at an operation of this kind.
    pub(super) after: Option<Change>,
    pub(super) exit: Exit,
}

impl Process {
    pub(super) fn new(started: u64) -> Self {
        Self { started, ..Self::default() }
    }

    pub(crate) fn is_alive(&self) -> bool {
        !self.ended.is_set()
    }

    /// Ends the process at once. Only the first call counts.
    pub(crate) fn end(&self, exit: Exit) -> Exit {
        let exit = *self.exit.get_or_init(|| exit);
        self.ended.set();
        exit
    }

    /// Returns how a fault has ended the process, if one has.
    pub(crate) fn exit(&self) -> Option<Exit> {
        self.exit.get().copied()
    }

    pub(super) fn set_fuse(&self, fuse: Option<Fuse>) {
        *lock(&self.fuse) = fuse;
    }

    /// Counts a disk operation that is about to begin. Returns whether that ended the process.
    pub(super) fn burn_fuse(&self, change: Change) -> bool {
        let mut armed = lock(&self.fuse);
        let Some(fuse) = armed.as_mut().filter(|fuse| fuse.after.is_none_or(|after| after == change)) else {
            return false;
        };
        fuse.after = None;
        match fuse.operations.checked_sub(1) {
            Some(left) => fuse.operations = left,
            None => drop(self.end(fuse.exit)),
        }
        !self.is_alive()
    }
}
