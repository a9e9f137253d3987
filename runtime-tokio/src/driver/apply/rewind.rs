//! Takes the state machine back to a snapshot, and forward again through the log. `request::replace` has the steps.

use std::{
    collections::VecDeque,
    ops::ControlFlow,
    panic::{AssertUnwindSafe, catch_unwind},
};

use quorate_core::{Few, Index, Run};

use super::{Applier, Job, Metered, apply, panicked};
use crate::{
    snapshot::{AnyReader, AnySource, Rewind, RewindResponder},
    telemetry::metrics::SnapshotKind,
    types::error::{StopReason, chain},
};

/// A state machine that is behind what the driver knows it to have applied.
pub(super) struct Rewound {
    /// The entry at which it is back.
    to: Index,
    /// The jobs that have arrived meanwhile.
    pub(super) deferred: Vec<Job>,
}

impl Applier {
    /// Takes one step. After the last, the deferred jobs return to the front of `jobs`.
    pub(super) fn rewind(
        &mut self,
        step: Rewind,
        answer: RewindResponder,
        jobs: &mut VecDeque<Job>,
    ) -> ControlFlow<()> {
        match step {
            Rewind::Restore(reader) => self.go_back(reader)?,
            Rewind::Replay(entries) => self.replay(&entries)?,
        }
        self.unflushed = true;

        let applied = self.at.last.index;
        if let Some(Rewound { deferred, .. }) = self.rewound.take_if(|rewound| rewound.to <= applied) {
            deferred.into_iter().rev().for_each(|job| jobs.push_front(job));
        }
        let _gone = answer.send(self.rewound.as_ref().map(|rewound| applied.next()..=rewound.to));
        ControlFlow::Continue(())
    }

    fn go_back(&mut self, reader: Box<dyn AnyReader>) -> ControlFlow<()> {
        // The driver must never hear of an earlier position.
        self.report()?;
        self.rewound = Some(Rewound { to: self.at.last.index, deferred: Vec::new() });

        // A new checkpointer also saves the state at the position of the last checkpoint again.
        if let Some(checkpointer) = self.checkpointer.take() {
            checkpointer.cancel();
        }

        let snapshot = reader.info().snapshot.clone();
        let meter = self.shared.meter.snapshot(SnapshotKind::Restored, Some(reader.info().bytes));
        if let Err(error) = self.restore_from(Metered { source: Box::new(AnySource::new(reader)), meter }) {
            self.shared.inbox.stop(StopReason::Restore { at: snapshot.last, message: chain(&*error).into() });
            return ControlFlow::Break(());
        }

        if let Some(detector) = self.shared.detector.get() {
            detector.restored(snapshot.last.index, snapshot.membership.members());
        }
        self.at = snapshot;
        ControlFlow::Continue(())
    }

    /// Applies entries again. Their proposers and the feeds have had them already.
    fn replay(&mut self, entries: &Few<Run>) -> ControlFlow<()> {
        let Self { machine, at, quit, shared, .. } = self;
        let mut nobody = Vec::new().into_iter().peekable();
        let replay = || apply(machine, entries, &mut nobody, quit, at, shared.detector.get());

        match catch_unwind(AssertUnwindSafe(replay)).unwrap_or_else(|panic| Err(panicked(&*panic))) {
            Ok(Some(_)) => ControlFlow::Continue(()),
            Ok(None) => ControlFlow::Break(()),
            Err(error) => self.fail(&error),
        }
    }
}
