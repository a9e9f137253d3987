//! Validation, term handling and dispatch of incoming messages (paper Figure 2, "Rules for All Servers").

use crate::{
    Body, Message, NodeId, Rejected, Resource, Term,
    message::SenderRole,
    raft::{Raft, Role},
};

/// What becomes of a message from another term, once the terms have been compared.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Disposition {
    /// Pass it to its handler.
    Handle,
    /// Do nothing more with it.
    Drop,
}

impl Raft {
    /// Validates a message, compares terms, and then dispatches it ("Rules for All Servers", paper Figure 2).
    pub(crate) fn receive(&mut self, from: NodeId, message: Message) -> Result<(), Rejected> {
        self.check_action_queue()?;
        message.validate().map_err(Rejected::Malformed)?;
        // A node sends nothing to itself, and no node has id 0.
        if from == self.config.id || from == NodeId(0) {
            return Err(Rejected::Unexpected { from });
        }
        self.check_unpersisted_bytes(&message)?;

        let term = message.term;
        let sender_role = message.body.sender_role();

        // Requests from leaders and candidates are accepted from any node, because this node's membership
        // may be out of date and it must still be able to vote and follow (dissertation 4.1; contract rule 9).
        let members_only = match sender_role {
            // Replies and ReadIndex requests count only from members, so a removed node cannot depose the
            // leader with the term that they carry.
            SenderRole::PreVoter | SenderRole::Responder | SenderRole::Requester => true,
            // TimeoutNow starts an election, so it must come from a member or from the current leader, which
            // may have just been removed.
            SenderRole::Leader => matches!(message.body, Body::TimeoutNow) && self.leader() != Some(from),
            SenderRole::PreCandidate | SenderRole::Candidate => false,
        };
        if members_only && !self.memberships.current().contains(from) && !self.still_leads(from, term) {
            return Err(Rejected::NotMember { from });
        }

        if term != self.hard_state.term {
            let disposition = self.on_other_term(from, term, sender_role, &message.body)?;
            if disposition == Disposition::Drop {
                return Ok(());
            }
        }

        // From here on, every message but a pre-vote or its reply is of the current term.
        match message.body {
            Body::PreVote { id, last } => {
                self.on_pre_vote(from, term, id, last);
                Ok(())
            }
            Body::PreVoteReply { id, granted } => {
                self.on_pre_vote_reply(from, term, id, granted);
                Ok(())
            }
            Body::Vote { last, commit, transfer } => {
                self.learn_commit(from, commit);
                self.on_vote(from, last, transfer);
                Ok(())
            }
            Body::VoteReply { granted, commit } => {
                self.learn_commit(from, commit);
                self.on_vote_reply(from, granted);
                Ok(())
            }
            Body::Append { prev, commit, entries } => self.on_append(from, prev, commit, entries),
            Body::Appended { up_to } => self.on_appended(from, up_to),
            Body::Conflict { prev, hint } => self.on_conflict(from, prev, hint),
            Body::Heartbeat { commit, round, quiesce } => self.on_heartbeat(from, commit, round, quiesce),
            Body::HeartbeatReply { round, asleep } => self.on_heartbeat_reply(from, round, asleep),
            Body::Commit { commit } => self.on_commit(from, commit),
            Body::ReadIndex { id } => {
                self.on_read_index(from, id);
                Ok(())
            }
            Body::ReadIndexReply { id, index } => {
                self.on_read_index_reply(from, id, index);
                Ok(())
            }
            Body::TimeoutNow => self.on_timeout_now(from),
            Body::InstallSnapshot { snapshot } => self.on_install_snapshot(from, snapshot),
        }
    }

    /// Returns whether this leader still replicates to `from`. A removed node remains a peer until its
    /// removal is committed, so that it learns of it, but it can no longer depose the leader with a higher
    /// term.
    fn still_leads(&self, from: NodeId, term: Term) -> bool {
        match &self.role {
            Role::Leader(leader) => term == self.hard_state.term && leader.peer(from).is_some(),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => false,
        }
    }

