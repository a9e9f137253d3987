//! Tracks the current membership: the latest in the log, committed or not (paper §6; dissertation 4.1).

use alloc::vec::Vec;
use core::mem::replace;

use crate::{Index, Membership};

/// The membership at the log's base, and those in the log.
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct Memberships {
    /// The latest membership, and the index from which it is in effect.
    current: (Index, Membership),
    /// The earlier memberships, oldest first. A truncation falls back to them, and a snapshot records one.
    older: Vec<(Index, Membership)>,
}

impl Memberships {
    /// Starts from the membership at the log's base, at `index`, and the membership entries above it.
    pub(crate) fn new(index: Index, base: Membership, above: Vec<(Index, Membership)>) -> Self {
        let mut memberships = Self { current: (index, base), older: Vec::new() };
        for (index, membership) in above {
            memberships.push(index, membership);
        }
        memberships
    }

    pub(crate) const fn current(&self) -> &Membership {
        &self.current.1
    }

    pub(crate) const fn current_entry(&self) -> (Index, &Membership) {
        (self.current.0, &self.current.1)
    }

    /// Returns the membership that was current when the log ended at `index`.
    pub(crate) fn at(&self, index: Index) -> &Membership {
        let mut newest_first = core::iter::once(&self.current).chain(self.older.iter().rev());
        let in_effect = newest_first.find(|(since, _)| *since <= index);

        // An index below the base may precede every membership that is still known.
        let oldest = self.older.first().unwrap_or(&self.current);
        let (_, membership) = in_effect.unwrap_or(oldest);
        membership
    }

    /// Returns the memberships after `index`, in order.
    #[cfg(feature = "replay")]
    pub(crate) fn above(&self, index: Index) -> impl Iterator<Item = (Index, &Membership)> {
        let all = self.older.iter().chain(core::iter::once(&self.current));
        all.filter(move |(at, _)| *at > index).map(|(at, membership)| (*at, membership))
    }

    /// Records an appended membership entry.
    pub(crate) fn push(&mut self, index: Index, membership: Membership) {
        // Avoid spare capacity: there are few memberships, and every group has its own list.
        self.older.reserve_exact(1);

        let previous = replace(&mut self.current, (index, membership));
        self.older.push(previous);
    }

    /// Removes the memberships from index `from` on. Returns whether the current membership changed.
    pub(crate) fn truncate(&mut self, from: Index) -> bool {
        let index_before = self.current.0;

        // When its entry is removed, a node falls back to the previous membership (dissertation 4.1).
        while self.current.0 >= from {
            let Some(previous) = self.older.pop() else { break };
            self.current = previous;
        }

        self.current.0 != index_before
    }

    /// Removes the memberships up to `base`, except the last of them, which is the one in effect at `base`.
    pub(crate) fn compact(&mut self, base: Index) {
        if self.current.0 <= base {
            self.older.clear();
        } else {
            let covered = self.older.partition_point(|(index, _)| *index <= base);
            self.older.drain(..covered.saturating_sub(1));
        }
    }

    /// Resets to the membership of a snapshot installed at `base`.
    pub(crate) fn install(&mut self, base: Index, membership: Membership) {
        *self = Self::new(base, membership, Vec::new());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;

    #[test]
    fn compaction_keeps_the_membership_at_the_base() {
        let voters = |ids: &[u64]| Membership::of_voters(ids.iter().copied().map(NodeId));
        let above = [(Index(3), voters(&[1, 2])), (Index(5), voters(&[1])), (Index(8), voters(&[1, 3]))];
        let all = Memberships::new(Index(0), voters(&[1, 2, 3]), above.to_vec());
        for (base, left) in [(0, 3), (2, 3), (3, 2), (4, 2), (5, 1), (7, 1), (8, 0), (9, 0)] {
            let mut cut = Memberships::new(Index(0), voters(&[1, 2, 3]), above.to_vec());
            cut.compact(Index(base));
            assert_eq!(cut.older.len(), left, "after {base}");
            for index in (base..10).map(Index) {
                assert_eq!(cut.at(index), all.at(index), "at {index:?}, after {base}");
            }
        }
    }
}
