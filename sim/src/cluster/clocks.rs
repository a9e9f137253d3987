//! Detects clock jumps from the clock readings in operations.

/// Compares the nodes' clocks with true time.
#[derive(Debug)]
pub(super) struct Clocks {
    /// Maximum drift in parts per million.
    drift: u64,
    /// For each node, the true time and value of its last clock reading.
    seen: Vec<Option<(u64, u64)>>,
    jumped: u64,
}

impl Clocks {
    pub(super) const fn new(drift: u64) -> Self {
        Self { drift, seen: Vec::new(), jumped: 0 }
    }

    /// Records that the node's clock read `shown` at true time `now`.
    pub(super) fn look(&mut self, slot: usize, now: u64, shown: u64) {
        if self.seen.len() <= slot {
            self.seen.resize(slot + 1, None);
        }
        if let Some((before, showed)) = self.seen[slot].replace((now, shown)) {
            let passed = now.saturating_sub(before);
            // Each reading may be rounded by 1 µs.
            let most = passed + (u128::from(passed) * u128::from(self.drift) / 1_000_000) as u64 + 2;
            self.jumped += shown.saturating_sub(showed).saturating_sub(most);
        }
    }

    /// Returns the total forward jump of all clocks, in µs: their advance beyond what drift explains.
    pub(super) const fn jumped(&self) -> u64 {
        self.jumped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_only_clock_jumps_beyond_the_drift_bound() {
        let mut clocks = Clocks::new(100_000);
        for (now, shown, jumped) in [
            (1_000_000, 7_000_000, 0),
            (2_000_000, 8_100_001, 0),
            (3_000_000, 5_000_000, 0),
            (4_000_000, 6_600_002, 500_000),
            (5_000_000, 7_600_002, 500_000),
        ] {
            clocks.look(1, now, shown);
            clocks.look(0, now, now);
            assert_eq!(clocks.jumped(), jumped, "at {now}");
        }
    }
}
