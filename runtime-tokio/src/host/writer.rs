//! The store writer. It owns the store, and persists all groups' queued writes with one group commit.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    ops::ControlFlow,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::{Duration, Instant},
};

use quorate_core::{
    GroupId, Incarnation, Index, Input, Membership, Rebase, Receipt, Reclaimed, Recovered, Snapshots as _,
    Store, Write,
};
use tokio::sync::oneshot;
use tracing::error;

use super::{
    GroupHandle,
    verifier::{Update, Urgency},
};
use crate::{
    exec::{serial::Worker, thread::Alive},
    telemetry::metrics::StoreMeter,
    types::{
        error::{GroupError, STORE_BUG, StartError, StopReason, chain, panic_message},
        status::count,
    },
};

/// A job for the store writer.
pub(crate) enum Job {
    /// Persist a write, along with its group's commit hint if that has advanced.
    Write(Write, Option<Index>),
    /// A commit hint that no write has carried.
    Hint(GroupId, Index),
    /// Update the store's metadata.
    Metadata(Update, Urgency),
    /// Sync, and so find out whether the store has failed in a call from another thread.
    Settle,
    /// Open a group with a new incarnation.
    Open(Opening),
    /// Close a group, if it was opened. No job of this incarnation follows, and the next one opens after
    /// this.
    Close {
        group: GroupId,
    },
    Create {
        group: GroupId,
        membership: Membership,
        answer: oneshot::Sender<Result<(), GroupError>>,
    },
    Remove {
        group: GroupId,
        answer: oneshot::Sender<Result<(), GroupError>>,
    },
    Groups {
        answer: oneshot::Sender<Result<Vec<GroupId>, GroupError>>,
    },
    /// Release unused space.
    Reclaim {
        answer: oneshot::Sender<Result<Option<Reclaimed>, GroupError>>,
    },
}

/// A request to open a group.
pub(crate) struct Opening {
    pub(crate) group: GroupId,
    pub(crate) handle: Arc<dyn GroupHandle>,
    pub(crate) answer: oneshot::Sender<Result<Open, StartError>>,
}

/// The result of opening a group.
pub(crate) struct Open {
    pub(crate) recovered: Recovered,
    pub(crate) commit_hint: Index,
}

/// The idle time after a commit before the store's idle sync (`settle`).
const MIN_IDLE_TIME: Duration = Duration::from_millis(50);

/// The upper limit of that time on a slow disk.
const MAX_IDLE_TIME: Duration = Duration::from_secs(5);

/// Owns the store. Writes that queue during one commit all go into the next, so a slower disk makes larger
/// commits.
pub(super) struct Writer<St> {
    store: St,
    /// The groups to notify of durable writes.
    groups: BTreeMap<GroupId, OpenGroup>,
    /// The next writes to commit and the next groups to open. At least one of the two is empty.
    batch: Vec<Write>,
    opening: Vec<Opening>,
    /// The metadata that the next commit includes.
    update: Option<Update>,
    /// The update must not wait for a write.
    is_update_due: bool,
    /// How long the last commit took, by the runtime's clock, which may be virtual.
    commit_time: Duration,
    meter: Arc<StoreMeter>,
    _alive: Alive,
}

struct OpenGroup {
    incarnation: Incarnation,
    handle: Arc<dyn GroupHandle>,
}

/// The store has failed, and is never written again.
struct Failed(String);

impl<St: Store> Writer<St> {
    pub(super) fn new(store: St, alive: Alive, meter: Arc<StoreMeter>) -> Self {
        Self {
            store,
            groups: BTreeMap::new(),
            batch: Vec::new(),
            opening: Vec::new(),
            update: None,
            is_update_due: false,
            commit_time: Duration::ZERO,
            meter,
            _alive: alive,
        }
    }

    /// Runs the queued jobs in order, and leaves no write or opening waiting.
    fn run_jobs(&mut self, jobs: &mut VecDeque<Job>) -> Result<(), Failed> {
        for job in jobs.drain(..) {
            self.run_job(job)?;
        }
        self.flush()
    }

