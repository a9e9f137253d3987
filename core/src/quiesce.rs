//! Quiescence: a group that has been idle for a while goes to sleep. It sends no messages and runs no timers,
//! so a process can host tens of thousands of idle groups at almost no cost. The paper has no equivalent; its
//! leaders send heartbeats forever (§5.2).
//!
//! Going to sleep is a handshake, so that a silent node is not presumed dead and an awake node is not
//! presumed asleep:
//!
//! 1. A leader that has had [no work](Raft::has_no_work) for [`Config::quiesce_after`](crate::Config) sets
//!    `quiesce` in its next heartbeat round. This gives up its lease: no round sent so far counts towards
//!    one.
//! 2. A follower sleeps on such a heartbeat only if its durable log ends where the leader's does, and the
//!    round is later than any it has seen in this term. It stays awake if its transport has reported the
//!    leader unreachable, because nothing would wake it afterwards. When it sleeps, it drops leader
//!    stickiness and replies with `asleep`.
//! 3. The leader sleeps once every peer's latest reply is `asleep`. A reply to any of the latest consecutive
//!    quiescing rounds counts, because a reply can take longer than a heartbeat interval.
//!    [Unreachable](crate::Input::Unreachable) peers are exempt, but a quorum must have replied. Until then
//!    the leader keeps sending quiescing rounds. Any new work ends the attempt, and the next ordinary
//!    heartbeat wakes the followers that are already asleep.
//!
//! *Why the round must be later.* Suppose a leader sends quiescing round 5, gets new work, sends round 6, and
//! obtains a lease from the replies. If the network redelivered round 5 and a follower slept on it, that
//! follower would help the next candidate to depose a leader that is still serving reads from its lease.
//!
//! *What wakes a leader.* An accepted proposal, read, membership change or transfer; a request from a member;
//! any message from an unreachable peer; a peer that becomes [reachable](crate::Input::Reachable); or the
//! loss of so many peers that no quorum remains. The leader sends heartbeats at once, and must hear from a
//! quorum within an election timeout.
//!
//! *What wakes a follower.* Any message from its leader except another quiescing heartbeat; a member's vote
//! request; a local read or campaign; or its leader becoming [unreachable](crate::Input::Unreachable) or
//! being [forgotten](crate::Input::ForgetLeader). The follower then starts a new random election timeout.
//! While the whole group sleeps, only the transport can detect that the leader is gone.
//!
//! *Votes.* A sleeping follower does not count as hearing its leader, but it does not grant the first vote
//! request either. That request wakes it, and wakes the leader, which then has an election timeout to make
//! itself heard. If the leader stays silent, or something else woke the follower, the log alone decides the
//! vote. If the first request were granted, a node that can send but not receive would depose the leader
//! every time the group slept. Only members can wake a node: a sleeping group's membership is committed, so a
//! removed node cannot disturb it.

use crate::{
    Body, Event, Index, Instant, LogId, Message, Mode, NodeId, Rejected,
    message::SenderRole,
    progress::Peer,
    quorum,
    raft::{Leader, Raft, Role},
};

/// The start of a leader's idle period.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct Idle {
    pub(crate) since: Instant,
    /// The last log index at that time.
    pub(crate) last: Index,
}

impl Raft {
    /// Returns whether the node is quiescent. If so, it has no [`deadline`](Raft::deadline) and sends nothing
    /// unprompted until it wakes.
    #[doc(alias = "is_quiescent")]
    #[must_use]
    pub const fn is_asleep(&self) -> bool {
        self.asleep
    }

    const fn is_quiescence_enabled(&self) -> bool {
        self.timing.quiesce > 0
    }

    /// Handles a message while asleep. It can wake the node only if it is accepted. Messages from a
    /// follower's own leader wake it in [`Raft::follow`].
    #[cold]
    #[inline(never)]
    pub(crate) fn receive_asleep(&mut self, from: NodeId, message: Message) -> Result<(), Rejected> {
        // Classify the message first: handling it consumes it, and may change the role and the term.
        let sender_role = message.body.sender_role();
        let was_leader = matches!(self.role, Role::Leader(_));
        let wakes = if was_leader {
            self.wakes_leader(from, sender_role)
        } else {
            self.wakes_follower(from, sender_role)
        };
        let is_late_snapshot = !was_leader
            && message.term == self.hard_state.term
            && matches!(message.body, Body::InstallSnapshot { .. });

        self.receive(from, message)?;

        // A snapshot transfer can outlast the whole handshake. It wakes this follower, but its
        // acknowledgement does not wake the leader, and without heartbeats the follower would campaign.
        if is_late_snapshot {
            self.report_awake(from);
        }

        // The message's handler may have woken the node already.
        if !wakes || !self.asleep {
            return Ok(());
        }
        if was_leader {
            self.wake();
        } else {
            self.wake_for_candidate(from);
        }
        Ok(())
    }

