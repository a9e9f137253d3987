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

/// Between checkpoints, commands are paced only beyond this backlog, which small commands with many writes can reach.
const UNPACED_BYTES: usize = 12 << 20;

const MIN_PAUSE: Duration = Duration::from_micros(500);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// A checkpoint is due well within this time. If none has begun, none can, as within one entry, so waiting is futile.
const MAX_WAIT_FOR_CHECKPOINT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Pace {
    /// The time that the last checkpoint took for a byte of changes.
    cost: Duration,
    /// The delay that commands have incurred and not yet waited for.
    debt: Duration,
    /// Whether a checkpoint is running.
    is_writing: bool,
    /// The sum of the pauses since the last one ended.
    waited: Duration,
}

impl Pace {
    pub(super) const fn begin_checkpoint(&mut self) {
        self.is_writing = true;
    }

    /// Notes that a checkpoint of `bytes` has ended.
    pub(super) fn written(&mut self, bytes: usize, took: Duration) {
        self.is_writing = false;
        self.waited = Duration::ZERO;

        if bytes >= MIN_SAMPLE_BYTES {
            self.cost = took.div_f64(bytes as f64);
        }
    }

    /// Returns how long to pause after a command has added to the backlog. Both are in bytes.
    pub(super) fn pause(&mut self, backlog: usize, added: usize) -> Option<Duration> {
        let may_wait = backlog > UNPACED_BYTES && self.waited < MAX_WAIT_FOR_CHECKPOINT;
        if !self.is_writing && !may_wait {
            return None;
        }

        let cost = self.cost.max(MIN_COST);
        let time_to_write = |bytes: usize| cost.saturating_mul(bytes.try_into().unwrap_or(u32::MAX));
        let excess = time_to_write(backlog).checked_sub(FREE)?;

        self.debt += time_to_write(added).mul_f64(excess.div_duration_f64(FREE));
        if self.debt < MIN_PAUSE {
            return None;
        }

        let pause = self.debt.min(MAX_PAUSE);
        self.debt = Duration::ZERO;
        self.waited += pause;
        Some(pause)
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
            pace.begin_checkpoint();
            while waited < took {
                waited += pace.pause(backlog, 400).unwrap_or_default();
                backlog += 400;
            }
            pace.written(running, took);
            running = backlog;
        }
        assert!((1_500_000..2_500_000).contains(&running), "{running}");
    }

    #[test]
    fn commands_do_not_wait_long_for_a_checkpoint_that_cannot_begin() {
        let mut pace = Pace::default();
        for _ in 0..2 {
            let waited: Duration = (0..1000).filter_map(|mib| pace.pause(mib << 20, 1 << 20)).sum();
            assert_eq!(waited.as_secs(), 2);

            pace.begin_checkpoint();
            pace.written(0, Duration::ZERO);
        }
    }
}
