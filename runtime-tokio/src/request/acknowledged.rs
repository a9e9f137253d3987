//! Tracks the writes that this node has acknowledged, so that its local reads include them (decision 47).

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use quorate_core::Index;

/// Relaxed ordering is enough: a reader that knows of a reply has synchronized with the task that returned it.
#[derive(Debug, Default)]
pub(crate) struct Acknowledged {
    /// The highest index of a proposal that this node applied before it replied.
    local: AtomicU64,
    /// The highest index of a forwarded proposal, which this node may have yet to apply.
    forwarded: AtomicU64,
}

impl Acknowledged {
    pub(super) fn record_local(&self, index: Index) {
        self.local.fetch_max(index.0, Relaxed);
    }

    pub(super) fn record_forwarded(&self, index: Index) {
        self.forwarded.fetch_max(index.0, Relaxed);
    }

    pub(crate) fn last(&self) -> Index {
        Index(self.local.load(Relaxed)).max(self.last_forwarded())
    }

    pub(super) fn last_forwarded(&self) -> Index {
        Index(self.forwarded.load(Relaxed))
    }
}
