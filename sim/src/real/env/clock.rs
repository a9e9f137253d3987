//! The true time of day, from which a host's wall clock may be off.

use std::time::Duration;

use super::Run;

/// The wall-clock time at which every run begins, since the Unix epoch: the start of 2030.
pub(crate) const START: Duration = Duration::from_secs(1_893_456_000);

/// Returns what a correct wall clock shows, since the Unix epoch.
pub(crate) fn true_time(run: &Run) -> Duration {
    START + Duration::from_micros(run.now())
}
