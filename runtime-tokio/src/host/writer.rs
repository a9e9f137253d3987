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
const QUIET: Duration = Duration::from_millis(50);

/// The upper limit of that time on a slow disk.
const LONGEST_QUIET: Duration = Duration::from_secs(5);

/// Owns the store. Writes that queue during one commit all go into the next, so a slower disk makes larger
/// commits.
pub(super) struct Writer<St> {
    store: St,
    /// The groups to notify of durable writes.
    handles: BTreeMap<GroupId, (Incarnation, Arc<dyn GroupHandle>)>,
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

/// The store has failed, and is never written again.
struct Failed(String);

impl<St: Store> Writer<St> {
    pub(super) fn new(store: St, alive: Alive, meter: Arc<StoreMeter>) -> Self {
        let (batch, opening) = (Vec::new(), Vec::new());
        Self {
            store,
            handles: BTreeMap::new(),
            batch,
            opening,
            update: None,
            is_update_due: false,
            commit_time: Duration::ZERO,
            meter,
            _alive: alive,
        }
    }

    fn job(&mut self, job: Job) -> Result<(), Failed> {
        let job = match job {
            Job::Hint(group, hint) => {
                return self.guarded(|writer| writer.store.set_commit_hint(group, hint));
            }
            Job::Write(write, hint) => {
                self.open_all()?;
                if let Some(hint) = hint {
                    self.job(Job::Hint(write.receipt().group(), hint))?;
                }
                self.batch.push(write);
                return Ok(());
            }
            Job::Open(opening) => {
                self.commit()?;
                self.opening.push(opening);
                return Ok(());
            }
            Job::Metadata(update, urgency) => {
                match &mut self.update {
                    Some(earlier) => earlier.append(update),
                    None => self.update = Some(update),
                }
                self.is_update_due |= urgency == Urgency::Now;
                return Ok(());
            }
            job => job,
        };
        // Commit the earlier writes first.
        self.flush()?;
        match job {
            Job::Write(..) | Job::Hint(..) | Job::Open(_) | Job::Metadata(..) => {}
            Job::Settle => self.settle()?,
            Job::Close { group } => {
                // The host may end before the store is idle, which would lose the last commit hints.
                if self.handles.remove(&group).is_some() && self.handles.is_empty() {
                    self.settle()?;
                }
            }
            Job::Create { group, membership, answer } => {
                let result = self.guarded(|writer| writer.store.create(group, &membership))?;
                let _gone = answer.send(result.map_err(GroupError::store));
            }
            Job::Remove { group, answer } => {
                let result = self.guarded(|writer| writer.store.remove(group))?;
                let _gone = answer.send(result.map_err(GroupError::store));
            }
            Job::Groups { answer } => {
                let result = self.guarded(|writer| writer.store.groups())?;
                let _gone = answer.send(result.map_err(GroupError::store));
            }
            Job::Reclaim { answer } => {
                let result = self.guarded(|writer| writer.store.reclaim())?;
                let _gone = answer.send(result.map_err(GroupError::store));
            }
        }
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
        let opening = mem::take(&mut self.opening);
        let groups: Vec<GroupId> = opening.iter().map(|opening| opening.group).collect();
        // If opening them together fails, open each separately so that it gets its own error.
        let together = match groups.len() {
            0 | 1 => Ok(None),
            _ => self.guarded(|writer| writer.store.recover_many(&groups)).map(Result::ok),
        };
        let (mut recovered, mut failed) = match together {
            Ok(together) => (together.map(Vec::into_iter), None),
            Err(failed) => (None, Some(failed)),
        };
        for Opening { group, handle, answer } in opening {
            if failed.is_none() {
                let known = recovered.as_mut().and_then(Iterator::next);
                match self.guarded(|writer| writer.open(group, known)) {
                    Ok(result) => {
                        if let Ok(open) = &result {
                            self.handles.insert(group, (open.recovered.incarnation, handle));
                        }
                        // A caller that was cancelled queues a close after this job.
                        let _gone = answer.send(result);
                        continue;
                    }
                    Err(panicked) => failed = Some(panicked),
                }
            }
            let _gone = answer.send(Err(StartError::StorePanicked));
        }
        failed.map_or(Ok(()), Err)
    }

    fn open(&mut self, group: GroupId, recovered: Option<Recovered>) -> Result<Open, StartError> {
        let failed = |error: St::Error| StartError::Store(Box::new(error));
        let recovered = match recovered {
            Some(recovered) => recovered,
            None => self.store.recover_for_repair(group).map_err(failed)?,
        };
        Ok(Open { recovered, commit_hint: self.store.commit_hint(group) })
    }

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

