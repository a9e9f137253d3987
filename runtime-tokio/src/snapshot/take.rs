//! Writes a point-in-time view of the state to the store, on a blocking thread.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_core::{Frozen, GroupId, Sink, Snapshot, SnapshotInfo, StateError};

use super::{
    erased::{AnySnapshots, AnyWriter},
    error::TakeError,
    progress::{ProgressGuard, SnapshotActivity, add},
    scheduler::SnapshotScheduler,
};
use crate::{telemetry::metrics::Meter, types::error::panic_message};

/// Cancels the writing of a snapshot.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cancel(Arc<AtomicBool>);

impl Cancel {
    pub(crate) fn cancel(&self) {
        self.0.store(true, Relaxed);
    }

    fn check(&self) -> Result<(), TakeError> {
        if self.0.load(Relaxed) { Err(TakeError::Cancelled) } else { Ok(()) }
    }
}

/// The longest single sleep while throttled, so that cancellation is noticed soon.
const MAX_SLEEP: Duration = Duration::from_millis(20);

/// Writes and publishes the snapshot. The caller holds [`SnapshotScheduler::taking`].
///
/// # Errors
/// If it is cancelled, or the store or the state machine fails. Nothing is left behind.
pub(crate) fn take(
    scheduler: &SnapshotScheduler,
    store: &dyn AnySnapshots,
    metrics: &Meter,
    group: GroupId,
    snapshot: &Snapshot,
    frozen: &dyn Frozen,
    cancel: &Cancel,
) -> Result<SnapshotInfo, TakeError> {
    let progress = scheduler.tracker.list(metrics, group, SnapshotActivity::Taking, snapshot.last, None);
    let taken = write(scheduler, store, group, snapshot, frozen, cancel, &progress);

    match &taken {
        Ok(info) => {
            progress.finish();
            add(&scheduler.tracker.taken, 1);
            add(&scheduler.tracker.taken_bytes, info.bytes);
        }
        Err(_) => add(&scheduler.tracker.takes_failed, 1),
    }
    taken
}

fn write(
    scheduler: &SnapshotScheduler,
    store: &dyn AnySnapshots,
    group: GroupId,
    snapshot: &Snapshot,
    frozen: &dyn Frozen,
    cancel: &Cancel,
    progress: &ProgressGuard,
) -> Result<SnapshotInfo, TakeError> {
    cancel.check()?;
    let writer = store.take(group, snapshot).map_err(TakeError::Store)?;

    let mut sink = StoreSink { scheduler, cancel, writer, progress, unsynced: 0, failed: None };
    let written = catch_unwind(AssertUnwindSafe(|| frozen.write(&mut sink)));

    // Prefer the sink's own error, which the state machine may have wrapped or ignored.
    if let Some(failed) = sink.failed {
        return Err(failed);
    }
    match written {
        Ok(Ok(())) => {}
        Ok(Err(error)) => return Err(TakeError::State(error)),
        Err(panic) => return Err(TakeError::Panicked(panic_message(&*panic))),
    }

    cancel.check()?;
    sink.writer.publish().map_err(TakeError::Store)
}

/// The sink that the state machine writes to.
struct StoreSink<'a> {
    scheduler: &'a SnapshotScheduler,
    cancel: &'a Cancel,
    writer: Box<dyn AnyWriter>,
    progress: &'a ProgressGuard,
    unsynced: u64,
    /// The first error. Nothing is written after it.
    failed: Option<TakeError>,
}

impl Sink for StoreSink<'_> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), StateError> {
        for chunk in bytes.chunks(self.scheduler.limits.chunk_bytes) {
            if self.failed.is_none() {
                self.failed = self.write(chunk).err();
            }
            if let Some(failed) = &self.failed {
                return Err(failed.to_string().into());
            }
        }
        Ok(())
    }
}

impl StoreSink<'_> {
    fn write(&mut self, chunk: &[u8]) -> Result<(), TakeError> {
        self.wait_for_throttle(chunk.len())?;

        self.cancel.check()?;
        self.writer.write(chunk).map_err(TakeError::Store)?;
        self.progress.set(self.writer.staged());

        self.unsynced += chunk.len() as u64;
        if self.unsynced >= self.scheduler.limits.sync_bytes {
            self.unsynced = 0;
            self.writer.sync().map_err(TakeError::Store)?;
        }
        Ok(())
    }

    /// Blocks until `bytes` may be written, or the snapshot is cancelled.
    fn wait_for_throttle(&self, bytes: usize) -> Result<(), TakeError> {
        let mut wait = self.scheduler.take_throttle.delay(bytes);
        while !wait.is_zero() {
            self.cancel.check()?;
            let pause = wait.min(MAX_SLEEP);
            self.scheduler.runner.pause(pause);
            wait -= pause;
        }
        Ok(())
    }
}
