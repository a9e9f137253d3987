//! [`Clock`]: a machine's time.

use std::{
    fmt::Debug,
    time::{Duration, SystemTime},
};

/// A machine's time.
pub trait Clock: Debug + Send + Sync + 'static {
    /// Returns the wall-clock time since the Unix epoch, which may be wrong.
    fn wall(&self) -> Duration;
    /// Returns the host that runs the store of node `id`, in place of one with threads and the system's clock.
    #[cfg(feature = "virtual-time")]
    fn host(&self, _id: quorate_core::NodeId) -> Option<quorate_runtime_tokio::HostBuilder> {
        None
    }
}

#[derive(Debug)]
pub(crate) struct SystemClock;

impl Clock for SystemClock {
    fn wall(&self) -> Duration {
        SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
    }
}

/// Returns a time in µs. It is at least 1, because 0 means that there is none.
pub(crate) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX).max(1)
}
