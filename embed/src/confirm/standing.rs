//! [`Standing`]: how this replica's state relates to the confirmed one.

use std::collections::BTreeMap;

use super::{Count, Hold, Matched, Report};
use crate::format::hash::StateHash;

/// What a replica knows beyond the replicated [`Count`].
#[derive(Clone, Default, Debug)]
pub(crate) struct Standing {
    /// A copy of the replica's count, or `None` before the gate.
    pub(crate) count: Option<Count>,
    /// This replica's hashes at the open comparisons, `None` if it has none. It lacks a comparison that it has skipped,
    /// or that precedes its snapshot.
    pub(crate) own: BTreeMap<u64, Option<StateHash>>,
    /// The latest confirmation at which this replica has computed a matching hash, or 0.
    pub(crate) matched: u64,
    /// That match proves its state right. It does not if the replica abstains.
    pub(crate) is_witness: bool,
    pub(crate) departure: Option<Departure>,
    /// Equal states were found to have different hashes, so this replica abstains.
    pub(crate) is_arbitrary: bool,
    /// The state comes from an earlier run's checkpoint, and has not matched a confirmation since.
    pub(crate) is_inherited: bool,
    /// How often the state was replaced by a snapshot.
    pub(crate) restores: u64,
}

/// A replica's state is not the confirmed one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Departure {
    /// Where that showed. A snapshot from here on repairs it.
    pub(crate) index: u64,
    /// The node had not caught up yet, so its release has failed to reproduce the past.
    pub(crate) is_in_replay: bool,
    /// This release is not to blame, because an earlier run computed the state.
    pub(crate) is_inherited: bool,
    /// Another member's state was chosen.
    pub(crate) is_overruled: bool,
}

impl Standing {
    /// Returns whether this replica's state may be wrong, or is about to be replaced.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.departure.is_some() || self.is_disputed() || self.is_choosing()
    }

    pub(crate) fn is_disputed(&self) -> bool {
        self.count.as_ref().is_some_and(|count| count.disputed > 0)
    }

    /// Notes that the state differs from a confirmed one. The first departure stands, unless a state was chosen since.
    pub(crate) fn depart(&mut self, index: u64, is_in_replay: bool, is_overruled: bool) {
        if self.departure.is_none() || is_overruled {
            self.departure =
                Some(Departure { index, is_in_replay, is_inherited: self.is_inherited, is_overruled });
        }
    }

    /// Returns the oldest report of `node` that the count lacks. A replica that has departed sends none, unless it
    /// `goes_on` with its state, in which case it abstains.
    pub(crate) fn due_report(&self, node: u64, goes_on: bool) -> Option<Report> {
        let count =
            self.count.as_ref().filter(|count| count.voters.contains(&node) && count.chooser().is_none())?;
        if self.departure.is_some() && !goes_on {
            return None;
        }

        count.open.iter().find_map(|comparison| {
            let mut report = self.report(node, comparison.index)?;
            report.hash.take_if(|_| self.departure.is_some());
            (!comparison.reports.contains(&report)).then_some(report)
        })
    }

    /// Returns this replica's report for an open comparison, if it has hashed its state there.
    pub(crate) fn report(&self, node: u64, comparison: u64) -> Option<Report> {
        let hash = self.own.get(&comparison)?.filter(|_| !self.is_arbitrary);
        Some(Report { node, comparison, hash, basis: self.count.as_ref()?.confirmed.index })
    }

    /// Returns a match of `node` that the cluster needs to know of: to promote it, or to ask it for a snapshot.
    pub(crate) fn due_match(&self, node: u64) -> Option<Matched> {
        let count = self.count.as_ref().filter(|_| self.departure.is_none() && self.matched > 0)?;
        let proves = count.unproven.get(&node).is_some_and(|added| self.matched > *added);

        // In a busy cluster, the next report does that.
        let is_at_rest = count.open.is_empty() && count.changed <= count.confirmed.index;
        let is_source =
            count.voters.contains(&node) && self.is_witness && self.matched == count.confirmed.index;

        let is_due = proves || (is_at_rest && is_source && !count.confirmed.members.contains(&node));
        is_due.then_some(Matched { node, comparison: self.matched })
    }

    /// Returns whether `node` is a learner that needs a new comparison to prove its state.
    pub(crate) fn needs_comparison(&self, node: u64) -> bool {
        let added = self.count.as_ref().and_then(|count| count.unproven.get(&node));
        added.is_some_and(|added| self.matched <= *added && !self.has_compared_since(added + 1))
            && !self.is_in_doubt()
    }

    /// Returns whether this replica has a hash for an open comparison at or after `index`.
    pub(crate) fn has_compared_since(&self, index: u64) -> bool {
        self.own.range(index..).next().is_some()
    }

    /// Returns the index of the latest confirmation, or 0.
    pub(crate) fn confirmed(&self) -> u64 {
        self.count.as_ref().map_or(0, |count| count.confirmed.index)
    }

    pub(crate) fn hold(&self) -> Option<&Hold> {
        self.count.as_ref()?.hold.as_ref()
    }

    /// Returns whether one member's state is being chosen.
    pub(crate) fn is_choosing(&self) -> bool {
        self.hold().is_some_and(|hold| hold.keeps_state)
    }
}
