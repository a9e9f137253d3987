//! Checkpoints of a state machine that has its own storage (decision 46).
//!
//! The driver's [`CheckpointSchedule`] says when one is due. The apply worker's [`Checkpointer`] begins it, and has
//! another thread finish it.

use std::sync::{Arc, Mutex, PoisonError};

use quorate_core::{Index, Instant, LogId, PendingCheckpoint, StateError, StateMachine};

use crate::{
    exec::thread::Alive,
    request::Shared,
    snapshot::{FreezeResponder, SnapshotEvent},
    types::{
        error::{StopReason, chain},
        machine::AnyMachine,
    },
};

/// A checkpoint is due this long after the last one began, in µs, or after this many bytes of entries.
const INTERVAL: u64 = 1_000_000;
const BYTES: u64 = 8 << 20;

#[derive(Default)]
pub(super) struct CheckpointSchedule {
    /// The index of this run's last checkpoint. That of an earlier run may not have been synced before a crash.
    durable: Index,
    is_running: bool,
    due: Instant,
    /// The size of the entries since the last checkpoint began.
    bytes: u64,
    /// Callers that wait for the next checkpoint, to freeze the state there.
    freezes: Vec<FreezeResponder>,
}

impl CheckpointSchedule {
    pub(super) const fn durable(&self) -> Index {
        self.durable
    }

    /// Records that the last checkpoint is of a state that is being replaced.
    pub(super) const fn forget(&mut self) {
        self.durable = Index(0);
    }

    pub(super) const fn submitted(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    pub(super) fn freeze(&mut self, answer: FreezeResponder) {
        self.freezes.push(answer);
    }

    pub(super) fn due_at(&self, applied: Index) -> Option<Instant> {
        (!self.is_running && applied > self.durable).then_some(self.due)
    }

    /// If a checkpoint must begin now, returns the callers that wait for it.
    pub(super) fn poll(&mut self, now: Instant, applied: Index) -> Option<Vec<FreezeResponder>> {
        let is_due = self.due_at(applied).is_some_and(|due| due <= now || self.bytes >= BYTES);
        let is_wanted = !self.is_running && !self.freezes.is_empty();
        if !is_due && !is_wanted {
            return None;
        }
        self.is_running = true;
        self.due = now.plus(INTERVAL);
        self.bytes = 0;
        Some(std::mem::take(&mut self.freezes))
    }

    /// Records the end of a checkpoint. `at` is `None` if it was postponed or cancelled.
    pub(super) fn finished(&mut self, at: Option<Index>) {
        self.is_running = false;
        self.durable = at.unwrap_or(self.durable);
    }
}

#[derive(Default)]
pub(super) struct Checkpointer {
    /// The entry of the last checkpoint that was begun.
    last: Option<LogId>,
    /// Locked while the checkpoint is being finished.
    pending: Arc<Mutex<Option<PendingCheckpoint>>>,
}

impl Checkpointer {
    /// Begins a checkpoint at `at`. Its completion is sent to the driver as an event.
    pub(super) fn begin(
        &mut self,
        machine: &mut AnyMachine,
        at: LogId,
        shared: &Arc<Shared>,
        alive: Alive,
    ) -> Result<(), StateError> {
        let pending = if self.last == Some(at) { None } else { machine.begin_checkpoint(at, Vec::new())? };
        if pending.is_none() {
            shared.inbox.snapshot_event(SnapshotEvent::Checkpointed(None));
            return Ok(());
        }
        self.last = Some(at);
        self.pending = Arc::new(Mutex::new(pending));
        let pending = self.pending.clone();
        let finish = move || {
            let _alive = alive;
            let mut pending = pending.lock().unwrap_or_else(PoisonError::into_inner);
            pending.take().map(|finish| finish().map_err(|error| chain(&*error))).transpose()
        };
        let (runtime, shared) = (&shared.host.runtime, shared.clone());
        drop(runtime.spawn(async move {
            match shared.host.runner.blocking(finish).await.flatten() {
                Ok(done) => shared.inbox.snapshot_event(SnapshotEvent::Checkpointed(done.map(|()| at.index))),
                Err(message) => shared.inbox.stop(StopReason::StateMachine { at, message: message.into() }),
            }
        }));
        Ok(())
    }

    /// Waits for a checkpoint that is being finished, or drops one that has yet to be.
    pub(super) fn cancel(&self) {
        drop(self.pending.lock().unwrap_or_else(PoisonError::into_inner).take());
    }
}