    fn run_job(&mut self, job: Job) -> Result<(), Failed> {
        match job {
            // These jobs are gathered, so that many share one commit.
            Job::Write(write, hint) => {
                self.open_all()?;
                if let Some(hint) = hint {
                    self.set_commit_hint(write.receipt().group(), hint)?;
                }
                self.batch.push(write);
            }
            Job::Hint(group, hint) => self.set_commit_hint(group, hint)?,
            Job::Open(opening) => {
                self.commit()?;
                self.opening.push(opening);
            }
            Job::Metadata(update, urgency) => {
                match &mut self.update {
                    Some(earlier) => earlier.append(update),
                    None => self.update = Some(update),
                }
                self.is_update_due |= urgency == Urgency::Now;
            }

            // The others commit the earlier writes first.
            Job::Settle => {
                self.flush()?;
                self.settle()?;
            }
            Job::Close { group } => {
                self.flush()?;
                self.close(group)?;
            }
            Job::Create { group, membership, answer } => {
                self.flush_and_answer(answer, |store| store.create(group, &membership))?;
            }
            Job::Remove { group, answer } => self.flush_and_answer(answer, |store| store.remove(group))?,
            Job::Groups { answer } => self.flush_and_answer(answer, |store| store.groups())?,
            Job::Reclaim { answer } => self.flush_and_answer(answer, Store::reclaim)?,
        }
        Ok(())
    }

    fn set_commit_hint(&mut self, group: GroupId, hint: Index) -> Result<(), Failed> {
        self.guarded(|writer| writer.store.set_commit_hint(group, hint))
    }

    fn close(&mut self, group: GroupId) -> Result<(), Failed> {
        let was_open = self.groups.remove(&group).is_some();

        // The host may end before the store is idle, which would lose the last commit hints.
        if was_open && self.groups.is_empty() {
            self.settle()?;
        }
        Ok(())
    }

    /// Runs an operation after all earlier jobs, and sends its result or error to the caller.
    fn flush_and_answer<T>(
        &mut self,
        answer: oneshot::Sender<Result<T, GroupError>>,
        work: impl FnOnce(&mut St) -> Result<T, St::Error>,
    ) -> Result<(), Failed> {
        self.flush()?;

        let result = self.guarded(|writer| work(&mut writer.store))?;
        let _gone = answer.send(result.map_err(GroupError::store));
        Ok(())
    }

    /// A store that panics has failed like one that returns an error from a commit: it is never written again.
    fn guarded<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> Result<T, Failed> {
        catch_unwind(AssertUnwindSafe(|| work(self)))
            .map_err(|panic| Failed(format!("the store panicked: {}. {STORE_BUG}", panic_message(&*panic))))
    }

    /// Runs an operation whose failure stops the store.
    fn fatal(&mut self, work: impl FnOnce(&mut St) -> Result<(), St::Error>) -> Result<(), Failed> {
        self.guarded(|writer| work(&mut writer.store))?.map_err(|error| Failed(chain(&error)))
    }

    /// Opens all waiting groups, persisting their new incarnations with one commit.
    fn open_all(&mut self) -> Result<(), Failed> {
        if self.opening.is_empty() {
            return Ok(());
        }
        let opening = mem::take(&mut self.opening);

        let mut failed = None;
        let mut recovered = match self.recover_together(&opening) {
            Ok(recovered) => recovered.into_iter(),
            Err(panicked) => {
                failed = Some(panicked);
                Vec::new().into_iter()
            }
        };

        for Opening { group, handle, answer } in opening {
            // After a panic the store is not called again, but every caller still gets an answer.
            if failed.is_some() {
                let _gone = answer.send(Err(StartError::StorePanicked));
                continue;
            }

            let recovered = recovered.next();
            let result = match self.guarded(|writer| writer.open(group, recovered)) {
                Ok(result) => result,
                Err(panicked) => {
                    failed = Some(panicked);
                    Err(StartError::StorePanicked)
                }
            };

            if let Ok(open) = &result {
                self.groups.insert(group, OpenGroup { incarnation: open.recovered.incarnation, handle });
            }
            // A caller that was cancelled queues a close after this job.
            let _gone = answer.send(result);
        }
        failed.map_or(Ok(()), Err)
    }

