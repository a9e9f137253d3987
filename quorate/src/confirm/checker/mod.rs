//! [`Checker`]: a replica's part in confirming states. It runs on the apply thread, as the replica applies each entry.
//!
//! | Module | Job |
//! | --- | --- |
//! | `hashes` | Hashes the state at each comparison, and checks it against what the members confirm |
//! | `steps` | Keeps results from showing until their steps are settled |
//! | `sole_voter` | Records what a sole voter shows, and checks a replay against that |
//! | `storing` | Decides whether the state may be stored |
//! | `offline` | Serves a replay of the history |

mod hashes;
mod offline;
mod sole_voter;
mod steps;
mod storing;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use quorate_core::{Entry, Frozen, Index, LogId};

use super::{Count, Failure, Findings, Outcomes, Record, Repeat, Shared};
use crate::{
    codec::Step,
    env::{Disk, Kind},
    members::MemberList,
    problem::Problems,
    task::Fault,
};

pub(crate) use storing::History;

/// The state that a [`Checker`] checks. The checker does not know its type, so it is compiled once.
pub(crate) trait Subject {
    fn members(&self) -> &MemberList;
    /// Returns the last command or membership, or `None` if none has followed the snapshot.
    fn last(&self) -> Option<LogId>;
    /// Returns the position of the state machine's checkpoint.
    fn applied(&self) -> LogId;
    /// Returns whether the cluster has yet to agree on its first state.
    fn is_forming(&self) -> bool;
    /// Returns whether an earlier release has appended the entries, which keep their [`legacy`](crate::legacy) meaning.
    fn has_earlier_rules(&self) -> bool;
    /// Returns whether an error stops the replica.
    fn has_error(&self) -> bool;

    /// Makes the state machine apply what it has buffered. Returns `false` if that fails, which stops the replica.
    fn flush(&mut self) -> bool;
    /// Returns the application's hash. It may panic.
    fn state_hash(&self) -> Option<u64>;
    fn is_cheap_to_hash(&self) -> bool;
    /// Returns a field whose hash differs between equal states, to explain a difference.
    fn arbitrary_field(&self) -> Option<String>;

    /// Sends the events that were held back, up to the first step that may not be shown.
    fn release_events(&self, may_show: &dyn Fn(Step) -> bool);
    /// Tells the subscribers that they may have missed events.
    fn report_gap(&self);
}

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
    pub(crate) const DEFAULT: Self = Self {
        node: None,
        disk: None,
        compares: true,
        max_unconfirmed: u64::MAX,
        build: 0,
        stops_at_failure: false,
    };
}

#[derive(Debug)]
pub(crate) struct Checker {
    pub(crate) count: Count,

    // The remaining fields are not replicated.
    kind: Kind,
    checks: Checks,
    shared: Arc<Shared>,
    problems: Arc<Problems>,
    fault: Arc<Fault>,

    /// What the replay must reproduce.
    expected: Option<Record>,
    /// What the steps have given since the last confirmation, on a sole voter.
    outcomes: Outcomes,
    /// Those have changed since the record was written.
    is_record_due: bool,
    /// The entries up to here may have been shown before a rebuild applies them again.
    shown_through: u64,
    repeats: Repeat,
    /// The last entry that asked for a comparison.
    compare_at: Index,
    /// How many checkpoints have waited for the replay to be verified.
    postponed: u8,
    /// The latest confirmation that the entries at hand show.
    known_confirmation: u64,
    /// The size of the commands since the oldest open comparison.
    unconfirmed_bytes: u64,
    /// The application's state is no longer maintained, and must be replaced by a snapshot.
    has_given_up: bool,
    /// The steps that have failed here and await their verdicts, in order.
    undecided: Vec<Failure>,
    /// Where the last verdict ends that the entries at hand show.
    decided_ahead: Step,
    /// The entry of a step that has left the state in memory half changed, until the node restores its own snapshot.
    broken_at: Option<Index>,
    /// The log is being applied again up to this entry. The node must not learn of the past meanwhile.
    rebuilds_until: Option<Index>,
}

