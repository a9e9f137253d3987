//! Randomness from a seed or from a fuzzer's input.

use std::vec;

/// A small deterministic random number generator (SplitMix64).
#[derive(Clone, Debug)]
pub struct Rng {
    state: u64,
    /// Predetermined choices, used until they run out.
    choices: vec::IntoIter<u8>,
}

impl Rng {
    /// Creates a generator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self { state: seed, choices: Vec::new().into_iter() }
    }

    /// Creates a generator whose [below](Self::below) results come from `choices`, one or a few bytes each,
    /// so that a fuzzer changes one choice by changing one byte. Once the bytes run out, it continues from a
    /// seed derived from them.
    #[must_use]
    pub fn of_choices(choices: &[u8]) -> Self {
        Self { choices: Vec::from(choices).into_iter(), ..Self::new(seed_of(choices)) }
    }

    /// Returns whether all choices have been consumed. Always `true` for a generator without any.
    #[must_use]
    pub fn is_spent(&self) -> bool {
        self.choices.as_slice().is_empty()
    }

    /// Returns a random number.
    pub const fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let z = (self.state ^ (self.state >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    /// Returns a number in `0..n`, or 0 if `n` is 0.
    pub fn below(&mut self, n: u64) -> u64 {
        if n == 0 { 0 } else { self.choose(n).unwrap_or_else(|| self.next()) % n }
    }

    /// Returns `true` with a probability of `percent` percent.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// Returns `len` random bytes, to make test data distinguishable.
    pub fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(len.next_multiple_of(8));
        while bytes.len() < len {
            bytes.extend_from_slice(&self.next().to_le_bytes());
        }
        bytes.truncate(len);
        bytes
    }

    /// Consumes as many bytes as a number below `n` needs.
    fn choose(&mut self, n: u64) -> Option<u64> {
        let mut choice = u64::from(self.choices.next()?);
        let mut most = 0xFF;
        while most < n - 1 {
            choice = choice << 8 | u64::from(self.choices.next().unwrap_or_default());
            most = most << 8 | 0xFF;
        }
        Some(choice)
    }
}

/// Hashes the bytes to a seed that is stable across Rust releases.
pub(super) fn seed_of(bytes: &[u8]) -> u64 {
    u64::from(crc32c::crc32c(bytes)) << 32 | bytes.len() as u64
}
