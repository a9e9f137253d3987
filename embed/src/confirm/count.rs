//! [`Count`]: the replicated part of confirming a state. The tags are part of the log and snapshot formats.

use std::collections::BTreeMap;

use super::verdicts::{Verdicts, Vote};
use crate::format::hash::StateHash;

/// The maximum number of open comparisons. It is reached only while no majority reports; the oldest are then dropped.
const MAX_OPEN: usize = 64;

/// The comparisons of a cluster. Every replica computes the same from the log, whatever its application's state is.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Count {
    #[prost(uint64, repeated, tag = "1")]
    pub(crate) voters: Vec<u64>,
    #[prost(message, required, tag = "2")]
    pub(crate) confirmed: Confirmed,
    /// The later comparisons, oldest first.
    #[prost(message, repeated, tag = "3")]
    pub(crate) open: Vec<Comparison>,
    /// The last open comparison whose reports have differed, or 0.
    #[prost(uint64, tag = "4")]
    pub(crate) disputed: u64,
    #[prost(message, optional, tag = "5")]
    pub(crate) hold: Option<Hold>,
    /// The learners that have yet to match a confirmation, each with the index at which it was added.
    #[prost(btree_map = "uint64, uint64", tag = "6")]
    pub(crate) unproven: BTreeMap<u64, u64>,
    /// The last entry that no replica should apply again: a switch of the version, or the choice of a state.
    #[prost(uint64, tag = "7")]
    pub(crate) obsolete: u64,
    /// The last entry that may have changed the application's state.
    #[prost(uint64, tag = "8")]
    pub(crate) changed: u64,
    #[prost(uint64, repeated, tag = "9")]
    pub(crate) learners: Vec<u64>,
    #[prost(message, required, tag = "10")]
    pub(crate) verdicts: Verdicts,
    /// The members that have reported a full disk (decision 58).
    #[prost(uint64, repeated, tag = "11")]
    pub(crate) full_disks: Vec<u64>,
}

/// The latest state that is a fact.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Confirmed {
    /// The index of its comparison, or 0 if there has been none.
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    /// `None` if a majority has no hash, so that any state matches.
    #[prost(message, optional, tag = "2")]
    pub(crate) hash: Option<StateHash>,
    /// The members that are known to have had this state.
    #[prost(uint64, repeated, tag = "3")]
    pub(crate) members: Vec<u64>,
    /// Whether one member's state was chosen, instead of a majority's.
    #[prost(bool, tag = "4")]
    pub(crate) is_chosen: bool,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Comparison {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    /// At most one per member.
    #[prost(message, repeated, tag = "2")]
    pub(crate) reports: Vec<Report>,
}

/// A member's hash at a comparison.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Report {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) comparison: u64,
    /// `None` if the member abstains.
    #[prost(message, optional, tag = "3")]
    pub(crate) hash: Option<StateHash>,
    /// The latest confirmation that the member has passed.
    #[prost(uint64, tag = "4")]
    pub(crate) basis: u64,
    /// A verdict has overruled the member. Unlike one that abstains, it does not accept just any state.
    #[prost(bool, tag = "5")]
    pub(crate) is_aside: bool,
}

/// Says that a member had the confirmed hash at a comparison for which it has not reported.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Matched {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) comparison: u64,
}

/// A pause in which no command is applied, so that one member can work with an unchanging state.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Hold {
    /// The entry that began it, which is also a comparison.
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) node: u64,
    /// Whether that member's state is to be kept. Otherwise it is switching the version.
    #[prost(bool, tag = "4")]
    pub(crate) keeps_state: bool,
    /// The entry's envelope, if any. A switch uses it both to rehearse and to migrate.
    #[prost(bytes = "vec", tag = "5")]
    pub(crate) envelope: Vec<u8>,
    /// Whether the state is kept even if it has departed from a confirmed one. Only an operator may decide that.
    #[prost(bool, tag = "6")]
    pub(crate) may_have_departed: bool,
}

impl Count {
    /// Follows the membership as of `index`. Returns whether that confirms a comparison.
    pub(crate) fn set_members(&mut self, index: u64, voters: &[u64], learners: &[u64]) -> bool {
        let added = learners.iter().filter(|id| !self.learners.contains(id));
        self.unproven.extend(added.map(|id| (*id, index)));
        self.unproven.retain(|id, _| learners.contains(id));

        self.voters = voters.to_vec();
        self.learners = learners.to_vec();
        self.verdicts.retain_voters(voters);
        self.confirmed.members.retain(|id| voters.contains(id) || learners.contains(id));
        self.full_disks.retain(|id| voters.contains(id) || learners.contains(id));
        self.hold.take_if(|hold| !voters.contains(&hold.node) && !learners.contains(&hold.node));
        for comparison in &mut self.open {
            comparison.reports.retain(|report| voters.contains(&report.node));
        }
        self.tally()
    }

    /// Returns the members for whose sake the cluster refuses growth. It can do without a learner.
    pub(crate) fn full_voters(&self) -> impl Iterator<Item = u64> {
        self.full_disks.iter().copied().filter(|id| self.voters.contains(id))
    }

    /// Opens a comparison, unless a member's state is being chosen.
    pub(crate) fn compare(&mut self, index: u64) {
        if self.chooser().is_none() {
            self.open.drain(..(self.open.len() + 1).saturating_sub(MAX_OPEN));
            self.open.push(Comparison { index, reports: Vec::new() });
        }
    }

