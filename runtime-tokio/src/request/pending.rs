//! The way back to whoever has proposed something.

use std::sync::Arc;

use quorate_core::Instant;
use tokio::sync::oneshot;

use super::admission::Arrival;
use crate::{types::error::Refusal, telemetry::trace::Stages};

/// Where a proposal's outcome goes, and what is known of it on its way there.
pub(crate) struct Answer<R> {
    /// Counts for as long as this lives, wherever it is. The first field, and so dropped before `sender`: whoever learns that he gets no
    /// answer finds room for another proposal.
    owed: Option<Arc<()>>,
    sender: oneshot::Sender<Result<R, Refusal>>,
    pub(crate) stages: Stages,
    /// When it came, if its caller is this node's own.
    pub(crate) came: Option<Arrival>,
    /// When the core took it.
    pub(crate) taken: Instant,
}

impl<R> Answer<R> {
    pub(crate) const fn new(sender: oneshot::Sender<Result<R, Refusal>>, stages: Stages) -> Self {
        Self { owed: None, sender, stages, came: None, taken: Instant(0) }
    }

    /// It is owed from now on: `one` more in the count of those that are.
    pub(crate) fn count(&mut self, one: Arc<()>) {
        self.owed = Some(one);
    }

    /// Nobody waits any more.
    pub(crate) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Gives it to whoever waits, who may have gone: nobody minds.
    pub(crate) fn send(self, outcome: Result<R, Refusal>) {
        // Its last stage is over, and its place free, before anybody can know that it is.
        drop((self.stages, self.owed));
        let _gone = self.sender.send(outcome);
    }
}
