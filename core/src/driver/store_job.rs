//! [`StoreJob`]: all the work that has accumulated for the store, and the queue that collects it.

use alloc::{boxed::Box, vec::Vec};
use core::mem::replace;

use super::{Error, Input, io::JobResult, snapshot_job::Reader};
use crate::{
    GroupId, Index, Instant, Load, LoadId, Loaded, LogReader as _, Rebase, Receipt, Snapshots as _, Store,
    Write,
};

/// The idle time after a write or a new commit hint before the store [settles](Store::settle), in µs.
const QUIET: u64 = 50_000;

/// Work for the store: all writes since the last job, which share one sync, and any reads of the log.
#[derive(Debug)]
#[must_use = "the node can make nothing durable until this job has run"]
pub struct StoreJob(Box<StoreWork>);

/// The contents of a [`StoreJob`], and its results.
#[derive(Debug, Default)]
pub struct StoreWork {
    run: u64,
    group: GroupId,
    /// The commit hint, which must not become durable ahead of the writes.
    pub hint: Option<Index>,
    /// The writes, in order.
    pub writes: Vec<Write>,

    /// Whether any of the following fields is in use.
    pub(super) has_other_work: bool,
    /// The new history.
    pub metadata: Option<Vec<u8>>,
    /// Whether the store is to [settle](Store::settle) after the writes.
    pub(super) settles: bool,
    /// The reads of the log.
    pub loads: Vec<Load>,
    /// Their results.
    pub loaded: Vec<(LoadId, Loaded)>,
    /// The snapshot that the writes have installed.
    pub(super) installed: Option<Reader>,
}

impl StoreJob {
    /// Does the work, which blocks until it is durable. Pass the result to [`Driver::step`](super::Driver::step), also
    /// if the store has failed.
    pub fn run(mut self, store: &mut impl Store) -> Input {
        match self.0.perform(store) {
            Ok(()) => self.finish(),
            Err(error) => self.fail(error),
        }
    }

    /// Returns the contents, for a caller that has no [`Store`].
    #[doc(hidden)]
    #[inline(always)]
    pub fn work(&mut self) -> &mut StoreWork {
        &mut self.0
    }

    /// Reports that the [work](StoreJob::work) is done.
    #[doc(hidden)]
    #[inline(always)]
    pub fn finish(self) -> Input {
        let run = self.0.run;
        JobResult::Stored(self.0).into_input(run)
    }

    /// Reports that the store has failed.
    #[doc(hidden)]
    pub fn fail(self, error: Error) -> Input {
        JobResult::Failed(Box::new(error)).into_input(self.0.run)
    }
}

impl StoreWork {
    fn perform(&mut self, store: &mut impl Store) -> Result<(), Error> {
        if let Some(hint) = self.hint {
            store.set_commit_hint(self.group, hint);
        }

        let committed = match &self.metadata {
            Some(metadata) => store.commit_with_metadata(&self.writes, metadata),
            None if self.writes.is_empty() => Ok(()),
            None => store.commit(&self.writes),
        };
        committed.map_err(Error::store)?;
        self.open_installed(store)?;

        if self.settles {
            store.settle().map_err(Error::store)?;
        }

        for load in self.loads.drain(..) {
            let loaded = store.reader().load(self.group, &load).map_err(Error::store)?;
            self.loaded.push((load.id, loaded));
        }
        Ok(())
    }

    /// Opens the last snapshot that the writes have installed. A newer one may replace it before a slow state machine
    /// gets to it, but an open snapshot stays readable.
    fn open_installed(&mut self, store: &impl Store) -> Result<(), Error> {
        let installed = self.writes.iter().rev().find_map(|write| match write.rebase.as_deref()? {
            Rebase::Install(snapshot) => Some(snapshot.last),
            Rebase::Compact(_) => None,
        });
        let Some(last) = installed else { return Ok(()) };

        let reader = store.snapshots().open(self.group, last).map_err(Error::store)?;
        self.installed = reader.map(Reader::new);
        self.has_other_work = true;
        Ok(())
    }

    /// Drops the writes, which must be durable, and returns one receipt for all of them.
    #[inline(always)]
    pub(super) fn take_receipt(&mut self) -> Option<Receipt> {
        let last = self.writes.last()?.seq();
        let Receipt { group, incarnation, first, .. } = *self.writes.first()?.receipt();
        self.writes.clear();
        Some(Receipt { group, incarnation, first, last })
    }
}

/// Collects work while a job runs, so that a slower disk makes larger commits.
#[derive(Debug)]
pub(super) struct StoreQueue {
    /// The next job.
    next: Box<StoreWork>,
    /// The previous job, emptied for reuse. `None` while it runs, and once the queue is closed.
    spare: Option<Box<StoreWork>>,
    /// When the store last got a write or a hint, unless it has settled since.
    written_at: Option<Instant>,
    jobs_ended: u64,
    is_closed: bool,
}

impl StoreQueue {
    pub(super) fn new(run: u64, group: GroupId) -> Self {
        let empty = || Box::new(StoreWork { run, group, ..StoreWork::default() });
        Self { next: empty(), spare: Some(empty()), written_at: None, jobs_ended: 0, is_closed: false }
    }

    // ---- collecting ----

    #[inline(always)]
    pub(super) fn write(&mut self, write: Write) {
        self.next.writes.push(write);
    }

    pub(super) fn load(&mut self, load: Load) {
        self.other_work().loads.push(load);
    }

    pub(super) fn set_metadata(&mut self, metadata: Vec<u8>) {
        self.other_work().metadata = Some(metadata);
    }

    /// Makes the next job carry this hint. If no write follows, the store settles for it.
    pub(super) fn hint(&mut self, hint: Index, now: Instant) {
        self.next.hint = Some(hint);
        self.written_at.get_or_insert(now);
    }

    /// Makes the store settle if it has been idle for long enough.
    pub(super) fn tick(&mut self, now: Instant) {
        let is_idle = self.deadline().is_some_and(|at| at <= now);
        if is_idle {
            self.written_at = None;
            self.other_work().settles = true;
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        Some(self.written_at?.plus(QUIET))
    }

    fn other_work(&mut self) -> &mut StoreWork {
        self.next.has_other_work = true;
        &mut self.next
    }

    // ---- jobs ----

    /// Returns all collected work as a job, unless one is running.
    #[inline(always)]
    pub(super) fn take_job(&mut self) -> Option<StoreJob> {
        let has_work = !self.next.writes.is_empty() || self.next.has_other_work;
        if !has_work {
            return None;
        }

        // There is no spare while a job runs, or once the queue is closed.
        let spare = self.spare.take()?;
        let work = replace(&mut self.next, spare);
        Some(StoreJob(work))
    }

    /// Notes that a job has made writes durable.
    #[inline(always)]
    pub(super) const fn written(&mut self, now: Instant) {
        self.written_at = Some(now);
    }

    /// Takes back a job that has succeeded, after its results were taken from it.
    #[inline(always)]
    pub(super) fn finished(&mut self, mut work: Box<StoreWork>) {
        work.hint = None;
        self.jobs_ended = self.jobs_ended.wrapping_add(1);
        if !self.is_closed {
            self.spare = Some(work);
        }
    }

    /// Returns the number of jobs that have ended, if another is running.
    pub(super) fn progress(&self) -> Option<u64> {
        self.spare.is_none().then_some(self.jobs_ended)
    }

    /// Issues no further job, because the store has failed or the node has stopped.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
        self.spare = None;
    }

    pub(super) const fn is_closed(&self) -> bool {
        self.is_closed
    }
}
