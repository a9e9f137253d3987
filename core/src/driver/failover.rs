//! Replaces a leader whose process has ended, without waiting for an election timeout.
//!
//! The paper detects a failed leader only by its silence (§5.2). A transport often knows sooner, because the leader's
//! host refuses its packets. The followers then forget the leader and campaign in turns.
//!
//! Differs from the paper, and tolerates false reports: each campaign is a pre-vote (dissertation 9.6), which
//! succeeds only if a majority has lost the leader.

use super::{micros, turns::turn};
use crate::{Instant, NodeId, Raft, Term};

/// The turns per heartbeat interval. With the default interval a turn takes 10 ms, which is enough for a pre-vote.
const TURNS_PER_HEARTBEAT: u64 = 20;

/// Each election makes the turns this many times as long. One that fails had turns too short to prevent a split vote,
/// or too little time for its disk writes.
const BACKOFF: u64 = 4;

/// The turns that an election gets for its two disk writes. For the first election, that is a heartbeat interval.
const TURNS_PER_ELECTION: u64 = 5;

/// Schedules this node's campaigns after a report that the leader's process has ended.
///
/// It does nothing with [lease reads](crate::Config::lease_reads), because a lease relies on the followers' timeouts.
/// It also needs pre-vote and check-quorum, without which one false report would depose the leader.
#[derive(Debug, Default)]
pub struct Failover {
    outage: Option<Outage>,
}

#[derive(Debug)]
struct Outage {
    leader: NodeId,
    /// The term that the leader led.
    term: Term,
    /// How many elections have begun since.
    elections: u32,
    /// The time between this node's last two campaigns, in µs.
    pause: u64,
    /// `None` while no quorum is reachable.
    next: Option<Instant>,
    /// When the randomized timeouts take over at the latest.
    until: Instant,
}

impl Failover {
    /// Takes a report that the process of `peer` has ended. Returns `true` if the driver should now step
    /// [`Input::ForgetLeader`](crate::Input::ForgetLeader), and then poll.
    pub fn ended(&mut self, raft: &Raft, now: Instant, peer: NodeId) -> bool {
        let config = raft.config();

        // A false report must not depose a working leader, or cut its lease short.
        let is_harmless = config.pre_vote && config.check_quorum && !config.lease_reads;
        let is_our_leader = peer != config.id && raft.leader() == Some(peer);
        if !is_harmless || !is_our_leader {
            return false;
        }

        // By then, even followers that got no report have stopped withholding their votes.
        let until = now.plus(micros(config.election_timeout).saturating_mul(2));
        self.outage =
            Some(Outage { leader: peer, term: raft.term(), elections: 0, pause: 0, next: None, until });
        true
    }

    /// Withdraws a report, because something authentic has arrived from `peer`.
    pub fn heard(&mut self, peer: NodeId) {
        self.outage.take_if(|outage| outage.leader == peer);
    }

    /// Returns when to poll again. Also poll after each batch of messages.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.outage.as_ref()?.next
    }

    /// Returns `true` if the driver should now step [`Input::Campaign`](crate::Input::Campaign).
    pub fn poll(&mut self, raft: &Raft, now: Instant, is_reachable: impl Fn(NodeId) -> bool) -> bool {
        let Some(outage) = &mut self.outage else { return false };

        let is_over = raft.leader().is_some() || outage.until <= now;
        if is_over {
            self.outage = None;
            return false;
        }

        let config = raft.config();
        let is_live_peer = |peer| peer != outage.leader && is_reachable(peer);
        let can_vote = |node| node == config.id || is_live_peer(node);
        let Some(turn) = turn(raft.membership(), config.group, config.id, can_vote) else {
            outage.next = None;
            return false;
        };

        outage.poll(raft, now, turn)
    }
}

