//! [`Delivery`]: the future that delivers an outbox, and its options.

use std::{
    fmt,
    pin::Pin,
    task::{self, Poll},
    time::Duration,
};

use quorate_runtime_tokio::BoxFuture;

use crate::error::Stopped;

/// Longer times are cut to this, so that no deadline overflows.
const MAX_TIME: Duration = Duration::from_secs(365 * 86_400);
const MAX_CONCURRENCY: usize = 10_000;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    pub(super) concurrency: usize,
    pub(super) timeout: Duration,
    pub(super) first_pause: Duration,
    pub(super) longest_pause: Duration,
}

/// The future of [`Node::deliver`](crate::Node::deliver), which completes once the node has stopped. Set its options
/// before you spawn it.
#[must_use = "it delivers nothing unless it is spawned or awaited"]
pub struct Delivery {
    options: Options,
    start: Box<dyn Fn(Options) -> BoxFuture<Stopped> + Send>,
    running: Option<BoxFuture<Stopped>>,
}

impl Delivery {
    /// `start` is called at the first poll.
    pub(crate) fn new(start: Box<dyn Fn(Options) -> BoxFuture<Stopped> + Send>) -> Self {
        let options = Options {
            concurrency: 32,
            timeout: Duration::from_secs(30),
            first_pause: Duration::from_millis(100),
            longest_pause: Duration::from_secs(60),
        };
        Self { options, start, running: None }
    }

    /// Sets how many attempts may run at once, clamped to 1 to 10,000. Retries, and the items that a new leader
    /// finds, use at most half of them. Default 32.
    pub fn concurrency(mut self, attempts: usize) -> Self {
        self.options.concurrency = attempts.clamp(1, MAX_CONCURRENCY);
        self
    }

    /// Sets after how long an attempt is cancelled, and counts as failed. Default 30 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = timeout.min(MAX_TIME);
        self
    }

    /// Sets the pause after an item's first failure, which is at least 1 ms. It doubles with each further one, up to
    /// `longest`. A new leader begins again with `first`. The defaults are 100 ms and 1 min.
    pub fn backoff(mut self, first: Duration, longest: Duration) -> Self {
        self.options.first_pause = first.clamp(Duration::from_millis(1), MAX_TIME);
        self.options.longest_pause = longest.clamp(self.options.first_pause, MAX_TIME);
        self
    }
}

impl Future for Delivery {
    type Output = Stopped;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Stopped> {
        let Self { options, start, running } = &mut *self;
        running.get_or_insert_with(|| start(*options)).as_mut().poll(cx)
    }
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Delivery").field(&self.options).finish()
    }
}
