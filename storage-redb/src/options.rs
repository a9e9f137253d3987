//! A store's identity and options.

use std::fmt;

use quorate_core::NodeId;

/// The cluster and node that a store belongs to. It is written at bootstrap and checked on every open.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Identity {
    /// The cluster's id, generated once when the cluster is bootstrapped.
    pub cluster: u128,
    /// The node's id within the cluster.
    pub node: NodeId,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} of cluster {:016x}", self.node, self.cluster)
    }
}

/// Options for creating or opening a store. A store can be reopened with different options.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The size of redb's page cache in bytes. Default 16 MiB. The core caches recent entries itself, so only
    /// slow followers read from the store, and a larger cache showed no gain in benchmarks.
    pub cache_bytes: usize,
    /// Use redb's two-phase commit. It costs a second `fdatasync` per commit, and detects damage to the
    /// newest commit even if power failed right after it was acknowledged. Default off; see
    /// `docs/decisions/0001-commit-durability.md`.
    pub two_phase: bool,
    /// Verify every page on open, not only after an unclean shutdown. Default on. Without it, damage to a
    /// cleanly closed store is still detected in entries and records, but may be missed in redb's own pages.
    pub verify_on_open: bool,
    /// The number of snapshots to retain per group, at least 1. The log depends on the newest; older ones let
    /// a transfer that is in progress finish, and are deleted once the log no longer reaches them. Default 2.
    pub keep_snapshots: usize,
    /// The size of the journal (write-ahead log) in bytes, rounded up to a multiple of 4 KiB; 0 disables it.
    /// Default 1 MiB.
    ///
    /// Append-only commits become durable in the journal first, and are flushed into the database when
    /// it is full. The size is fixed when the store is created. The journal is not used with
    /// [`Options::two_phase`].
    #[doc(alias = "wal_bytes")]
    pub journal_bytes: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            cache_bytes: 16 << 20,
            two_phase: false,
            verify_on_open: true,
            keep_snapshots: 2,
            journal_bytes: 1 << 20,
        }
    }
}

impl Options {
    /// Sets [`Options::cache_bytes`].
    #[must_use]
    pub const fn cache_bytes(mut self, bytes: usize) -> Self {
        self.cache_bytes = bytes;
        self
    }

    /// Sets [`Options::two_phase`].
    #[must_use]
    pub const fn two_phase(mut self, on: bool) -> Self {
        self.two_phase = on;
        self
    }

    /// Sets [`Options::keep_snapshots`].
    #[must_use]
    pub const fn keep_snapshots(mut self, count: usize) -> Self {
        self.keep_snapshots = count;
        self
    }

    /// Sets [`Options::journal_bytes`].
    #[must_use]
    pub const fn journal_bytes(mut self, bytes: u32) -> Self {
        self.journal_bytes = bytes;
        self
    }

    /// Sets [`Options::verify_on_open`].
    #[must_use]
    pub const fn verify_on_open(mut self, on: bool) -> Self {
        self.verify_on_open = on;
        self
    }
}
