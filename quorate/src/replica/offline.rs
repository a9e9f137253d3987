//! What a [replay](crate::history) needs from a [`Replica`] that belongs to no node.

use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use quorate_core::{Entry, LogId, PendingCheckpoint, StateError, StateMachine, sessions::Command};

use super::Replica;
use crate::{
    apply::{Check, Switch, Verdict},
    codec::envelope::Envelope,
    upgrade::View as _,
};

/// Runs the steps of an entry on the state machine `M`, so that they can be watched.
pub(crate) trait Runner<M> {
    fn apply(&mut self, machine: &mut M, entry: &Entry) -> Bytes;
    fn switch_version(&mut self, machine: &mut M, switch: Switch);
}

impl<M: StateMachine> Replica<M> {
    /// Prepares the replica for a replay, which `compares` its state with the confirmed hashes or does not.
    pub(crate) fn offline(self, compares: bool) -> Self {
        let checks = self.checker.go_offline(compares);
        self.with_checks(checks, None)
    }

    pub(crate) const fn machine_mut(&mut self) -> &mut M {
        self.state.sessions.machine_mut()
    }

    /// Returns the envelope that `entry` has for the state's clock.
    pub(crate) fn envelope_of(&self, entry: &Entry) -> Option<Envelope> {
        let Ok(Command::Apply { command, .. }) = Command::try_from(entry.payload.clone()) else {
            return None;
        };
        Envelope::open(&command).0.filter(|_| self.state.is_typed())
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
        !self.state.versions.has_pieces() && self.state.members.cluster != 0
    }

    /// Runs the checks of a starting node, and tries the migration to this release if it has one.
    pub(crate) fn check_upgrade(&self) -> Result<(), String> {
        self.state.adapter.check_timers(self.machine(), true)?;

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

        let release = self.state.versions.release();
        if release > self.version() { self.try_migration(release, None) } else { Ok(()) }
    }

    /// Migrates to this release's version, after the entry `at`.
    pub(crate) fn upgrade(&mut self, at: LogId) {
        self.migrate(at.index, (at, None), self.state.versions.release(), None);
        self.leave_history(at);
    }

    /// Continues `other`, after the entry `at`, with this replica's own state and version.
    pub(crate) fn succeed<O: StateMachine>(&mut self, other: &Replica<O>, at: LogId) {
        self.state.members = other.state.members.clone();
        self.checker.count = other.checker.count.clone();
        self.state.versions.begin_anew();
        self.state.last = Some(at);
        self.leave_history(at);
    }

    /// Notes that the state is no longer one that the cluster has had, so that nothing is compared with it.
    pub(crate) fn leave_history(&mut self, at: LogId) {
        self.state.versions.forget_releases();
        self.checker.changed(at.index, 0);
        self.publish();
    }
}
