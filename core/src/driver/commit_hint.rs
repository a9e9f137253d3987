//! Decides when a group's commit index goes to the store: with the next write, or alone if none follows.

use crate::{Index, Instant};

/// How long a hint waits for a write, in µs. This is shorter than the store's idle delay, so the sync that
/// follows a burst of writes covers the burst's last hint.
const DELAY: u64 = 20_000;

#[derive(Debug)]
pub(super) struct CommitHint {
    known: Index,
    sent: Index,
    due: Option<Instant>,
}

impl CommitHint {
    pub(super) const fn new(stored: Index) -> Self {
        Self { known: stored, sent: stored, due: None }
    }

    /// The highest index known to be committed and durable, in this run or an earlier one.
    pub(super) const fn index(&self) -> Index {
        self.known
    }

    pub(super) const fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Raises the hint to `committed`. Returns whether it changed.
    pub(super) fn advance(&mut self, committed: Index, now: Instant) -> bool {
        let advanced = committed > self.known;
        if advanced {
            self.known = committed;
            self.due.get_or_insert(now.plus(DELAY));
        }
        advanced
    }

    /// Takes the hint if the store does not have it yet. The deadline stays, which saves a timer update for
    /// every write.
    pub(super) fn take(&mut self) -> Option<Index> {
        (core::mem::replace(&mut self.sent, self.known) < self.known).then_some(self.known)
    }

    /// Takes the hint if no write has carried it in time.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Index> {
        self.due.take_if(|due| *due <= now)?;
        self.take()
    }
}