    /// Wakes a follower that `candidate` has asked for a vote or pre-vote.
    fn wake_for_candidate(&mut self, candidate: NodeId) {
        // Act as if the leader had just been heard. It received the same request and gets time to respond.
        self.heard = Some(self.now);
        self.wake();

        // The leader's link to the candidate may be the one that is down, so the leader may still be asleep.
        if let Some(leader) = self.leader()
            && leader != candidate
        {
            self.report_awake(leader);
        }
    }

    /// Tells the leader that this follower is awake, so that it resumes its heartbeats.
    fn report_awake(&mut self, leader: NodeId) {
        self.send(leader, Body::HeartbeatReply { round: self.round_heard, asleep: false });
    }

    /// Returns whether a message is a vote request that wakes a sleeping follower. Only a member's does, so
    /// that a removed node cannot disturb the group.
    fn wakes_follower(&self, from: NodeId, sender_role: SenderRole) -> bool {
        let asks_for_vote = matches!(sender_role, SenderRole::PreCandidate | SenderRole::Candidate);
        asks_for_vote && self.memberships.current().contains(from)
    }

    /// Returns whether a message wakes a sleeping leader. Late replies do not, because their senders have
    /// since reported that they are asleep. Unreachable peers are the exception: they made no such report.
    fn wakes_leader(&self, from: NodeId, sender_role: SenderRole) -> bool {
        let is_request = match sender_role {
            SenderRole::PreCandidate | SenderRole::Candidate | SenderRole::Requester => true,
            SenderRole::PreVoter | SenderRole::Responder | SenderRole::Leader => false,
        };
        let needs_heartbeat = is_request || self.is_lost(from);
        self.is_peer(from) && needs_heartbeat
    }

