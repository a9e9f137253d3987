//! The driver's monotonic clock.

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
    /// The tokio runtime's clock, which a test may pause and advance. Measured in µs since this instant.
    #[cfg(feature = "virtual-time")]
    Virtual(tokio::time::Instant),
}

impl Clock {
    /// Uses the tokio runtime's clock, which all nodes of the process share.
    #[cfg(feature = "virtual-time")]
    pub(crate) fn in_virtual_time() -> Self {
        // All tasks see the same paused clock. Nodes may have different epochs, because no message contains a
        // time.
        Self::Virtual(tokio::time::Instant::now())
    }

    /// The time, in µs.
    pub(crate) fn now(self) -> Instant {
        match self {
            Self::Boot => boot(),
            #[cfg(feature = "virtual-time")]
            Self::Virtual(origin) => Instant(u64::try_from(origin.elapsed().as_micros()).unwrap_or(u64::MAX)),
        }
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
