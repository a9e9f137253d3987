//! The driver's monotonic clock.

use std::time::Duration;

use quorate_core::Instant;
use rustix::time::{ClockId, clock_gettime};

/// A clock that advances while the machine is suspended. Leases require this: a leader that slept through its
/// lease must notice. It is CLOCK_BOOTTIME on Linux, where CLOCK_MONOTONIC stops during suspension, and
/// CLOCK_MONOTONIC on macOS. `std::time::Instant` stops on both.
#[cfg(any(target_os = "linux", target_os = "android"))]
const CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const CLOCK: ClockId = ClockId::Monotonic;

/// A node's time source.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Clock {
    /// The machine's clock.
    Boot,
    /// The tokio runtime's clock, which a test may pause and advance.
    #[cfg(feature = "virtual-time")]
    Virtual {
        origin: tokio::time::Instant,
        /// The µs that this clock counts per second of the runtime's clock. Never 0.
        rate: u32,
    },
}

impl Clock {
    /// Uses the tokio runtime's clock, which all nodes of the process share, with a drift in parts per
    /// million.
    #[cfg(feature = "virtual-time")]
    pub(crate) fn in_virtual_time(drift: i32) -> Self {
        // All tasks see the same paused clock. Nodes may have different epochs, because no message contains a
        // time.
        Self::Virtual {
            origin: tokio::time::Instant::now(),
            rate: 1_000_000_u32.saturating_add_signed(drift).max(1),
        }
    }

    /// The time, in µs.
    pub(crate) fn now(self) -> Instant {
        match self {
            Self::Boot => boot(),
            #[cfg(feature = "virtual-time")]
            Self::Virtual { origin, rate } => {
                let micros = origin.elapsed().as_micros() * u128::from(rate) / 1_000_000;
                Instant(u64::try_from(micros).unwrap_or(u64::MAX))
            }
        }
    }

    /// Returns how long a tokio timer must run for this clock to reach `deadline`.
    pub(crate) fn until(self, deadline: Instant) -> Duration {
        let micros = deadline.since(self.now());
        Duration::from_micros(match self {
            Self::Boot => micros,
            #[cfg(feature = "virtual-time")]
            Self::Virtual { rate, .. } => {
                u64::try_from((u128::from(micros) * 1_000_000).div_ceil(rate.into())).unwrap_or(u64::MAX)
            }
        })
    }
}

/// The time, in µs since boot.
fn boot() -> Instant {
    let time = clock_gettime(CLOCK);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    Instant(seconds.saturating_mul(1_000_000).saturating_add(nanos / 1000))
}

/// The wall-clock time, in µs since the Unix epoch.
#[cfg(feature = "record")]
pub(crate) fn wall() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    #[test]
    fn counts_microseconds() {
        let before = super::Clock::Boot.now();
        std::thread::sleep(std::time::Duration::from_millis(2));
        assert!(super::Clock::Boot.now().since(before) >= 2000);
    }
}
