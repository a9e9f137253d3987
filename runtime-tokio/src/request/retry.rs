//! Backoff between the attempts of one request.

use std::time::Duration;

use tokio::{
    sync::Notify,
    time::{self, Instant},
};

/// A request's deadline and its exponential backoff.
pub(super) struct Attempts {
    pub(super) deadline: Instant,
    pause: Duration,
    skipped_pause: bool,
}

impl Attempts {
    /// Replacing a leader takes about an election timeout, so faster retries do not help.
    const MAX_PAUSE: Duration = Duration::from_millis(100);

    pub(super) fn new(timeout: Duration) -> Self {
        Self::until(Instant::now() + timeout)
    }

    pub(super) const fn until(deadline: Instant) -> Self {
        Self { deadline, pause: Duration::from_millis(5), skipped_pause: false }
    }

    /// Waits for the backoff or a leader change. Returns `false` if the deadline leaves no time for another
    /// attempt.
    ///
    /// With a leader hint the pause is skipped, but not twice in a row: two nodes that name each other as
    /// leader would cause a busy loop.
    pub(super) async fn backoff(&mut self, has_hint: bool, leader_changed: &Notify) -> bool {
        if has_hint && !self.skipped_pause {
            self.skipped_pause = true;
            return true;
        }
        self.skipped_pause = false;

        let until = Instant::now() + self.pause;
        if until >= self.deadline {
            return false;
        }
        self.pause = (self.pause * 2).min(Self::MAX_PAUSE);

        // Boxed to keep every request's future small, since retries are rare.
        let _changed_or_elapsed = Box::pin(time::timeout_at(until, leader_changed.notified())).await;
        true
    }
}
