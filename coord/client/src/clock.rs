//! The clock that measures lease lifetimes.

use std::time::Duration;

use quorate_coord_api::support::system;
use rustix::time::{ClockId, clock_gettime};

/// Keeps counting during system suspend, so that a process does not resume believing that it holds an expired
/// lease. On Linux this is `CLOCK_BOOTTIME`; `std::time::Instant` stops during suspend.
#[cfg(any(target_os = "linux", target_os = "android"))]
const CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const CLOCK: ClockId = ClockId::Monotonic;

/// Returns the time since boot.
pub(super) fn now() -> Duration {
    if system::is_simulated() {
        return system::wall_time();
    }
    let time = clock_gettime(CLOCK);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}
