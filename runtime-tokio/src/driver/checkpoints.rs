//! Checkpoints of a state machine that has its own storage (decision 46).
//!
//! The driver's [`CheckpointSchedule`] says when one is due. The apply worker's [`Checkpointer`] begins it, and has
//! another thread finish it. That request waits behind all queued entries, so a worker that lags adds checkpoints of its
//! own.

use std::sync::{Arc, Mutex, PoisonError};

use quorate_core::{Index, Instant, LogId, PendingCheckpoint, StateError, StateMachine};

use crate::{
    exec::thread::{Abandonable, Alive},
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

/// The worker stops waiting for the driver's request after this long, in µs.
const OVERDUE: u64 = INTERVAL * 3 / 2;

#[derive(Default)]
pub(super) struct CheckpointSchedule {
    /// The index of the last checkpoint since the node started. An earlier one may not have been synced before a
    /// crash.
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
    /// The entry of the last checkpoint that was begun for the driver.
    last: Option<LogId>,
    /// When the first entry was applied after the last checkpoint had finished.
    unsaved_since: Option<Instant>,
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
        // A checkpoint of the worker's own may still be running.
        finish(&self.pending)?;

        let pending = if self.last == Some(at) { None } else { machine.begin_checkpoint(at, Vec::new())? };
        let Some(pending) = pending else {
            shared.inbox.snapshot_event(SnapshotEvent::Checkpointed(None));
            return Ok(());
        };

        self.last = Some(at);
        self.finish_later(pending, at, shared, alive, true);
        Ok(())
    }

    /// Begins a checkpoint at `at` if the driver's request is overdue. Call it before each entry.
    ///
    /// The request waits behind the queued commands. Their size is limited, but they can change far more data, and
    /// all changes stay in memory until a checkpoint.
    pub(super) fn begin_if_overdue(
        &mut self,
        machine: &mut AnyMachine,
        at: LogId,
        shared: &Arc<Shared>,
        alive: &Abandonable,
    ) -> Result<(), StateError> {
        let is_running = !self.pending.try_lock().is_ok_and(|pending| pending.is_none());
        if is_running {
            return Ok(());
        }

        let now = shared.host.clock.now();
        let unsaved_since = *self.unsaved_since.get_or_insert(now);
        if now.since(unsaved_since) < OVERDUE {
            return Ok(());
        }
        self.unsaved_since = None;

        machine.flush()?;
        let Some(alive) = alive.get() else { return Ok(()) };
        let Some(pending) = machine.begin_checkpoint(at, Vec::new())? else { return Ok(()) };

        // The driver is not told, because it may not know yet that these entries were applied.
        self.finish_later(pending, at, shared, alive, false);
        Ok(())
    }

    /// Has a blocking thread finish the checkpoint. An error stops the node.
    fn finish_later(
        &mut self,
        pending: PendingCheckpoint,
        at: LogId,
        shared: &Arc<Shared>,
        alive: Alive,
        is_for_driver: bool,
    ) {
        self.unsaved_since = None;
        self.pending = Arc::new(Mutex::new(Some(pending)));

        let pending = self.pending.clone();
        let job = move || {
            let _alive = alive;
            finish(&pending).map_err(|error| chain(&*error))
        };

        let runtime = &shared.host.runtime;
        let shared = shared.clone();
        drop(runtime.spawn(async move {
            match shared.host.runner.blocking(job).await.flatten() {
                Ok(has_run) if is_for_driver => {
                    shared.inbox.snapshot_event(SnapshotEvent::Checkpointed(has_run.then_some(at.index)));
                }
                Ok(_) => {}
                Err(message) => shared.inbox.stop(StopReason::StateMachine { at, message: message.into() }),
            }
        }));
    }

    /// Waits for a checkpoint that is being finished, or drops one that has yet to be.
    pub(super) fn cancel(&self) {
        let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        drop(pending.take());
    }
}

/// Runs a checkpoint, or waits until another thread has. Returns whether this call has run it.
fn finish(pending: &Mutex<Option<PendingCheckpoint>>) -> Result<bool, StateError> {
    let mut pending = pending.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(run) = pending.take() else { return Ok(false) };

    run()?;
    Ok(true)
}
