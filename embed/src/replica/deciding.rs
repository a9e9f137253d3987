//! Keeps this replica's failed steps from showing until a verdict has decided them (decision 53).

use quorate_core::{Index, LogId, StateMachine};

use super::Replica;
use crate::confirm::{Cause, Replies, Verdict};

impl<M: StateMachine> Replica<M> {
    // ---- entries ----

    pub(super) fn set_replier(&mut self, entry: LogId, Replies { build, term }: Replies) {
        if term == entry.term.0 {
            self.count.verdicts.set_replier(build, entry.index.0);
        }
    }

    pub(super) fn apply_verdict(&mut self, entry: LogId, verdict: &Verdict) {
        let is_valid = self.count.verdicts.decide(verdict, entry.term.0);
        if !is_valid {
            return;
        }

        self.decided_ahead = self.decided_ahead.max(verdict.through);
        self.monitor.failures.skip(&verdict.failed, true);

        // This replica's outcomes are unknown, or no longer matter.
        if self.has_given_up || self.is_withdrawn() {
            return;
        }

        let decided = self.undecided.partition_point(|failure| failure.step <= verdict.through);
        let own_failures = self.undecided.drain(..decided).map(|failure| failure.step);
        let agrees = own_failures.eq(verdict.failed.iter().copied());
        if !agrees {
            let step = verdict.through;
            self.depart(Index(step.index), Cause::Verdict { step, witness: verdict.node });
        }
    }

    /// Notes a verdict in an entry that has yet to be applied, so that a corrected release does not run its steps.
    pub(super) fn expect_verdict(&mut self, entry: LogId, verdict: &Verdict) {
        let decided = self.count.verdicts.decided;
        if verdict.follows(self.decided_ahead.max(decided), entry.term.0) {
            self.decided_ahead = verdict.through;
            self.monitor.failures.skip(&verdict.failed, false);
        }
    }

    /// A confirmation at `index` lets all earlier steps stand that have no verdict.
    pub(super) fn overrule_failures_through(&self, index: u64) {
        let Some(first) = self.undecided.first() else { return };
        if first.step.index <= index && !self.is_withdrawn() {
            self.depart(Index(index), Cause::Failure(first.step));
        }
    }

    // ---- this replica's own failures ----

    /// Takes note of the steps that have failed in the entry at `index`.
    pub(super) fn collect_failures(&mut self, index: Index) {
        let new = self.monitor.failures.take_new();
        if new.is_empty() {
            return;
        }

        if !self.is_withdrawn() {
            self.undecided.extend(new);
        }

        if self.monitor.failures.is_state_broken.get() {
            self.has_given_up = true;
            self.broken_at = Some(index);
        }
        self.publish();
    }

    /// Returns whether a reply to a command may leave this replica.
    pub(super) fn may_reply(&self) -> bool {
        let may_show_state = !self.is_withdrawn() && !self.is_undecided();

        // The log must name the build that replies, so that the members can tell on which builds a step must fail. A
        // hand-written state machine has no failed steps.
        let is_replier = self.count.verdicts.is_replier(self.checks.build);
        let may_build_reply = is_replier || !self.is_typed();

        may_show_state && may_build_reply
    }

    /// Returns whether the state must not be shown yet, because a failure awaits its verdict.
    pub(crate) fn is_undecided(&self) -> bool {
        self.monitor.failures.are_undecided.get()
    }

    /// Returns whether the state must not be stored yet, so that a release that can apply a failed step can try it again.
    ///
    /// A state on disk has no earlier snapshot, and the voter that a verdict needs may need one. So a failure that no client
    /// can have seen succeed is stored once its verdict is overdue, and is still undecided wherever it is restored.
    pub(super) fn must_await_verdict(&self) -> bool {
        let is_overdue =
            self.undecided.first().is_some_and(|first| self.monitor.failures.is_overdue(first.step));
        let is_unseen =
            || !self.undecided.iter().any(|failure| self.count.verdicts.may_be_acknowledged(failure));
        let may_store_undecided = is_overdue && self.adapter.kind().is_on_disk() && is_unseen();

        self.is_undecided() && !may_store_undecided
    }

    /// Releases the events and the callers that no longer wait for a verdict.
    pub(super) fn release_decided(&self) {
        if self.is_undecided() && self.broken_at.is_none() && !self.is_withdrawn() {
            self.adapter.release_events(self.machine(), self.undecided.first().map(|first| first.step));
        }

        let is_waiting = !self.undecided.is_empty() || self.broken_at.is_some();
        self.monitor.failures.are_undecided.set(is_waiting && !self.is_withdrawn());
    }

    /// Called once a snapshot has replaced the state that had reached `last`. Returns whether it is the beginning of a
    /// rebuild, after which the state will be as it was.
    pub(super) fn follow_restore(&mut self, last: Index) -> bool {
        let failures = &self.monitor.failures;
        failures.is_state_broken.set(false);

        // A rebuild starts from a snapshot that precedes the broken step. One that includes the step comes from a peer.
        let broken_at = self.broken_at.take();
        let is_rebuild = broken_at.is_some_and(|at| self.monitor.changed_at() < at.0);

        self.rebuilds_until = is_rebuild.then_some(last);
        if !is_rebuild {
            failures.forget_undecided();
        }
        is_rebuild
    }

    /// Ends the rebuild if it has reached `index`.
    pub(super) fn finish_rebuild(&mut self, index: Index) {
        if self.rebuilds_until.is_some_and(|until| until <= index) {
            self.rebuilds_until = None;
            self.publish_variants();
            self.publish();
        }
    }
}
