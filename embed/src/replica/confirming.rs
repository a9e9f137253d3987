//! Hashes the state at each comparison, and checks it against what the members confirm (decision 51).

use std::{mem, time::Duration};

use quorate_core::{Index, LogId, Run, StateMachine};
use tokio::time::Instant;
use tracing::{info, warn};

use super::{Control, Keep, Replica, control::Recorded};
use crate::{
    confirm::{Cause, Count, Hold, Report},
    format::{hash::StateHash, markers::CONTROL},
    members::RaftMembers,
    problem::catch,
};

/// A hash that takes this long delays commands noticeably.
const SLOW_HASH: Duration = Duration::from_millis(5);

/// What a node has chosen to do about differing states.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Checks {
    /// Whether it hashes its state at comparisons. Otherwise it abstains.
    pub(crate) compares: bool,
    /// Whether it gives up a state that is not the confirmed one.
    pub(crate) enforces: bool,
    /// See [`Builder::adopt_confirmed_state`](crate::Builder::adopt_confirmed_state).
    pub(crate) adopts: bool,
    /// Commands are refused once their entries have this size since the oldest open comparison.
    pub(crate) max_unconfirmed: u64,
    /// See [`Builder::stop_on_panic`](crate::Builder::stop_on_panic).
    pub(crate) stops_at_panic: bool,
    /// See [`Failure::build`](crate::confirm::Failure::build).
    pub(crate) build: u64,
}

impl Checks {
    pub(super) const DEFAULT: Self = Self {
        compares: true,
        enforces: true,
        adopts: false,
        max_unconfirmed: u64::MAX,
        stops_at_panic: true,
        build: 0,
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

    pub(super) fn keep(&mut self, entry: LogId, Keep { member, may_have_departed }: Keep) {
        if self.members.members.iter().any(|known| known.id == member) {
            info!(index = %entry.index, "the state of node {member} is about to replace any other");
            let index = entry.index.0;
            self.hold(Hold { index, node: member, keeps_state: true, may_have_departed, ..Hold::default() });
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

    /// The runtime's scheduled hashes only repeat the comparisons in the log, so they must be cheap.
    pub(super) fn skips_scheduled_hashes(&self) -> bool {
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

        let hash = hash.unwrap_or_else(|panic| Err(format!("it {panic}")));
        self.monitor.problems.judge_serialization(
            "hash",
            "hashed, so it is not compared",
            hash.as_ref().err(),
        );
        hash.ok().flatten()
    }

    /// Checks this replica against the comparison that the current entry has confirmed.
    fn follow_confirmation(&mut self) {
        self.unconfirmed_bytes = 0;
        self.monitor.is_full.set(false);

        let index = self.count.confirmed.index;
        let own = self.monitor.standing().own.remove(&index);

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

        // A difference proves nothing if equal states can have different hashes.
        let mut is_arbitrary = self.monitor.standing().is_arbitrary;
        if differs && !is_arbitrary {
            is_arbitrary = self.has_arbitrary_hash();
        }

        let is_chosen = is_new && confirmed.is_chosen;
        let has_departed = differs && !is_arbitrary;
        if has_departed {
            let cause = if is_chosen { Cause::Choice } else { Cause::Hash };
            self.depart(Index(confirmed.index), cause);
            return false;
        }

        let has_comparable_hash = own.is_some() && !is_arbitrary;
        let was_withdrawn = self.is_withdrawn();
        self.monitor.update_standing(|standing| {
            standing.is_arbitrary = is_arbitrary;
            standing.matched = confirmed.index;
            standing.is_witness = confirmed.hash.is_none() || has_comparable_hash;
            standing.is_inherited = false;

            // A match ends a departure only if this state was just chosen, or the node was allowed to keep it. Any
            // other replica that has departed must be repaired, even if later commands have hidden the difference.
            if let Some(departure) = standing.departure {
                let may_keep_state = !self.checks.enforces && !departure.cause.is_outcome();
                let needs_no_repair = is_chosen || may_keep_state;
                if needs_no_repair && !self.monitor.is_damaged.get() {
                    standing.departure = None;
                }
            }
            self.monitor.is_withdrawn.set(standing.departure.is_some());
        });

        if was_withdrawn && !self.is_withdrawn() {
            self.adapter.report_gap(self.machine());
        }
        true
    }

    /// Notes that the state is not the confirmed one, and withdraws it unless the node may go on with it.
    pub(super) fn depart(&self, index: Index, cause: Cause) {
        let must_withdraw = self.checks.enforces || cause.is_binding();
        self.monitor.is_withdrawn.set(self.is_withdrawn() || must_withdraw);

        self.monitor.update_standing(|standing| {
            let is_in_replay = !self.monitor.has_caught_up.get();
            standing.depart(index.0, is_in_replay, cause);
        });
    }

    /// Lets a node that adopts the confirmed state pass a command that its release cannot apply. It skips all others
    /// until it has fetched a state.
    pub(super) fn give_up_after_error(&mut self, index: Index) {
        if self.checks.adopts
            && self.checks.enforces
            && !self.is_legacy()
            && let Some(error) = self.sessions.apply_error()
        {
            warn!(%index, %error, "this release cannot apply an entry, and will fetch the state from a peer");
            self.has_given_up = true;
            self.depart(index, Cause::Hash);
        }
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

        let mut standing = self.monitor.standing();
        standing.own.clear();
        standing.matched = 0;
        standing.departure = None;
        standing.is_inherited = false;
        standing.restores += 1;
    }

    /// Returns the count as it is stored.
    pub(super) fn stored_count(&self) -> Count {
        Count { changed: self.monitor.changed_at(), ..self.count.clone() }
    }

    /// Tells the node what the count has become.
    pub(super) fn publish_count(&self) {
        let count = self.stored_count();
        self.monitor.is_held.set(self.current_hold().is_some());
        self.monitor.update_standing(|standing| {
            standing.own.retain(|index, _| count.open.iter().any(|comparison| comparison.index == *index));
            standing.count = count;
            standing.set_undecided(&self.undecided);
            standing.broken_at = self.broken_at.map(|index| index.0);
        });
    }
}
