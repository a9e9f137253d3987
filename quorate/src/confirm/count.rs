//! [`Count`]: the replicated part of confirming a state. The tags are part of the log and snapshot formats.

use std::collections::BTreeMap;

use super::verdicts::{Failure, Unsettled, Verdicts, Vote};
use crate::codec::{
    Step,
    hash::{StateHash, is_same},
};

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
    pub(crate) pause: Option<Pause>,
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
    /// The members that have reported a full disk in [`legacy`](crate::legacy) entries.
    #[prost(uint64, repeated, tag = "11")]
    pub(crate) full_disks: Vec<u64>,
    /// The build that the operator is rolling back. Meanwhile a node that differs fetches a state, instead of stopping.
    #[prost(fixed64, optional, tag = "12")]
    pub(crate) rollback: Option<u64>,
    /// The comparison that has ended the last rollback. No release reproduces the log before it.
    #[prost(uint64, tag = "13")]
    pub(crate) rolled_back_at: u64,
}

/// The latest confirmed state.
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
    pub(crate) reports: Vec<HashReport>,
}

/// A member's hash at a comparison.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct HashReport {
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
    /// Its state is being replaced. Unlike one that abstains, it does not accept just any state.
    #[prost(bool, tag = "5")]
    pub(crate) is_aside: bool,
}

/// What a member tells the others about its replica. The first five fields are those of a [`HashReport`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Report {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    /// 0 if it reports no hash.
    #[prost(uint64, tag = "2")]
    pub(crate) comparison: u64,
    #[prost(message, optional, tag = "3")]
    pub(crate) hash: Option<StateHash>,
    #[prost(uint64, tag = "4")]
    pub(crate) basis: u64,
    #[prost(bool, tag = "5")]
    pub(crate) is_aside: bool,
    /// The steps that have failed there, and are not settled.
    #[prost(message, repeated, tag = "6")]
    pub(crate) failures: Vec<Failure>,
    /// A comparison at which it had the confirmed hash, if the cluster needs to know that, or 0.
    #[prost(uint64, tag = "7")]
    pub(crate) matched: u64,
}

/// A time in which no command is applied, so that one member can work with an unchanging state.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Pause {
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
    /// The entry's envelope, if any. A switch uses it both for the dry run and to migrate.
    #[prost(bytes = "vec", tag = "5")]
    pub(crate) envelope: Vec<u8>,
    /// Whether the state is kept even if it has diverged from a confirmed one. Only an operator may decide that.
    #[prost(bool, tag = "6")]
    pub(crate) may_have_diverged: bool,
    /// What [`Count::rollback`] becomes once the state is kept.
    #[prost(fixed64, optional, tag = "7")]
    pub(crate) rollback: Option<u64>,
}

impl Count {
    /// Returns whether it knows the voters, which it does from the entry that initializes the member list.
    pub(crate) const fn has_begun(&self) -> bool {
        !self.voters.is_empty()
    }

    /// Follows the membership as of `index`. Returns whether that confirms a comparison.
    pub(crate) fn set_members(&mut self, index: u64, voters: &[u64], learners: &[u64]) -> bool {
        let added = learners.iter().filter(|id| !self.learners.contains(id));
        self.unproven.extend(added.map(|id| (*id, index)));
        self.unproven.retain(|id, _| learners.contains(id));

        self.voters = voters.to_vec();
        self.learners = learners.to_vec();

        let is_member = |id: &u64| voters.contains(id) || learners.contains(id);
        self.verdicts.retain_voters(voters);
        self.confirmed.members.retain(is_member);
        self.full_disks.retain(is_member);
        self.pause.take_if(|pause| !is_member(&pause.node));
        for comparison in &mut self.open {
            comparison.reports.retain(|report| voters.contains(&report.node));
        }

        // The members of an earlier release have announced no builds.
        if !self.verdicts.builds.is_empty() {
            self.verdicts.builds.retain(|id, _| is_member(id));
            self.verdicts.follow_builds(voters, index);
        }

        // With fewer voters, the remaining reports may be a majority.
        self.tally()
    }

    /// Notes the build that a member has announced at `index`, or with `None` that it is silent.
    pub(crate) fn announce(&mut self, index: u64, node: u64, build: Option<u64>) {
        if let Some(build) = build {
            self.verdicts.builds.insert(node, build);
        } else {
            // It may return with an intact state. Until then it is waived like any silent voter.
            self.verdicts.builds.remove(&node);
            self.verdicts.vote(Vote { node, ..Vote::default() }, self.confirmed.index);
        }
        self.verdicts.follow_builds(&self.voters, index);
    }

    /// Returns the last settled step. A confirmation lets all earlier steps stand that have no verdict.
    pub(crate) fn settled(&self) -> Step {
        self.verdicts.decided.max(Step::end_of(self.confirmed.index))
    }

    /// Once the steps of a result are settled, returns whether it may be shown.
    pub(crate) fn judge(&self, result: &Unsettled) -> Option<bool> {
        (result.through <= self.settled()).then(|| self.verdicts.agree_with(result))
    }

    /// Returns the voters with a full disk, for which the cluster refuses growth. It can do without a learner.
    pub(crate) fn full_voters(&self) -> impl Iterator<Item = u64> {
        self.full_disks.iter().copied().filter(|id| self.voters.contains(id))
    }

