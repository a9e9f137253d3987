//! [`Monitor`]: what the code that applies entries tells its node.

use std::sync::{
    Arc,
    atomic::{
        AtomicU64,
        Ordering::{Acquire, Release},
    },
};

use tokio::sync::Notify;

use crate::{
    confirm,
    env::{Flag, space::Usage},
    problem::Problems,
    task::Fault,
    timers::Stopwatch,
};

#[derive(Debug, Default)]
pub(crate) struct Monitor {
    // The features own these. Their tasks get them without the monitor.
    pub(crate) confirm: Arc<confirm::Shared>,
    pub(crate) stopwatch: Arc<Stopwatch>,
    pub(crate) problems: Arc<Problems>,
    pub(crate) fault: Arc<Fault>,

    /// Notified after each entry and each snapshot.
    pub(crate) applied: Notify,
    /// The log says that some voter's disk is full.
    pub(crate) is_out_of_space: Flag,
    /// How much the replica has read from snapshots.
    pub(crate) restored_bytes: AtomicU64,
    usage: AtomicUsage,
}

/// The tables' [`Usage`].
#[derive(Debug, Default)]
struct AtomicUsage {
    bytes: AtomicU64,
    needed: AtomicU64,
    reusable: AtomicU64,
}

impl Monitor {
    pub(crate) fn usage(&self) -> Usage {
        Usage {
            bytes: self.usage.bytes.load(Acquire),
            needed: self.usage.needed.load(Acquire),
            reusable: self.usage.reusable.load(Acquire),
        }
    }

    pub(crate) fn set_usage(&self, usage: Usage) {
        self.usage.bytes.store(usage.bytes, Release);
        self.usage.needed.store(usage.needed, Release);
        self.usage.reusable.store(usage.reusable, Release);
    }
}
