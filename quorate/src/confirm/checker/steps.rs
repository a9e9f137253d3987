//! Keeps this replica's results from showing until their steps are settled (decision 67).

use quorate_core::{Index, LogId};

use super::{Checker, Subject};
use crate::{
    codec::Step,
    confirm::{Cause, Failure, MAX_STEPS, Unsettled, Verdict},
};

impl Checker {
    // ---- entries ----

    pub(crate) fn apply_verdict(&mut self, entry: LogId, verdict: &Verdict) {
        let is_valid = self.count.verdicts.decide(verdict, entry.term.0);
        if !is_valid {
            return;
        }

        self.decided_ahead = self.decided_ahead.max(verdict.through);
        self.shared.failures.skip(verdict.failures(), true);

        // This replica's outcomes are unknown, or no longer matter.
        if self.has_given_up || self.is_withdrawn() {
            return;
        }

        let decided = self.undecided.partition_point(|failure| failure.step <= verdict.through);
        let own: Vec<Failure> = self.undecided.drain(..decided).collect();

        let outcome = |failure: &Failure| (failure.step, failure.is_dropped);
        if !own.iter().map(outcome).eq(verdict.failures().map(|failure| outcome(&failure))) {
            let overruled = own.iter().map(|own| own.step).find(|step| !verdict.failed.contains(step));
            let step = overruled.unwrap_or(verdict.through);
            self.diverge(Index(verdict.through.index), Cause::Verdict { step, witness: verdict.node });
        }
    }

    /// Notes a verdict in an entry that has yet to be applied, so that a corrected release does not run its steps.
    pub(super) fn expect_verdict(&mut self, entry: LogId, verdict: &Verdict) {
        let decided = self.count.verdicts.decided;
        if verdict.follows(self.decided_ahead.max(decided), entry.term.0) {
            self.decided_ahead = verdict.through;
            self.shared.failures.skip(verdict.failures(), false);
        }
    }

    /// A confirmation at `index` lets all earlier steps stand that have no verdict.
    pub(super) fn overrule_failures_through(&mut self, index: u64) {
        let overruled = self.undecided.partition_point(|failure| failure.step.index <= index);
        let first = self.undecided.drain(..overruled).next();
        if let Some(first) = first.filter(|_| !self.is_withdrawn()) {
            self.diverge(Index(index), Cause::Failure(first.step));
        }
    }

    // ---- this replica's own steps ----

    /// Takes note of the outcomes of the steps in the entry at `index`. Returns whether any has failed.
    pub(crate) fn follow_steps(&mut self, index: Index) -> bool {
        self.outcomes.add(self.shared.failures.take_outcome());
        self.is_record_due = true;

        let new = self.shared.failures.take_new();
        if new.is_empty() {
            // The leader settles them.
            if !self.is_shared() && self.rebuilds_until.is_none() {
                self.shared.update_findings(|findings| findings.count.changed = index.0);
            }
            return false;
        }

        if !self.is_withdrawn() {
            self.undecided.extend(new);
        }

        if self.shared.failures.is_state_broken.get() {
            self.has_given_up = true;
            self.broken_at = Some(index);
            self.shown_through = self.shown_through.max(index.0);
        }
        true
    }

    /// Returns whether this replica may show a step that has succeeded here, before that is settled.
    fn is_shared(&self) -> bool {
        // A hand-written state machine has no failed steps, and a replica without a node has nobody to show one to.
        self.count.verdicts.is_shared(self.checks.build)
            || !self.kind.is_typed()
            || self.checks.node.is_none()
    }

    /// Returns what must be settled before a result of the current state is shown, if anything.
    pub(crate) fn unsettled(&self) -> Option<Unsettled> {
        let through = if self.is_shared() {
            self.undecided.last()?.step
        } else {
            Step::end_of(self.shared.changed_at())
        };

        (through > self.count.settled()).then(|| Unsettled {
            through,
            failed_before: self.count.verdicts.failed,
            failed: self.undecided.iter().map(|failure| failure.step).collect(),
        })
    }

    /// Returns whether no reply may leave this replica, whatever is settled.
    pub(crate) fn withholds_replies(&self) -> bool {
        let is_own_state_in_doubt = self.is_withdrawn() || self.shared.is_accepting.get();
        let is_rebuilding = self.broken_at.is_some() || self.rebuilds_until.is_some();
        is_own_state_in_doubt || is_rebuilding || self.undecided.len() > MAX_STEPS
    }

    /// Returns whether a read must wait, because a step has failed here or the members' states differ.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.is_undecided() || self.count.disputed > 0
    }

    /// Returns whether the state must not be shown yet, because a failure awaits its verdict.
    pub(crate) fn is_undecided(&self) -> bool {
        self.shared.failures.are_undecided.get()
    }

    /// Returns whether the state must not be stored yet, so that a release that can apply a failed step can try it again.
    ///
    /// A state on disk has no earlier snapshot, and the voter that a verdict needs may need one. So a failure that no client
    /// can have seen succeed is stored once its verdict is overdue, and is still undecided wherever it is restored.
    pub(super) fn must_await_verdict(&self) -> bool {
        let is_overdue =
            self.undecided.first().is_some_and(|first| self.shared.failures.is_overdue(first.step));
        let is_unseen =
            || !self.undecided.iter().any(|failure| self.count.verdicts.may_be_acknowledged(failure));
        let may_store_undecided = is_overdue && self.kind.is_on_disk() && is_unseen();

        self.is_undecided() && !may_store_undecided
    }

    /// Releases the events and the callers that no longer wait for a verdict.
    pub(super) fn release_settled(&self, state: &dyn Subject) {
        if self.broken_at.is_none() && !self.is_withdrawn() {
            let settled = self.count.settled();
            let first_failure = self.undecided.first().map(|first| first.step);
            let is_shared = self.is_shared();

            let may_show = |step| (is_shared || step <= settled) && first_failure.is_none_or(|it| step < it);
            state.release_events(&may_show);
        }
        self.shared.holds_results.set(!self.is_shared());

        let is_waiting = !self.undecided.is_empty() || self.broken_at.is_some();
        self.shared.failures.are_undecided.set(is_waiting && !self.is_withdrawn());
    }

    /// Called once a snapshot has replaced the state that had reached `last`. Returns whether it is the beginning of a
    /// rebuild, after which the state will be as it was.
    pub(crate) fn follow_restore(&mut self, last: Index) -> bool {
        let failures = &self.shared.failures;
        failures.is_state_broken.set(false);

        // A rebuild starts from a snapshot that precedes the broken step. One that includes the step comes from a peer.
        let broken_at = self.broken_at.take();
        let mut findings = self.shared.findings();
        let is_repair = findings.divergence.is_some_and(|divergence| divergence.may_rebuild);
        let is_rebuild =
            broken_at.or(is_repair.then_some(last)).is_some_and(|at| self.shared.changed_at() < at.0);

        // Until its end, the node must neither show nor report the past.
        if is_rebuild && is_repair {
            findings.broken_at = Some(last.0);
            failures.are_undecided.set(true);
        }
        drop(findings);

        self.rebuilds_until = is_rebuild.then_some(last);
        if !is_rebuild {
            failures.forget_undecided();
        }
        is_rebuild
    }

    /// Ends the rebuild if it has reached `index`, and returns whether it has.
    pub(crate) fn finish_rebuild(&mut self, index: Index) -> bool {
        self.rebuilds_until.take_if(|until| *until <= index).is_some()
    }
}
