//! [`Floor`]: keeps the numbers that a state issues above those of the timelines before it (decision 66).

use std::cell::Cell;

use crate::members::Timeline;

thread_local! {
    /// The floor of the step that runs on this thread. An outbox gets no context to ask.
    static OF_STEP: Cell<u64> = const { Cell::new(0) };
}

/// Where the numbers of a timeline begin. Tables store it with their last steps.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Floor {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    /// What [`Context::index`](crate::apply::Context::index) adds to an index of the log.
    #[prost(uint64, tag = "2")]
    pub(crate) index_offset: u64,
}

/// Makes a floor that of the running step, until it is dropped.
pub(crate) struct InStep(u64);

impl Floor {
    pub(crate) const ZERO: Self = Self { id: 0, index_offset: 0 };

    pub(crate) const fn of(timeline: Timeline) -> Self {
        Self { id: timeline.floor, index_offset: timeline.floor.saturating_sub(timeline.forked_at) }
    }

    pub(crate) fn enter(self) -> InStep {
        InStep(OF_STEP.replace(self.id))
    }
}

impl Drop for InStep {
    fn drop(&mut self) {
        OF_STEP.set(self.0);
    }
}

/// Returns the id that follows `last` in the running step.
pub(crate) fn next_id(last: u64) -> u64 {
    last.max(OF_STEP.get()) + 1
}