    /// Recovers several groups at once. Returns none of them if each has to be recovered separately.
    fn recover_together(&mut self, opening: &[Opening]) -> Result<Vec<Recovered>, Failed> {
        if opening.len() < 2 {
            return Ok(Vec::new());
        }

        let groups: Vec<GroupId> = opening.iter().map(|opening| opening.group).collect();
        let recovered = self.guarded(|writer| writer.store.recover_many(&groups))?;
        // If this fails, recovering each group separately gives it its own error.
        Ok(recovered.unwrap_or_default())
    }

    fn open(&mut self, group: GroupId, recovered: Option<Recovered>) -> Result<Open, StartError> {
        let failed = |error: St::Error| StartError::Store(Box::new(error));
        let recovered = match recovered {
            Some(recovered) => recovered,
            None => self.store.recover_for_repair(group).map_err(failed)?,
        };
        Ok(Open { recovered, commit_hint: self.store.commit_hint(group) })
    }

    /// Commits the waiting writes and opens the waiting groups.
    fn flush(&mut self) -> Result<(), Failed> {
        self.commit()?;
        self.open_all()
    }

    /// Syncs everything that has waited for a commit.
    fn settle(&mut self) -> Result<(), Failed> {
        self.is_update_due = true;
        self.commit()?;
        self.fatal(Store::settle)
    }

    /// Makes the batch and any update durable, and only then acknowledges the writes.
    fn commit(&mut self) -> Result<(), Failed> {
        let is_update_due = mem::take(&mut self.is_update_due);
        if self.batch.is_empty() && !is_update_due {
            return Ok(());
        }

        let started = Instant::now();
        let started_on_runtime_clock = tokio::time::Instant::now();
        self.persist_with_update()?;
        // There was only an update, or the store refused every write.
        if self.batch.is_empty() {
            return Ok(());
        }

        self.commit_time = started_on_runtime_clock.elapsed();
        let bytes = self.batch.iter().map(Write::bytes).sum();
        self.meter.committed(started.elapsed(), self.batch.len(), bytes);

        self.open_installed()?;
        self.acknowledge_batch();
        Ok(())
    }

    /// Makes the batch durable, in the same commit as the waiting update if that changes the metadata.
    fn persist_with_update(&mut self) -> Result<(), Failed> {
        let mut persisted = None;
        if let Some(update) = self.update.take() {
            update.run(&mut |metadata| {
                let result = self.persist(Some(metadata));
                let is_saved = result.is_ok();
                persisted = Some(result);
                is_saved
            });
        }

        match persisted {
            Some(result) => result,
            None => self.persist(None),
        }
    }

    /// Makes the batch durable, together with `metadata`.
    fn persist(&mut self, metadata: Option<&[u8]>) -> Result<(), Failed> {
        let commit = |writer: &mut Self| match metadata {
            Some(metadata) => writer.store.commit_with_metadata(&writer.batch, metadata),
            None if writer.batch.is_empty() => Ok(()),
            None => writer.store.commit(&writer.batch),
        };

        // Retry without a group that the store refused, so that one group cannot stop the rest.
        while let Err(error) = self.guarded(commit)? {
            let failed = Failed(chain(&error));
            let refused = St::refused(&error).ok_or(failed)?;
            self.stop_refused(refused, &error)?;
        }
        Ok(())
    }

