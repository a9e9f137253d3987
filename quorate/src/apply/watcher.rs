//! [`Watcher`]: sees each step of a [replay](crate::history).

use std::time::Duration;

use super::replicate::Replicate;
use crate::codec::Step;

/// Unlike an [`Observer`](super::sinks::Observer), it is borrowed for one entry, and sees the steps that were skipped.
pub(crate) trait Watcher<S: Replicate> {
    fn begin(&mut self, step: Step, input: Input<'_>);

    /// Ends the step that has begun last. It is not called for one that panics.
    fn end(&mut self, finished: Finished<'_, S>);
}

/// What a step applies. Commands are encoded.
#[derive(Clone, Copy)]
pub(crate) enum Input<'a> {
    Command(&'a [u8]),
    Timer(&'a [u8]),
    Migration(u32),
}

pub(crate) struct Finished<'a, S: Replicate> {
    pub(crate) state: &'a S::State,
    /// Hashes that state, which may be slow.
    pub(crate) hash: &'a dyn Fn() -> Option<u64>,
    pub(crate) reply: Option<&'a S::Reply>,
    pub(crate) events: &'a [S::Event],
    /// Why it had no effect, or could not schedule a command.
    pub(crate) failure: Option<&'a str>,
    /// The service's time since the Unix epoch, which is zero if it has none.
    pub(crate) now: Duration,
    /// The hash of the timers.
    pub(crate) timers: u64,
}
