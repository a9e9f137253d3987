//! The apply worker. It owns the state machine, applies committed entries, answers proposers and runs reads.
//!
//! It runs on a blocking thread, because the state machine is user code: on a tokio worker, a slow call would
//! delay heartbeats. Work that is marked as brief runs inline on the driver task if the queue is empty, since
//! waking a thread would take longer than the work.

mod rewind;

use std::{
    any::Any,
    collections::VecDeque,
    iter::Peekable,
    ops::ControlFlow,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
    vec,
};

use quorate_core::{
    Entry, EntryKind, Few, Index, Instant, LogId, Membership, Recovered, Run, Snapshot, Source, StateError,
    StateMachine,
    driver::internal::{apply_entry, resume_point},
};
use tokio::sync::oneshot;

use self::rewind::Rewound;
use super::{checkpoints::Checkpointer, restore_check};
use crate::{
    divergence::DivergenceDetector,
    exec::{serial::Worker, thread::Abandonable},
    request::{
        Shared,
        pending::{PendingRead, Responder},
    },
    snapshot::{AnyReader, AnySnapshots, AnySource, FreezeResponder, Rewind, RewindResponder, SnapshotEvent},
    telemetry::metrics::{SnapshotKind, SnapshotMeter},
    types::{
        error::{StartError, StopReason, chain, panic_message},
        machine::AnyMachine,
        status::count,
    },
};

/// A job for the state machine. Jobs run in order. The core's `max_applying_bytes` and the limit on pending
/// reads bound the queue.
pub(crate) enum Job {
    /// Ask the state machine what it has applied durably. This is the first job.
    Applied(oneshot::Sender<Result<LogId, StateError>>),
    /// Restore the state machine if needed. This is the second job.
    Start(Box<Start>),
    /// [Show](StateMachine::look_ahead) entries that may be applied later.
    LookAhead(Few<Run>),
    /// Apply entries.
    Apply {
        /// Committed entries.
        entries: Few<Run>,
        /// The proposers, in index order.
        waiting: Vec<(Index, Responder)>,
        /// When the driver queued the job.
        submitted: Instant,
    },
    /// Replace the state with a snapshot from the leader.
    Restore {
        snapshot: Box<Snapshot>,
        /// The snapshot, opened in advance because a newer one may replace it in the store before this job
        /// runs.
        opened: Option<Box<dyn AnyReader>>,
        /// The store to open it from otherwise.
        store: Arc<dyn AnySnapshots>,
    },
    /// Take a step of replacing the state. Other jobs wait from the first step to the last.
    Rewind(Rewind, RewindResponder),
    /// Begin a checkpoint, and freeze the state there for these callers.
    Checkpoint(Vec<FreezeResponder>),
    /// Run a read, after all earlier jobs.
    Read(Box<dyn PendingRead>),
    /// Run one step of deferred cleanup. The driver queues it, so it runs behind the work that has arrived
    /// since.
    Cleanup,
}

/// What the state machine starts from, and the channel for the position that it reaches.
pub(crate) struct Start {
    pub(crate) recovered: Recovered,
    /// The bytes of the snapshot that `recovered` names.
    pub(crate) snapshot: Option<Box<dyn AnyReader>>,
    pub(crate) answer: oneshot::Sender<Result<Started, StartError>>,
}

/// The outcome of a successful [`Start`].
pub(crate) struct Started {
    pub(crate) at: Snapshot,
    /// Why the state machine cannot restore its own snapshots, if it cannot.
    pub(crate) cannot_restore: Option<String>,
}

/// The proposers that are still unanswered, in index order.
type Waiting = Peekable<vec::IntoIter<(Index, Responder)>>;

