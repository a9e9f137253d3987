//! A memory budget shared by all partly received requests.
//!
//! When the budget is exceeded, the oldest request is evicted. A well-behaved client finishes sending long
//! before its request becomes the oldest, and a client that only opens requests evicts its own.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex},
    task::Waker,
};

use crate::guard::lock;

/// The budget. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct MemoryBudget {
    bytes: usize,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// Ordered from oldest to newest.
    entries: BTreeMap<u64, Entry>,
    taken: usize,
    newest: u64,
}

#[derive(Debug)]
struct Entry {
    bytes: usize,
    waker: Waker,
}

impl MemoryBudget {
    pub(super) fn new(bytes: usize) -> Self {
        Self { bytes, state: Arc::default() }
    }

    /// Creates an empty reservation, newer than all others.
    pub(super) fn reserve(&self) -> Reservation {
        let mut state = lock(&self.state);
        state.newest += 1;
        let number = state.newest;
        state.entries.insert(number, Entry { bytes: 0, waker: Waker::noop().clone() });
        drop(state);
        Reservation { budget: self.clone(), number }
    }

    #[cfg(test)]
    pub(super) fn taken(&self) -> usize {
        lock(&self.state).taken
    }
}

impl State {
    fn release(&mut self, number: u64) -> Option<Waker> {
        let entry = self.entries.remove(&number)?;
        self.taken -= entry.bytes;
        Some(entry.waker)
    }
}

/// One request's share of the budget, released on drop.
#[derive(Debug)]
pub(super) struct Reservation {
    budget: MemoryBudget,
    number: u64,
}

impl Reservation {
    /// Grows the reservation to `bytes`, which must not decrease. Returns `false` if it has been evicted. A
    /// later eviction wakes `waker`.
    pub(super) fn hold(&self, bytes: usize, waker: &Waker) -> bool {
        let mut state = lock(&self.budget.state);
        let Some(entry) = state.entries.get_mut(&self.number) else { return false };
        entry.waker.clone_from(waker);
        let before = mem::replace(&mut entry.bytes, bytes);
        state.taken = state.taken - before + bytes;
        let mut evicted = Vec::new();
        while state.taken > self.budget.bytes
            && let Some((_, oldest)) = state.entries.pop_first()
        {
            state.taken -= oldest.bytes;
            evicted.push(oldest.waker);
        }
        let stays = state.entries.contains_key(&self.number);
        drop(state);
        // Wake outside the lock: a woken request may be dropped at once, along with its reservation.
        evicted.into_iter().for_each(Waker::wake);
        stays
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let left = lock(&self.budget.state).release(self.number);
        // Drop the waker outside the lock too.
        drop(left);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicUsize, Ordering},
        task::Wake,
    };

    use super::*;

    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn the_oldest_reservation_is_evicted() {
        let budget = MemoryBudget::new(10);
        let woken = Arc::new(Woken::default());
        let (waker, none) = (Waker::from(woken.clone()), Waker::noop());
        let (first, second, third) = (budget.reserve(), budget.reserve(), budget.reserve());
        assert!(second.hold(4, none) && first.hold(2, &waker) && first.hold(5, &waker));
        assert_eq!((budget.taken(), woken.0.load(Ordering::Relaxed)), (9, 0));
        // Age decides, regardless of size or of which reservation grew last.
        assert!(third.hold(6, none));
        assert_eq!((budget.taken(), woken.0.load(Ordering::Relaxed)), (10, 1));
        assert!(!first.hold(5, &waker), "it is not let in again");
        drop((first, third));
        assert_eq!(budget.taken(), 4);
        assert!(!second.hold(11, none), "more than there is room for");
        assert_eq!(budget.taken(), 0);
    }
}
