//! [`LeavingRoom`]: keeps a backup from filling the disk of the log, which would stop the node.

use std::path::Path;

use quorate_core::{Frozen, Sink, StateError};

use crate::env::space::Space;

/// The free space is checked whenever this much has been written.
const STEP: usize = 1 << 20;

/// What is left for the log.
const RESERVE: u64 = 32 << 20;

/// Returns the free bytes, if they are known.
type FreeSpace = Box<dyn Fn() -> Option<u64> + Send + Sync>;

/// A state whose writing fails before the disk is full.
pub(super) struct LeavingRoom {
    state: Box<dyn Frozen>,
    free: FreeSpace,
}

impl LeavingRoom {
    pub(super) fn in_dir(dir: &Path, state: Box<dyn Frozen>) -> Self {
        let dir = dir.to_owned();
        Self { state, free: Box::new(move || Space::of(&dir).map(|space| space.free)) }
    }
}

impl Frozen for LeavingRoom {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        self.state.write(&mut Checking { out, free: &self.free, unchecked: 0 })
    }
}

struct Checking<'a> {
    out: &'a mut dyn Sink,
    free: &'a FreeSpace,
    unchecked: usize,
}

impl Sink for Checking<'_> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), StateError> {
        for piece in bytes.chunks(STEP) {
            self.unchecked += piece.len();
            if self.unchecked >= STEP {
                self.unchecked = 0;
                if (self.free)().is_some_and(|free| free < RESERVE) {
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
            let free = Box::new(move || Some(free.fetch_sub(STEP as u64, Relaxed)));

            let mut out = Vec::new();
            let written = LeavingRoom { state: Box::new(Zeros(steps * STEP)), free }.write(&mut out);
            assert_eq!((written.is_ok(), out.len()), (fits, 3 * STEP));
        }
    }
}
