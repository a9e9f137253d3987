//! [`LeavingRoom`]: keeps a backup or a snapshot from filling the disk of the log, which would stop the node.

use quorate_core::{Frozen, Sink, StateError};

/// The free space is checked whenever this much has been written.
const STEP: usize = 1 << 20;

type HasRoom = Box<dyn Fn() -> bool + Send + Sync>;

/// A state whose writing fails before the disk is full.
pub(super) struct LeavingRoom {
    state: Box<dyn Frozen>,
    has_room: HasRoom,
}

impl LeavingRoom {
    pub(super) fn new(state: Box<dyn Frozen>, has_room: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { state, has_room: Box::new(has_room) }
    }
}

impl Frozen for LeavingRoom {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        self.state.write(&mut Checking { out, has_room: &self.has_room, unchecked: 0 })
    }
}

struct Checking<'a> {
    out: &'a mut dyn Sink,
    has_room: &'a HasRoom,
    unchecked: usize,
}

impl Sink for Checking<'_> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), StateError> {
        for piece in bytes.chunks(STEP) {
            self.unchecked += piece.len();
            if self.unchecked >= STEP {
                self.unchecked = 0;
                if !(self.has_room)() {
                    return Err("it would fill the disk".into());
                }
            }

            self.out.put(piece)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    use super::*;

    const RESERVE: u64 = 32 << 20;

    struct Zeros(usize);

    impl Frozen for Zeros {
        fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
            out.put(&vec![0; self.0])
        }
    }

    #[test]
    fn stops_at_the_reserve() {
        for (steps, fits) in [(3, true), (4, false)] {
            let free = AtomicU64::new(RESERVE + 2 * STEP as u64);
            let has_room = move || free.fetch_sub(STEP as u64, Relaxed) >= RESERVE;

            let mut out = Vec::new();
            let written = LeavingRoom::new(Box::new(Zeros(steps * STEP)), has_room).write(&mut out);
            assert_eq!((written.is_ok(), out.len()), (fits, 3 * STEP));
        }
    }
}
