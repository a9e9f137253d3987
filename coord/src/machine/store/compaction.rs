//! A compaction forgets at once, and frees memory by and by: see `docs/decisions/0033-incremental-compaction.md`.

use bytes::Bytes;

use super::{Store, Version, changed, cost};
use crate::machine::{error::KvError, history::History, recent::Recent};

/// About so many versions are dropped at a time.
const SWEEP: usize = 2_048;

/// To look through a piece of the keys counts as dropping so many.
const LOOK: usize = 32;

impl Store {
    /// Forgets all that was superseded before `revision`, so that what there is then can be read, and watched from. If that is little, it is
    /// swept, too.
    ///
    /// # Errors
    /// If that was done already, or `revision` does not exist yet.
    pub(in crate::machine) fn compact(&mut self, revision: i64) -> Result<(), KvError> {
        if revision <= self.compacted {
            return Err(KvError::Compacted);
        }
        if revision > self.revision {
            return Err(KvError::FutureRevision);
        }
        // However fast compactions come, and if nobody sweeps: no more stays than one of them leaves.
        self.sweep_all();
        self.compacted = revision;
        let keys = &self.keys;
        self.recent.keep(revision, |made| changed(keys, made));
        self.unswept = Some(Bytes::new());
        self.sweep();
        Ok(())
    }

    /// Advances to a later `revision` and drops all history before it.
    pub(in crate::machine) fn skip_to(&mut self, revision: i64) {
        (self.revision, self.compacted) = (revision, revision);
        self.recent = Recent::after(revision);
        self.unswept = Some(Bytes::new());
        self.sweep_all();
    }

    /// Is nothing in memory any more that is forgotten?
    pub(in crate::machine) const fn is_swept(&self) -> bool {
        self.unswept.is_none()
    }

    /// Frees all that is forgotten.
    pub(in crate::machine) fn sweep_all(&mut self) {
        while !self.is_swept() {
            self.sweep();
        }
    }

    /// Frees some of it.
    pub(in crate::machine) fn sweep(&mut self) {
        let mut left = SWEEP;
        while left > 0
            && let Some(from) = &self.unswept
        {
            let wanted = |versions: &History<Version>| superseded(versions, self.compacted) > 0;
            let mut unfinished = false;
            let next = self.keys.retain_around(from, wanted, |key, versions| {
                // One key may have millions.
                let all = superseded(versions, self.compacted);
                let gone = all.min(left);
                left -= gone;
                unfinished |= gone < all;
                for version in versions.iter().take(gone) {
                    self.bytes = self.bytes.saturating_sub(cost(key, version));
                    self.sum = self.sum.wrapping_sub(version.mark(key));
                }
                versions.forget(gone);
                !versions.is_empty()
            });
            if !unfinished {
                self.unswept = next;
            }
            left = left.saturating_sub(LOOK);
        }
    }
}

/// How many of the oldest are of no use from `revision` on. Later versions change nothing about that.
pub(super) fn superseded(versions: &History<Version>, revision: i64) -> usize {
    let before = versions.partition_point(|version| version.modified < revision);
    let changed = versions.get(before).is_some_and(|version| version.modified == revision);
    // The last one before it is what the key is at `revision`, if that didn't change it: it stays, unless it's that the key isn't.
    let last = before.saturating_sub(1);
    let lives = versions.get(last).is_some_and(|version| version.stored.is_some());
    if lives && !changed { last } else { before }
}
