//! What a [`Replica`](crate::Replica) and the tasks of its node tell each other.

use std::{
    sync::{
        Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{
            AtomicBool, AtomicU32, AtomicU64,
            Ordering::{Acquire, Release},
        },
    },
    time::Duration,
};

use quorate_core::Index;
use tokio::sync::Notify;

use super::stopwatch::Stopwatch;
use crate::{env::RecordedHash, error::Stopped, format::Formats};

#[derive(Debug, Default)]
pub(crate) struct Monitor {
    /// The version of the application's state.
    version: AtomicU32,
    /// The index from which no member has run the first release of this crate, or 0 while one does.
    current_since: AtomicU64,
    /// The replay has yet to reach the hash that the node's previous run has recorded.
    replaying: AtomicBool,
    hashed: Mutex<Hashed>,
    fault: OnceLock<Stopped>,
    /// Notified after a fault that the apply thread may not have seen.
    pub(crate) must_stop: Notify,
    pub(crate) stopwatch: Stopwatch,
}

/// The latest hash of the application's state.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Hashed {
    pub(crate) recorded_hash: Option<RecordedHash>,
    pub(crate) took: Duration,
    /// A majority has another state.
    pub(crate) is_wrong: bool,
}

impl Monitor {
    pub(crate) fn version(&self) -> u32 {
        self.version.load(Acquire)
    }

    /// Returns the index from which different hashes prove that states differ. While a member runs the first
    /// release, hashes include replies, in which the order of a `HashMap` is arbitrary.
    pub(crate) fn comparable_since(&self) -> Option<Index> {
        Some(Index(self.current_since.load(Acquire))).filter(|index| index.0 > 0)
    }

    pub(crate) fn formats(&self) -> Formats {
        if self.comparable_since().is_some() { Formats::All } else { Formats::First }
    }

    /// Publishes the replica's version, and whether all members run this protocol, as of `index`.
    pub(crate) fn publish(&self, index: Index, version: u32, is_current: bool) {
        let since = self.comparable_since().unwrap_or(index);
        self.current_since.store(if is_current { since.0 } else { 0 }, Release);
        self.version.store(version, Release);
    }

    pub(crate) fn is_replaying(&self) -> bool {
        self.replaying.load(Acquire)
    }

    pub(crate) fn set_replaying(&self, replaying: bool) {
        self.replaying.store(replaying, Release);
    }

    pub(crate) fn hashed(&self) -> MutexGuard<'_, Hashed> {
        self.hashed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps the replica from applying further entries. The first reason stands.
    pub(crate) fn fail(&self, reason: Stopped) {
        self.fault.get_or_init(|| reason);
    }

    pub(crate) fn fault(&self) -> Option<&Stopped> {
        self.fault.get()
    }
}
