//! A non-blocking counting limit for pending reads and forwarded bytes.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use crate::exec::sync::atomic::AtomicUsize;

/// A share of a limit, released on drop. It travels with the request, so it counts even after the caller has
/// gone.
pub(crate) struct Permit {
    waiting: Arc<AtomicUsize>,
    weight: usize,
}

impl Permit {
    /// Takes `weight` unless the total would exceed `bound`.
    pub(crate) fn take(waiting: &Arc<AtomicUsize>, weight: usize, bound: usize) -> Option<Self> {
        // Add before checking, so that two threads cannot both take the last share. If there is no room,
        // dropping the permit subtracts the weight again.
        let permit = Self { waiting: waiting.clone(), weight };
        let before = waiting.fetch_add(weight, Relaxed);

        let fits = before.saturating_add(weight) <= bound;
        fits.then_some(permit)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.waiting.fetch_sub(self.weight, Relaxed);
    }
}

#[cfg(all(test, feature = "shuttle"))]
mod races;
