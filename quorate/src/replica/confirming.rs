//! Hashes the state at each comparison, and checks it against what the members confirm (decision 67).

use std::{mem, sync::Arc, time::Duration};

use quorate_core::{Index, LogId, Run, StateMachine};
use tokio::time::Instant;
use tracing::info;

use super::{Control, Replica, SetHold, control::Recorded};
use crate::{
    codec::{envelope::Envelope, hash::StateHash, markers::CONTROL},
    confirm::{Cause, Count, Hold, Outcomes, Report},
    env::Disk,
    members::RaftMembers,
    problem::catch,
};

/// A hash that takes this long delays commands noticeably.
const SLOW_HASH: Duration = Duration::from_millis(5);

/// Stands for a hash that has failed. It matches no state that has one.
const FAILED_HASH: StateHash = StateHash::whole(u64::MAX);

/// What a replica must know about its node.
#[derive(Clone, Debug)]
pub(crate) struct Checks {
    /// `None` if it belongs to no member.
    pub(crate) node: Option<u64>,
    /// Takes the record of a sole voter.
    pub(crate) disk: Option<Arc<dyn Disk>>,
    /// Whether it hashes its state at comparisons. Only a [replay](crate::history) may not.
    pub(crate) compares: bool,
    /// Commands are refused once their entries have this size since the oldest open comparison.
    pub(crate) max_unconfirmed: u64,
    /// See [`Failure::build`](crate::confirm::Failure::build).
    pub(crate) build: u64,
    /// See [`Hooks::stops_at_failure`](crate::builder::Hooks::stops_at_failure).
    pub(crate) stops_at_failure: bool,
}

impl Checks {
    pub(super) const DEFAULT: Self = Self {
        node: None,
        disk: None,
        compares: true,
        max_unconfirmed: u64::MAX,
        build: 0,
        stops_at_failure: false,
    };
}

impl<M: StateMachine> Replica<M> {
    // ---- entries ----

    pub(super) fn begin_confirming(&mut self, index: Index, members: &RaftMembers) {
        // A replay looks for verdicts before it gets here, so in a restored cluster they continue the old ones.
        self.count =
            Count { verdicts: mem::take(&mut self.count).verdicts.for_new_cluster(), ..Count::default() };
        self.count.set_members(index.0, &members.voters, &members.learners);

        // Commands may have been applied, so it is too late for an initial state.
        if self.sessions.open() > 0 {
            self.recorded.get_or_insert(Recorded::FIRST);
        }

        self.monitor.set_changed_at(index.0);
        self.compare(index);
    }

    pub(super) fn follow_members(&mut self, index: Index, members: &RaftMembers) {
        if !self.count.has_begun() {
            return;
        }

        let has_confirmed = self.count.set_members(index.0, &members.voters, &members.learners);
        if has_confirmed {
            self.follow_confirmation();
        }
    }

    pub(super) fn compare(&mut self, index: Index) {
        if self.has_common_state() {
            self.count.compare(index.0);
            self.hash_for(index);
        }
    }

    /// Returns whether the members are known, and must have equal states.
    fn has_common_state(&self) -> bool {
        self.count.has_begun() && !self.is_forming()
    }

    pub(super) fn count_report(&mut self, report: Report) {
        let has_confirmed = self.count.report(report);
        if has_confirmed {
            self.follow_confirmation();
        }
    }

    pub(super) fn set_hold(&mut self, entry: LogId, envelope: Option<Envelope>, set: SetHold) {
        let SetHold { ends, node, keeps_state, may_have_departed, rollback } = set;
        if ends > 0 {
            if self.current_hold().is_some_and(|hold| hold.index == ends) {
                self.count.release();
            }
        } else if !keeps_state {
            self.hold_for_switch(entry, envelope, node);
        } else if self.members.members.iter().any(|known| known.id == node) {
            info!(index = %entry.index, "the state of node {node} is about to replace any other");
            let index = entry.index.0;
            self.hold(Hold { index, node, keeps_state, may_have_departed, rollback, ..Hold::default() });
        }
    }

    pub(super) fn hold(&mut self, hold: Hold) {
        let index = Index(hold.index);
        self.count.hold(hold);
        self.hash_for(index);
    }

