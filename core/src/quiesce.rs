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

    /// Handles a message while asleep. It can wake the node only if it is accepted. Messages from a
    /// follower's own leader wake it in [`Raft::follow`].
    #[cold]
    #[inline(never)]
    pub(crate) fn receive_asleep(&mut self, from: NodeId, message: Message) -> Result<(), Rejected> {
        let sender_role = message.body.sender_role();
        let leads = matches!(self.role, Role::Leader(_));
        let wakes = if leads {
            self.wakes_leader(from, sender_role)
        } else {
            matches!(sender_role, SenderRole::PreCandidate | SenderRole::Candidate)
                && self.memberships.current().contains(from)
        };
        let is_late_snapshot = !leads
            && message.term == self.hard_state.term
            && matches!(message.body, Body::InstallSnapshot { .. });
        let result = self.receive(from, message);
        if is_late_snapshot && result.is_ok() {
            // A transfer can outlast the whole handshake, and its acknowledgement does not wake the leader.
            self.send(from, Body::HeartbeatReply { round: self.round_heard, asleep: false });
        }
        if wakes && self.asleep && result.is_ok() {
            if !leads {
                // Act as if the leader had just been heard. It received the same request and gets time to
                // respond.
                self.heard = Some(self.now);
            }
            self.wake();
            // The leader's link to the candidate may be the one that is down, so tell the leader that this
            // node is awake. It then resumes its heartbeats.
            if let Some(leader) = self.leader().filter(|leader| !leads && *leader != from) {
                self.send(leader, Body::HeartbeatReply { round: self.round_heard, asleep: false });
            }
        }
        result
    }

    /// Returns whether a message wakes a sleeping leader. Late replies do not, because their senders have
    /// since reported that they are asleep. Unreachable peers are the exception: they made no such report.
    fn wakes_leader(&self, from: NodeId, sender_role: SenderRole) -> bool {
        let asks = match sender_role {
            SenderRole::PreCandidate | SenderRole::Candidate | SenderRole::Requester => true,
            SenderRole::PreVoter | SenderRole::Responder | SenderRole::Leader => false,
        };
        matches!(&self.role, Role::Leader(leader) if leader.peer(from).is_some())
            && (asks || self.is_lost(from))
    }

    /// Handles a request from a peer while the leader is asking followers to sleep. The request may have
    /// woken other followers too, so the leader sends an ordinary heartbeat at once and disregards their
    /// earlier replies.
    pub(crate) fn stay_awake(&mut self, from: NodeId) {
        if matches!(&self.role, Role::Leader(leader) if leader.quiescing > 0 && leader.peer(from).is_some()) {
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
            Role::Leader(_) => self.broadcast_heartbeat(),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
                self.end_sleep();
                self.draw_election_timeout();
            }
        }
    }

    /// Marks the node as awake. The caller restarts the timers.
    pub(crate) fn end_sleep(&mut self) {
        if core::mem::take(&mut self.asleep) {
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
        if self.is_idle() {
            // Give up the lease: a follower that sleeps on this round no longer guarantees to withhold its
            // vote.
            self.forget_rounds();
            self.send_heartbeats(true);
            // A sole voter needs no replies, and may have no reachable peer to send one.
            self.consider_sleep();
        } else {
            self.broadcast_heartbeat();
        }
    }

    /// Returns whether the leader has had no work for long enough to quiesce.
    fn is_idle(&mut self) -> bool {
        if self.timing.quiesce == 0 {
            return false;
        }
        let (now, last, idle) = (self.now, self.log.last().index, self.has_no_work());
        let Role::Leader(leader) = &mut self.role else { return false };
        if !idle || leader.idle.last != last {
            leader.idle = Idle { since: now, last };
        }
        now.since(leader.idle.since) >= self.timing.quiesce
    }

    /// Returns whether this is a leader without work: the whole log is committed, handed out and replicated
    /// to every reachable peer, no request is pending, and the membership is stable.
    pub(crate) fn has_no_work(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let last = self.log.last().index;
        let membership = self.memberships.current();
        self.commit == last
            && self.log.durable() == last
            && self.applying.handed() == last
            && leader.uncommitted.is_empty()
            && leader.reads.len() == 0
            && leader.change.is_none()
            && self.transfer.is_none()
            && !leader.unsettled
            && !membership.is_joint()
            && membership.joining().is_empty()
            && !leader.peers.is_empty()
            && leader.peers.iter().all(|peer| peer.has_no_work(last, self.is_lost(peer.id)))
    }

    /// Puts the leader to sleep if every reachable peer is asleep. Called when a peer replies or becomes
    /// unreachable.
    pub(crate) fn consider_sleep(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if leader.quiescing > 0 && self.everyone_sleeps(leader) && self.has_no_work() {
            self.fall_asleep();
        }
    }

    fn everyone_sleeps(&self, leader: &Leader) -> bool {
        let sleeps = |peer: &Peer| peer.asleep && peer.acked_round >= leader.quiescing;
        leader.idle.last == self.log.last().index
            && leader.peers.iter().all(|peer| sleeps(peer) || self.is_lost(peer.id))
            && self.is_quorum(|id| leader.peer(id).is_some_and(sleeps))
    }

    /// Handles a peer becoming unreachable while this node is asleep.
    pub(crate) fn on_lost_asleep(&mut self, id: NodeId) {
        let wakes = match &self.role {
            Role::Leader(_) => !self.is_quorum(|id| !self.is_lost(id)),
            Role::Follower(follower) => follower.leader == Some(id),
            Role::PreCandidate(_) | Role::Candidate(_) => false,
        };
        if wakes {
            self.wake();
        }
    }

    /// Returns whether this node and the peers selected by `has` form a quorum.
    pub(crate) fn is_quorum(&self, has: impl Fn(NodeId) -> bool) -> bool {
        let me = self.config.id;
        quorum::reached(self.memberships.current(), |id| u64::from(id == me || has(id))) > 0
    }

    /// Handles a peer becoming reachable. The leader needs its reply before it can sleep again.
    pub(crate) fn on_reachable(&mut self, id: NodeId) {
        self.note_reachable(id);
        if matches!(&self.role, Role::Leader(leader) if leader.peer(id).is_some()) {
            self.wake();
        }
    }

    // ---- both ----

    /// Releases spare capacity, so that an idle group uses little memory. Called for every heartbeat sent or
    /// received.
    pub(crate) fn shrink(&mut self) {
        // Skip this if nothing has happened since the last time, or a write is in flight.
        if self.outbox.is_idle() || !self.outbox.shrink() {
            return;
        }
        self.log.shrink();
        self.applying.shrink();
        let mut idle = !self.applying.is_busy() && self.pending_reads() == 0;
        if let Role::Leader(leader) = &mut self.role {
            leader.uncommitted.shrink();
            leader.reads.shrink();
            leader.peers.iter_mut().for_each(Peer::shrink);
            idle = idle && leader.uncommitted.is_empty() && leader.peers.iter().all(Peer::has_answered);
        }
        self.outbox.set_idle(idle);
    }

    /// Records an unreachable member. Every role does, so that a future leader does not wait for it either.
    pub(crate) fn note_lost(&mut self, id: NodeId) {
        let membership = self.memberships.current();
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
        let newest = round > self.round_heard || self.asleep && round == self.round_heard;
        self.timing.quiesce > 0
            && newest
            && follower.leader == Some(from)
            && !self.is_lost(from)
            && follower.reads.len() == 0
            && self.transfer.is_none()
            && self.log.last() == LogId::new(self.hard_state.term, commit)
            && self.log.durable() == commit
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
        if self.timing.quiesce > 0 && self.memberships.current().contains(self.config.id) {
            let (id, last) = (self.request_ids.next(), self.log.last());
            self.ask_voters(&Body::PreVote { id, last });
        }
    }
}

impl Peer {
    /// Returns whether the peer needs nothing from the leader, because it is up to date or unreachable.
    fn has_no_work(&self, last: Index, lost: bool) -> bool {
        let has_all = self.mode() == Mode::Replicate && self.match_index() == last;
        (has_all || lost && self.mode() != Mode::Snapshot) && self.load.is_none()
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