    /// Handles a store that rejected one group's writes but remains usable. Stops only that group.
    fn stop_refused(&mut self, group: GroupId, why: &St::Error) -> Result<(), Failed> {
        let len_before = self.batch.len();
        self.batch.retain(|write| write.receipt().group() != group);
        if self.batch.len() == len_before {
            return Err(Failed(format!(
                "the store rejected a write that it was not given: {}. {STORE_BUG}",
                chain(why)
            )));
        }

        if let Some(open) = self.groups.remove(&group) {
            open.handle.fail(StopReason::Storage(chain(why).into()));
        }
        Ok(())
    }

    /// Opens the snapshots that this batch installed. A newer snapshot may replace one before a slow state
    /// machine gets to it, but an open snapshot stays readable.
    fn open_installed(&mut self) -> Result<(), Failed> {
        let installed = |write: &Write| match write.rebase.as_deref() {
            Some(Rebase::Install(snapshot)) => Some((write.receipt().group(), snapshot.last)),
            Some(Rebase::Compact(_)) | None => None,
        };
        let installed: Vec<_> = self.batch.iter().filter_map(installed).collect();

        for (group, last) in installed {
            let opened = self.guarded(|writer| writer.store.snapshots().open(group, last))?;
            // If it can't be opened, the error surfaces when the snapshot is read.
            let Ok(Some(reader)) = opened else { continue };
            if let Some(open) = self.groups.get(&group) {
                open.handle.installed(Box::new(reader));
            }
        }
        Ok(())
    }

    /// Empties the batch, which must be durable, and gives each group the merged receipt of its writes.
    fn acknowledge_batch(&mut self) {
        // Sort stably by group, so that each group is woken once and keeps its write order.
        self.batch.sort_by_key(|write| write.receipt().group());

        let mut receipts = self.batch.drain(..).map(Write::into_receipt);
        let Some(mut merged) = receipts.next() else { return };
        let mut writes = 1;
        for receipt in receipts {
            match merged.merge(receipt) {
                Ok(both) => {
                    merged = both;
                    writes += 1;
                }
                Err((earlier, later)) => {
                    deliver_receipt(&self.groups, earlier, writes);
                    merged = later;
                    writes = 1;
                }
            }
        }
        deliver_receipt(&self.groups, merged, writes);
    }

    /// Stops all groups and drops the batch's receipts, so that no write is acknowledged as durable.
    fn fail(&self, Failed(why): Failed) -> ControlFlow<()> {
        if self.groups.is_empty() {
            error!(%why, "the store failed while no group was open");
        }

        let why: Arc<str> = why.into();
        for open in self.groups.values() {
            open.handle.fail(StopReason::Storage(why.clone()));
        }
        ControlFlow::Break(())
    }
}

/// Passes a receipt that covers this many `writes` to its group.
fn deliver_receipt(groups: &BTreeMap<GroupId, OpenGroup>, receipt: Receipt, writes: usize) {
    // Receipts of an ended incarnation have no recipient.
    let Some(OpenGroup { incarnation, handle }) = groups.get(&receipt.group()) else { return };
    if *incarnation != receipt.incarnation() {
        return;
    }

    count(&handle.counters().commits, 1);
    count(&handle.counters().writes, writes);
    handle.input(Input::Persisted(receipt));
}

impl<St: Store> Worker<Job> for Writer<St> {
    fn work(&mut self, jobs: &mut VecDeque<Job>) -> ControlFlow<()> {
        match self.run_jobs(jobs) {
            Ok(()) => ControlFlow::Continue(()),
            Err(failed) => self.fail(failed),
        }
    }

    fn idle_after(&self) -> Option<Duration> {
        // On a slow disk, the next write would often have to wait for the idle sync.
        Some((self.commit_time * 4).clamp(MIN_IDLE_TIME, MAX_IDLE_TIME))
    }

    fn on_idle(&mut self) -> ControlFlow<()> {
        match self.settle() {
            Ok(()) => ControlFlow::Continue(()),
            Err(failed) => self.fail(failed),
        }
    }
}

#[cfg(test)]
mod tests;
