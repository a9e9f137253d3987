//! Hashes the state at each comparison, and checks it against what the members confirm (decision 67).

use std::{mem, time::Duration};

use quorate_core::{Index, Run};
use tokio::time::Instant;
use tracing::info;

use super::{Checker, Subject};
use crate::{
    codec::{hash::StateHash, markers::CONTROL},
    confirm::{Cause, Control, Count, Outcomes, Pause, Report, SetPause},
    members::RaftMembers,
    problem::catch,
};

/// A hash that takes this long delays commands noticeably.
const SLOW_HASH: Duration = Duration::from_millis(5);

/// Stands for a hash that has failed. It matches no state that has one.
const FAILED_HASH: StateHash = StateHash::whole(u64::MAX);

impl Checker {
    // ---- entries ----

    pub(crate) fn begin_confirming(&mut self, state: &mut dyn Subject, index: Index, members: &RaftMembers) {
        // A replay looks for verdicts before it gets here, so in a restored cluster they continue the old ones.
        self.count =
            Count { verdicts: mem::take(&mut self.count).verdicts.for_new_cluster(), ..Count::default() };
        self.count.set_members(index.0, &members.voters, &members.learners);

        self.shared.set_changed_at(index.0);
        self.compare(state, index);
    }

    pub(crate) fn follow_members(&mut self, state: &dyn Subject, index: Index, members: &RaftMembers) {
        if !self.count.has_begun() {
            return;
        }

        let has_confirmed = self.count.set_members(index.0, &members.voters, &members.learners);
        if has_confirmed {
            self.follow_confirmation(state);
        }
    }

    pub(crate) fn compare(&mut self, state: &mut dyn Subject, index: Index) {
        if self.has_common_state(state) {
            self.count.compare(index.0);
            self.hash_for(state, index);
        }
    }

    /// Returns whether the members are known, and must have equal states.
    fn has_common_state(&self, state: &dyn Subject) -> bool {
        self.count.has_begun() && !state.is_forming()
    }

    pub(crate) fn count_report(&mut self, state: &dyn Subject, report: Report) {
        let has_confirmed = self.count.report(report);
        if has_confirmed {
            self.follow_confirmation(state);
        }
    }

    /// Pauses the cluster, so that the state of a member can replace any other.
    pub(crate) fn pause_to_keep(&mut self, state: &mut dyn Subject, index: Index, set: SetPause) {
        let SetPause { node, keeps_state, may_have_diverged, rollback, .. } = set;
        if state.members().members.iter().any(|known| known.id == node) {
            info!(%index, "the state of node {node} is about to replace any other");
            let index = index.0;
            self.pause(
                state,
                Pause { index, node, keeps_state, may_have_diverged, rollback, ..Pause::default() },
            );
        }
    }

    /// Ends the pause that began at `index`, and returns it, unless it has ended already.
    pub(crate) fn end_pause(&mut self, index: u64) -> Option<Pause> {
        let pause = self.count.pause.clone().filter(|pause| pause.index == index)?;
        self.count.release();
        Some(pause)
    }

    pub(crate) fn pause(&mut self, state: &mut dyn Subject, pause: Pause) {
        let index = Index(pause.index);
        self.count.pause(pause);
        self.hash_for(state, index);
    }

    pub(crate) const fn current_pause(&self) -> Option<&Pause> {
        self.count.pause.as_ref()
    }

    /// Notes that a command of `bytes` may have changed the state.
    pub(crate) fn changed(&mut self, index: Index, bytes: usize) {
        self.shared.set_changed_at(index.0);
        if !self.count.open.is_empty() {
            self.unconfirmed_bytes += bytes as u64;
            self.shared.is_full.set(self.unconfirmed_bytes > self.checks.max_unconfirmed);
        }
    }

    /// Notes the latest confirmation that `entries` show. Checking that one is enough, so a replica that catches up
    /// need not hash its state for each second of the past. Also notes their verdicts.
    pub(crate) fn look_at(&mut self, entries: &[Run]) {
        for entry in entries.iter().flatten() {
            let [CONTROL, message @ ..] = entry.payload else { continue };
            match Control::read(message) {
                Some(Control::Report(report)) => {
                    self.known_confirmation = self.known_confirmation.max(report.basis);
                }
                Some(Control::Verdict(verdict)) => self.expect_verdict(entry.id, &verdict),
                _ => {}
            }
        }
    }

