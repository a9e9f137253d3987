//! A ring buffer for items that are too large to move cheaply.

use alloc::vec::Vec;
use core::mem::forget;

/// A FIFO queue whose items are constructed in place, in a slot guaranteed by [`Ring::reserve`].
///
/// `VecDeque::push_back` contains a call that can unwind, which makes the compiler build the item elsewhere
/// and then move it.
#[derive(Debug)]
pub(crate) struct Ring<T> {
    /// The number of slots is zero or a power of two.
    slots: Vec<Option<T>>,
    /// Wrapping counts of the items popped and pushed.
    head: usize,
    tail: usize,
    /// Whether to free the slots whenever `pop` finds the ring empty.
    idle: bool,
}

/// The initial number of slots.
const INITIAL_SLOTS: usize = 2;

impl<T> Ring<T> {
    pub(crate) const fn new() -> Self {
        Self { slots: Vec::new(), head: 0, tail: 0, idle: false }
    }

    #[inline]
    pub(crate) const fn len(&self) -> usize {
        self.tail.wrapping_sub(self.head)
    }

    #[inline]
    pub(crate) const fn is_empty(&self) -> bool {
        self.tail == self.head
    }

    /// Ensures that there is a slot for one more item.
    #[inline(always)]
    pub(crate) fn reserve(&mut self) {
        if self.len() == self.slots.len() {
            self.grow();
        }
    }

    /// Appends an item. Call [`Ring::reserve`] first.
    #[inline(always)]
    pub(crate) fn put(&mut self, item: T) {
        debug_assert!(self.len() < self.slots.len(), "`reserve` must precede `put`");

        let at = self.tail & self.mask();
        match self.slots.get_mut(at) {
            // The slot always exists and is empty, so `forget` leaks nothing and avoids drop code.
            Some(slot) => forget(slot.replace(item)),
            None => forget(item),
        }
        self.tail = self.tail.wrapping_add(1);
    }

    #[inline]
    pub(crate) fn pop(&mut self) -> Option<T> {
        if self.is_empty() {
            if self.idle {
                self.release();
            }
            return None;
        }

        let at = self.head & self.mask();
        self.head = self.head.wrapping_add(1);
        match self.slots.get_mut(at) {
            Some(slot) => slot.take(),
            None => None,
        }
    }

    /// Sets whether the ring is idle. An idle ring frees its slots whenever `pop` finds it empty.
    #[inline]
    pub(crate) const fn set_idle(&mut self, idle: bool) {
        self.idle = idle;
    }

    #[cold]
    fn release(&mut self) {
        *self = Self { idle: true, ..Self::new() };
    }

    pub(crate) const fn is_idle(&self) -> bool {
        self.idle
    }

    /// Maps a count to its slot with `&`, which works because the number of slots is a power of two.
    const fn mask(&self) -> usize {
        self.slots.len().wrapping_sub(1)
    }

    #[cold]
    fn grow(&mut self) {
        let len = self.slots.len();
        if len == 0 {
            // Keep this small, because an idle ring allocates again for every heartbeat.
            self.slots = Vec::from([const { None }; INITIAL_SLOTS]);
            return;
        }

        // The ring is full. Move the oldest item to the front, so that the new slots follow the newest.
        let oldest = self.head & self.mask();
        self.slots.rotate_left(oldest);
        self.head = 0;
        self.tail = len;
        self.slots.resize_with(len.saturating_mul(2), || None);
    }
}

/// Serializes as a sequence, independently of the representation.
#[cfg(feature = "serde")]
impl<T: serde::Serialize> serde::Serialize for Ring<T> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeSeq as _;

        let mut seq = serializer.serialize_seq(Some(self.len()))?;
        for n in 0..self.len() {
            let at = self.head.wrapping_add(n) & self.mask();
            if let Some(Some(item)) = self.slots.get(at) {
                seq.serialize_element(item)?;
            }
        }
        seq.end()
    }
}

#[cfg(feature = "replay")]
impl<'de, T: serde::Deserialize<'de>> serde::Deserialize<'de> for Ring<T> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut ring = Self::new();
        for item in Vec::deserialize(deserializer)? {
            ring.reserve();
            ring.put(item);
        }
        Ok(ring)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_order_while_it_wraps_grows_and_shrinks() {
        let mut ring = Ring::new();
        let (mut put, mut taken) = (0, 0);
        assert_eq!(ring.slots.capacity(), 0);
        for (puts, takes) in [(0, 1), (3, 2), (3, 1), (2, 5), (9, 3), (20, 26), (0, 1), (5, 5), (40, 41)] {
            for _ in 0..puts {
                ring.reserve();
                ring.put(put);
                put += 1;
            }
            for _ in 0..takes {
                let expected = (taken < put).then_some(taken);
                assert_eq!(ring.pop(), expected);
                taken += usize::from(expected.is_some());
            }
            let room = ring.slots.capacity();
            ring.set_idle(false);
            assert!(!ring.is_empty() || ring.pop().is_none() && ring.slots.capacity() == room);
            ring.set_idle(true);
            assert_eq!((ring.len(), ring.is_empty()), (put - taken, put == taken));
            assert!(!ring.is_empty() || ring.pop().is_none() && ring.slots.capacity() == 0);
        }
    }
}
