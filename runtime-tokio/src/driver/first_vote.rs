//! Starts the first election after startup without waiting for an election timeout.
//!
//! The timeout gives an existing leader time to be heard (paper §5.2), but a cluster that has just started has
//! none. So one voter campaigns as soon as it can reach a quorum, and the next follows shortly in case the first
//! one's log is too short. Once there is a leader or a higher term, the randomized timeouts take over.
//!
//! Differs from the paper, and is safe: the campaign is a pre-vote (dissertation 9.6). A node that rejoins a
//! cluster with a leader is rejected by every node that hears that leader, and disrupts nothing.

use std::collections::BTreeSet;

use quorate_core::{
    Config, GroupId, Instant, Membership, NodeId, Term,
    quorum::{VoteOutcome, vote_outcome},
};

/// What [`FirstVote`] needs to know about the node.
#[derive(Clone, Copy)]
pub(super) struct NodeView<'a> {
    pub(super) config: &'a Config,
    pub(super) membership: &'a Membership,
    pub(super) unreachable: &'a BTreeSet<NodeId>,
    pub(super) term: Term,
    pub(super) has_leader: bool,
    pub(super) stopping: bool,
}

/// Schedules this node's early campaigns.
#[derive(Debug)]
pub(super) struct FirstVote {
    /// The term in which the node started.
    term: Term,
    /// The time between two voters' campaigns, in µs.
    stagger: u64,
    /// `None` while no quorum is reachable.
    deadline: Option<Instant>,
    finished: bool,
}

impl FirstVote {
    /// `stagger` should be long enough for one election.
    pub(super) const fn new(term: Term, stagger: u64) -> Self {
        Self { term, stagger, deadline: None, finished: false }
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Returns `true` if the node should campaign now.
    pub(super) fn poll(&mut self, now: Instant, node: NodeView<'_>) -> bool {
        self.finished |= node.has_leader || node.term > self.term;
        let config = node.config;
        // Without check-quorum, a healthy leader would grant the pre-vote.
        let harmless = config.pre_vote && config.check_quorum;
        // A node with a lower priority leaves the election to the timeouts.
        let eligible = !self.finished && harmless && config.priority == u8::MAX && !node.stopping;
        let reachable = |peer| peer == config.id || !node.unreachable.contains(&peer);
        let turn = if eligible { turn(node.membership, config.group, config.id, reachable) } else { None };
        let Some(turn) = turn else {
            self.deadline = None;
            return false;
        };
        let due = *self.deadline.get_or_insert(now.plus(self.stagger.saturating_mul(turn))) <= now;
        if due {
            // Try again after every voter has had a turn, because the peers may not have been ready.
            let voters = node.membership.voters().len() as u64;
            self.deadline = Some(now.plus(self.stagger.saturating_mul(voters)));
        }
        due
    }
}

/// Returns how many reachable voters campaign before `me`, or `None` if `me` is not a voter or cannot reach a
/// quorum. The order starts at a different voter in each group, which spreads the leaders over the nodes.
fn turn(
    membership: &Membership,
    group: GroupId,
    me: NodeId,
    reachable: impl Fn(NodeId) -> bool,
) -> Option<u64> {
    if vote_outcome(membership, |id| reachable(id).then_some(true)) != VoteOutcome::Won {
        return None;
    }
    let voters = membership.voters();
    let first = usize::try_from(group.0 % (voters.len() as u64).max(1)).unwrap_or(0);
    let (before, from) = voters.split_at_checked(first)?;
    let position = from.iter().chain(before).filter(|id| reachable(**id)).position(|id| *id == me)?;
    Some(position as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the turns of nodes 1 to 4, of which 1 to 3 are voters.
    fn turns(group: u64, reachable: &[u64]) -> [Option<u64>; 4] {
        let membership = Membership::of_voters([1, 2, 3].map(NodeId));
        [1, 2, 3, 4].map(|me| turn(&membership, GroupId(group), NodeId(me), |id| reachable.contains(&id.0)))
    }

    #[test]
    fn the_order_of_voters_rotates_by_group() {
        assert_eq!(turns(0, &[1, 2, 3]), [Some(0), Some(1), Some(2), None]);
        assert_eq!(turns(1, &[1, 2, 3]), [Some(2), Some(0), Some(1), None]);
        assert_eq!(turns(3, &[1, 2, 3]), turns(0, &[1, 2, 3]));
        assert_eq!(turns(0, &[2, 3]), [None, Some(0), Some(1), None], "unreachable voters are skipped");
    }

    /// Polls a node of a three-voter group, after `change` has adjusted its view.
    fn poll(vote: &mut FirstVote, now: u64, config: &Config, change: impl Fn(&mut NodeView<'_>)) -> bool {
        let (membership, unreachable) = (&Membership::of_voters([1, 2, 3].map(NodeId)), &BTreeSet::new());
        let mut node =
            NodeView { config, membership, unreachable, term: Term(5), has_leader: false, stopping: false };
        change(&mut node);
        vote.poll(Instant(now), node)
    }

    #[test]
    fn campaigns_in_its_turn_of_every_round() {
        let (mut vote, config) = (FirstVote::new(Term(5), 10), Config::new(NodeId(2)));
        let campaigns: Vec<_> = (0..80).filter(|now| poll(&mut vote, *now, &config, |_| {})).collect();
        assert_eq!(campaigns, [10, 40, 70]);
        assert_eq!(vote.deadline(), Some(Instant(100)));
    }

    #[test]
    fn a_leader_or_a_higher_term_ends_it_for_good() {
        let changes: [fn(&mut NodeView<'_>); 2] = [|node| node.has_leader = true, |node| node.term = Term(6)];
        for change in changes {
            let (mut vote, config) = (FirstVote::new(Term(5), 10), Config::new(NodeId(2)));
            assert!(!poll(&mut vote, 0, &config, |_| {}));
            assert!(!poll(&mut vote, 10, &config, change));
            assert!(!poll(&mut vote, 20, &config, |_| {}));
            assert_eq!(vote.deadline(), None);
        }
    }

    #[test]
    fn does_not_campaign_if_that_could_disrupt_or_is_unwanted() {
        let campaigns = |change: fn(&mut Config), stopping| {
            let mut config = Config::new(NodeId(1));
            change(&mut config);
            poll(&mut FirstVote::new(Term(5), 10), 0, &config, |node| node.stopping = stopping)
        };
        assert!(campaigns(|_| {}, false));
        assert!(!campaigns(|_| {}, true));
        assert!(!campaigns(|config| config.pre_vote = false, false));
        assert!(!campaigns(|config| config.check_quorum = false, false));
        assert!(!campaigns(|config| config.priority = 1, false));
    }

    #[test]
    fn nobody_campaigns_without_a_quorum() {
        assert_eq!([turns(0, &[1]), turns(0, &[3]), turns(0, &[])], [[None; 4]; 3]);
    }
}