    /// Opens a comparison, unless a member's state is being chosen.
    pub(crate) fn compare(&mut self, index: u64) {
        if self.chooser().is_some() {
            return;
        }

        let surplus = (self.open.len() + 1).saturating_sub(MAX_OPEN);
        self.open.drain(..surplus);
        self.open.push(Comparison { index, reports: Vec::new() });
    }

    /// Begins a pause, in place of any other.
    pub(crate) fn pause(&mut self, pause: Pause) {
        self.release();
        if pause.keeps_state {
            self.open.clear();
        }
        self.compare(pause.index);
        self.pause = Some(pause);
    }

    /// Ends the pause, if there is one.
    pub(crate) fn release(&mut self) {
        let Some(pause) = self.pause.take() else { return };
        if pause.keeps_state {
            self.open.clear();
        }
    }

    /// Counts a report. Returns whether it confirms a comparison.
    pub(crate) fn report(&mut self, report: Report) -> bool {
        let Report { node, comparison, hash, basis, is_aside, failures, matched } = report;
        if self.voters.contains(&node) {
            self.verdicts.vote(Vote { node, failures, is_aside }, self.confirmed.index);
        }
        if matched > 0 {
            self.matched(node, matched);
        }
        comparison > 0 && self.count_hash(HashReport { node, comparison, hash, basis, is_aside })
    }

    fn count_hash(&mut self, report: HashReport) -> bool {
        let HashReport { node, comparison: index, hash, basis, is_aside } = report;

        // While a member's state is being chosen, its report confirms alone, and no other counts.
        if let Some(pause) = self.chooser() {
            let is_chosen = pause.node == node && pause.index == index;
            if is_chosen {
                self.rollback = pause.rollback;
                self.pause = None;
                self.obsolete = index;
                self.confirm(Confirmed { index, hash, members: vec![node], is_chosen });
            }
            return is_chosen;
        }

        // A report that arrives after the confirmation still shows that its sender had that state.
        let is_late_match = index == self.confirmed.index && !is_aside && is_same(hash, self.confirmed.hash);
        if is_late_match {
            self.matched(node, index);
        }

        // A sender that has not passed the latest confirmation may have diverged from it without knowing.
        let is_basis_current = basis == self.confirmed.index;
        if !is_basis_current || !self.voters.contains(&node) {
            return false;
        }

        let Some(comparison) = self.open.iter_mut().find(|open| open.index == index) else {
            return false;
        };
        comparison.reports.retain(|earlier| earlier.node != node);
        comparison.reports.push(report);

        let differs =
            |other: &HashReport| hash.zip(other.hash).is_some_and(|(ours, theirs)| !ours.matches(theirs));
        if comparison.reports.iter().any(differs) {
            self.disputed = self.disputed.max(index);
        }

        self.tally()
    }

    fn matched(&mut self, node: u64, comparison: u64) {
        // An earlier comparison may precede commands that were acknowledged before the learner was added.
        let is_proof = |added: &u64| (added + 1..=self.confirmed.index).contains(&comparison);
        if self.unproven.get(&node).is_some_and(is_proof) {
            self.unproven.remove(&node);
        }

        if comparison == self.confirmed.index && !self.confirmed.members.contains(&node) {
            self.confirmed.members.push(node);
        }
    }

    /// Returns whether no member that answers runs the bad build any more. The next confirmation then ends the rollback.
    pub(super) fn is_rollback_done(&self) -> bool {
        self.rollback.zip(self.verdicts.shared_build()).is_some_and(|(bad, (shared, _))| shared != bad)
    }

    /// Returns the pause, if it is one that keeps a member's state.
    pub(crate) fn chooser(&self) -> Option<&Pause> {
        self.pause.as_ref().filter(|pause| pause.keeps_state)
    }

    /// Returns the index of the latest comparison, open or confirmed.
    pub(crate) fn latest(&self) -> u64 {
        self.open.last().map_or(self.confirmed.index, |comparison| comparison.index)
    }

    /// Confirms the latest comparison that has a majority. Returns whether there is one.
    fn tally(&mut self) -> bool {
        let voters = self.voters.len();
        let confirmed = self.open.iter().rev().find_map(|comparison| comparison.result(voters));
        let Some(confirmed) = confirmed else { return false };

        self.confirm(confirmed);
        true
    }

    fn confirm(&mut self, confirmed: Confirmed) {
        self.open.retain(|comparison| comparison.index > confirmed.index);

        // The later reports name an older confirmation as their basis. Their senders repeat them, unless they now find
        // that they have diverged.
        for comparison in &mut self.open {
            comparison.reports.clear();
        }

        if self.is_rollback_done() {
            self.rollback = None;
            self.rolled_back_at = confirmed.index;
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

        let voters_with_hash = voters.saturating_sub(abstainers.len());
        if let Some((hash, members)) = self.leading()
            && members.len() * 2 > voters_with_hash
        {
            return Some(Confirmed { index: self.index, hash: Some(hash), members, is_chosen: false });
        }

        if abstainers.len() * 2 > voters {
            return Some(Confirmed { index: self.index, hash: None, members: abstainers, is_chosen: false });
        }
        None
    }

    /// Returns the hash with the most reports, and their senders.
    fn leading(&self) -> Option<(StateHash, Vec<u64>)> {
        let hashes = self.reports.iter().filter_map(|report| report.hash);
        hashes.map(|hash| (hash, self.senders_of(Some(hash)))).max_by_key(|(_, members)| members.len())
    }

    /// Returns how many of the `voters` do not stand aside.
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

#[cfg(test)]
mod tests;
