//! Accounting of in-flight work, on which the byte limits are based.

use crate::collections::fifo::Fifo;

/// A queue of in-flight items and their total size. Each item has a key, such as an index or a write's
/// sequence number, and items complete in key order.
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct Backlog<K> {
    /// The key and size of each item, oldest first.
    parts: Fifo<(K, usize)>,
    /// The sum of the sizes.
    bytes: usize,
}

impl<K: Copy + Ord + 'static> Backlog<K> {
    pub(crate) const fn new() -> Self {
        Self { parts: Fifo::new(), bytes: 0 }
    }

    /// Returns the number of items.
    pub(crate) fn len(&self) -> usize {
        self.parts.len()
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns the total size of the items, in bytes.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds an item whose key is above all others.
    #[inline]
    pub(crate) fn push(&mut self, key: K, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.parts.push((key, bytes));
    }

    /// Completes all items up to and including `key`.
    #[inline(always)]
    pub(crate) fn done(&mut self, key: K) {
        while let Some((oldest_key, bytes)) = self.parts.first()
            && oldest_key <= key
        {
            self.bytes = self.bytes.saturating_sub(bytes);
            self.parts.pop_first();
        }
    }

    /// Releases spare capacity.
    pub(crate) fn shrink(&mut self) {
        self.parts.shrink();
    }

    /// Abandons all items.
    pub(crate) fn clear(&mut self) {
        *self = Self::new();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracks_outstanding_items_and_bytes() {
        let mut backlog = Backlog::new();
        for key in 1..=4_u64 {
            backlog.push(key, 10 * key as usize);
            assert_eq!(backlog.len(), key as usize);
        }
        assert_eq!(backlog.bytes(), 100);
        backlog.done(0);
        assert_eq!(backlog.bytes(), 100);
        backlog.done(2);
        assert_eq!((backlog.len(), backlog.bytes()), (2, 70));
        backlog.push(5, 1);
        backlog.done(4);
        assert_eq!((backlog.len(), backlog.bytes()), (1, 1));
        backlog.clear();
        assert!(backlog.is_empty() && backlog.bytes() == 0);
    }
}
