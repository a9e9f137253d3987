//! Incremental compaction (decision 33). Old revisions become unreadable at once, and their memory is freed
//! in bounded steps.

use super::{Record, Separator, Store, Versions, events::changed};
use crate::{error::KvError, recent::Recent};

/// Approximate number of versions freed per step.
const SWEEP: usize = 2_048;

/// Cost of scanning one leaf of keys, measured in versions freed.
const SCAN_COST: usize = 16;

impl Store {
    /// Discards the versions superseded before `revision`, which stays readable and watchable. Also runs one
    /// sweep step, which completes a small compaction.
    ///
    /// # Errors
    /// If `revision` has already been compacted or does not exist yet.
    pub(crate) fn compact(&mut self, revision: i64) -> Result<(), KvError> {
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
        self.recent.keep(revision, |record| changed(keys, record));
        self.unswept = Some(Separator::new(&[]));
        self.sweep();
        Ok(())
    }

    /// Advances to a later `revision` and drops all history before it.
    pub(crate) fn skip_to(&mut self, revision: i64) {
        self.set_revisions(revision, revision);
    }

    /// Sets the current revision and that of the last compaction, and frees the compacted versions.
    pub(crate) fn set_revisions(&mut self, revision: i64, compacted: i64) {
        (self.revision, self.compacted) = (revision, compacted);
        self.recent = Recent::after(revision);
        self.unswept = Some(Separator::new(&[]));
        self.sweep_all();
    }

    /// Returns whether all compacted versions have been freed.
    pub(crate) const fn is_swept(&self) -> bool {
        self.unswept.is_none()
    }

    /// Frees all compacted versions.
    pub(crate) fn sweep_all(&mut self) {
        while !self.is_swept() {
            self.sweep();
        }
    }

    /// Frees a bounded number of compacted versions.
    pub(crate) fn sweep(&mut self) {
        let mut left = SWEEP;
        while left > 0
            && let Some(from) = &self.unswept
        {
            let (leaf, next) = self.keys.leaf(&**from);
            let (next, mut unfinished) = (next.cloned(), false);
            // Editing a leaf copies it if a clone shares it, so look first.
            if leaf.iter().any(|versions| superseded(versions, self.compacted) > 0) {
                self.keys.edit_leaf(&**from, |leaf| {
                    leaf.retain_mut(|versions| {
                        // A single key can have millions of versions.
                        let all = superseded(versions, self.compacted);
                        let gone = all.min(left);
                        left -= gone;
                        unfinished |= gone < all;
                        versions.iter().take(gone).for_each(|record| self.usage.subtract(&record.unpack()));
                        let stays = gone < versions.len();
                        versions.forget(gone);
                        stays
                    });
                });
            }
            if !unfinished {
                self.unswept = next;
            }
            left = left.saturating_sub(SCAN_COST);
        }
    }
}

/// Returns how many of the oldest versions a compaction at `revision` discards. Later writes do not change
/// the result.
pub(super) fn superseded(versions: &Versions, revision: i64) -> usize {
    if versions.is_minimal() {
        return 0;
    }
    let before = versions.partition_point(|record| record.modified() < revision);
    let changed = versions.get(before).map(Record::modified) == Some(revision);
    // If `revision` did not modify the key, the last earlier version is its value at `revision`. Keep that
    // version unless it is a tombstone.
    let last = before.saturating_sub(1);
    let lives = versions.get(last).is_some_and(|record| !record.is_tombstone());
    if lives && !changed { last } else { before }
}
