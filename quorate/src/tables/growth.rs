//! [`Growth`]: decides whether a command may run while a disk is full (decision 58).

use super::row::Weigh;

/// What a row needs besides its key and its value.
const ROW_OVERHEAD: u64 = 16;

/// The sizes of the rows that one command has changed. All replicas compute the same, whatever their releases.
#[derive(Default)]
pub(super) struct Growth {
    written: u64,
    /// The rows that were removed or overwritten.
    dropped: u64,
    has_removed: bool,
}

impl Growth {
    /// Counts the change of one row.
    pub(super) fn count(&mut self, key: &[u8], old: Option<&[u8]>, new: Option<&[u8]>, weigh: Weigh) {
        let size = |row: Option<&[u8]>| row.map_or(0, |row| ROW_OVERHEAD + key.len() as u64 + weigh(row));

        self.written += size(new);
        self.dropped += size(old);
        self.has_removed |= old.is_some() && new.is_none();
    }

    pub(super) const fn has_dropped(&self) -> bool {
        self.dropped > 0
    }

    /// Returns whether the command may keep its changes.
    pub(super) const fn is_allowed(&self) -> bool {
        // An overwritten row keeps its space until the next fold, so a stream of overwrites would use up the reserve.
        let limit = if self.has_removed { self.dropped } else { self.dropped / 2 };
        self.written <= limit
    }
}
