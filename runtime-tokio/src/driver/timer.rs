//! Wakes the driver at its next deadline.

use std::{
    future::Future,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use quorate_core::Instant;
use tokio::time::{self, Sleep};

use crate::exec::clock::Clock;

/// A timer that is reset only if it has fired or must fire earlier. A follower's deadline moves later with
/// every message, and one early wakeup is cheaper than a reset per message.
pub(crate) struct Timer {
    clock: Clock,
    sleep: Pin<Box<Sleep>>,
    set_for: Option<Instant>,
}

impl Timer {
    pub(crate) fn new(clock: Clock) -> Self {
        Self { clock, sleep: Box::pin(time::sleep(Duration::ZERO)), set_for: None }
    }

    /// Makes the timer fire at `deadline` or earlier.
    pub(crate) fn set(&mut self, deadline: Option<Instant>) {
        let Some(deadline) = deadline else { return };
        if self.set_for.is_none_or(|set_for| deadline < set_for) {
            self.sleep.as_mut().reset(time::Instant::now() + self.clock.until(deadline));
            self.set_for = Some(deadline);
        }
    }

    /// Returns `Ready` when the timer fires.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.set_for.is_none() {
            return Poll::Pending;
        }

        ready!(self.sleep.as_mut().poll(context));
        self.set_for = None;
        Poll::Ready(())
    }
}