    // ---- this replica's own state ----

    /// Returns whether the state must not be shown, because it is not the confirmed one.
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.shared.is_withdrawn.get()
    }

    /// Hashes the state for the comparison that the current entry has opened.
    fn hash_for(&mut self, state: &mut dyn Subject, index: Index) {
        if self.count.latest() != index.0 {
            return;
        }

        self.outcomes.begin(index.0);

        // A later confirmation is going to be checked instead.
        let is_superseded = index.0 < self.known_confirmation;
        // A hand-written state machine has no versions, so its past may have had another hash.
        let is_comparable = self.kind.is_typed() || self.shared.has_caught_up.get();
        let may_skip = is_superseded || !is_comparable || self.is_withdrawn();
        let is_choice = self.count.chooser().is_some();
        if may_skip && !is_choice {
            return;
        }

        // The rebuild applies this entry again.
        if self.broken_at.is_some() && !self.is_withdrawn() {
            return;
        }
        if self.has_given_up {
            self.diverge(index, Cause::Choice);
            return;
        }

        // A state machine may buffer its changes until it is flushed.
        if !state.flush() {
            return;
        }

        let hash = if self.checks.compares { self.split_hash(state) } else { None };
        self.shared.findings().own.insert(index.0, hash);
        self.shared.hashed().compared = Some((index, hash));
        self.compare_at = index;
    }

    pub(super) fn is_hash_slow(&self) -> bool {
        self.shared.hashed().took >= SLOW_HASH
    }

    /// Returns the hash for the runtime, which logs and counts differences. A replica at rest also checks itself by it.
    pub(crate) fn current_hash(&self, state: &dyn Subject) -> Option<StateHash> {
        let last = state.last().map(|last| last.index);
        let compared = self.shared.hashed().compared.take();

        // The last entry was a comparison, and has already hashed this state.
        if let Some((index, hash)) = compared
            && Some(index) == last
        {
            return hash;
        }

        let hash = self.split_hash(state);
        self.check_at_rest(state, || hash);
        hash
    }

    /// Hashes the state in two parts, for the contents and for the order of lists. A failure is reported as a problem.
    pub(crate) fn split_hash(&self, state: &dyn Subject) -> Option<StateHash> {
        let began = Instant::now();
        let hash = catch(|| StateHash::try_of(|| state.state_hash()));
        self.shared.hashed().took = began.elapsed();
        self.shared.hashed().is_off = matches!(hash, Ok(Ok(None)));

        let hash = hash.unwrap_or_else(|panic| Err(format!("it {panic}")));
        self.problems.judge_serialization("hash", "hashed", hash.as_ref().err());
        hash.unwrap_or(Some(FAILED_HASH))
    }

    /// Checks this replica against the comparison that the current entry has confirmed.
    fn follow_confirmation(&mut self, state: &dyn Subject) {
        self.unconfirmed_bytes = 0;
        self.shared.is_full.set(false);

        let index = self.count.confirmed.index;
        let own = self.shared.findings().own.remove(&index);
        self.outcomes.confirm(index);

        // The record no longer needs the outcomes so far. After later changes, it would take another pass over the state.
        self.is_record_due |= self.shared.changed_at() <= index;

        // A broken replica does not know its outcomes. The rebuild applies this entry again.
        if self.broken_at.is_none() {
            self.overrule_failures_through(index);
        }
        if let Some(own) = own {
            self.check(state, own, true);
        }
    }

    /// If nothing has changed since the last confirmation, checks `own` against it, and returns whether it matches.
    pub(crate) fn check_at_rest(
        &self,
        state: &dyn Subject,
        own: impl FnOnce() -> Option<StateHash>,
    ) -> Option<bool> {
        let confirmed = self.count.confirmed.index;
        let is_at_rest =
            self.has_common_state(state) && confirmed >= self.shared.changed_at() && !self.has_given_up;

        // The hash of a hand-written state machine is comparable only within a run. Nor could it be repaired alone.
        let has_matched_among_peers =
            || self.shared.findings().matched == confirmed && state.members().members.len() > 1;
        let is_comparable = self.kind.is_typed() || has_matched_among_peers();
        if !is_at_rest || !is_comparable || !self.checks.compares {
            return None;
        }

        let matches = self.check(state, own(), false);
        Some(matches)
    }

    /// Compares `own` with the confirmed hash. `is_new` if that was only just confirmed.
    fn check(&self, state: &dyn Subject, own: Option<StateHash>, is_new: bool) -> bool {
        let confirmed = &self.count.confirmed;
        let differs = own.zip(confirmed.hash).is_some_and(|(own, confirmed)| !own.matches(confirmed));

        let is_chosen = is_new && confirmed.is_chosen;
        if differs {
            let cause = if is_chosen { Cause::Choice } else { Cause::Hash };
            self.diverge(Index(confirmed.index), cause);
            return false;
        }

        let was_withdrawn = self.is_withdrawn();
        self.shared.update_findings(|findings| {
            findings.matched = confirmed.index;
            findings.is_witness = confirmed.hash.is_none() || own.is_some();
            findings.is_inherited = false;

            // A match ends a divergence only if this state was just chosen. Any other replica that has diverged must be
            // repaired, even if later commands have hidden the difference.
            findings.divergence.take_if(|_| is_chosen && !self.shared.is_damaged.get());
            findings.is_rolling_back &= findings.divergence.is_some() || self.count.rollback.is_some();
            self.shared.is_withdrawn.set(findings.divergence.is_some());
        });

        if was_withdrawn && !self.is_withdrawn() {
            state.report_gap();
        }
        true
    }

    /// Withdraws a state that is not the confirmed one, unless the operator has accepted whatever the replay computes.
    pub(super) fn diverge(&self, index: Index, cause: Cause) {
        if self.shared.is_accepting.get() {
            return;
        }

        let is_in_replay = !self.shared.has_caught_up.get();
        let is_in_memory = self.kind.is_typed() && !self.kind.is_on_disk();
        let may_be_corrupt =
            cause == Cause::Hash && is_in_memory && !is_in_replay && self.rebuilds_until.is_none();

        self.shared.update_findings(|findings| {
            let is_first = findings.divergence.is_none();
            self.shared.is_withdrawn.set(true);
            findings.diverge(index.0, is_in_replay, cause);
            if let Some(divergence) = findings.divergence.as_mut().filter(|_| is_first) {
                divergence.may_rebuild = may_be_corrupt && !findings.is_rolling_back;
            }
        });
    }

    /// Stops maintaining a state that has turned out damaged, in this entry or on another thread.
    pub(crate) fn give_up_if_damaged(&mut self) {
        if self.shared.is_damaged.get() && !self.has_given_up {
            self.has_given_up = true;
            self.shared.report_damage();
        }
    }

    /// Starts again from a snapshot, which was confirmed.
    pub(crate) fn trust_snapshot(&mut self, is_rebuild: bool) {
        self.has_given_up = false;
        self.known_confirmation = if is_rebuild { self.shared.findings().confirmed() } else { 0 };
        self.unconfirmed_bytes = 0;
        self.shared.is_full.set(false);
        self.shared.is_withdrawn.set(false);

        self.outcomes = Outcomes::default();
        if self.count.changed <= self.count.latest() {
            self.outcomes.begin(self.count.latest());
        }

        let mut findings = self.shared.findings();
        findings.own.clear();
        findings.matched = 0;
        findings.divergence = None;
        findings.is_inherited = false;
        findings.is_rolling_back = false;
        findings.restores += 1;
    }

    /// Returns the count as it is stored.
    pub(super) fn stored_count(&self) -> Count {
        Count { changed: self.shared.changed_at(), ..self.count.clone() }
    }

    /// Tells the node what the count has become.
    pub(super) fn publish_count(&self, state: &dyn Subject) {
        let count = self.stored_count();
        self.shared.is_paused.set(self.is_paused(state));
        self.shared.update_findings(|findings| {
            findings.own.retain(|index, _| count.open.iter().any(|comparison| comparison.index == *index));
            findings.is_rolling_back |= count.rollback.is_some();
            findings.count = count;
            findings.set_undecided(&self.undecided);
            findings.broken_at = self.broken_at.map(|index| index.0);
        });
    }
}
