//! [`Quorum`]: whether the voters that are left could commit. No I/O.
//!
//! Counting them is not enough, because they must also reach each other.

use std::collections::BTreeSet;

/// With broken links, [`Quorum::spare`] tries every combination of failures, of up to this many.
const MAX_FAILURES: usize = 3;

/// The voters of a cluster, and the links between those that run.
#[derive(Clone, Debug)]
pub struct Quorum {
    /// The voters, and during a change also the former ones. A commit needs a majority of each (§6).
    sides: Vec<Vec<u64>>,
    running: Vec<u64>,
    /// The pairs that cannot reach each other, the lower id first.
    cuts: BTreeSet<(u64, u64)>,
    leader: Option<u64>,
}

impl Quorum {
    /// `reaches` says whether the first voter reaches the second. A link needs both directions.
    pub fn new(
        sides: [&[u64]; 2],
        leader: Option<u64>,
        is_running: impl Fn(u64) -> bool,
        reaches: impl Fn(u64, u64) -> bool,
    ) -> Self {
        let voters: BTreeSet<u64> = sides.concat().into_iter().collect();
        let running: Vec<u64> = voters.into_iter().filter(|id| is_running(*id)).collect();
        let cuts = pairs(&running).filter(|&(a, b)| !reaches(a, b) || !reaches(b, a)).collect();

        let sides = sides.into_iter().filter(|side| !side.is_empty()).map(<[u64]>::to_vec).collect();
        Self { sides, running, cuts, leader }
    }

    /// Returns the pairs of running voters that cannot reach each other.
    pub fn cuts(&self) -> impl Iterator<Item = (u64, u64)> {
        self.cuts.iter().copied()
    }

    /// Returns whether the others can commit once `id` has stopped.
    #[must_use]
    pub fn can_commit_without(&self, id: u64) -> bool {
        self.can_commit(&without(&self.running, id))
    }

    /// Returns how many voters may fail, whichever they are, or `None` if the cluster cannot commit now.
    #[must_use]
    pub fn spare(&self) -> Option<usize> {
        self.spare_of(&self.running, MAX_FAILURES)
    }

    fn spare_of(&self, running: &[u64], failures_to_try: usize) -> Option<usize> {
        if self.first_cut(running).is_none() {
            return self.beyond_majority(running);
        }
        if !self.can_commit(running) {
            return None;
        }
        if failures_to_try == 0 {
            return Some(0);
        }

        let after = |id: &u64| self.spare_of(&without(running, *id), failures_to_try - 1);
        running.iter().map(|id| after(id).map_or(0, |spare| spare + 1)).min()
    }

    fn can_commit(&self, running: &[u64]) -> bool {
        let leader_goes_on = self.leader.filter(|leader| running.contains(leader)).is_some_and(|leader| {
            let is_linked = |id: &u64| !self.cuts.contains(&(leader.min(*id), leader.max(*id)));
            let followers: Vec<u64> = running.iter().copied().filter(is_linked).collect();
            self.beyond_majority(&followers).is_some()
        });
        leader_goes_on || self.can_elect(running)
    }

    /// Looks for a majority in which all reach each other. One voter that reaches a majority is not enough, because its
    /// log may be too short to get their votes (§5.4.1).
    fn can_elect(&self, running: &[u64]) -> bool {
        if self.beyond_majority(running).is_none() {
            return false;
        }
        let Some((a, b)) = self.first_cut(running) else { return true };
        self.can_elect(&without(running, a)) || self.can_elect(&without(running, b))
    }

    /// Returns by how many voters `ids` exceeds a majority, on the weaker side.
    fn beyond_majority(&self, ids: &[u64]) -> Option<usize> {
        let surplus = |side: &Vec<u64>| {
            side.iter().filter(|id| ids.contains(id)).count().checked_sub(side.len() / 2 + 1)
        };
        self.sides.iter().map(surplus).min().flatten()
    }

    fn first_cut(&self, running: &[u64]) -> Option<(u64, u64)> {
        self.cuts().find(|(a, b)| running.contains(a) && running.contains(b))
    }
}

fn pairs(ids: &[u64]) -> impl Iterator<Item = (u64, u64)> {
    ids.iter().enumerate().flat_map(|(position, a)| ids[position + 1..].iter().map(|b| (*a, *b)))
}

fn without(ids: &[u64], id: u64) -> Vec<u64> {
    ids.iter().copied().filter(|other| *other != id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 1 leads. A cut goes in one direction.
    fn quorum(voters: u64, down: &[u64], cuts: &[(u64, u64)]) -> Quorum {
        let voters = Vec::from_iter(1..=voters);
        Quorum::new([&voters, &[]], Some(1), |id| !down.contains(&id), |a, b| !cuts.contains(&(a, b)))
    }

    #[test]
    fn with_all_links_only_the_number_counts() {
        let spare = |voters, down: &[u64]| quorum(voters, down, &[]).spare();
        assert_eq!(
            [spare(1, &[]), spare(3, &[]), spare(3, &[2]), spare(3, &[2, 3])],
            [Some(0), Some(1), Some(0), None]
        );
        assert_eq!(spare(11, &[]), Some(5));
    }

    #[test]
    fn followers_that_cannot_reach_each_other_need_their_leader() {
        for cut in [(2, 3), (3, 2)] {
            let quorum = quorum(3, &[], &[cut]);
            assert_eq!([1, 2, 3].map(|id| quorum.can_commit_without(id)), [false, true, true]);
            assert_eq!((quorum.spare(), Vec::from_iter(quorum.cuts())), (Some(0), vec![(2, 3)]));
        }
        assert_eq!(quorum(5, &[], &[(2, 3)]).spare(), Some(1));
    }

    #[test]
    fn a_voter_that_alone_reaches_a_majority_may_lose_the_election() {
        let star = quorum(5, &[], &[(3, 4), (3, 5), (4, 5)]);
        assert!(!star.can_commit_without(1) && star.can_commit_without(2));
    }

    #[test]
    fn a_change_of_the_members_needs_both_majorities() {
        let joint = Quorum::new([&[1, 2, 4], &[1, 2, 3]], Some(1), |id| id != 3, |_, _| true);
        assert_eq!(joint.spare(), Some(0));
        assert_eq!([2, 4].map(|id| joint.can_commit_without(id)), [false, true]);
    }
}
