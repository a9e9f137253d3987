//! Slows commands down to the speed of the checkpoints.
//!
//! A limit on the unwritten changes would stall a few commands for a whole checkpoint. Instead, each command is delayed
//! by more the larger the backlog is. At the disk's full speed, a checkpoint then takes about two seconds.

use std::time::Duration;

/// The backlog that causes no delay, as the time that it will take to write. At twice that, a change is delayed by as
/// long as it takes to write.
const FREE: Duration = Duration::from_millis(500);

/// Writing a byte counts as at least this long, which bounds the backlog's memory.
const MIN_COST: Duration = Duration::from_nanos(100);

/// The time of a smaller checkpoint is mostly that of its syncs.
const MIN_SAMPLE_BYTES: usize = 256 << 10;

/// The shortest and the longest pause.
const PAUSES: (Duration, Duration) = (Duration::from_micros(500), Duration::from_secs(1));

#[derive(Default)]
pub(super) struct Pace {
    /// The time that the last checkpoint took for a byte of changes.
    cost: Duration,
    /// The delay that commands have incurred and not yet waited for.
    debt: Duration,
}

impl Pace {
    pub(super) fn written(&mut self, bytes: usize, took: Duration) {
        if bytes >= MIN_SAMPLE_BYTES {
            self.cost = took.div_f64(bytes as f64);
        }
    }

    /// Returns how long to pause after a command has added to the backlog. Both are in bytes.
    pub(super) fn pause(&mut self, backlog: usize, added: usize) -> Option<Duration> {
        let time =
            |bytes: usize| self.cost.max(MIN_COST).saturating_mul(bytes.try_into().unwrap_or(u32::MAX));
        let excess = time(backlog).checked_sub(FREE)?;
        self.debt += time(added).mul_f64(excess.div_duration_f64(FREE));
        (self.debt >= PAUSES.0).then(|| std::mem::take(&mut self.debt).min(PAUSES.1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backlog_settles_at_about_two_seconds_of_writing() {
        let (mut pace, mut running) = (Pace::default(), 30 << 20);
        for _ in 0..10 {
            // The disk writes a byte in 1 µs.
            let (took, mut waited, mut backlog) = (Duration::from_micros(running as u64), Duration::ZERO, 0);
            while waited < took {
                waited += pace.pause(backlog, 400).unwrap_or_default();
                backlog += 400;
            }
            pace.written(running, took);
            running = backlog;
        }
        assert!((1_500_000..2_500_000).contains(&running), "{running}");
    }
}
