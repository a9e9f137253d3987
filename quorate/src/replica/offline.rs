//! What a [replay](crate::history) needs from a [`Replica`] that belongs to no node.

use std::{
    mem, slice,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{Entry, LogId, PendingCheckpoint, Run, StateError, StateMachine, sessions::Command};

use super::{Checks, Replica, control::Recorded, switching::Releases};
use crate::{
    apply::{Check, Switch, Verdict},
    codec::{Step, envelope::Envelope},
    confirm::{Cause, Failure},
};

/// Tells this run's failures from those that a verdict imposes.
const BUILD: u64 = Failure::NO_BUILD + 1;

/// Runs the steps of an entry on the state machine `M`, so that they can be watched.
pub(crate) trait Runner<M> {
    fn apply(&mut self, machine: &mut M, entry: &Entry) -> Bytes;
    fn switch_version(&mut self, machine: &mut M, switch: Switch);
}

impl<M: StateMachine> Replica<M> {
    /// Prepares the replica for a replay, which `compares` its state with the confirmed hashes or does not.
    pub(crate) fn offline(self, compares: bool) -> Self {
        self.monitor.has_caught_up.set(true);
        self.monitor.failures.set_build(BUILD);
        self.with_checks(Checks { compares, build: BUILD, ..Checks::DEFAULT }, None)
    }

    pub(crate) const fn machine_mut(&mut self) -> &mut M {
        self.sessions.machine_mut()
    }

    /// Notes the verdicts in entries that lie ahead. Returns the latest confirmation that they show, or 0.
    pub(crate) fn preview(&mut self, run: &Run) -> u64 {
        let known = mem::take(&mut self.known_confirmation);
        self.look_at(slice::from_ref(run));
        mem::replace(&mut self.known_confirmation, known)
    }

    /// Skips those of `steps` that no verdict so far, or ahead, has decided.
    pub(crate) fn skip_undecided(&self, mut steps: Vec<Step>) {
        let decided = self.count.verdicts.decided;
        steps.retain(|step| *step > decided.max(self.decided_ahead));
        let failure = |step| Failure { step, build: Failure::NO_BUILD, is_dropped: false };
        self.monitor.failures.skip(steps.into_iter().map(failure), false);
    }

    /// Lets the comparisons before `index` pass without a hash.
    pub(crate) const fn skip_comparisons_before(&mut self, index: u64) {
        self.known_confirmation = index;
    }

    /// Returns how long the last entry has hashed the state.
    pub(crate) fn take_hash_time(&self) -> Duration {
        let mut hashed = self.monitor.hashed();
        let compared = hashed.compared.take();
        if compared.is_some() { hashed.took } else { Duration::ZERO }
    }

    /// Returns the envelope that `entry` has for the state's clock.
    pub(crate) fn envelope_of(&self, entry: &Entry) -> Option<Envelope> {
        let Ok(Command::Apply { command, .. }) = Command::try_from(entry.payload.clone()) else {
            return None;
        };
        Envelope::open(&command).0.filter(|_| self.is_typed())
    }

    /// Returns why the state is not the one that the cluster had. `matched` is the last comparison at which it was.
    pub(crate) fn departure(&self, matched: &mut u64) -> Option<String> {
        if let Some(failure) = self.undecided.iter().find(|failure| failure.build == BUILD) {
            let what = self.monitor.failures.explanation(failure.step).unwrap_or_default();
            return Some(format!(
                "{what}. The history does not show it as failed. Correct this release, or stop at index {}",
                failure.step.index - 1
            ));
        }

        let standing = self.monitor.standing();
        let Some(departure) = standing.departure else {
            *matched = standing.matched.max(*matched);
            return None;
        };

        let index = departure.index;
        Some(match departure.cause {
            Cause::Choice => format!(
                "at index {index}, an operator has chosen a state that the log does not lead to. Stop before that, or start \
                 at a later moment"
            ),
            Cause::Hash | Cause::Failure(_) | Cause::Verdict { .. } | Cause::Damage => format!(
                "this release computes another state at index {index} than the cluster has confirmed, because of a step after \
                 index {matched}. `apply` has changed without a new `VERSION`, or is not deterministic. A transcript of the \
                 previous release names the step, and `History::ignore_hashes` goes on regardless"
            ),
        })
    }

    /// Stores the changes of a state on disk. Nothing is ever resumed from there.
    pub(crate) fn begin_scratch_checkpoint(
        &mut self,
        at: LogId,
    ) -> Result<Option<PendingCheckpoint>, StateError> {
        self.machine_mut().begin_checkpoint(at, Vec::new())
    }

    /// Returns whether a new cluster can start from this replica.
    pub(crate) const fn is_formed(&self) -> bool {
        self.pieces.is_empty() && self.members.cluster != 0
    }

    /// Runs the checks of a starting node, and rehearses the migration to this release if it has one.
    pub(crate) fn check_upgrade(&self) -> Result<(), String> {
        self.adapter.check_timers(self.machine(), true)?;

        // Without a node, the check runs on this thread.
        if let Some(mut check) = self.check_release(Check::AllRows, None) {
            match check.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Verdict::Passed) => {}
                Poll::Ready(Verdict::Failed(stopped)) => return Err(stopped.to_string()),
                Poll::Ready(Verdict::Interrupted) | Poll::Pending => {
                    return Err("its tables cannot be read".into());
                }
            }
        }

        let release = self.adapter.version();
        if release > self.version() { self.rehearse(release, None) } else { Ok(()) }
    }

    /// Migrates to this release's version, after the entry `at`.
    pub(crate) fn upgrade(&mut self, at: LogId) {
        self.migrate(at.index, at, None, self.adapter.version(), None);
        self.leave_history(at);
    }

    /// Continues `other`, after the entry `at`, with this replica's own state and version.
    pub(crate) fn succeed<O: StateMachine>(&mut self, other: &Replica<O>, at: LogId) {
        self.members = other.members.clone();
        self.count = other.count.clone();
        self.recorded = Some(Recorded { version: self.adapter.version(), initial_hash: None });
        self.last = Some(at);
        self.leave_history(at);
    }

    /// Notes that the state is no longer one that the cluster has had, so that nothing is compared with it.
    pub(crate) fn leave_history(&mut self, at: LogId) {
        self.releases = Releases::default();
        self.changed(at.index, 0);
        self.publish();
    }
}
