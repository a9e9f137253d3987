//! [`CurrentVersion`]: what a replica's [`Versions`](super::Versions) tell the callers of its node.

use std::sync::{
    Mutex, PoisonError,
    atomic::{
        AtomicU32,
        Ordering::{Acquire, Release},
    },
};

use crate::env::Flag;

#[derive(Debug, Default)]
pub(crate) struct CurrentVersion {
    version: AtomicU32,
    /// The commands that the release before a pending switch lacks.
    unknown_to_rollback: Mutex<Vec<String>>,
    /// Every command needs this, so it does without the lock.
    has_unknown_commands: Flag,
}

impl CurrentVersion {
    /// Returns the version of the application's state.
    pub(crate) fn get(&self) -> u32 {
        self.version.load(Acquire)
    }

    /// Returns whether this release has commands that the one before a pending switch lacks.
    pub(crate) fn has_unknown_commands(&self) -> bool {
        self.has_unknown_commands.get()
    }

    pub(super) fn is_unknown_to_rollback(&self, command: &str) -> bool {
        self.unknown_to_rollback.lock().unwrap_or_else(PoisonError::into_inner).iter().any(|it| it == command)
    }

    pub(super) fn set(&self, version: u32, unknown_to_rollback: Vec<String>) {
        self.version.store(version, Release);
        self.has_unknown_commands.set(!unknown_to_rollback.is_empty());
        *self.unknown_to_rollback.lock().unwrap_or_else(PoisonError::into_inner) = unknown_to_rollback;
    }
}
