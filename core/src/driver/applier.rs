//! [`Applier`]: runs a [`Driver`](super::Driver)'s jobs on a [`StateMachine`].

use alloc::{boxed::Box, format, string::String, vec::Vec};

use super::{
    Error, Input,
    error::chain,
    io::JobResult,
    machine::{RestoreCheck, apply_entry, check_restore, resume_point, serialize},
    snapshot_job::{FrozenState, Reader},
};
use crate::{Apply, GroupId, Index, Recovered, Run, Snapshot, Snapshots, StateError, StateMachine, Token};

/// The error for a `restore` that ignores its snapshot. The state machine would continue with the wrong state.
const UNREAD: &str = "`restore` returns without reading the snapshot";

/// Work for the state machine: committed entries, a snapshot to take or restore, or cleanup.
#[derive(Debug)]
#[must_use = "the node applies nothing more until this job has run"]
pub struct ApplyJob(#[doc(hidden)] pub MachineWork);

/// The contents of an [`ApplyJob`].
#[derive(Debug)]
pub enum MachineWork {
    /// Apply committed entries.
    Apply(Apply),
    /// Replace the state with a leader's snapshot, which the store should have opened.
    Restore(Box<Snapshot>, Option<Reader>),
    /// Freeze the state for a snapshot.
    Freeze,
    /// Run one step of deferred cleanup.
    Tidy,
}

/// The state machine's answer to [`MachineWork::Freeze`].
#[derive(Debug)]
pub(super) enum MachineResult {
    Frozen(FrozenState),
    /// The state machine cannot freeze its state just now.
    Postponed,
    /// It takes no snapshots.
    Unsupported,
}

/// Owns a state machine, and makes every call that [`StateMachine`] requires of a driver.
///
/// [`Driver::open`](super::Driver::open) creates it. Keep it on the event loop's thread if all commands are fast, and
/// otherwise move it to a thread of its own.
#[derive(Debug)]
pub struct Applier<M> {
    machine: M,
    /// The last entry that the state includes, and the membership at that entry.
    at: Snapshot,
    run: u64,
    /// Why a job has failed. The state may then be incomplete, so it is neither changed nor read any more.
    failure: Option<String>,
}

impl<M: StateMachine> Applier<M> {
    /// Brings a new state machine to a position from which the log continues.
    pub(super) fn start(
        mut machine: M,
        run: u64,
        recovered: &Recovered,
        snapshot: Option<Reader>,
    ) -> Result<Self, StateError> {
        let applied = machine.applied();
        let resumed = resume_point(recovered, applied).map_err(|last| {
            format!(
                "it has applied up to {applied}, which is not in the log (that ends at {last}). Check that both belong \
                 to this node; if the log was lost, keep the data and replace the node under a new id"
            )
        })?;

        let at = match resumed {
            Some(at) => at,
            None => restore_local(&mut machine, recovered, snapshot)?,
        };
        Ok(Self { machine, at, run, failure: None })
    }

    /// Does the work, and passes `reply` the result of each command that was proposed on this node. Pass the returned
    /// input to [`Driver::step`](super::Driver::step), also if the state machine has failed.
    pub fn run(&mut self, job: ApplyJob, reply: impl FnMut(Token, M::Reply)) -> Input {
        let result = match self.perform(job.0, reply) {
            Ok(result) => result,
            Err(error) => {
                self.failure = Some(chain(&*error));
                JobResult::Failed(Box::new(Error::StateMachine(error)))
            }
        };
        result.into_input(self.run)
    }

    /// Returns the state machine, for reads.
    ///
    /// # Errors
    /// If a job has failed, which may have left the state incomplete. The driver stops with the same error.
    pub fn machine(&self) -> Result<&M, Error> {
        match &self.failure {
            None => Ok(&self.machine),
            Some(why) => Err(Error::StateMachine(why.as_str().into())),
        }
    }

    /// Returns the last entry that the state includes.
    pub const fn applied(&self) -> Index {
        self.at.last.index
    }

    fn perform(
        &mut self,
        work: MachineWork,
        reply: impl FnMut(Token, M::Reply),
    ) -> Result<JobResult, StateError> {
        if let Some(why) = &self.failure {
            return Err(why.as_str().into());
        }

        match work {
            MachineWork::Apply(apply) => self.apply(&apply, reply)?,
            MachineWork::Restore(snapshot, reader) => {
                restore(&mut self.machine, &snapshot, reader)?;
                self.at = *snapshot;
            }
            MachineWork::Freeze => {
                let result = self.freeze()?;
                return Ok(JobResult::Machine(Box::new(result)));
            }
            MachineWork::Tidy => {
                if !self.machine.is_tidy() {
                    self.machine.tidy();
                }
            }
        }

        Ok(JobResult::Applied { up_to: self.applied(), is_tidy: self.machine.is_tidy() })
    }

    fn apply(&mut self, apply: &Apply, mut reply: impl FnMut(Token, M::Reply)) -> Result<(), StateError> {
        let next = self.applied().next();
        if let Some(first) = apply.entries.first().map(Run::first)
            && first != next
        {
            let why = format!(
                "it was given entry {first} instead of {next}; run each `ApplyJob` once, and in order"
            );
            return Err(why.into());
        }

        // The index and token of each command that was proposed on this node, in log order.
        let indexes = |first: Index| (first.0..).map(Index);
        let mut proposed =
            apply.done.iter().flat_map(|done| indexes(done.first).zip(done.tokens.iter())).peekable();

        for entry in apply.entries.iter().flat_map(Run::entries) {
            let token = proposed.next_if(|(index, _)| *index == entry.id.index).map(|(_, token)| token);
            let result = apply_entry(&mut self.machine, &entry, &mut self.at.membership, token.is_some())
                .map_err(|error| format!("cannot apply entry {}: {}", entry.id, chain(&*error)))?;
            self.at.last = entry.id;

            if let Some((token, result)) = token.zip(result) {
                reply(token, result);
            }
        }

        self.machine.flush()
    }

    fn freeze(&mut self) -> Result<MachineResult, StateError> {
        // A state machine with checkpoints can freeze only the state of one.
        if self.machine.checkpoint_data().is_some() {
            let pending = self.machine.begin_checkpoint(self.at.last, Vec::new())?;
            let Some(finish_checkpoint) = pending else { return Ok(MachineResult::Postponed) };
            finish_checkpoint()?;
        }

        let Some(frozen) = self.machine.freeze() else { return Ok(MachineResult::Unsupported) };
        Ok(MachineResult::Frozen(FrozenState { at: self.at.clone(), frozen }))
    }
}

/// Opens the snapshot that a store has recovered.
pub(super) fn open_local(
    snapshots: &impl Snapshots,
    group: GroupId,
    recovered: &Recovered,
) -> Result<Option<Reader>, Error> {
    let Some(snapshot) = &recovered.snapshot else { return Ok(None) };
    let reader = snapshots.open(group, snapshot.last).map_err(Error::store)?;
    Ok(reader.map(Reader::new))
}

/// Restores a state machine that has nothing of its own, and returns its position.
fn restore_local<M: StateMachine>(
    machine: &mut M,
    recovered: &Recovered,
    reader: Option<Reader>,
) -> Result<Snapshot, StateError> {
    if let Some(snapshot) = &recovered.snapshot {
        restore(machine, snapshot, reader)?;
        return Ok(snapshot.clone());
    }

    if machine.checkpoint_data().is_none() {
        require_restore(machine)?;
    }
    Ok(Snapshot { last: recovered.base, membership: recovered.base_membership.clone() })
}

/// Fails if a new state machine takes snapshots that it cannot restore, because they would replace the log.
fn require_restore<M: StateMachine>(machine: &mut M) -> Result<(), StateError> {
    let cannot = |why: &str| {
        format!("it takes snapshots, but cannot restore them ({why}); implement or fix `restore`")
    };

    match check_restore(machine, serialize, M::restore)? {
        // A state machine that rejects the snapshot may merely be refusing an empty state.
        RestoreCheck::Passed | RestoreCheck::Rejected(_) => Ok(()),
        RestoreCheck::Unread => Err(cannot(UNREAD).into()),
        RestoreCheck::Unsupported(why) => Err(cannot(&chain(&*why)).into()),
    }
}

fn restore(
    machine: &mut impl StateMachine,
    snapshot: &Snapshot,
    reader: Option<Reader>,
) -> Result<(), StateError> {
    let failed = |why: &str| format!("cannot restore the snapshot at {}: {why}", snapshot.last);

    let mut reader = reader.ok_or_else(|| failed("the store does not have it"))?;
    if reader.info().is_marker() {
        let why = "it only refers to the state machine's own storage, which lacks that entry";
        return Err(failed(why).into());
    }

    machine.restore(&mut reader).map_err(|error| failed(&chain(&*error)))?;
    if reader.is_unread() {
        return Err(failed(UNREAD).into());
    }

    machine.flush()
}
