//! The random number generator for workloads.

use crate::rng::{Purpose, Rng, mix};

/// A deterministic random number generator, seeded from the run's seed.
#[derive(Clone, Debug)]
pub struct Random(Rng);

impl Random {
    /// Creates a generator whose stream is independent of the simulator's own streams for `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Rng::new(mix(seed ^ 0x776F_726B_6C6F_6164), Purpose::Clients))
    }

    /// Returns 64 random bits.
    pub fn bits(&mut self) -> u64 {
        self.0.next()
    }

    /// Returns a number in `0..n`, or 0 if `n` is 0.
    pub fn below(&mut self, n: u64) -> u64 {
        self.0.below(n)
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        self.0.between(low, high)
    }

    /// Returns `true` with probability `p`.
    pub fn chance(&mut self, p: f64) -> bool {
        self.0.chance(p)
    }

    /// Returns a random item, or `None` if `items` is empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        items.get(self.0.index(items.len()))
    }

    /// Shuffles `items` in place.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        self.0.shuffle(items);
    }
}