    /// Handles a message from another term: adopts a higher term, and may reply to a lower one (paper §5.1).
    #[cold]
    fn on_other_term(
        &mut self,
        from: NodeId,
        term: Term,
        sender_role: SenderRole,
        body: &Body,
    ) -> Result<Disposition, Rejected> {
        // Pre-votes concern a term that has not started (dissertation 9.6). Their handlers compare the terms.
        if matches!(sender_role, SenderRole::PreCandidate | SenderRole::PreVoter) {
            return Ok(Disposition::Handle);
        }

        if term < self.hard_state.term {
            self.on_earlier_term(from, sender_role);
            return Ok(Disposition::Drop);
        }

        // Leader stickiness: a node that hears its leader does not adopt a candidate's term, unless the
        // leader told that candidate to campaign (dissertation 4.2.3). Only a voter can be the target of a
        // transfer. One that has since been removed must not depose the leader.
        let is_transfer =
            matches!(body, Body::Vote { transfer: true, .. }) && self.memberships.current().is_voter(from);
        let is_challenger = sender_role == SenderRole::Candidate && !is_transfer;
        if is_challenger && self.hears_leader_for_votes() {
            // Differs from the paper: the candidate gets no reply at all (§6 says that its request is
            // "disregarded").
            self.stay_awake(from);
            return Ok(Disposition::Drop);
        }

        // A higher term makes a node of any role a follower. The sender need not be that term's leader.
        self.check_later_term(from, body)?;
        self.become_follower(term, None);
        Ok(Disposition::Handle)
    }

    /// Drops an append if the disk has fallen too far behind. The leader sends it again.
    #[inline]
    fn check_unpersisted_bytes(&self, message: &Message) -> Result<(), Rejected> {
        let Body::Append { entries, .. } = &message.body else {
            return Ok(());
        };

        // With no entries waiting, accept any size. A batch above the limit could otherwise never be
        // replicated.
        let unpersisted = self.outbox.unpersisted_bytes();
        if unpersisted == 0 {
            return Ok(());
        }

        // An empty append adds nothing, so it passes even while the limit is exceeded.
        let bytes = entries.bytes();
        let bound = self.config.max_unpersisted_bytes;
        if bytes > 0 && unpersisted.saturating_add(bytes) > bound {
            return Err(Rejected::Overloaded { what: Resource::UnpersistedBytes, bound: bound as u64 });
        }
        Ok(())
    }

    /// Rejects a message that no correct leader of a higher term could send. This comes before that term is
    /// adopted, because a rejected input must change nothing (contract rule 9).
    fn check_later_term(&self, from: NodeId, body: &Body) -> Result<(), Rejected> {
        let is_possible = match body {
            // A leader has every committed entry (Leader Completeness, paper §5.4.3).
            Body::Append { prev, entries, .. } => !self.contradicts_commit(*prev, entries),
            Body::InstallSnapshot { snapshot } => !self.snapshot_contradicts_commit(snapshot.last),
            // A leader caps these commit indexes at what this node has acknowledged.
            Body::Heartbeat { commit, .. } | Body::Commit { commit } => *commit <= self.log.last().index,
            Body::PreVote { .. }
            | Body::PreVoteReply { .. }
            | Body::Vote { .. }
            | Body::VoteReply { .. }
            | Body::Appended { .. }
            | Body::Conflict { .. }
            | Body::HeartbeatReply { .. }
            | Body::ReadIndex { .. }
            | Body::ReadIndexReply { .. }
            | Body::TimeoutNow => true,
        };

        if is_possible { Ok(()) } else { Err(Rejected::Unexpected { from }) }
    }

    /// Handles a message from a lower term. A stale leader must learn the current term, or a node that is
    /// stuck at a higher term could never rejoin. Stale candidates are rejected, and everything else is
    /// ignored.
    fn on_earlier_term(&mut self, from: NodeId, sender_role: SenderRole) {
        match sender_role {
            // Reply even to a non-member: a lagging node may never have heard of the leader. Only the reply's
            // term matters; rounds start at 1, so round 0 confirms nothing.
            SenderRole::Leader => self.send(from, Body::HeartbeatReply { round: 0, asleep: false }),
            // A rejection carries the current term, so it could be mistaken for the reply to the request that
            // this node granted in that term.
            SenderRole::Candidate if self.hard_state.vote == Some(from) => {}
            SenderRole::Candidate => self.refuse_vote(from),
            SenderRole::PreCandidate
            | SenderRole::PreVoter
            | SenderRole::Requester
            | SenderRole::Responder => {}
        }
    }

    /// Returns whether leader stickiness applies to vote requests. A leader ignores candidates only with
    /// check-quorum on; otherwise it could hold on to a cluster that it cannot lead. A sleeping leader
    /// ignores the first candidate, which wakes it.
    pub(crate) fn hears_leader_for_votes(&self) -> bool {
        let is_leader = matches!(self.role, Role::Leader(_));
        let is_sticky = !is_leader || self.config.check_quorum || self.asleep;
        is_sticky && self.withholds_vote()
    }
}
