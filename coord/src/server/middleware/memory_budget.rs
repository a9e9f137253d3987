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
pub(super) struct Room {
    bytes: usize,
    places: Arc<Mutex<Places>>,
}

#[derive(Debug, Default)]
struct Places {
    /// The first has waited longest.
    held: BTreeMap<u64, Held>,
    taken: usize,
    newest: u64,
}

#[derive(Debug)]
struct Held {
    bytes: usize,
    waker: Waker,
}

impl Room {
    pub(super) fn new(bytes: usize) -> Self {
        Self { bytes, places: Arc::default() }
    }

    /// Behind all others. It takes nothing yet.
    pub(super) fn place(&self) -> Place {
        let mut places = self.lock();
        places.newest += 1;
        let number = places.newest;
        places.held.insert(number, Held { bytes: 0, waker: Waker::noop().clone() });
        drop(places);
        Place { room: self.clone(), number }
    }

    fn lock(&self) -> MutexGuard<'_, Places> {
        self.places.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[cfg(test)]
    pub(super) fn taken(&self) -> usize {
        self.lock().taken
    }
}

impl Places {
    fn leave(&mut self, number: u64) -> Option<Waker> {
        let held = self.held.remove(&number)?;
        self.taken -= held.bytes;
        Some(held.waker)
    }
}

/// A request's, until it is dropped.
#[derive(Debug)]
pub(super) struct Place {
    room: Room,
    number: u64,
}

impl Place {
    /// It needs so many bytes now, and no fewer than before. False if it has lost its place; if it does later, the waker tells.
    pub(super) fn hold(&self, bytes: usize, waker: &Waker) -> bool {
        let mut places = self.room.lock();
        let Some(held) = places.held.get_mut(&self.number) else { return false };
        held.waker.clone_from(waker);
        let before = mem::replace(&mut held.bytes, bytes);
        places.taken = places.taken - before + bytes;
        let mut gone = Vec::new();
        while places.taken > self.room.bytes
            && let Some((_, oldest)) = places.held.pop_first()
        {
            places.taken -= oldest.bytes;
            gone.push(oldest.waker);
        }
        let stays = places.held.contains_key(&self.number);
        drop(places);
        // Not under the lock: what is woken may be dropped at once, with its place.
        gone.into_iter().for_each(Waker::wake);
        stays
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let left = self.room.lock().leave(self.number);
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
    fn whoever_has_waited_longest_makes_room() {
        let room = Room::new(10);
        let woken = Arc::new(Woken::default());
        let (waker, none) = (Waker::from(woken.clone()), Waker::noop());
        let (first, second, third) = (room.place(), room.place(), room.place());
        assert!(second.hold(4, none) && first.hold(2, &waker) && first.hold(5, &waker));
        assert_eq!((room.taken(), woken.0.load(Ordering::Relaxed)), (9, 0));
        // The first was there before the second, whoever took more or asked last.
        assert!(third.hold(6, none));
        assert_eq!((room.taken(), woken.0.load(Ordering::Relaxed)), (10, 1));
        assert!(!first.hold(5, &waker), "it is not let in again");
        drop((first, third));
        assert_eq!(room.taken(), 4);
        assert!(!second.hold(11, none), "more than there is room for");
        assert_eq!(room.taken(), 0);
    }
}
