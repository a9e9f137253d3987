//! Decodes fuzzer input as a sequence of choices.

/// The remaining input. Once it is exhausted, every choice is the first option.
pub(crate) struct Random<'a>(pub(crate) &'a [u8]);

impl Random<'_> {
    pub(crate) fn is_spent(&self) -> bool {
        self.0.is_empty()
    }

    fn byte(&mut self) -> u64 {
        self.0.split_off_first().copied().unwrap_or_default().into()
    }

    /// Returns a number in `0..n`, or 0 if `n` is 0. Consumes as many bytes as such a number needs.
    pub(crate) fn below(&mut self, n: u64) -> u64 {
        let mut choice = self.byte();
        let mut most = 0xFF;
        while most < n.saturating_sub(1) {
            choice = choice << 8 | self.byte();
            most = most << 8 | 0xFF;
        }
        choice.checked_rem(n).unwrap_or(0)
    }

    /// From `low` to `high`, both included.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns `true` with probability `p`, in steps of 1/256.
    pub(crate) fn chance(&mut self, p: f64) -> bool {
        256.0 - (self.byte() as f64) <= p * 256.0
    }
}