/// Owns the state machine.
pub(crate) struct Applier {
    machine: AnyMachine,
    /// The last applied entry, and the membership at that entry.
    at: Snapshot,
    shared: Arc<Shared>,
    /// Set by the driver to abandon the queued jobs.
    quit: Arc<AtomicBool>,
    /// Completed jobs that have not been reported to the driver.
    unreported: u32,
    /// The state has changed since the last flush.
    unflushed: bool,
    /// A [`Job::Cleanup`] has been requested and has not run yet.
    cleanup_queued: bool,
    /// `None` for a state machine that takes no checkpoints.
    checkpointer: Option<Checkpointer>,
    /// Present while the state is being replaced.
    rewound: Option<Rewound>,
    alive: Abandonable,
}

/// While the queue is not empty, progress is reported after this many jobs.
const REPORT_EVERY: u32 = 64;

impl Worker<Job> for Applier {
    fn work(&mut self, jobs: &mut VecDeque<Job>) -> ControlFlow<()> {
        // Calls with a waiting caller catch their own panics. This catches the rest: cleanup, the store's
        // snapshots, and the destructors of reads and their results.
        match catch_unwind(AssertUnwindSafe(|| self.run_jobs(jobs))) {
            Ok(flow) => flow,
            Err(panic) => self.fail_after_panic(&*panic),
        }
    }

    fn can_run_inline(&self, job: &Job) -> bool {
        match job {
            Job::Apply { entries, .. } => self.can_apply_inline(entries),
            Job::Read(read) => read.is_inline(),
            Job::Applied(_)
            | Job::Start(_)
            | Job::LookAhead(_)
            | Job::Restore { .. }
            | Job::Rewind(..)
            | Job::Checkpoint(_)
            | Job::Cleanup => false,
        }
    }
}

impl Applier {
    pub(crate) const fn new(
        machine: AnyMachine,
        at: Snapshot,
        shared: Arc<Shared>,
        quit: Arc<AtomicBool>,
        alive: Abandonable,
    ) -> Self {
        Self {
            machine,
            at,
            shared,
            quit,
            unreported: 0,
            unflushed: false,
            cleanup_queued: false,
            checkpointer: None,
            rewound: None,
            alive,
        }
    }

    /// Returns whether all entries are brief enough to run on the driver task (decision 25).
    fn can_apply_inline(&self, runs: &Few<Run>) -> bool {
        let detector = self.shared.detector.get();
        let is_brief = |entry: &Entry| {
            // Hashing the state may be slow.
            let is_hash_due = detector.is_some_and(|detector| detector.is_due(entry.id.index));
            match entry.kind {
                EntryKind::Noop => !is_hash_due,
                EntryKind::Command => !is_hash_due && self.machine.is_brief(entry),
                EntryKind::Membership => false,
            }
        };

        runs.iter().flat_map(Run::entries).all(|entry| is_brief(&entry))
    }

    fn run_jobs(&mut self, jobs: &mut VecDeque<Job>) -> ControlFlow<()> {
        // Pop one at a time. After a panic the remaining jobs are dropped only once the stop reason is set,
        // so their callers see it.
        while let Some(next) = jobs.front() {
            // A rewound state is behind the position that all other jobs expect.
            if let Some(rewound) = &mut self.rewound
                && !matches!(next, Job::Rewind(..))
            {
                rewound.deferred.extend(jobs.pop_front());
                continue;
            }

            // A state machine may buffer its changes until it is flushed.
            if !matches!(next, Job::Apply { .. }) {
                self.flush()?;
            }

            let Some(job) = jobs.pop_front() else { break };
            match job {
                Job::Applied(answer) => self.query_applied(answer),
                Job::Start(start) => self.start(*start)?,
                Job::LookAhead(entries) => self.machine.look_ahead(entries.as_slice()),
                Job::Read(read) => read.run(&self.machine, &self.at),
                Job::Apply { entries, waiting, submitted } => self.apply(&entries, waiting, submitted)?,
                Job::Restore { snapshot, opened, store } => self.restore(*snapshot, opened, &*store)?,
                Job::Rewind(step, answer) => self.rewind(step, answer, jobs)?,
                Job::Checkpoint(freezes) => self.checkpoint(freezes)?,
                Job::Cleanup => {
                    self.cleanup_queued = false;

                    // A command or a restore may have done the cleanup already.
                    if !self.machine.is_tidy() {
                        self.machine.tidy();
                    }
                }
            }
        }

        // One report covers all jobs. It only frees capacity, so it is not urgent.
        self.report()?;

        if !self.cleanup_queued && !self.machine.is_tidy() {
            self.cleanup_queued = true;
            self.shared.inbox.request_cleanup();
        }
        ControlFlow::Continue(())
    }

