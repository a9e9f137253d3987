//! Wraps the core so that the flight recorder sees every input and poll.

use std::ops::Deref;

use quorate_core::{Action, Input, Instant, Raft, Rejected, driver::internal::Core};

#[cfg(feature = "record")]
use crate::telemetry::record::Recorder;

/// A [`Raft`] with an optional recorder. Every mutation of the core goes through this type.
pub(crate) struct RecordedRaft {
    raft: Raft,
    #[cfg(feature = "record")]
    recorder: Option<Recorder>,
}

impl RecordedRaft {
    pub(crate) const fn new(raft: Raft, #[cfg(feature = "record")] recorder: Option<Recorder>) -> Self {
        Self {
            raft,
            #[cfg(feature = "record")]
            recorder,
        }
    }
}

impl Core for RecordedRaft {
    fn raft(&self) -> &Raft {
        &self.raft
    }

    // Inlined like `Raft::step`, so that each call site keeps only the code for its input.
    #[inline(always)]
    fn step(&mut self, now: Instant, input: Input) -> Result<(), Rejected> {
        #[cfg(feature = "record")]
        if let Some(recorder) = &mut self.recorder {
            recorder.step(now, &input);
        }
        self.raft.step(now, input)
    }

    #[inline]
    fn poll(&mut self) -> Option<Action> {
        let action = self.raft.poll();
        #[cfg(feature = "record")]
        if let Some(recorder) = &mut self.recorder {
            recorder.polled(&self.raft, action.as_ref());
            if recorder.is_over() {
                self.recorder = None;
            }
        }
        action
    }
}

#[cfg(feature = "record")]
impl RecordedRaft {
    /// Tells the recorder why the node stopped, so that it keeps the recording of a failure.
    pub(crate) const fn stopped(&mut self, why: &crate::types::error::StopReason) {
        if let Some(recorder) = &mut self.recorder {
            recorder.stopped(why);
        }
    }
}

/// Read-only access needs no recording.
impl Deref for RecordedRaft {
    type Target = Raft;

    fn deref(&self) -> &Raft {
        &self.raft
    }
}