impl Outage {
    /// Schedules the next campaign, and returns whether one is due now. `turn` voters go before this node.
    fn poll(&mut self, raft: &Raft, now: Instant, turn: u64) -> bool {
        let config = raft.config();
        let heartbeat = micros(config.heartbeat_interval);

        // Each term since the leader's is an election that has not produced a leader yet.
        let elections = u32::try_from(raft.term().0.saturating_sub(self.term.0)).unwrap_or(u32::MAX);
        let turn_length = (heartbeat / TURNS_PER_HEARTBEAT).saturating_mul(BACKOFF.saturating_pow(elections));
        let round_length = turn_length.saturating_mul(raft.membership().voters().len() as u64);

        // A node with a lower priority lets the others go first.
        let priority_delay = if config.priority == u8::MAX { 0 } else { round_length };
        let own_turn = now.plus(turn_length.saturating_mul(turn)).plus(priority_delay).min(self.until);

        // An election that has just begun gets time for its disk writes, before the turns start again.
        if elections > self.elections {
            let election_length = turn_length.saturating_mul(TURNS_PER_ELECTION);
            self.elections = elections;
            self.next = Some(own_turn.plus(election_length).min(self.until));
        }

        let campaign_at = *self.next.get_or_insert(own_turn);
        if now < campaign_at {
            return false;
        }

        // A campaign discards the replies to the previous one, so the pause must grow past a round trip.
        self.pause = self.pause.saturating_mul(2).max(round_length).min(heartbeat);
        self.next = Some(now.plus(self.pause));
        true
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;
    use core::ops::Range;

    use super::*;
    use crate::{Body, Config, Incarnation, Index, Input, LogId, Membership, Message, Recovered};

    const LEADER: NodeId = NodeId(1);
    const HEARTBEAT: Body = Body::Heartbeat { commit: Index(0), round: 1, quiesce: false };
    const VOTE: Body = Body::Vote { last: LogId::ZERO, commit: LogId::ZERO, transfer: false };

    struct Follower {
        raft: Raft,
        failover: Failover,
    }

    impl Follower {
        fn new(id: u64, change: impl FnOnce(&mut Config)) -> Self {
            let mut config = Config::new(NodeId(id));
            change(&mut config);
            let recovered = Recovered::fresh(Incarnation(1), Membership::of_voters([1, 2, 3].map(NodeId)));
            let raft = Raft::new(config, recovered, Instant(0)).unwrap();
            let mut follower = Self { raft, failover: Failover::default() };
            follower.receive(LEADER, 5, HEARTBEAT);
            follower
        }

        fn reported(id: u64) -> Self {
            let mut follower = Self::new(id, |_| {});
            assert!(follower.report(LEADER));
            follower
        }

        fn receive(&mut self, from: NodeId, term: u64, body: Body) {
            let message = Message { term: Term(term), body };
            self.raft.step(Instant(0), Input::Receive { from, message }).unwrap();
        }

        fn report(&mut self, peer: NodeId) -> bool {
            let forget = self.failover.ended(&self.raft, Instant(0), peer);
            if forget {
                self.raft.step(Instant(0), Input::ForgetLeader).unwrap();
            }
            forget
        }

        /// Polls once a millisecond.
        fn campaigns(&mut self, millis: Range<u64>) -> Vec<u64> {
            let at = |millis: u64| Instant(millis.saturating_mul(1000));
            millis.filter(|now| self.failover.poll(&self.raft, at(*now), |_| true)).collect()
        }
    }

    #[test]
    fn followers_campaign_in_turns_with_growing_pauses() {
        assert_eq!(Follower::reported(2).campaigns(0..700), [0, 30, 90, 210, 410, 610]);
        assert_eq!(Follower::reported(3).campaigns(0..700), [10, 40, 100, 220, 420, 620]);
    }

    #[test]
    fn a_lower_priority_waits_for_a_round() {
        let mut follower = Follower::new(2, |config| config.priority = 1);
        assert!(follower.report(LEADER));
        assert_eq!(follower.campaigns(0..50), [30]);
    }

    #[test]
    fn the_turns_end_after_two_election_timeouts() {
        let mut follower = Follower::reported(2);
        assert_eq!(follower.campaigns(0..5000).last(), Some(&1810));
        assert_eq!(follower.failover.deadline(), None);
    }

    #[test]
    fn each_election_gets_more_time_and_longer_turns() {
        for (id, expected) in [(2, [200, 800, 3200]), (3, [240, 960, 3840])] {
            let mut follower = Follower::new(id, |config| config.election_timeout *= 10);
            assert!(follower.report(LEADER));
            let waits = [6, 7, 8].map(|term| {
                follower.receive(NodeId(5 - id), term, VOTE);
                follower.campaigns(0..4000)[0]
            });
            assert_eq!(waits, expected);
        }
    }

    #[test]
    fn a_distant_term_leaves_the_election_to_the_timers() {
        let mut follower = Follower::reported(3);
        follower.receive(NodeId(2), 1 << 40, VOTE);
        assert_eq!(follower.campaigns(0..2000), []);
        assert_eq!(follower.failover.deadline(), Some(Instant(2_000_000)));
    }

    #[test]
    fn hearing_from_a_leader_cancels_failover() {
        let mut follower = Follower::reported(2);
        follower.receive(NodeId(3), 6, HEARTBEAT);
        assert_eq!(follower.campaigns(0..500), []);

        let mut follower = Follower::reported(2);
        follower.failover.heard(NodeId(3));
        assert_eq!(follower.campaigns(0..10), [0]);
        follower.failover.heard(LEADER);
        assert_eq!(follower.campaigns(10..500), []);
    }

    #[test]
    fn without_a_quorum_there_is_no_campaign_and_no_deadline() {
        let Follower { raft, mut failover } = Follower::reported(2);
        assert!(!failover.poll(&raft, Instant(0), |peer| peer == LEADER));
        assert_eq!(failover.deadline(), None);
    }

    #[test]
    fn ignores_reports_about_followers_or_under_unsafe_settings() {
        assert!(!Follower::new(2, |_| {}).report(NodeId(3)));
        assert!(!Follower::new(2, |config| config.lease_reads = true).report(LEADER));
        assert!(!Follower::new(2, |config| config.pre_vote = false).report(LEADER));
        assert!(!Follower::new(2, |config| config.check_quorum = false).report(LEADER));
    }
}
