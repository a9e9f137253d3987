//! A queue that takes only one pointer while empty. A process may host tens of thousands of idle groups, and
//! each has several such queues.

use alloc::{boxed::Box, collections::VecDeque};
use core::ops::{Deref, DerefMut};

/// A lazily allocated `VecDeque`. Mutating it through `DerefMut` allocates it, even if it stays empty.
#[derive(Debug)]
#[expect(clippy::box_collection, reason = "a box takes a quarter of the space")]
pub(crate) struct Queue<T>(Option<Box<VecDeque<T>>>);

impl<T> Queue<T> {
    pub(crate) const fn new() -> Self {
        Self(None)
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.as_ref().is_none_or(|queue| queue.is_empty())
    }

    // Not inlined, because its hottest callers rarely reach it.
    #[inline(never)]
    pub(crate) fn push_back(&mut self, item: T) {
        self.0.get_or_insert_default().push_back(item);
    }

    #[inline]
    pub(crate) fn pop_front(&mut self) -> Option<T> {
        self.0.as_mut()?.pop_front()
    }

    #[inline]
    pub(crate) fn pop_back(&mut self) -> Option<T> {
        self.0.as_mut()?.pop_back()
    }

    pub(crate) fn clear(&mut self) {
        self.0 = None;
    }

    /// Releases spare capacity.
    pub(crate) fn shrink(&mut self) {
        match &mut self.0 {
            Some(queue) if queue.is_empty() => self.0 = None,
            Some(queue) => trim_capacity(queue),
            None => {}
        }
    }
}

/// The capacity that a queue keeps when it shrinks.
const SPARE: usize = 4;

/// Releases the capacity left over from a burst.
pub(crate) fn trim_capacity<T>(queue: &mut VecDeque<T>) {
    if queue.capacity() > SPARE {
        queue.shrink_to(SPARE);
    }
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: 'static> Deref for Queue<T> {
    type Target = VecDeque<T>;

    #[inline]
    fn deref(&self) -> &VecDeque<T> {
        match &self.0 {
            Some(queue) => queue,
            None => const { &VecDeque::new() },
        }
    }
}

impl<T: 'static> DerefMut for Queue<T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut VecDeque<T> {
        self.0.get_or_insert_default()
    }
}

/// Serializes as a sequence, independently of the representation.
#[cfg(feature = "serde")]
impl<T: serde::Serialize> serde::Serialize for Queue<T> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.0 {
            Some(queue) => queue.serialize(serializer),
            None => VecDeque::<T>::new().serialize(serializer),
        }
    }
}

#[cfg(feature = "replay")]
impl<'de, T: serde::Deserialize<'de>> serde::Deserialize<'de> for Queue<T> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let queue = VecDeque::deserialize(deserializer)?;
        if queue.is_empty() {
            return Ok(Self::new());
        }
        Ok(Self(Some(Box::new(queue))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_queue_is_pointer_sized_and_shrinks_to_no_allocation() {
        let mut queue = Queue::new();
        assert_eq!((queue.pop_front(), queue.pop_back(), queue.front()), (None::<u8>, None, None));
        assert!(queue.0.is_none() && size_of_val(&queue) == size_of::<usize>());
        queue.extend(0..100);
        assert_eq!((queue.pop_front(), queue.pop_back(), queue.len()), (Some(0), Some(99), 98));
        queue.shrink();
        assert!(queue.capacity() >= 98);
        queue.truncate(2);
        queue.shrink();
        assert_eq!((queue.capacity(), queue.is_empty()), (SPARE, false));
        queue.truncate(0);
        assert!(queue.is_empty() && queue.0.is_some());
        queue.shrink();
        assert!(queue.0.is_none());
    }
}