    /// Returns whether this node is the leader and replicates to `id`.
    fn is_peer(&self, id: NodeId) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.peer(id).is_some())
    }

    /// Handles a request from a peer while the leader is asking followers to sleep. The request may have
    /// woken other followers too, so the leader sends an ordinary heartbeat at once and disregards their
    /// earlier replies.
    pub(crate) fn stay_awake(&mut self, from: NodeId) {
        let is_quiescing = matches!(&self.role, Role::Leader(leader) if leader.quiescing > 0);
        if is_quiescing && self.is_peer(from) {
            self.broadcast_heartbeat();
        }
    }

    /// Wakes the node if it is asleep.
    #[cold]
    pub(crate) fn wake(&mut self) {
        if !self.asleep {
            return;
        }

        match &self.role {
            // An ordinary heartbeat round ends the leader's sleep, and wakes its followers.
            Role::Leader(_) => self.broadcast_heartbeat(),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
                self.end_sleep();
                self.draw_election_timeout();
            }
        }
    }

    /// Marks the node as awake. The caller restarts the timers.
    pub(crate) fn end_sleep(&mut self) {
        if self.asleep {
            self.asleep = false;
            self.outbox.event(Event::Awake);
        }
    }

    fn fall_asleep(&mut self) {
        if !self.asleep {
            self.asleep = true;
            self.outbox.event(Event::Asleep);
        }
    }

    // ---- the leader ----

    /// Sends the heartbeat round that is due, as a quiescing round if the group is idle.
    pub(crate) fn on_heartbeat_timeout(&mut self) {
        self.update_idle_period();
        if !self.is_idle() {
            self.broadcast_heartbeat();
            return;
        }

        // Give up the lease: a follower that sleeps on this round no longer guarantees to withhold its vote.
        self.forget_rounds();
        self.send_heartbeats(true);

        // A sole voter needs no replies, and may have no reachable peer to send one.
        self.consider_sleep();
    }

    /// Restarts the leader's idle period if it has work, or has had some since the period began.
    fn update_idle_period(&mut self) {
        if !self.is_quiescence_enabled() {
            return;
        }

        let has_work = !self.has_no_work();
        let last = self.log.last().index;
        let Role::Leader(leader) = &mut self.role else { return };

        // An entry can be proposed, committed and applied between two heartbeats.
        let has_appended = leader.idle.last != last;
        if has_work || has_appended {
            leader.idle = Idle { since: self.now, last };
        }
    }

    /// Returns whether the leader has had no work for long enough to quiesce.
    fn is_idle(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        self.is_quiescence_enabled() && self.now.since(leader.idle.since) >= self.timing.quiesce
    }

    /// Returns whether this is a leader without work: the whole log is committed, handed out and replicated
    /// to every reachable peer, no request is pending, and the membership is stable.
    pub(crate) fn has_no_work(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let last = self.log.last().index;
        let membership = self.memberships.current();

        let is_log_done = self.commit == last && self.log.durable() == last && self.applying.handed() == last;
        let has_no_requests = leader.uncommitted.is_empty()
            && leader.reads.len() == 0
            && leader.change.is_none()
            && self.transfer.is_none();
        // A joining learner is promoted when it replies, so its heartbeats must go on.
        let is_membership_stable =
            !leader.unsettled && !membership.is_joint() && membership.joining().is_empty();
        // A sole member runs no timers anyway, so it need not sleep.
        let has_peers = !leader.peers.is_empty();

        is_log_done
            && has_no_requests
            && is_membership_stable
            && has_peers
            && leader.peers.iter().all(|peer| peer.has_no_work(last, self.is_lost(peer.id)))
    }

    /// Puts the leader to sleep if every reachable peer is asleep. Called when a peer replies or becomes
    /// unreachable.
    pub(crate) fn consider_sleep(&mut self) {
        let Role::Leader(leader) = &self.role else { return };

        // Work may have arrived since the quiescing round was sent.
        let is_quiescing = leader.quiescing > 0;
        if is_quiescing && self.followers_are_asleep(leader) && self.has_no_work() {
            self.fall_asleep();
        }
    }

    /// Returns whether the followers have agreed to the current attempt to sleep.
    fn followers_are_asleep(&self, leader: &Leader) -> bool {
        // An entry appended since the idle period began has woken the followers that had replied.
        if leader.idle.last != self.log.last().index {
            return false;
        }

        // A reply from before this attempt does not count: an ordinary heartbeat has been sent since.
        let is_asleep = |peer: &Peer| peer.asleep && peer.acked_round >= leader.quiescing;
        // A follower that is awake would campaign once the heartbeats stop.
        let all_reachable_asleep = leader.peers.iter().all(|peer| is_asleep(peer) || self.is_lost(peer.id));
        // A leader without a quorum must stay awake, so that check-quorum can make it step down.
        all_reachable_asleep && self.is_quorum(|id| leader.peer(id).is_some_and(is_asleep))
    }

    /// Handles a peer becoming unreachable while this node is asleep.
    pub(crate) fn on_lost_asleep(&mut self, id: NodeId) {
        let wakes = match &self.role {
            // The others may elect a new leader, so this one must check its quorum again.
            Role::Leader(_) => !self.is_quorum(|id| !self.is_lost(id)),
            // The follower needs its election timer to replace the leader.
            Role::Follower(follower) => follower.leader == Some(id),
            Role::PreCandidate(_) | Role::Candidate(_) => false,
        };
        if wakes {
            self.wake();
        }
    }

    /// Returns whether this node and the peers selected by `includes` form a quorum.
    pub(crate) fn is_quorum(&self, includes: impl Fn(NodeId) -> bool) -> bool {
        // With 1 for each selected node and 0 for the rest, a quorum reaches 1 only if it is all selected.
        let me = self.config.id;
        quorum::reached(self.memberships.current(), |id| u64::from(id == me || includes(id))) > 0
    }

    /// Handles a peer becoming reachable. The leader needs its reply before it can sleep again.
    pub(crate) fn on_reachable(&mut self, id: NodeId) {
        self.note_reachable(id);
        if self.is_peer(id) {
            self.wake();
        }
    }

    // ---- both ----

    /// Releases spare capacity, so that an idle group uses little memory. Called for every heartbeat sent or
    /// received.
    pub(crate) fn shrink(&mut self) {
        // Nothing has happened since the last time.
        if self.outbox.is_idle() {
            return;
        }
        // A node with a write in flight is busy, and would only allocate again.
        let all_writes_durable = self.outbox.shrink();
        if !all_writes_durable {
            return;
        }

        self.log.shrink();
        self.applying.shrink();
        let mut is_idle = !self.applying.is_busy() && self.pending_reads() == 0;

        if let Role::Leader(leader) = &mut self.role {
            leader.uncommitted.shrink();
            leader.reads.shrink();
            for peer in &mut leader.peers {
                peer.shrink();
            }
            is_idle = is_idle && leader.uncommitted.is_empty() && leader.peers.iter().all(Peer::has_answered);
        }

        // While anything is outstanding, the next heartbeat must try again.
        self.outbox.set_idle(is_idle);
    }

    /// Records an unreachable member. Every role does, so that a future leader does not wait for it either.
    pub(crate) fn note_lost(&mut self, id: NodeId) {
        let membership = self.memberships.current();

        // The list holds each current member at most once, which bounds it (contract rule 13).
        if !self.lost.is_empty() {
            self.lost.retain(|other| *other != id && membership.contains(*other));
        }
        if membership.contains(id) && id != self.config.id {
            self.lost.push_back(id);
        }
    }

    #[inline]
    pub(crate) fn note_reachable(&mut self, id: NodeId) {
        if !self.lost.is_empty() {
            self.lost.retain(|other| *other != id);
            self.lost.shrink();
        }
    }

    fn is_lost(&self, id: NodeId) -> bool {
        self.lost.contains(&id)
    }

    // ---- the follower ----

    /// Returns whether a quiescing heartbeat lets this node fall or stay asleep. The leader's log ends at
    /// `commit`, and like every leader's log it ends with an entry of the current term.
    pub(crate) fn may_sleep(&self, from: NodeId, commit: Index, round: u64) -> bool {
        let Role::Follower(follower) = &self.role else { return false };

        // The leader may hold a lease from a later round than this one; see the module's documentation. A
        // duplicate of the round that put this node to sleep is harmless.
        let is_duplicate = self.asleep && round == self.round_heard;
        let is_latest_round = round > self.round_heard || is_duplicate;
        // The transport has already reported an unreachable leader, so nothing would wake this node again.
        let has_reachable_leader = follower.leader == Some(from) && !self.is_lost(from);
        // Forwarded reads and transfers need their timers.
        let has_no_requests = follower.reads.len() == 0 && self.transfer.is_none();
        // The same last entry means the same log (Log Matching, paper §5.3).
        let has_whole_log =
            self.log.last() == LogId::new(self.hard_state.term, commit) && self.log.durable() == commit;

        self.is_quiescence_enabled()
            && is_latest_round
            && has_reachable_leader
            && has_no_requests
            && has_whole_log
    }

    /// Sleeps at the leader's request, and drops leader stickiness.
    pub(crate) fn sleep_as_follower(&mut self, commit: Index, round: u64) {
        self.commit_up_to(commit);
        self.round_heard = round;

        self.heard = None;
        if let Role::Follower(follower) = &mut self.role {
            follower.deadline = Instant(u64::MAX);
        }
        self.fall_asleep();
    }

    /// Sends a pre-vote from a non-voter whose election timer expired, only to wake a leader that may be
    /// asleep. A pre-vote changes no term or vote, so it cannot depose a leader that only this node fails to
    /// hear.
    pub(crate) fn wake_leader(&mut self) {
        // Only a member's request wakes a leader.
        let is_member = self.memberships.current().contains(self.config.id);
        if self.is_quiescence_enabled() && is_member {
            let id = self.request_ids.next();
            let last = self.log.last();
            self.ask_voters(&Body::PreVote { id, last });
        }
    }
}