    pub(super) const fn current_hold(&self) -> Option<&Hold> {
        self.count.hold.as_ref()
    }

    /// Notes that a command of `bytes` may have changed the state.
    pub(super) fn changed(&mut self, index: Index, bytes: usize) {
        self.monitor.set_changed_at(index.0);
        if !self.count.open.is_empty() {
            self.unconfirmed_bytes += bytes as u64;
            self.monitor.is_full.set(self.unconfirmed_bytes > self.checks.max_unconfirmed);
        }
    }

    /// Notes the latest confirmation that `entries` show. Checking that one is enough, so a replica that catches up
    /// need not hash its state for each second of the past. Also notes their verdicts.
    pub(super) fn look_at(&mut self, entries: &[Run]) {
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
        self.monitor.is_withdrawn.get()
    }

    /// Hashes the state for the comparison that the current entry has opened.
    fn hash_for(&mut self, index: Index) {
        if self.count.latest() != index.0 {
            return;
        }

        self.outcomes.begin(index.0);

        // A later confirmation is going to be checked instead.
        let is_superseded = index.0 < self.known_confirmation;
        // A hand-written state machine has no versions, so its past may have had another hash.
        let is_comparable = self.is_typed() || self.monitor.has_caught_up.get();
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
            self.depart(index, Cause::Choice);
            return;
        }

        // A state machine may buffer its changes until it is flushed.
        if let Err(error) = self.sessions.flush() {
            self.error = Some(error.to_string());
            return;
        }

