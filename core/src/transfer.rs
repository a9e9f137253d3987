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
        let Role::Leader(leader) = &self.role else {
            return Err(Rejected::NotLeader { leader: self.leader() });
        };

        let target = match to {
            // The target must be another node, and a voter: a learner cannot campaign.
            Some(id) if leader.peer(id).is_some() && self.memberships.current().is_voter(id) => Some(id),
            Some(_) => None,
            None => self.furthest_voter(),
        };
        let to = target.ok_or(Rejected::NoSuchVoter)?;

        // If the target has failed, the leader gives up and accepts proposals again (dissertation 3.10).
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
        // A silent voter may be down, however much of the log it has.
        let is_responsive = |peer: &Peer| self.now.since(peer.heard) < self.timing.election;
        voters.max_by_key(|peer| (is_responsive(peer), peer.match_index())).map(|peer| peer.id)
    }

    /// Fails if this leader is transferring its leadership. Its log must stop growing for the target to catch
    /// up (dissertation 3.10).
    pub(crate) fn refuse_while_transferring(&self) -> Result<(), Rejected> {
        if matches!(self.role, Role::Leader(_))
            && let Some(transfer) = &self.transfer
        {
            return Err(Rejected::Transferring { to: transfer.to });
        }
        Ok(())
    }

    /// Sends TimeoutNow if the target has the whole log. The message may be lost, so it is repeated after
    /// each heartbeat reply.
    pub(crate) fn tell_to_campaign(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(transfer) = &mut self.transfer else { return };

        // A target that lacks entries could lose the election to the up-to-date check (paper §5.4.1).
        let to = transfer.to;
        let last = self.log.last().index;
        let is_caught_up = leader.peer(to).is_some_and(|peer| peer.match_index() == last);
        if !is_caught_up {
            return;
        }

        transfer.told = true;
        // Voters do not withhold their votes from the target, so the lease ends here (dissertation 6.4.1).
        leader.told_to_campaign = true;
        self.send(to, Body::TimeoutNow);
    }

    /// Aborts the transfer, on timeout or on request.
    pub(crate) fn abort_transfer(&mut self) {
        let Some(transfer) = &self.transfer else { return };

        // Once TimeoutNow is sent, the target may still campaign and win. Until then, nothing has happened.
        let outcome =
            if transfer.told { Outcome::Unknown } else { Outcome::Refused { leader: self.leader() } };
        self.end_transfer(outcome);
    }

    /// Resolves the transfer now that the next leader is known, whether or not it is the target.
    pub(crate) fn note_leader_for_transfer(&mut self, leader: NodeId) {
        let Some(transfer) = &self.transfer else { return };

        let to = transfer.to;
        let outcome = if leader == to { Outcome::Transferred { to } } else { Outcome::Unknown };
        self.end_transfer(outcome);
    }

    /// Resolves the transfer in progress, if any, with `outcome`.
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
        // Only the leader of this term may hand over its leadership.
        self.follow(from)?;

        // If the current term is not yet durable, a new one would only queue behind it. The leader repeats
        // the message.
        if self.may_lead() && self.outbox.is_hard_state_durable() {
            // Mark the vote requests as a transfer, or nodes that hear the leader would ignore them
            // (dissertation 4.2.3).
            self.become_candidate(true);
        }
        Ok(())
    }
}