    /// Begins a hold, in place of any other.
    pub(crate) fn hold(&mut self, hold: Hold) {
        self.release();
        if hold.keeps_state {
            self.open.clear();
        }
        self.compare(hold.index);
        self.hold = Some(hold);
    }

    /// Ends the hold, if there is one.
    pub(crate) fn release(&mut self) {
        if self.hold.take().is_some_and(|hold| hold.keeps_state) {
            self.open.clear();
        }
    }

    /// Counts a report. Returns whether it confirms a comparison.
    pub(crate) fn report(&mut self, report: Report) -> bool {
        let Report { node, comparison: index, hash, basis, is_aside } = report;
        if let Some(hold) = self.chooser() {
            let is_chosen = hold.node == node && hold.index == index;
            if is_chosen {
                self.hold = None;
                self.obsolete = index;
                self.confirm(Confirmed { index, hash, members: vec![node], is_chosen });
            }
            return is_chosen;
        }

        if index == self.confirmed.index && !is_aside && is_same(hash, self.confirmed.hash) {
            self.matched(Matched { node, comparison: index });
        }

        // Otherwise its sender may have departed from the latest confirmation without knowing it.
        let counts = basis == self.confirmed.index && self.voters.contains(&node);
        let Some(comparison) = self.open.iter_mut().find(|open| counts && open.index == index) else {
            return false;
        };
        comparison.reports.retain(|earlier| earlier.node != node);
        comparison.reports.push(report);

        let differs =
            |other: &Report| hash.zip(other.hash).is_some_and(|(ours, theirs)| !ours.matches(theirs));
        if comparison.reports.iter().any(differs) {
            self.disputed = self.disputed.max(index);
        }
        self.tally()
    }

    pub(crate) fn vote(&mut self, vote: Vote) {
        if self.voters.contains(&vote.node) {
            self.verdicts.vote(vote, self.confirmed.index);
        }
    }

    pub(crate) fn matched(&mut self, Matched { node, comparison }: Matched) {
        // An earlier comparison may precede commands that were acknowledged before the learner was added.
        if self
            .unproven
            .get(&node)
            .is_some_and(|added| (added + 1..=self.confirmed.index).contains(&comparison))
        {
            self.unproven.remove(&node);
        }
        if comparison == self.confirmed.index && !self.confirmed.members.contains(&node) {
            self.confirmed.members.push(node);
        }
    }

    /// Returns the hold, if it is one that keeps a member's state.
    pub(crate) fn chooser(&self) -> Option<&Hold> {
        self.hold.as_ref().filter(|hold| hold.keeps_state)
    }

    /// Returns the index of the latest comparison, open or confirmed.
    pub(crate) fn latest(&self) -> u64 {
        self.open.last().map_or(self.confirmed.index, |comparison| comparison.index)
    }

    /// Returns whether some comparison can get no majority, whatever the missing voters report.
    pub(crate) fn is_deadlocked(&self) -> bool {
        self.open.iter().any(|comparison| {
            let missing = self.voters.len().saturating_sub(comparison.reports.len());
            let largest = comparison.leading().map_or(0, |(_, members)| members.len());
            let counted =
                comparison.not_aside(self.voters.len()).saturating_sub(comparison.abstainers().len());
            (largest + missing) * 2 <= counted && largest > 0
        })
    }

    /// Confirms the latest comparison that has a majority, if any.
    fn tally(&mut self) -> bool {
        let voters = self.voters.len();
        let confirmed = self.open.iter().rev().find_map(|comparison| comparison.result(voters));
        confirmed.map(|confirmed| self.confirm(confirmed)).is_some()
    }

    fn confirm(&mut self, confirmed: Confirmed) {
        self.open.retain(|comparison| comparison.index > confirmed.index);
        // Their senders repeat them, unless they now find that they have departed.
        for comparison in &mut self.open {
            comparison.reports.clear();
        }
        self.disputed = 0;
        self.verdicts.confirm(confirmed.index);
        self.confirmed = confirmed;
    }
}

impl Comparison {
    /// Returns what a majority of the `voters` that do not abstain has reported. If most abstain, that is any state.
    fn result(&self, voters: usize) -> Option<Confirmed> {
        let voters = self.not_aside(voters);
        let abstainers = self.abstainers();
        let confirmed = |hash, members| Confirmed { index: self.index, hash, members, is_chosen: false };

        match self.leading() {
            Some((hash, members)) if members.len() * 2 > voters.saturating_sub(abstainers.len()) => {
                Some(confirmed(Some(hash), members))
            }
            _ => (abstainers.len() * 2 > voters).then(|| confirmed(None, abstainers)),
        }
    }

    /// Returns the hash with the most reports, and their senders.
    fn leading(&self) -> Option<(StateHash, Vec<u64>)> {
        let hashes = self.reports.iter().filter_map(|report| report.hash);
        hashes.map(|hash| (hash, self.senders_of(Some(hash)))).max_by_key(|(_, members)| members.len())
    }

    fn not_aside(&self, voters: usize) -> usize {
        voters.saturating_sub(self.reports.iter().filter(|report| report.is_aside).count())
    }

    fn abstainers(&self) -> Vec<u64> {
        self.senders_of(None)
    }

    fn senders_of(&self, hash: Option<StateHash>) -> Vec<u64> {
        let reports = self.reports.iter().filter(|report| !report.is_aside);
        reports.filter(|report| is_same(report.hash, hash)).map(|report| report.node).collect()
    }
}

fn is_same(a: Option<StateHash>, b: Option<StateHash>) -> bool {
    a.zip(b).map_or(a == b, |(a, b)| a.matches(b))
}

#[cfg(test)]
mod tests;
