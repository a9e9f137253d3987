//! Starts the first election after startup without waiting for an election timeout.
//!
//! The timeout gives an existing leader time to be heard (paper §5.2), but a cluster that has just started has
//! none. So one voter campaigns as soon as it can reach a quorum, and the next follows shortly in case the first
//! one's log is too short. Once there is a leader or a higher term, the randomized timeouts take over.
//!
//! Differs from the paper, and is safe: the campaign is a pre-vote (dissertation 9.6). A node that rejoins a
//! cluster with a leader is rejected by every node that hears that leader, and disrupts nothing.

use core::time::Duration;

use super::turns::turn;
use crate::{Instant, NodeId, Raft, Term};

/// Schedules this node's early campaigns.
#[derive(Debug)]
pub struct FirstVote {
    /// The term in which the node started.
    term: Term,
    /// The time between two voters' campaigns, in µs.
    stagger: u64,
    /// `None` while no quorum is reachable.
    deadline: Option<Instant>,
    finished: bool,
}

impl FirstVote {
    /// `stagger` is the time between two voters' campaigns. A heartbeat interval is enough for an election.
    #[must_use]
    pub fn new(raft: &Raft, stagger: Duration) -> Self {
        Self { term: raft.term(), stagger: super::micros(stagger), deadline: None, finished: false }
    }

    /// Returns when to poll again. Poll once before the first wait, and whenever a peer becomes reachable.
    #[must_use]
    pub const fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Ends the campaigns, for a node that is stopping.
    pub const fn cancel(&mut self) {
        self.finished = true;
    }

    /// Returns `true` if the driver should now step [`Input::Campaign`](crate::Input::Campaign).
    pub fn poll(&mut self, raft: &Raft, now: Instant, is_reachable: impl Fn(NodeId) -> bool) -> bool {
        // Only the first election goes in turns. In later ones, a fixed order would let candidates with slow disks
        // interrupt each other indefinitely (decision 22).
        if raft.leader().is_some() || raft.term() > self.term {
            self.finished = true;
        }

        let Some(turn) = self.own_turn(raft, is_reachable) else {
            self.deadline = None;
            return false;
        };

        let campaign_at = *self.deadline.get_or_insert(now.plus(self.stagger.saturating_mul(turn)));
        if now < campaign_at {
            return false;
        }

        // Try again after every voter has had a turn, because the peers may not have been ready.
        let voters = raft.membership().voters().len() as u64;
        self.deadline = Some(now.plus(self.stagger.saturating_mul(voters)));
        true
    }

    /// Returns how many voters go before this node, or `None` if it must not campaign early.
    fn own_turn(&self, raft: &Raft, is_reachable: impl Fn(NodeId) -> bool) -> Option<u64> {
        let config = raft.config();

        // Without check-quorum, a healthy leader would grant the pre-vote.
        let is_harmless = config.pre_vote && config.check_quorum;
        // A node with a lower priority leaves the election to the timeouts.
        let has_top_priority = config.priority == u8::MAX;
        if self.finished || !is_harmless || !has_top_priority {
            return None;
        }

        let can_vote = |node| node == config.id || is_reachable(node);
        turn(raft.membership(), config.group, config.id, can_vote)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;
    use crate::{Body, Config, Incarnation, Index, Input, Membership, Message, Recovered};

    /// Starts a node of a three-voter group in term 5.
    fn start(config: Config) -> (FirstVote, Raft) {
        let mut recovered = Recovered::fresh(Incarnation(1), Membership::of_voters([1, 2, 3].map(NodeId)));
        recovered.hard_state.term = Term(5);
        let raft = Raft::new(config, recovered, Instant(0)).unwrap();
        (FirstVote::new(&raft, Duration::from_micros(10)), raft)
    }

    #[test]
    fn campaigns_in_its_turn_of_every_round() {
        let (mut vote, raft) = start(Config::new(NodeId(2)));
        let campaigns: Vec<_> = (0..80).filter(|now| vote.poll(&raft, Instant(*now), |_| true)).collect();
        assert_eq!(campaigns, [10, 40, 70]);
        assert_eq!(vote.deadline(), Some(Instant(100)));
    }

    #[test]
    fn a_leader_or_higher_term_permanently_cancels_the_first_vote() {
        let heartbeat = Body::Heartbeat { commit: Index(0), round: 1, quiesce: false };
        for (term, body) in [(5, heartbeat), (6, Body::Appended { up_to: Index(0) })] {
            let (mut vote, mut raft) = start(Config::new(NodeId(2)));
            assert!(!vote.poll(&raft, Instant(0), |_| true));
            raft.step(
                Instant(5),
                Input::Receive { from: NodeId(1), message: Message { term: Term(term), body } },
            )
            .unwrap();
            assert!(!vote.poll(&raft, Instant(10), |_| true));
            assert!(!vote.poll(&start(Config::new(NodeId(2))).1, Instant(20), |_| true));
            assert_eq!(vote.deadline(), None);
        }
    }

    #[test]
    fn does_not_campaign_if_disruptive_cancelled_or_low_priority() {
        let campaigns = |change: fn(&mut Config), is_cancelled| {
            let mut config = Config::new(NodeId(1));
            change(&mut config);
            let (mut vote, raft) = start(config);
            if is_cancelled {
                vote.cancel();
            }
            vote.poll(&raft, Instant(0), |_| true)
        };
        assert!(campaigns(|_| {}, false));
        assert!(!campaigns(|_| {}, true));
        assert!(!campaigns(|config| config.pre_vote = false, false));
        assert!(!campaigns(|config| config.check_quorum = false, false));
        assert!(!campaigns(|config| config.priority = 1, false));
    }
}
