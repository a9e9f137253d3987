//! Incremental compaction (decision 33). Old revisions become unreadable at once, and their memory is freed
//! in bounded steps.

use bytes::Bytes;

use super::{Store, Version, changed, cost};
use crate::machine::{error::KvError, history::History, recent::Recent};

/// Approximate number of versions freed per step.
const SWEEP: usize = 2_048;

/// Cost of scanning one chunk of keys, measured in versions freed.
const SCAN_COST: usize = 32;

impl Store {
    /// Discards the versions superseded before `revision`, which stays readable and watchable. Also runs one
    /// sweep step, which completes a small compaction.
    ///
    /// # Errors
    /// If `revision` has already been compacted or does not exist yet.
    pub(in crate::machine) fn compact(&mut self, revision: i64) -> Result<(), KvError> {
        if revision <= self.compacted {
            return Err(KvError::Compacted);
        }
        if revision > self.revision {
            return Err(KvError::FutureRevision);
        }
        // Finish the previous sweep. This limits garbage to one compaction's worth, even if compactions come
        // quickly or `sweep` is never called.
        self.sweep_all();
        self.compacted = revision;
        let keys = &self.keys;
        self.recent.keep(revision, |change| changed(keys, change));
        self.unswept = Some(Bytes::new());
        self.sweep();
        Ok(())
    }

    /// Advances to a later `revision` and drops all history before it.
    pub(in crate::machine) fn skip_to(&mut self, revision: i64) {
        self.set_revisions(revision, revision);
    }

    /// Sets the current revision and that of the last compaction, and frees the compacted versions.
    pub(in crate::machine) fn set_revisions(&mut self, revision: i64, compacted: i64) {
        (self.revision, self.compacted) = (revision, compacted);
        self.recent = Recent::after(revision);
        self.unswept = Some(Bytes::new());
        self.sweep_all();
    }

    /// Returns whether all compacted versions have been freed.
    pub(in crate::machine) const fn is_swept(&self) -> bool {
        self.unswept.is_none()
    }

    /// Frees all compacted versions.
    pub(in crate::machine) fn sweep_all(&mut self) {
        while !self.is_swept() {
            self.sweep();
        }
    }

    /// Frees a bounded number of compacted versions.
    pub(in crate::machine) fn sweep(&mut self) {
        let mut left = SWEEP;
        while left > 0
            && let Some(from) = &self.unswept
        {
            let wanted = |versions: &History<Version>| superseded(versions, self.compacted) > 0;
            let mut unfinished = false;
            let next = self.keys.retain_around(from, wanted, |key, versions| {
                // A single key can have millions of versions.
                let all = superseded(versions, self.compacted);
                let gone = all.min(left);
                left -= gone;
                unfinished |= gone < all;
                for version in versions.iter().take(gone) {
                    self.bytes = self.bytes.saturating_sub(cost(key, version));
                    self.sum = self.sum.wrapping_sub(version.fingerprint(key));
                }
                versions.forget(gone);
                !versions.is_empty()
            });
            if !unfinished {
                self.unswept = next;
            }
            left = left.saturating_sub(SCAN_COST);
        }
    }
}

/// Returns how many of the oldest versions a compaction at `revision` discards. Later writes do not change
/// the result.
pub(super) fn superseded(versions: &History<Version>, revision: i64) -> usize {
    let before = versions.partition_point(|version| version.modified < revision);
    let changed = versions.get(before).is_some_and(|version| version.modified == revision);
    // If `revision` did not modify the key, the last earlier version is its value at `revision`. Keep that
    // version unless it is a tombstone.
    let last = before.saturating_sub(1);
    let lives = versions.get(last).is_some_and(|version| version.stored.is_some());
    if lives && !changed { last } else { before }
}