    /// Asks the state machine whether it takes checkpoints, and what it has applied durably.
    fn query_applied(&mut self, answer: oneshot::Sender<Result<LogId, StateError>>) {
        let applied = catch_unwind(AssertUnwindSafe(|| {
            let takes_checkpoints = self.machine.checkpoint_data().is_some();
            self.shared.checkpoints.store(takes_checkpoints, Relaxed);
            self.machine.applied()
        }));
        if let Ok(applied) = &applied {
            self.at.last = *applied;
        }

        let _gone = answer.send(applied.map_err(|panic| panicked(&*panic)));
    }

    /// Runs [`Job::Start`]. The worker ends if the start fails, or if nobody waits for it any more.
    fn start(&mut self, Start { recovered, snapshot, answer }: Start) -> ControlFlow<()> {
        let started = self.start_from(&recovered, snapshot);
        let has_started = started.is_ok();
        if let Ok(Started { at, .. }) = &started {
            self.at = at.clone();
            self.shared.recent.restored(at.last);
        }

        let is_awaited = answer.send(started).is_ok();
        if has_started && is_awaited { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }

    /// Brings the state machine to a position from which the log continues, and returns that position.
    fn start_from(
        &mut self,
        recovered: &Recovered,
        snapshot: Option<Box<dyn AnyReader>>,
    ) -> Result<Started, StartError> {
        let at = recovered.snapshot.as_ref().map_or(recovered.base, |snapshot| snapshot.last);
        let failed = |source: StateError| StartError::Restore { at, source };

        // A state machine with its own storage resumes where it was, if the log continues from there.
        // `Job::Applied` has set this position.
        let applied = self.at.last;
        let resumed =
            resume_point(recovered, applied).map_err(|last| StartError::Foreign { applied, last })?;
        if let Some(at) = resumed {
            return Ok(Started { at, cannot_restore: None });
        }

        let base = Snapshot { last: recovered.base, membership: recovered.base_membership.clone() };
        if self.shared.takes_checkpoints() {
            if snapshot.as_ref().is_some_and(|reader| reader.info().is_marker()) {
                // The log is complete, or else the repair would have replaced the marker.
                return Ok(Started { at: base, cannot_restore: None });
            }
        } else if recovered.base.index == Index(0) {
            // Find out whether `restore` works before a snapshot replaces any of the log.
            let cannot_restore = restore_check::run(&mut self.machine).map_err(failed)?;
            if cannot_restore.is_some() {
                // The log is complete, so no snapshot is needed.
                return Ok(Started { at: base, cannot_restore });
            }
        }

        if let Some(reader) = snapshot {
            let source = Box::new(AnySource::new(reader));
            let meter = self.shared.meter.snapshot(SnapshotKind::Restored, None);
            self.restore_from(Metered { source, meter }).map_err(failed)?;
        }

        // Without a snapshot, the log is complete from its base.
        Ok(Started { at: recovered.snapshot.clone().unwrap_or(base), cannot_restore: None })
    }

    /// Runs [`Job::Apply`].
    fn apply(
        &mut self,
        entries: &Few<Run>,
        waiting: Vec<(Index, Responder)>,
        submitted: Instant,
    ) -> ControlFlow<()> {
        let newest_arrival = waiting.iter().filter_map(|(_, answer)| answer.arrival).max();

        // After a failure, these are dropped only once the stop reason is set, so their callers see it.
        let mut waiting = waiting.into_iter().peekable();

        let Self { machine, at, quit, shared, checkpointer, alive, .. } = self;
        let detector = shared.detector.get();
        let mut checkpointer = shared.takes_checkpoints().then(|| checkpointer.get_or_insert_default());
        let before_entry = |machine: &mut AnyMachine, at| match &mut checkpointer {
            Some(checkpointer) => checkpointer.begin_if_overdue(machine, at, shared, alive),
            None => Ok(()),
        };

        // After a panic, the state machine is never used again.
        let run = || apply(machine, entries, &mut waiting, quit, at, detector, before_entry);
        let applied = match catch_unwind(AssertUnwindSafe(run)) {
            Ok(Ok(Some(applied))) => applied,
            // The driver has set `quit`.
            Ok(Ok(None)) => return ControlFlow::Break(()),
            Ok(Err(error)) => return self.fail(&error),
            Err(panic) => return self.fail_after_panic(&*panic),
        };

        if let Some(arrival) = newest_arrival {
            self.shared.admission.answered(arrival);
        }
        let latency = Duration::from_micros(self.shared.host.clock.now().since(submitted));
        self.shared.recent.push(entries);
        self.shared.meter.applied(latency, applied);
        count(&self.shared.counters.applied, applied);

        self.unflushed = true;
        self.unreported += 1;
        if self.unreported == REPORT_EVERY { self.report() } else { ControlFlow::Continue(()) }
    }

    /// Runs [`Job::Checkpoint`].
    fn checkpoint(&mut self, freezes: Vec<FreezeResponder>) -> ControlFlow<()> {
        let Some(alive) = self.alive.get() else { return ControlFlow::Break(()) };
        if self.quit.load(Relaxed) {
            return ControlFlow::Break(());
        }

        let checkpointer = self.checkpointer.get_or_insert_default();
        if let Err(error) = checkpointer.begin(&mut self.machine, self.at.last, &self.shared, alive) {
            return self.fail(&error);
        }

        // The state is frozen right after a checkpoint begins, so that a database can read it in a second
        // transaction (decision 46).
        for answer in freezes {
            let frozen = Shared::freeze_now(&self.machine, &self.at);
            let _gone = answer.send(frozen);
        }
        ControlFlow::Continue(())
    }

    /// Replaces the state with a snapshot from the leader.
    fn restore(
        &mut self,
        snapshot: Snapshot,
        opened: Option<Box<dyn AnyReader>>,
        store: &dyn AnySnapshots,
    ) -> ControlFlow<()> {
        if self.quit.load(Relaxed) {
            return ControlFlow::Break(());
        }

        if let Some(checkpointer) = &self.checkpointer {
            checkpointer.cancel();
        }

        let at = snapshot.last;
        let bytes = match self.open_and_restore(at, opened, store) {
            Ok(bytes) => bytes,
            Err(error) => {
                // The state may be partly restored, so it is never used again.
                let message = chain(&*error).into();
                self.shared.inbox.stop(StopReason::Restore { at, message });
                return ControlFlow::Break(());
            }
        };

        self.at = snapshot;
        self.shared.recent.restored(at);
        if let Some(detector) = self.shared.detector.get() {
            detector.restored(at.index, self.at.membership.members());
        }

        self.unflushed = true;
        self.unreported += 1;
        self.shared.inbox.snapshot_event(SnapshotEvent::Restored { at: at.index, bytes });
        self.report()
    }

    /// Restores the snapshot at `at`, which is opened from `store` unless it is `opened`. Returns its size.
    fn open_and_restore(
        &mut self,
        at: LogId,
        opened: Option<Box<dyn AnyReader>>,
        store: &dyn AnySnapshots,
    ) -> Result<u64, StateError> {
        let reader = match opened {
            Some(reader) => reader,
            None => store.open(self.shared.group, at)?.ok_or("the snapshot is missing from the store")?,
        };

        let bytes = reader.info().bytes;
        let meter = self.shared.meter.snapshot(SnapshotKind::Restored, Some(bytes));
        let source = Box::new(AnySource::new(reader));
        self.restore_from(Metered { source, meter })?;
        Ok(bytes)
    }

    /// Restores the state machine on a low-priority thread.
    fn restore_from(&mut self, mut snapshot: Metered) -> Result<(), StateError> {
        let Self { machine, shared, .. } = self;
        let name = format!("quorate-{}-restore", shared.id());
        shared.host.scheduler.runner.at_low_priority(&name, || {
            let restore = AssertUnwindSafe(|| machine.restore(&mut snapshot));
            catch_unwind(restore).unwrap_or_else(|panic| Err(panicked(&*panic)))
        })?;

        snapshot.meter.done();
        Ok(())
    }

    /// Flushes the state machine and reports its applied index to the driver.
    fn report(&mut self) -> ControlFlow<()> {
        if self.unreported == 0 {
            return ControlFlow::Continue(());
        }

        self.unreported = 0;
        self.flush()?;
        self.shared.inbox.applied(self.at.last.index);
        ControlFlow::Continue(())
    }

    /// Flushes the state machine if its state has changed.
    fn flush(&mut self) -> ControlFlow<()> {
        if !self.unflushed {
            return ControlFlow::Continue(());
        }
        self.unflushed = false;

        let machine = &mut self.machine;
        let flushed =
            catch_unwind(AssertUnwindSafe(|| machine.flush())).unwrap_or_else(|panic| Err(panicked(&*panic)));
        match flushed {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => self.fail(&error),
        }
    }

    /// Stops the node because the state machine reported an error.
    fn fail(&self, error: &StateError) -> ControlFlow<()> {
        let message = chain(&**error).into();
        self.shared.inbox.stop(StopReason::StateMachine { at: self.at.last, message });
        ControlFlow::Break(())
    }

    /// Stops the node because user code panicked.
    fn fail_after_panic(&self, panic: &(dyn Any + Send)) -> ControlFlow<()> {
        let message = panic_message(panic).into();
        self.shared.inbox.stop(StopReason::Panicked { at: self.at.last, message });
        ControlFlow::Break(())
    }
}

/// Counts the bytes that are read from a snapshot.
struct Metered {
    source: Box<dyn Source + Send>,
    meter: SnapshotMeter,
}

impl Source for Metered {
    fn read(&mut self, out: &mut [u8]) -> Result<usize, StateError> {
        let read = self.source.read(out)?;
        self.meter.add(read);
        Ok(read)
    }
}

pub(super) fn panicked(panic: &(dyn Any + Send)) -> StateError {
    format!("the state machine panicked: {}", panic_message(panic)).into()
}

/// Applies `runs` and answers their proposers. Returns the number of entries, or `None` if `quit` was set.
///
/// `before_entry` is called before each entry, with the id of the last applied one.
///
/// # Errors
/// If the state machine could not apply an entry. Its proposer is left in `waiting`.
fn apply(
    machine: &mut AnyMachine,
    runs: &Few<Run>,
    waiting: &mut Waiting,
    quit: &AtomicBool,
    at: &mut Snapshot,
    detector: Option<&Arc<DivergenceDetector>>,
    mut before_entry: impl FnMut(&mut AnyMachine, LogId) -> Result<(), StateError>,
) -> Result<Option<usize>, StateError> {
    machine.look_ahead(runs.as_slice());

    let mut applied = 0;
    for entry in runs.iter().flat_map(Run::entries) {
        if quit.load(Relaxed) {
            return Ok(None);
        }
        before_entry(machine, at.last)?;

        at.last = entry.id;
        applied += 1;

        let mut apply_one = |has_waiter| apply_entry(machine, &entry, &mut at.membership, has_waiter);
        let reply = match waiting.peek() {
            Some((index, answer)) if *index == entry.id.index => answer.stages.within(|| apply_one(true)),
            Some(_) | None => apply_one(false),
        }?;

        if let Some(reply) = reply
            && let Some((_, answer)) = waiting.next_if(|(index, _)| *index == entry.id.index)
        {
            answer.send(Ok((entry.id.index, reply)));
        }

        if let Some(detector) = detector {
            update_detector(machine, &entry, &at.membership, detector)?;
        }
    }

    Ok(Some(applied))
}

/// Tells the divergence detector of new members, and passes it the state hash if one is due at this index.
fn update_detector(
    machine: &mut AnyMachine,
    applied: &Entry,
    membership: &Membership,
    detector: &Arc<DivergenceDetector>,
) -> Result<(), StateError> {
    if applied.kind == EntryKind::Membership {
        detector.members(membership.members());
    }

    if machine.is_hash_due(applied, detector.is_due(applied.id.index)) {
        machine.flush()?;
        detector.hash(machine, applied.id.index);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use quorate_core::{NodeId, Term};

    use crate::{telemetry::trace::Stages, types::reply::AnyReply};

    /// Records every call.
    #[derive(Default)]
    struct Log(Vec<String>);

    impl StateMachine for Log {
        type Command = Bytes;
        type Reply = Bytes;

        fn apply(&mut self, entry: &Entry) -> Bytes {
            self.0.push(format!("{:?} at {}", entry.payload, entry.id));
            Bytes::from(self.0.len().to_string())
        }

        fn apply_unheard(&mut self, entry: &Entry) {
            self.0.push(format!("{:?} for nobody", entry.payload));
        }

        fn membership(&mut self, id: LogId, membership: &Membership) {
            self.0.push(format!("{:?} at {id}", membership.voters()));
        }
    }

    fn start() -> Snapshot {
        Snapshot { last: LogId::ZERO, membership: Membership::of_voters([NodeId(1)]) }
    }

    fn runs() -> Few<Run> {
        let membership = Membership::of_voters([NodeId(1), NodeId(2)]);
        [
            Run::noop(Term(1), Index(1)),
            Run::commands(Term(1), Index(2), &["a", "b", "c"]).unwrap(),
            Run::membership(Term(2), Index(5), &membership),
            Run::commands(Term(2), Index(6), &["d"]).unwrap(),
        ]
        .into_iter()
        .collect()
    }

    #[test]
    fn applies_all_entry_kinds_in_order_and_answers_waiters() {
        let mut log = AnyMachine::new(Log::default());
        let (waiting, mut answers): (Vec<_>, Vec<_>) = [3, 4, 6]
            .map(|index| {
                let (answer, outcome) = oneshot::channel();
                ((Index(index), Responder::new(answer, Stages::none())), outcome)
            })
            .into_iter()
            .unzip();
        let gone = answers.remove(1);
        drop(gone);
        let mut at = start();
        let mut waiting = waiting.into_iter().peekable();
        let applied =
            apply(&mut log, &runs(), &mut waiting, &AtomicBool::new(false), &mut at, None, |_, _| Ok(()));
        let (last, membership) =
            (LogId::new(Term(2), Index(6)), Membership::of_voters([NodeId(1), NodeId(2)]));
        assert_eq!((applied.unwrap(), at), (Some(6), Snapshot { last, membership }));
        assert_eq!(
            log.downcast_ref::<Log>().0,
            ["b\"a\" for nobody", "b\"b\" at 3@T1", "b\"c\" at 4@T1", "[n1, n2] at 5@T2", "b\"d\" at 6@T2"]
        );
        let typed = |(index, reply): (Index, AnyReply)| (index, reply.downcast::<Bytes>());
        let replies: Vec<_> = answers
            .into_iter()
            .map(|mut answer| answer.try_recv().map(|outcome| outcome.map(typed)))
            .collect();
        assert_eq!(replies, [Ok(Ok((Index(3), Bytes::from("2")))), Ok(Ok((Index(6), Bytes::from("5"))))]);
    }

    #[test]
    fn quit_flag_stops_before_the_next_entry() {
        let mut log = AnyMachine::new(Log::default());
        let mut at = start();
        let mut nobody = Vec::new().into_iter().peekable();
        assert_eq!(
            apply(&mut log, &runs(), &mut nobody, &AtomicBool::new(true), &mut at, None, |_, _| Ok(()))
                .unwrap(),
            None
        );
        assert_eq!((log.downcast_ref::<Log>().0.clone(), at), (Vec::new(), start()));
    }
}
