//! Takes the state machine back to a snapshot, and forward again through the log. `request::replace` has the steps.

use std::{
    collections::VecDeque,
    ops::ControlFlow,
    panic::{AssertUnwindSafe, catch_unwind},
};

use quorate_core::{Few, Index, Run, Snapshot, Source};

use super::{Applier, Job, Metered, apply, panicked};
use crate::{
    snapshot::{AnyReader, AnySource, Rewind, RewindResponder},
    telemetry::metrics::SnapshotKind,
    types::{
        error::{StopReason, chain},
        machine::AnyMachine,
    },
};

/// A state machine that is behind what the driver knows it to have applied.
pub(super) struct Rewound {
    /// The index that it had applied before. The rewind ends when it gets there again.
    to: Index,
    /// It has gone back to its own snapshot, so other replicas have seen its hashes already.
    is_own: bool,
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
            Rewind::Restore(reader) => self.restore_fetched(reader)?,
            Rewind::Own(at, source) => self.go_back(*at, source, None)?,
            Rewind::Replay(entries) => self.replay(&entries)?,
        }
        self.unflushed = true;

        let applied = self.at.last.index;
        if let Some(finished) = self.rewound.take_if(|rewound| rewound.to <= applied) {
            for job in finished.deferred.into_iter().rev() {
                jobs.push_front(job);
            }
        }

        let needed = self.rewound.as_ref().map(|rewound| applied.next()..=rewound.to);
        let _gone = answer.send(needed);
        ControlFlow::Continue(())
    }

    /// Goes back to a snapshot that was fetched from a peer.
    fn restore_fetched(&mut self, reader: Box<dyn AnyReader>) -> ControlFlow<()> {
        // A new checkpointer also saves the state at the position of the last checkpoint again.
        if let Some(checkpointer) = self.checkpointer.take() {
            checkpointer.cancel();
        }

        let info = reader.info().clone();
        self.go_back(info.snapshot, Box::new(AnySource::new(reader)), Some(info.bytes))?;
        if let Some(detector) = self.shared.detector.get() {
            detector.restored(self.at.last.index, self.at.membership.members());
        }
        ControlFlow::Continue(())
    }

    /// Restores the state at `snapshot`. `fetched` is its size if it came from a peer, and `None` if it is this
    /// node's own.
    fn go_back(
        &mut self,
        snapshot: Snapshot,
        source: Box<dyn Source + Send>,
        fetched: Option<u64>,
    ) -> ControlFlow<()> {
        // The driver must never hear of an earlier position.
        self.report()?;
        self.rewound =
            Some(Rewound { to: self.at.last.index, is_own: fetched.is_none(), deferred: Vec::new() });

        let meter = self.shared.meter.snapshot(SnapshotKind::Restored, fetched);
        if let Err(error) = self.restore_from(Metered { source, meter }) {
            let message = chain(&*error).into();
            self.shared.inbox.stop(StopReason::Restore { at: snapshot.last, message });
            return ControlFlow::Break(());
        }

        self.at = snapshot;
        ControlFlow::Continue(())
    }

    /// Applies entries again. Their proposers and the feeds have had them already.
    fn replay(&mut self, entries: &Few<Run>) -> ControlFlow<()> {
        let Self { machine, at, quit, shared, rewound, checkpointer, alive, .. } = self;
        let is_own = rewound.as_ref().is_none_or(|it| it.is_own);
        let detector = shared.detector.get().filter(|_| !is_own);

        // The replay covers all that was written during the transfer, and the driver's requests for checkpoints
        // are deferred meanwhile. So the worker begins its own.
        let takes_checkpoints = shared.takes_checkpoints() && !is_own;
        let mut checkpointer = takes_checkpoints.then(|| checkpointer.get_or_insert_default());
        let before_entry = |machine: &mut AnyMachine, at| match &mut checkpointer {
            Some(checkpointer) => checkpointer.begin_if_overdue(machine, at, shared, alive),
            None => Ok(()),
        };

        let mut no_proposers = Vec::new().into_iter().peekable();
        let replay = || apply(machine, entries, &mut no_proposers, quit, at, detector, before_entry);

        match catch_unwind(AssertUnwindSafe(replay)).unwrap_or_else(|panic| Err(panicked(&*panic))) {
            Ok(Some(_)) => ControlFlow::Continue(()),
            Ok(None) => ControlFlow::Break(()),
            Err(error) => self.fail(&error),
        }
    }
}