impl Checker {
    pub(crate) fn new(kind: Kind, shared: Arc<Shared>, problems: Arc<Problems>, fault: Arc<Fault>) -> Self {
        // An earlier replica of this start may have tried a backup.
        *shared.findings() = Findings::default();

        Self {
            count: Count::default(),
            kind,
            checks: Checks::DEFAULT,
            shared,
            problems,
            fault,
            expected: None,
            outcomes: Outcomes::default(),
            is_record_due: false,
            shown_through: 0,
            repeats: Repeat::None,
            compare_at: Index(0),
            postponed: 0,
            known_confirmation: 0,
            unconfirmed_bytes: 0,
            has_given_up: false,
            undecided: Vec::new(),
            decided_ahead: Step::default(),
            broken_at: None,
            rebuilds_until: None,
        }
    }

    /// Sets the node's checks, and what its replay must reproduce.
    pub(crate) fn set_checks(&mut self, state: &dyn Subject, checks: Checks, record: Option<Record>) {
        self.checks = checks;
        let mut findings = self.shared.findings();
        findings.divergence.take_if(|_| self.shared.is_accepting.get());
        self.shared.is_withdrawn.set(findings.divergence.is_some());
        drop(findings);

        // The replay passes only the entries after the checkpoint.
        self.expected = record.filter(|record| record.index > state.applied().index.0);
        self.shared.set_replaying(self.expected.is_some());
    }

    /// Sets the state from which a rebuild starts while there is no snapshot.
    pub(crate) fn set_origin(&self, state: Option<Box<dyn Frozen>>) {
        self.shared.origin.set(state);
    }

    // ---- what the replica must know ----

    /// Returns whether the application's state is no longer maintained, and must be replaced by a snapshot.
    pub(crate) const fn has_given_up(&self) -> bool {
        self.has_given_up
    }

    pub(crate) const fn give_up(&mut self) {
        self.has_given_up = true;
    }

    /// Returns whether old entries are being applied again, which the node must not see.
    pub(crate) const fn is_rebuilding(&self) -> bool {
        self.rebuilds_until.is_some()
    }

    /// Returns whether the replay has yet to be verified.
    pub(crate) fn is_replaying(&self) -> bool {
        self.shared.is_replaying()
    }

    pub(crate) const fn repeats(&self) -> Repeat {
        self.repeats
    }

    /// Decides which steps of the entry at `index` are executed twice. Returns whether that differs from the last entry.
    pub(crate) fn update_repeats(&mut self, state: &dyn Subject, index: Index) -> bool {
        let before = self.repeats;
        self.repeats = self.repeats_at(state, index);
        self.repeats != before
    }

    /// Returns whether the entries follow the [`legacy`](crate::legacy) rules of a log without confirmations.
    pub(crate) fn is_legacy(&self, state: &dyn Subject) -> bool {
        state.members().cluster != 0 && !self.count.has_begun()
    }

    /// Returns whether the operator keeps a state that this release may not compute from the steps so far.
    pub(crate) fn has_other_past(&self) -> bool {
        self.count.rollback.is_some() || self.count.chooser().is_some() || self.shared.is_accepting.get()
    }

    /// Returns whether commands are not applied for now.
    pub(crate) fn is_paused(&self, state: &dyn Subject) -> bool {
        // In a dispute, each replica would give its own reply.
        self.current_pause().is_some() || (self.count.disputed > 0 && !state.has_earlier_rules())
    }

    /// Returns whether the runtime compares the hashes after `entry`.
    ///
    /// An unverified replay is not compared: two nodes with the same wrong release could outvote the right one.
    pub(crate) fn is_hash_due(&self, entry: &Entry, scheduled: bool) -> bool {
        let is_comparable = !self.shared.is_replaying() && !self.has_given_up && !self.is_undecided();

        // The runtime's scheduled hashes only repeat the comparisons in the log, so they must be cheap.
        let scheduled = scheduled && !self.is_hash_slow();
        let is_due = scheduled || entry.id.index == self.compare_at;
        is_due && is_comparable
    }

    /// Tells the node what has changed, and releases what no longer waits for a verdict.
    pub(crate) fn publish(&mut self, state: &dyn Subject) {
        // A withdrawn state is going to be replaced or chosen, whatever the verdicts are.
        if self.is_withdrawn() {
            self.undecided.clear();
        }

        if !self.is_rebuilding() {
            self.shared.failures.are_allowed.set(!self.is_legacy(state) && !self.checks.stops_at_failure);
            self.release_settled(state);
            self.publish_count(state);
        }
    }
}
