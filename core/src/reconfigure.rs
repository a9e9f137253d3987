//! Membership changes (paper §6; dissertation 4): when a leader may append one, and what happens when it
//! commits.
//!
//! A membership takes effect as soon as it is in the log, committed or not. A leader therefore allows only
//! one uncommitted change at a time, and none until it has committed an entry of its own term. Otherwise two
//! leaders could have disjoint majorities (the bug in single-server changes that was found after the
//! dissertation).

use alloc::vec;

use crate::{
    ChangeError, ChangeOp, Index, Membership, MembershipChange, NodeId, Outcome, Rejected, Run, Token,
    Tokens,
    message::Body,
    progress::Peer,
    raft::{Raft, Role},
};

/// The caller waiting for a membership change.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct PendingChange {
    pub(crate) token: Token,
}

impl Raft {
    /// Appends the membership that results from `change`.
    ///
    /// # Errors
    /// If this node is not the leader, or the change is invalid or not possible yet.
    pub(crate) fn change_membership(
        &mut self,
        token: Token,
        change: &MembershipChange,
    ) -> Result<(), Rejected> {
        let next = self.next_membership(change)?;
        if let Role::Leader(leader) = &mut self.role {
            leader.change = Some(PendingChange { token });
        }
        self.append_membership(&next);
        self.wake();
        Ok(())
    }

    /// Validates `change` against the current membership, which is the latest one *in the log*.
    fn next_membership(&self, change: &MembershipChange) -> Result<Membership, Rejected> {
        let Role::Leader(leader) = &self.role else {
            return Err(Rejected::NotLeader { leader: self.leader() });
        };
        self.refuse_while_transferring()?;
        let (index, membership) = self.memberships.current_entry();
        if self.commit < leader.term_start {
            return Err(Rejected::Change(ChangeError::Early { term: self.hard_state.term }));
        }
        if index > self.commit || membership.is_joint() && !membership.is_held() {
            return Err(Rejected::Change(ChangeError::Pending { index }));
        }
        if self.log.last().index.next() >= Index::LIMIT {
            return Err(Rejected::Exhausted);
        }
        membership.change(change).map_err(Rejected::Change)
    }

    /// Appends a membership entry and starts replicating to new peers. A smaller quorum may commit entries
    /// and confirm reads immediately.
    fn append_membership(&mut self, membership: &Membership) {
        let index = self.log.last().index.next();
        if let Role::Leader(leader) = &mut self.role {
            leader.unsettled = true;
        }
        self.append(Run::membership(self.hard_state.term, index, membership));
        self.add_peers();
        self.broadcast_append();
        self.advance_commit();
        self.advance_reads();
    }

    /// Adds new members as peers. Removed members remain peers until the change commits, so that they learn
    /// of it.
    fn add_peers(&mut self) {
        let (me, next, now) = (self.config.id, self.log.last().index, self.now);
        let Role::Leader(leader) = &mut self.role else { return };
        for id in self.memberships.current().members().into_iter().filter(|id| *id != me) {
            if let Err(at) = leader.peers.binary_search_by_key(&id, |peer| peer.id) {
                leader.peers.insert(at, Peer::new(id, next, now));
            }
        }
    }

    /// Acts on the current membership once it is committed. Whichever leader sees a committed joint
    /// membership leaves it (paper §6), unless it is held; any other membership completes the change.
    pub(crate) fn settle_membership(&mut self) {
        let (index, membership) = self.memberships.current_entry();
        let Role::Leader(leader) = &mut self.role else { return };
        if !leader.unsettled || index > self.commit || self.commit < leader.term_start {
            return;
        }
        if membership.is_joint() && !membership.is_held() {
            let next = membership.left();
            return self.append_membership(&next);
        }
        leader.unsettled = false;
        leader.peers.retain(|peer| membership.contains(peer.id));
        if let Some(PendingChange { token }) = leader.change.take() {
            self.outbox.resolve(Tokens::one(token), Outcome::Changed { index });
        }
        let gone = |to: NodeId| !membership.is_voter(to);
        if self.transfer.as_ref().is_some_and(|transfer| gone(transfer.to)) {
            self.abort_transfer();
        }
        if !self.memberships.current().is_voter(self.config.id) {
            self.resign();
        }
    }

    /// "The leader steps down once it has committed the Cnew log entry" that excludes it (paper §6;
    /// dissertation 4.2.2).
    ///
    /// Differs from the paper: in §6 the others wait for their election timeouts. Here the leader tells the
    /// most up-to-date voter to campaign at once.
    fn resign(&mut self) {
        let furthest = self.furthest_voter();
        // Prefer the target of a transfer in progress. That transfer resolves once the next leader is known.
        let to = self.transfer.as_mut().map(|transfer| {
            transfer.told = true;
            transfer.to
        });
        if let Some(to) = to.or(furthest) {
            self.send(to, Body::TimeoutNow);
        }
        self.become_follower(self.hard_state.term, None);
    }

    /// Promotes a joining learner once it has caught up. Catch-up proceeds in rounds, each of which ends when
    /// the learner has all entries that existed at its start. If a round takes at most an election timeout,
    /// the learner is close enough not to stall the cluster (dissertation 4.2.1).
    pub(crate) fn consider_promotion(&mut self, id: NodeId) {
        if !self.memberships.current().joining().contains(&id) {
            return;
        }
        let (last, now, most) = (self.log.last().index, self.now, self.timing.election);
        let Role::Leader(leader) = &mut self.role else { return };
        let caught_up = leader.peer_mut(id).is_some_and(|peer| peer.ends_round(last, now, most));
        if !caught_up {
            return;
        }
        // If a change is not possible now, a later reply from the learner retries it.
        if let Ok(next) = self.next_membership(&MembershipChange::new(vec![ChangeOp::Promote(id)])) {
            self.append_membership(&next);
        }
    }
}
