//! Records what a sole voter shows, and checks a replay against that (decision 67).

use quorate_core::{Index, LogId};

use super::{Checker, Subject};
use crate::{
    codec::zero,
    confirm::{Record, Repeat},
    env::notes::RECORD,
    error::{A_RESULT, Stopped},
    problem::catch,
};

impl Checker {
    /// Returns whether no peer checks this replica's results, as of the current entry.
    pub(crate) fn is_sole_voter(&self, state: &dyn Subject) -> bool {
        self.checks.node.is_some_and(|node| self.count.voters == [node]) && !state.has_earlier_rules()
    }

    /// Returns which steps of the entry at `index` are executed twice.
    pub(super) fn repeats_at(&self, state: &dyn Subject, index: Index) -> Repeat {
        // A hash or the record checks a step that is known to have been shown.
        let has_caught_up = self.shared.has_caught_up.get();
        let is_before_record = self.expected.is_some() && !has_caught_up;
        let is_checked = is_before_record || index.0 <= self.shown_through.max(self.known_confirmation);

        let may_fail = self.checks.node.is_some() && !self.checks.stops_at_failure;
        if is_checked || !may_fail || self.is_withdrawn() {
            return Repeat::None;
        }

        match (self.is_sole_voter(state), has_caught_up) {
            (true, true) => Repeat::All,
            // A power loss may have taken the record.
            (true, false) => Repeat::Replay,
            (false, true) => Repeat::Samples,
            (false, false) => Repeat::None,
        }
    }

    /// Checks or writes the record, after the entry `id`.
    pub(crate) fn follow_record(&mut self, state: &dyn Subject, id: LogId) {
        // The rebuild applies this entry again.
        if self.has_given_up {
            return;
        }

        if let Some(expected) = self.expected.take_if(|expected| expected.index <= id.index.0) {
            match self.contradiction(state, id, &expected) {
                Some(stopped) => self.fault.set(stopped),
                None => self.shared.set_replaying(false),
            }
        }

        // A start that fails must leave the record as it is. One that succeeds confirms what it has replayed.
        self.is_record_due &= self.shared.has_caught_up.get() && !self.is_withdrawn();

        // Nothing that follows an undecided failure has been shown, and another release may apply that step.
        let is_new = self.fault.get().is_none() && !self.is_undecided();
        if self.is_record_due && is_new && self.is_sole_voter(state) && self.kind.is_typed() {
            self.is_record_due = false;
            self.write_record(state, id);
        }
    }

    fn write_record(&self, state: &dyn Subject, id: LogId) {
        // An application without a hash wants no comparison.
        let confirmed = &self.count.confirmed;
        let Some(disk) = self.checks.disk.as_ref().filter(|_| confirmed.hash.is_some()) else { return };

        // The confirmed hash is the better check, because it allows for another type of list.
        let is_confirmed = self.shared.changed_at() <= confirmed.index;
        let has_hash = !is_confirmed && state.is_cheap_to_hash() && !self.is_hash_slow();

        let record = Record {
            cluster: Some(state.members().cluster),
            index: id.index.0,
            term: id.term.0,
            outcomes: self.outcomes.clone(),
            hash: if has_hash { Self::whole_hash(state) } else { None },
        };
        disk.write_note(RECORD, &record.to_bytes());
    }

    /// Returns why the node must stop, if the replay differs from the record that it has reached or passed.
    fn contradiction(&self, state: &dyn Subject, id: LogId, record: &Record) -> Option<Stopped> {
        // It is another entry if a snapshot has skipped that one, or the store is an older copy that never had it.
        let is_same_entry = (record.index, record.term) == (id.index.0, id.term.0)
            && record.cluster.is_none_or(|cluster| cluster == state.members().cluster);
        let is_superseded = record.index < self.known_confirmation;
        let is_waived = self.shared.is_accepting.get() || !self.shared.is_replaying();
        let has_other_reason = self.is_withdrawn() || self.fault.get().is_some() || state.has_error();
        if !is_same_entry || is_superseded || is_waived || has_other_reason {
            return None;
        }

        let is_legacy = record.cluster.is_none();
        let own_hash =
            || if is_legacy { zero::with_signs(|| Self::whole_hash(state)) } else { Self::whole_hash(state) };
        let has_other_state = record.hash.is_some() && own_hash().is_some_and(|own| Some(own) != record.hash);
        if !has_other_state && !record.outcomes.contradict(&self.outcomes) {
            return None;
        }

        Some(match self.undecided.first() {
            Some(failure) => self.shared.failures.applied_elsewhere(failure.step),
            None => {
                let part = if has_other_state { state.arbitrary_field() } else { Some(A_RESULT.into()) };
                Stopped::StateChanged { index: Some(id.index), part }
            }
        })
    }

    /// Returns the application's hash. One that panics counts as none.
    pub(crate) fn whole_hash(state: &dyn Subject) -> Option<u64> {
        catch(|| state.state_hash()).ok().flatten()
    }
}