    /// Makes the batch durable, together with `metadata`.
    fn store(&mut self, metadata: Option<&[u8]>) -> Result<(), Failed> {
        let commit = |writer: &mut Self| match metadata {
            Some(metadata) => writer.store.commit_with_metadata(&writer.batch, metadata),
            None if writer.batch.is_empty() => Ok(()),
            None => writer.store.commit(&writer.batch),
        };
        while let Err(error) = self.guarded(commit)? {
            let failed = Failed(chain(&error));
            let refused = St::refused(&error).ok_or(failed)?;
            self.leave_out(refused, &error)?;
        }
        Ok(())
    }

    fn commit(&mut self) -> Result<(), Failed> {
        let is_update_due = mem::take(&mut self.is_update_due);
        if self.batch.is_empty() && !is_update_due {
            return Ok(());
        }

        let begun = Instant::now();
        let virtually_begun = tokio::time::Instant::now();
        let mut stored = None;
        if let Some(update) = self.update.take() {
            update.run(&mut |metadata| stored.insert(self.store(Some(metadata))).is_ok());
        }
        stored.unwrap_or_else(|| self.store(None))?;
        if self.batch.is_empty() {
            return Ok(());
        }

        self.commit_time = virtually_begun.elapsed();
        let bytes = self.batch.iter().map(Write::bytes).sum();
        self.meter.committed(begun.elapsed(), self.batch.len(), bytes);
        self.open_installed()?;
        // Sort stably by group, so that each group is woken once and keeps its write order.
        self.batch.sort_by_key(|write| write.receipt().group());
        let mut merged: Option<(usize, Receipt)> = None;
        for receipt in self.batch.drain(..).map(Write::into_receipt) {
            merged = Some(match merged.take() {
                None => (1, receipt),
                Some((writes, before)) => match before.merge(receipt) {
                    Ok(both) => (writes + 1, both),
                    Err((before, receipt)) => {
                        hand_in(&self.handles, writes, before);
                        (1, receipt)
                    }
                },
            });
        }
        if let Some((writes, receipt)) = merged {
            hand_in(&self.handles, writes, receipt);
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
            // If this fails, the error surfaces when the snapshot is read.
            let opened = self.guarded(|writer| writer.store.snapshots().open(group, last))?;
            if let (Ok(Some(reader)), Some((_, handle))) = (opened, self.handles.get(&group)) {
                handle.installed(Box::new(reader));
            }
        }
        Ok(())
    }

    /// Handles a store that rejected one group's writes but remains usable. Stops only that group.
    fn leave_out(&mut self, group: GroupId, why: &St::Error) -> Result<(), Failed> {
        let before = self.batch.len();
        self.batch.retain(|write| write.receipt().group() != group);
        if self.batch.len() == before {
            return Err(Failed(format!(
                "the store rejected a write that it was not given: {}. {STORE_BUG}",
                chain(why)
            )));
        }
        if let Some((_, handle)) = self.handles.remove(&group) {
            handle.fail(StopReason::Storage(chain(why).into()));
        }
        Ok(())
    }

    /// Stops all groups and drops the batch's receipts, so that no write is acknowledged as durable.
    fn fail(&self, Failed(why): Failed) -> ControlFlow<()> {
        if self.handles.is_empty() {
            error!(%why, "the store failed while no group was open");
        }
        let why: Arc<str> = why.into();
        for (_, handle) in self.handles.values() {
            handle.fail(StopReason::Storage(why.clone()));
        }
        ControlFlow::Break(())
    }
}

fn hand_in(
    handles: &BTreeMap<GroupId, (Incarnation, Arc<dyn GroupHandle>)>,
    writes: usize,
    receipt: Receipt,
) {
    // Lookup only. Receipts of an ended incarnation have no recipient.
    let handle = handles.get(&receipt.group()).filter(|(current, _)| *current == receipt.incarnation());
    if let Some((_, handle)) = handle {
        count(&handle.counters().commits, 1);
        count(&handle.counters().writes, writes);
        handle.input(Input::Persisted(receipt));
    }
}

impl<St: Store> Worker<Job> for Writer<St> {
    fn work(&mut self, jobs: &mut VecDeque<Job>) -> ControlFlow<()> {
        let done = jobs.drain(..).try_for_each(|job| self.job(job)).and_then(|()| self.flush());
        match done {
            Ok(()) => ControlFlow::Continue(()),
            Err(failed) => self.fail(failed),
        }
    }

    fn idle_after(&self) -> Option<Duration> {
        // On a slow disk, the next write would often have to wait for the idle sync.
        Some((self.commit_time * 4).clamp(QUIET, LONGEST_QUIET))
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
