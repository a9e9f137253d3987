//! [`Watchdog`]: warns when the jobs of one kind have stopped ending.

use alloc::{format, string::String};
use core::time::Duration;

use super::micros;
use crate::Instant;

/// Watches one kind of job. Only the event loop can tell whether a job hangs or was dropped, and without a warning the
/// node would just seem idle.
///
/// It is consulted at each tick instead of at each job, which keeps it out of the path of an entry.
#[derive(Debug)]
pub(super) struct Watchdog {
    /// The name of the [`Action`](super::Action) that carries the jobs.
    action: &'static str,
    patience: Duration,
    waiting: Option<Waiting>,
}

#[derive(Debug)]
struct Waiting {
    progress: u64,
    /// `None` once the warning has been given.
    warn_at: Option<Instant>,
}

impl Watchdog {
    pub(super) const fn new(action: &'static str, patience: Duration) -> Self {
        Self { action, patience, waiting: None }
    }

    /// Returns a warning once per stall. `progress` is a number that changes when a job ends, or `None` if no job is
    /// outstanding.
    pub(super) fn check(&mut self, now: Instant, progress: Option<u64>) -> Option<String> {
        let Self { action, patience, waiting } = self;

        // Any progress restarts the wait.
        let last_progress = waiting.as_ref().map(|waiting| waiting.progress);
        if progress != last_progress {
            let warn_at = Some(now.plus(micros(*patience)));
            *waiting = progress.map(|progress| Waiting { progress, warn_at });
        }

        let waiting = waiting.as_mut()?;
        let is_due = waiting.warn_at.is_some_and(|at| at <= now);
        if !is_due {
            return None;
        }

        waiting.warn_at = None;
        Some(format!(
            "no job of `Action::{action}` has ended for {patience:?}: it hangs, or the event loop has dropped it or its \
             result. Restart the node if this lasts"
        ))
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.waiting.as_ref()?.warn_at
    }
}