        let hash = if self.checks.compares { self.split_hash() } else { None };
        self.monitor.standing().own.insert(index.0, hash);
        self.monitor.hashed().compared = Some((index, hash));
        self.compare_at = index;
    }

    pub(super) fn is_hash_slow(&self) -> bool {
        self.monitor.hashed().took >= SLOW_HASH
    }

    /// Returns the hash for the runtime, which logs and counts differences. A replica at rest also checks itself by it.
    pub(super) fn current_hash(&self) -> Option<StateHash> {
        let last = self.last.map(|last| last.index);
        let compared = self.monitor.hashed().compared.take();

        // The last entry was a comparison, and has already hashed this state.
        if let Some((index, hash)) = compared
            && Some(index) == last
        {
            return hash;
        }

        let hash = self.split_hash();
        self.check_at_rest(|| hash);
        hash
    }

    /// Hashes the state in two parts, for the contents and for the order of lists. A failure is reported as a problem.
    pub(super) fn split_hash(&self) -> Option<StateHash> {
        let began = Instant::now();
        let hash = catch(|| StateHash::try_of(|| self.machine().state_hash()));
        self.monitor.hashed().took = began.elapsed();
        self.monitor.hashed().is_off = matches!(hash, Ok(Ok(None)));

        let hash = hash.unwrap_or_else(|panic| Err(format!("it {panic}")));
        self.monitor.problems.judge_serialization("hash", "hashed", hash.as_ref().err());
        hash.unwrap_or(Some(FAILED_HASH))
    }

    /// Checks this replica against the comparison that the current entry has confirmed.
    fn follow_confirmation(&mut self) {
        self.unconfirmed_bytes = 0;
        self.monitor.is_full.set(false);

        let index = self.count.confirmed.index;
        let own = self.monitor.standing().own.remove(&index);
        self.outcomes.confirm(index);

        // The record no longer needs the outcomes so far. After later changes, it would take another pass over the state.
        self.is_record_due |= self.monitor.changed_at() <= index;

        // A broken replica does not know its outcomes. The rebuild applies this entry again.
        if self.broken_at.is_none() {
            self.overrule_failures_through(index);
        }
        if let Some(own) = own {
            self.check(own, true);
        }
    }

    /// If nothing has changed since the last confirmation, checks `own` against it, and returns whether it matches.
    pub(super) fn check_at_rest(&self, own: impl FnOnce() -> Option<StateHash>) -> Option<bool> {
        let confirmed = self.count.confirmed.index;
        let is_at_rest =
            self.has_common_state() && confirmed >= self.monitor.changed_at() && !self.has_given_up;

        // The hash of a hand-written state machine is comparable only within a run. Nor could it be repaired alone.
        let has_matched_among_peers =
            || self.monitor.standing().matched == confirmed && self.members.members.len() > 1;
        let is_comparable = self.is_typed() || has_matched_among_peers();
        if !is_at_rest || !is_comparable || !self.checks.compares {
            return None;
        }

        let matches = self.check(own(), false);
        Some(matches)
    }

    /// Compares `own` with the confirmed hash. `is_new` if that was only just confirmed.
    fn check(&self, own: Option<StateHash>, is_new: bool) -> bool {
        let confirmed = &self.count.confirmed;
        let differs = own.zip(confirmed.hash).is_some_and(|(own, confirmed)| !own.matches(confirmed));

        let is_chosen = is_new && confirmed.is_chosen;
        if differs {
            let cause = if is_chosen { Cause::Choice } else { Cause::Hash };
            self.depart(Index(confirmed.index), cause);
            return false;
        }

        let was_withdrawn = self.is_withdrawn();
        self.monitor.update_standing(|standing| {
            standing.matched = confirmed.index;
            standing.is_witness = confirmed.hash.is_none() || own.is_some();
            standing.is_inherited = false;

            // A match ends a departure only if this state was just chosen. Any other replica that has departed must be
            // repaired, even if later commands have hidden the difference.
            standing.departure.take_if(|_| is_chosen && !self.monitor.is_damaged.get());
            standing.is_rolling_back &= standing.departure.is_some() || self.count.rollback.is_some();
            self.monitor.is_withdrawn.set(standing.departure.is_some());
        });

        if was_withdrawn && !self.is_withdrawn() {
            self.adapter.report_gap(self.machine());
        }
        true
    }

    /// Withdraws a state that is not the confirmed one, unless the operator has accepted whatever the replay computes.
    pub(super) fn depart(&self, index: Index, cause: Cause) {
        if self.monitor.is_accepting.get() {
            return;
        }

        let is_in_replay = !self.monitor.has_caught_up.get();
        let is_in_memory = self.is_typed() && !self.adapter.kind().is_on_disk();
        let may_be_corrupt =
            cause == Cause::Hash && is_in_memory && !is_in_replay && self.rebuilds_until.is_none();

        self.monitor.update_standing(|standing| {
            let is_first = standing.departure.is_none();
            self.monitor.is_withdrawn.set(true);
            standing.depart(index.0, is_in_replay, cause);
            if let Some(departure) = standing.departure.as_mut().filter(|_| is_first) {
                departure.may_rebuild = may_be_corrupt && !standing.is_rolling_back;
            }
        });
    }

    /// Stops maintaining a state that has turned out damaged, in this entry or on another thread.
    pub(super) fn give_up_if_damaged(&mut self) {
        if self.monitor.is_damaged.get() && !self.has_given_up {
            self.has_given_up = true;
            self.monitor.report_damage();
        }
    }

    /// Starts again from a snapshot, which was confirmed.
    pub(super) fn trust_snapshot(&mut self, is_rebuild: bool) {
        self.has_given_up = false;
        self.known_confirmation = if is_rebuild { self.monitor.standing().confirmed() } else { 0 };
        self.unconfirmed_bytes = 0;
        self.monitor.is_full.set(false);
        self.monitor.is_withdrawn.set(false);

        self.outcomes = Outcomes::default();
        if self.count.changed <= self.count.latest() {
            self.outcomes.begin(self.count.latest());
        }

        let mut standing = self.monitor.standing();
        standing.own.clear();
        standing.matched = 0;
        standing.departure = None;
        standing.is_inherited = false;
        standing.is_rolling_back = false;
        standing.restores += 1;
    }

    /// Returns the count as it is stored.
    pub(super) fn stored_count(&self) -> Count {
        Count { changed: self.monitor.changed_at(), ..self.count.clone() }
    }

    /// Tells the node what the count has become.
    pub(super) fn publish_count(&self) {
        let count = self.stored_count();
        self.monitor.is_held.set(self.is_paused());
        self.monitor.update_standing(|standing| {
            standing.own.retain(|index, _| count.open.iter().any(|comparison| comparison.index == *index));
            standing.is_rolling_back |= count.rollback.is_some();
            standing.count = count;
            standing.set_undecided(&self.undecided);
            standing.broken_at = self.broken_at.map(|index| index.0);
        });
    }
}
