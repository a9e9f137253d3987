//! [`Range`]: moments to which an archive can be restored.

use std::{fmt, time::SystemTime};

/// The moments of one cluster that can be restored, without a gap.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Range {
    /// The cluster's id.
    pub cluster: String,
    /// The log index of the first state.
    pub first_index: u64,
    /// The log index of the last state.
    pub last_index: u64,
    /// The earliest time.
    pub first_time: SystemTime,
    /// The latest time.
    pub last_time: SystemTime,
}

/// Shows the indexes and the times, in UTC.
impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first = humantime::format_rfc3339_micros(self.first_time);
        let last = humantime::format_rfc3339_micros(self.last_time);
        write!(f, "{first} (index {}) to {last} (index {})", self.first_index, self.last_index)
    }
}
