//! Leadership transfer (dissertation 3.10).
//!
//! The leader stops accepting proposals, brings the target up to date, and sends it TimeoutNow. The transfer
//! is aborted after an election timeout. TimeoutNow cannot be revoked, so once it is sent the leader has no
//! lease for the rest of the term.

use alloc::boxed::Box;

use crate::{
    Event, Instant, NodeId, Outcome, Rejected, Token, Tokens,
    message::Body,
    progress::Peer,
    raft::{Raft, Role},
};

/// A transfer in progress. It outlasts this node's leadership, until the next leader is known.
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct Transfer {
    pub(crate) token: Token,
    pub(crate) to: NodeId,
    pub(crate) deadline: Instant,
    /// Whether TimeoutNow was sent.
    pub(crate) told: bool,
}

impl Raft {
    /// Starts a leadership transfer.
    ///
    /// # Errors
    /// If this node is not the leader, a transfer is in progress, or there is no valid target.
    pub(crate) fn transfer(&mut self, token: Token, to: Option<NodeId>) -> Result<(), Rejected> {
        self.refuse_while_transferring()?;
        let leader_hint = self.leader();
        let Role::Leader(leader) = &self.role else {
            return Err(Rejected::NotLeader { leader: leader_hint });
        };
        let target = match to {
            Some(id) => {
                leader.peer(id).filter(|_| self.memberships.current().is_voter(id)).map(|peer| peer.id)
            }
            None => self.furthest_voter(),
        };
        let to = target.ok_or(Rejected::NoSuchVoter)?;
        let deadline = self.now.plus(self.timing.election);
        self.transfer = Some(Box::new(Transfer { token, to, deadline, told: false }));
        self.outbox.event(Event::Transfer { to: Some(to) });
        self.tell_to_campaign();
        self.wake();
        Ok(())
    }

    /// Returns the voter with the highest matchIndex, preferring voters that responded recently.
    pub(crate) fn furthest_voter(&self) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else { return None };
        let voters = leader.peers.iter().filter(|peer| self.memberships.current().is_voter(peer.id));
        let answers = |peer: &Peer| self.now.since(peer.heard) < self.timing.election;
        voters.max_by_key(|peer| (answers(peer), peer.match_index())).map(|peer| peer.id)
    }

    /// Fails if this leader is transferring its leadership.
    pub(crate) fn refuse_while_transferring(&self) -> Result<(), Rejected> {
        match (&self.role, &self.transfer) {
            (Role::Leader(_), Some(transfer)) => Err(Rejected::Transferring { to: transfer.to }),
            _ => Ok(()),
        }
    }

    /// Sends TimeoutNow if the target has the whole log. The message may be lost, so it is repeated after
    /// each heartbeat reply.
    pub(crate) fn tell_to_campaign(&mut self) {
        let last = self.log.last().index;
        let (Role::Leader(leader), Some(transfer)) = (&mut self.role, &mut self.transfer) else { return };
        let to = transfer.to;
        if leader.peer(to).is_some_and(|peer| peer.match_index() == last) {
            transfer.told = true;
            leader.told_to_campaign = true;
            self.send(to, Body::TimeoutNow);
        }
    }

    /// Aborts the transfer, on timeout or on request.
    pub(crate) fn abort_transfer(&mut self) {
        let leader = self.leader();
        if let Some(transfer) = &self.transfer {
            let nothing_happened = !transfer.told;
            self.end_transfer(if nothing_happened { Outcome::Refused { leader } } else { Outcome::Unknown });
        }
    }

    /// Resolves the transfer now that the next leader is known, whether or not it is the target.
    pub(crate) fn note_leader_for_transfer(&mut self, leader: NodeId) {
        if let Some(to) = self.transfer.as_ref().map(|transfer| transfer.to) {
            self.end_transfer(if leader == to { Outcome::Transferred { to } } else { Outcome::Unknown });
        }
    }

    pub(crate) fn end_transfer(&mut self, outcome: Outcome) {
        if let Some(transfer) = self.transfer.take() {
            self.outbox.resolve(Tokens::one(transfer.token), outcome);
            self.outbox.event(Event::Transfer { to: None });
        }
    }

    /// Handles TimeoutNow by starting an election at once, without a pre-vote.
    ///
    /// # Errors
    /// If `from` cannot be the leader.
    pub(crate) fn on_timeout_now(&mut self, from: NodeId) -> Result<(), Rejected> {
        self.follow(from)?;
        let voter = self.may_lead();
        // If the current term is not yet durable, a new one would only queue behind it. The leader repeats
        // the message.
        if voter && self.outbox.is_hard_state_durable() {
            self.become_candidate(true);
        }
        Ok(())
    }
}
