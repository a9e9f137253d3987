//! A queue optimized for holding at most one item.

use crate::collections::queue::Queue;

/// A FIFO queue that stores its first item inline.
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct Fifo<T> {
    first: Option<T>,
    /// Empty if `first` is `None`.
    rest: Queue<T>,
}

impl<T: Copy + 'static> Fifo<T> {
    pub(crate) const fn new() -> Self {
        Self { first: None, rest: Queue::new() }
    }

    // This and `last` run for every append, so they look into `rest` only if it is not empty.
    pub(crate) fn len(&self) -> usize {
        let first = usize::from(self.first.is_some());
        if self.rest.is_empty() { first } else { first.saturating_add(self.rest.len()) }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    pub(crate) const fn first(&self) -> Option<T> {
        self.first
    }

    #[inline]
    pub(crate) fn last(&self) -> Option<T> {
        if self.rest.is_empty() { self.first } else { self.rest.back().copied() }
    }

    /// Iterates from oldest to newest.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.first.iter().chain(self.rest.iter())
    }

    #[inline(always)]
    pub(crate) fn push(&mut self, item: T) {
        if self.first.is_none() {
            self.first = Some(item);
        } else {
            self.rest.push_back(item);
        }
    }

    /// Replaces the first item.
    pub(crate) const fn replace_first(&mut self, item: T) {
        self.first = Some(item);
    }

    /// Replaces the last item.
    #[inline]
    pub(crate) fn replace_last(&mut self, item: T) {
        if self.rest.is_empty() {
            self.first = Some(item);
        } else if let Some(last) = self.rest.back_mut() {
            *last = item;
        }
    }

    #[inline(always)]
    pub(crate) fn pop_first(&mut self) {
        self.first = if self.rest.is_empty() { None } else { self.rest.pop_front() };
    }

    pub(crate) fn pop_last(&mut self) -> Option<T> {
        if self.rest.is_empty() { self.first.take() } else { self.rest.pop_back() }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::new();
    }

    /// Releases spare capacity.
    pub(crate) fn shrink(&mut self) {
        self.rest.shrink();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    #[test]
    fn keeps_the_order_at_both_ends() {
        let mut fifo = Fifo::new();
        assert_eq!((fifo.first(), fifo.last(), fifo.pop_last()), (None, None, None));
        for n in 1..=4 {
            fifo.push(n);
            assert_eq!((fifo.first(), fifo.last(), fifo.len()), (Some(1), Some(n), n));
        }
        fifo.replace_last(5);
        fifo.replace_first(0);
        assert_eq!(fifo.iter().copied().collect::<Vec<_>>(), [0, 2, 3, 5]);
        fifo.pop_first();
        assert_eq!((fifo.first(), fifo.pop_last()), (Some(2), Some(5)));
        fifo.pop_first();
        fifo.replace_last(9);
        assert_eq!((fifo.first(), fifo.last()), (Some(9), Some(9)));
        assert_eq!((fifo.pop_last(), fifo.is_empty()), (Some(9), true));
        fifo.push(7);
        fifo.clear();
        assert!(fifo.is_empty());
    }
}
