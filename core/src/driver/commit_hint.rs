//! Decides when a group's commit index goes to the store: with the next write, or alone if none follows.

use crate::{Index, Instant};

/// How long a hint waits for a write, in µs. This is shorter than the store's idle delay, so the sync that
/// follows a burst of writes covers the burst's last hint.
const DELAY: u64 = 20_000;

/// The commit index that the store should have, and when to send it.
#[derive(Debug)]
pub(super) struct CommitHint {
    /// See [`CommitHint::index`].
    known: Index,
    /// The last hint that the store was given.
    sent: Index,
    /// When the hint goes to the store alone, unless a write has carried it by then.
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
        let is_new = self.sent < self.known;
        self.sent = self.known;
        is_new.then_some(self.known)
    }

    /// Takes the hint if no write has carried it in time.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Index> {
        let is_due = self.due.is_some_and(|due| due <= now);
        if !is_due {
            return None;
        }

        self.due = None;
        self.take()
    }
}
