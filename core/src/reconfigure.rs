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

        // `settle_membership` answers the caller once the change is complete.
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

        // An earlier leader may have left an uncommitted change that this one has never seen. Once an entry
        // of this term is committed, that change can no longer win.
        if self.commit < leader.term_start {
            return Err(Rejected::Change(ChangeError::Early { term: self.hard_state.term }));
        }

        // One change at a time, because only consecutive memberships are sure to have overlapping majorities
        // (dissertation 4.1). A joint membership is half of a change, unless it is held for the caller.
        let (index, membership) = self.memberships.current_entry();
        let is_uncommitted = index > self.commit;
        let must_leave_joint = membership.is_joint() && !membership.is_held();
        if is_uncommitted || must_leave_joint {
            return Err(Rejected::Change(ChangeError::Pending { index }));
        }

        // The new entry needs an index.
        if self.log.last().index.next() >= Index::LIMIT {
            return Err(Rejected::Exhausted);
        }

        membership.change(change).map_err(Rejected::Change)
    }

    /// Appends a membership entry and starts replicating to new peers.
    fn append_membership(&mut self, membership: &Membership) {
        let index = self.log.last().index.next();
        if let Role::Leader(leader) = &mut self.role {
            leader.unsettled = true;
        }
        self.append(Run::membership(self.hard_state.term, index, membership));

        self.add_peers();
        self.broadcast_append();

        // The new membership is already in effect, and a smaller quorum may commit entries and confirm reads
        // immediately.
        self.advance_commit();
        self.advance_reads();
    }

    /// Adds new members as peers. Removed members remain peers until the change commits, so that they learn
    /// of it.
    fn add_peers(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };

        // The first probe of a new peer carries the membership entry, which is the last in the log.
        let next_index = self.log.last().index;
        for id in self.memberships.current().members() {
            if id == self.config.id {
                continue;
            }
            if let Err(at) = leader.peers.binary_search_by_key(&id, |peer| peer.id) {
                leader.peers.insert(at, Peer::new(id, next_index, self.now));
            }
        }
    }

    /// Acts on the current membership once it is committed. Whichever leader sees a committed joint
    /// membership leaves it (paper §6), unless it is held; any other membership completes the change.
    pub(crate) fn settle_membership(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        if !leader.unsettled {
            return;
        }

        // An uncommitted membership can still be rolled back. Leaving a joint one is itself a change, so it
        // also waits for the first commit of this term, as in `next_membership`.
        let (index, membership) = self.memberships.current_entry();
        let is_uncommitted = index > self.commit;
        let is_early = self.commit < leader.term_start;
        if is_uncommitted || is_early {
            return;
        }

        // Once Cold,new is committed, no node that lacks it can be elected, so Cnew may follow (§6).
        let must_leave_joint = membership.is_joint() && !membership.is_held();
        if must_leave_joint {
            let next = membership.left();
            self.append_membership(&next);
            return;
        }

        // The change is complete.
        leader.unsettled = false;
        leader.peers.retain(|peer| membership.contains(peer.id));
        if let Some(PendingChange { token }) = leader.change.take() {
            self.outbox.resolve(Tokens::one(token), Outcome::Changed { index });
        }

        // A node that is no longer a voter can neither take over the leadership nor keep it.
        if let Some(transfer) = &self.transfer
            && !membership.is_voter(transfer.to)
        {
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
        let successor = match &mut self.transfer {
            // Prefer the target of a transfer in progress. That transfer resolves once the next leader is
            // known.
            Some(transfer) => {
                transfer.told = true;
                Some(transfer.to)
            }
            None => self.furthest_voter(),
        };
        if let Some(to) = successor {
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
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peer_mut(id) else { return };

        let last_index = self.log.last().index;
        let caught_up = peer.ends_round(last_index, self.now, self.timing.election);
        if !caught_up {
            return;
        }

        // If a change is not possible now, a later reply from the learner retries it.
        let promotion = MembershipChange::new(vec![ChangeOp::Promote(id)]);
        if let Ok(next) = self.next_membership(&promotion) {
            self.append_membership(&next);
        }
    }
}