impl Peer {
    /// Returns whether the peer needs nothing from the leader, because it is up to date or unreachable.
    fn has_no_work(&self, last: Index, is_lost: bool) -> bool {
        // A pending log read or snapshot transfer is work even if the peer is unreachable: the driver has yet
        // to report its result.
        if self.load.is_some() || self.mode() == Mode::Snapshot {
            return false;
        }

        let is_up_to_date = self.mode() == Mode::Replicate && self.match_index() == last;
        is_up_to_date || is_lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, Incarnation, Input, Membership, Recovered};

    #[test]
    fn tracks_each_unreachable_member_once() {
        let voters = Membership::of_voters([1, 2, 3].map(NodeId));
        let config = Config::new(NodeId(1));
        let mut raft = Raft::new(config, Recovered::fresh(Incarnation(1), voters), Instant(0)).unwrap();
        for peer in [2, 3, 2, 1, 9, 3, 2] {
            raft.step(Instant(0), Input::Unreachable { peer: NodeId(peer) }).unwrap();
        }
        assert_eq!(*raft.lost, [NodeId(3), NodeId(2)]);
        raft.step(Instant(0), Input::Reachable { peer: NodeId(3) }).unwrap();
        assert_eq!(*raft.lost, [NodeId(2)]);
    }
}
