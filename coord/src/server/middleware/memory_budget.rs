//! What unfinished requests take of a node's memory, all together. If it is too much, the one that has waited longest gives up its place: whoever
//! means it has sent the rest long before its turn comes, and whoever only opens requests ends his own.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::Waker,
};

/// Shared by all that come in.
#[derive(Clone, Debug)]
pub(super) struct MemoryBudget {
    bytes: usize,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The first has waited longest.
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

    /// Behind all others. It takes nothing yet.
    pub(super) fn reserve(&self) -> Reservation {
        let mut state = self.lock();
        state.newest += 1;
        let number = state.newest;
        state.entries.insert(number, Entry { bytes: 0, waker: Waker::noop().clone() });
        drop(state);
        Reservation { budget: self.clone(), number }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[cfg(test)]
    pub(super) fn taken(&self) -> usize {
        self.lock().taken
    }
}

impl State {
    fn release(&mut self, number: u64) -> Option<Waker> {
        let entry = self.entries.remove(&number)?;
        self.taken -= entry.bytes;
        Some(entry.waker)
    }
}

/// A request's, until it is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    budget: MemoryBudget,
    number: u64,
}

impl Reservation {
    /// It needs so many bytes now, and no fewer than before. False if it has lost its place; if it does later, the waker tells.
    pub(super) fn hold(&self, bytes: usize, waker: &Waker) -> bool {
        let mut state = self.budget.lock();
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
        // Not under the lock: what is woken may be dropped at once, with its place.
        evicted.into_iter().for_each(Waker::wake);
        stays
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let left = self.budget.lock().release(self.number);
        // Not under the lock either.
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
        // The first was there before the second, whoever took more or asked last.
        assert!(third.hold(6, none));
        assert_eq!((budget.taken(), woken.0.load(Ordering::Relaxed)), (10, 1));
        assert!(!first.hold(5, &waker), "it is not let in again");
        drop((first, third));
        assert_eq!(budget.taken(), 4);
        assert!(!second.hold(11, none), "more than there is room for");
        assert_eq!(budget.taken(), 0);
    }
}
