//! Leader election (paper §5.2, §5.4.1), with pre-vote (dissertation 9.6).

use alloc::{boxed::Box, vec::Vec};

use crate::{
    Claims, Event, HardState, Instant, LogId, NodeId, Outcome, Rejected, RequestId, Run, Term, Tokens,
    WriteSeq,
    backlog::Backlog,
    collections::queue::Queue,
    message::Body,
    quiesce::Idle,
    quorum::{self, VoteOutcome},
    raft::{Candidate, Follower, Leader, PreCandidate, Raft, Role},
    read::{ForwardedReads, LeaderReads},
};

/// The votes received so far. Only each voter's first reply counts.
#[derive(Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct Votes(Vec<(NodeId, bool)>);

impl Votes {
    fn record(&mut self, from: NodeId, granted: bool) {
        if self.of(from).is_none() {
            self.0.push((from, granted));
        }
    }

    fn of(&self, id: NodeId) -> Option<bool> {
        self.0.iter().find(|(voter, _)| *voter == id).map(|(_, granted)| *granted)
    }
}

impl Raft {
    /// Campaigns now, at the caller's request.
    ///
    /// # Errors
    /// If this node is not a voter, or a leader's lease may depend on it. No request can override that
    /// promise.
    pub(crate) fn campaign(&mut self) -> Result<(), Rejected> {
        if matches!(self.role, Role::Leader(_)) {
            return Ok(());
        }
        if !self.may_lead() {
            return Err(Rejected::NotVoter);
        }
        if self.config.lease_reads && self.hears_leader() {
            return Err(Rejected::Leased);
        }
        self.on_election_timeout();
        self.wake();
        Ok(())
    }

    /// Forgets a leader that the caller knows to be down.
    ///
    /// # Errors
    /// With leases: if the caller were wrong, the leader could still be serving reads from its lease.
    pub(crate) fn forget_leader(&mut self) -> Result<(), Rejected> {
        if self.config.lease_reads {
            return Err(Rejected::Leased);
        }
        self.heard = None;
        if let Role::Follower(follower) = &mut self.role {
            follower.leader = None;
            let outcome = Outcome::Refused { leader: None };
            follower.reads.end(outcome, &mut self.outbox);
            self.applying.end_reads_beyond(self.commit, outcome, &mut self.outbox);
            self.announce_leader(None);
            self.wake();
        }
        Ok(())
    }

    /// Starts an election, or a pre-vote, if this node is eligible.
    pub(crate) fn on_election_timeout(&mut self) {
        if !self.may_lead() || self.hard_state.term.next().is_none() {
            // This node cannot campaign, but it still forgets the silent leader, so that waiting requests
            // find out.
            self.become_follower(self.hard_state.term, None);
            return self.wake_leader();
        }
        if !self.outbox.is_hard_state_durable() {
            // The previous term is not durable yet. A new one would only queue another write, and its vote
            // requests could not be sent.
            return self.postpone_election();
        }
        if self.config.pre_vote {
            self.become_pre_candidate();
        } else {
            self.become_candidate(false);
        }
    }

    /// Returns whether this node is a voter, or was one before a membership change that is not yet committed.
    ///
    /// "A server that is not part of its own latest configuration should still start new elections, as it
    /// might still be needed until the Cnew entry is committed" (dissertation 4.2.2): it may be the only node
    /// with that entry. Its own vote does not count then. Only the latest membership in a log can be
    /// uncommitted, so looking back by one is enough.
    pub(crate) fn may_lead(&self) -> bool {
        let me = self.config.id;
        let (index, membership) = self.memberships.current_entry();
        membership.is_voter(me) || index > self.commit && self.memberships.at(index.prev()).is_voter(me)
    }

    fn postpone_election(&mut self) {
        let later = self.now.plus(self.random_timeout());
        match &mut self.role {
            Role::Follower(Follower { deadline, .. })
            | Role::PreCandidate(PreCandidate { deadline, .. })
            | Role::Candidate(Candidate { deadline, .. }) => *deadline = later,
            Role::Leader(_) => {}
        }
    }

    /// Starts a pre-vote, to learn whether an election could be won before a new term disrupts the cluster
    /// (dissertation 9.6).
    fn become_pre_candidate(&mut self) {
        self.leave_role();
        let id = self.request_ids.next();
        let deadline = self.now.plus(self.random_timeout());
        let mut votes = Votes::default();
        votes.record(self.config.id, true);
        self.role = Role::PreCandidate(PreCandidate { id, votes, deadline });
        self.announce_role();
        let last = self.log.last();
        self.ask_voters(&Body::PreVote { id, last });
        self.count_pre_votes();
    }

    /// Increments the term and votes for itself. Both must be durable before any node acts on them, including
    /// this one (paper §5.2; contract rule 5).
    pub(crate) fn become_candidate(&mut self, transfer: bool) {
        let Some(term) = self.hard_state.term.next() else {
            return;
        };
        self.leave_role();
        self.enter_term(term, Some(self.config.id));
        let deadline = self.now.plus(self.random_timeout());
        let last = self.log.last();
        let claims = Claims { hard_state: true, log: Some(last.index) };
        let own_vote = self.outbox.required_write(claims, &self.log).unwrap_or(WriteSeq(0));
        self.role = Role::Candidate(Candidate { votes: Votes::default(), own_vote, deadline });
        self.announce_role();
        self.ask_voters(&Body::Vote { last, commit: self.commit_id(), transfer });
    }

    pub(crate) fn ask_voters(&mut self, body: &Body) {
        for id in self.memberships.current().members() {
            if id != self.config.id && self.memberships.current().is_voter(id) {
                self.send(id, body.clone());
            }
        }
    }

    /// The RequestVote receiver (paper Figure 2), for a request of the current term.
    pub(crate) fn on_vote(&mut self, from: NodeId, last: LogId, transfer: bool) {
        let HardState { term, vote } = self.hard_state;
        // Candidates and leaders need no special case: they have already voted for themselves.
        let transfer = transfer && self.memberships.current().is_voter(from);
        let free = vote.is_none() && (transfer || !self.withholds_vote()) || vote == Some(from);
        let granted = free && self.is_up_to_date(last);
        if granted && vote.is_none() {
            self.write_hard_state(term, Some(from));
        }
        if granted {
            // Granting a vote resets the election timer (paper §5.2).
            if matches!(self.role, Role::PreCandidate(_)) {
                self.become_follower(term, None);
            }
            self.reset_election_timer();
        }
        self.send(from, Body::VoteReply { granted, commit: self.commit_id() });
    }

    /// Differs from the paper: vote requests and replies carry the sender's last committed entry. A receiver
    /// that has the same entry can commit it too.
    pub(crate) fn learn_commit(&mut self, from: NodeId, commit: LogId) {
        let follows = !matches!(self.role, Role::Leader(_));
        if follows && self.memberships.current().contains(from) && self.log.contains(commit) {
            self.commit_up_to(commit.index);
        }
    }

    /// Returns the last entry known to be committed.
    fn commit_id(&self) -> LogId {
        self.log.term_at(self.commit).map_or(LogId::ZERO, |term| LogId::new(term, self.commit))
    }

    /// Rejects a RequestVote from an earlier term. The reply tells the candidate the current term.
    pub(crate) fn refuse_vote(&mut self, from: NodeId) {
        self.send(from, Body::VoteReply { granted: false, commit: self.commit_id() });
    }

    /// Tells `from` whether this node would vote for it in the term after `term` (dissertation 9.6). The
    /// reply is not binding, and changes neither the term nor the vote.
    pub(crate) fn on_pre_vote(&mut self, from: NodeId, term: Term, id: RequestId, last: LogId) {
        let new_term = term.next().is_some_and(|campaign| campaign > self.hard_state.term);
        let granted = new_term && !self.hears_leader_for_votes() && self.is_up_to_date(last);
        self.send(from, Body::PreVoteReply { id, granted });
        self.stay_awake(from);
    }

    pub(crate) fn on_pre_vote_reply(&mut self, from: NodeId, term: Term, id: RequestId, granted: bool) {
        if term > self.hard_state.term {
            // A reply from a higher term shows that this node is behind. The term may not be durable on the
            // sender, but adopting it is safe: this node persists it before sending anything that depends on
            // it.
            return self.become_follower(term, None);
        }
        let Role::PreCandidate(candidate) = &mut self.role else {
            return;
        };
        if candidate.id != id {
            return;
        }
        candidate.votes.record(from, granted);
        self.count_pre_votes();
    }

    pub(crate) fn on_vote_reply(&mut self, from: NodeId, granted: bool) {
        let Role::Candidate(candidate) = &mut self.role else {
            return;
        };
        candidate.votes.record(from, granted);
        self.count_votes();
    }

    /// Counts the candidate's own vote once it is durable, like any other vote.
    pub(crate) fn count_own_vote(&mut self) {
        let me = self.config.id;
        let Role::Candidate(candidate) = &mut self.role else {
            return;
        };
        if candidate.votes.of(me).is_none() && self.outbox.is_durable(candidate.own_vote) {
            candidate.votes.record(me, true);
            self.count_votes();
        }
    }

    fn count_pre_votes(&mut self) {
        let Role::PreCandidate(candidate) = &self.role else {
            return;
        };
        match quorum::vote_outcome(self.memberships.current(), |id| candidate.votes.of(id)) {
            VoteOutcome::Won => self.become_candidate(false),
            VoteOutcome::Lost => self.become_follower(self.hard_state.term, None),
            VoteOutcome::Pending => {}
        }
    }

    /// Differs from the paper: in §5.2 a losing candidate waits for its timeout. Here, a candidate that can
    /// no longer win becomes a follower at once, ready to vote in the next term.
    fn count_votes(&mut self) {
        let Role::Candidate(candidate) = &self.role else {
            return;
        };
        match quorum::vote_outcome(self.memberships.current(), |id| candidate.votes.of(id)) {
            // No request is sent before the candidate's own vote is durable, so these grants are invalid: a
            // crash could still erase the term.
            VoteOutcome::Won if !self.outbox.is_durable(candidate.own_vote) => {}
            VoteOutcome::Won => self.become_leader(),
            VoteOutcome::Lost => self.become_follower(self.hard_state.term, None),
            VoteOutcome::Pending => {}
        }
    }

    fn become_leader(&mut self) {
        let (term, now) = (self.hard_state.term, self.now);
        let end = self.log.last().index;
        // A commit index carried by the votes may have shown that this node was removed.
        if end.next() >= crate::Index::LIMIT || !self.may_lead() {
            return self.become_follower(term, None);
        }
        self.leave_role();
        self.role = Role::Leader(Box::new(Leader {
            term_start: end.next(),
            peers: self.peers_from(end.next()),
            heartbeat_due: now.plus(self.timing.heartbeat),
            quorum_due: now.plus(self.timing.election),
            round: 0,
            uncommitted: Backlog::new(),
            unsent: false,
            reads: LeaderReads::default(),
            rounds: Queue::new(),
            told_to_campaign: false,
            change: None,
            unsettled: true,
            idle: Idle { since: now, last: end.next() },
            quiescing: 0,
        }));
        self.announce_role();
        self.announce_leader(Some(self.config.id));
        // Entries of earlier terms can be committed only through an entry of this term (paper §5.4.2, §8).
        let first = if end == crate::Index(0) {
            // The first entry of a log records the membership, whatever each node was started with.
            Run::membership(term, end.next(), self.memberships.current())
        } else {
            Run::noop(term, end.next())
        };
        self.append(first);
        self.broadcast_heartbeat();
        self.broadcast_append();
        self.advance_commit();
    }

    /// Becomes a follower of `leader`, if known, in `term`, which is the current term or a later one.
    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        self.leave_role();
        if term > self.hard_state.term {
            self.enter_term(term, None);
        }
        let timeout = self.random_timeout().saturating_add(self.timing.patience);
        // Differs from the paper, which does not say whether a higher term resets the election timer. Here
        // only hearing from a leader or granting a vote does (§5.2). Otherwise a node that campaigns
        // repeatedly but cannot win would keep the nodes that can win from ever campaigning.
        let now = self.now;
        let begun = self.election_deadline().filter(|begun| leader.is_none() && *begun > now);
        let deadline = self.now.plus(timeout).min(begun.unwrap_or(Instant(u64::MAX)));
        self.role = Role::Follower(Follower { leader, timeout, deadline, reads: ForwardedReads::default() });
        self.announce_role();
        self.announce_leader(leader);
    }

    /// Steps down at the caller's request. The node then campaigns last, as if its priority were 0.
    ///
    /// # Errors
    /// If this node is not the leader.
    pub(crate) fn step_down(&mut self) -> Result<(), Rejected> {
        let Role::Leader(leader) = &self.role else {
            return Err(Rejected::NotLeader { leader: self.leader() });
        };
        if self.asleep || leader.quiescing > 0 {
            // Sleeping followers have no election timer, so wake them first.
            self.broadcast_heartbeat();
        }
        self.become_follower(self.hard_state.term, None);
        let timeout = self.random_timeout().saturating_add(self.timing.election);
        self.wait_for(timeout);
        Ok(())
    }

    /// Resolves or discards the pending work of the current role.
    fn leave_role(&mut self) {
        self.end_sleep();
        let outcome = Outcome::Refused { leader: None };
        match &mut self.role {
            Role::Leader(leader) => {
                leader.reads.end(outcome, &mut self.outbox);
                if let Some(change) = leader.change.take() {
                    self.outbox.resolve(Tokens::one(change.token), Outcome::Unknown);
                }
                if self.transfer.as_ref().is_some_and(|transfer| !transfer.told) {
                    self.end_transfer(outcome);
                }
                self.applying.abandon_uncommitted(self.commit, &mut self.outbox);
            }
            Role::Follower(follower) => {
                follower.reads.end(outcome, &mut self.outbox);
                self.applying.end_reads_beyond(self.commit, outcome, &mut self.outbox);
            }
            Role::PreCandidate(_) => {}
            Role::Candidate(_) => self.outbox.forget_candidacy(),
        }
        self.announce_leader(None);
    }

    fn enter_term(&mut self, term: Term, vote: Option<NodeId>) {
        self.round_heard = 0;
        self.outbox.forget_parked();
        self.write_hard_state(term, vote);
    }

    fn write_hard_state(&mut self, term: Term, vote: Option<NodeId>) {
        self.hard_state = HardState { term, vote };
        self.outbox.write_hard_state(self.hard_state);
    }

    /// Returns whether a log that ends at `last` is at least as up-to-date as this one: it has a higher last
    /// term, or the same last term and is no shorter (paper §5.4.1).
    fn is_up_to_date(&self, last: LogId) -> bool {
        last >= self.log.last()
    }

    /// Leader stickiness: a node that is the leader, or has heard from one within the minimum election
    /// timeout, does not help to depose it (dissertation 4.2.3).
    ///
    /// With leases, a restarted node may have heard from a leader just before it stopped, so it withholds its
    /// vote for the same period. A sleeping follower does not count as hearing its leader; a sleeping leader
    /// wakes when it is asked for a vote.
    pub(crate) fn hears_leader(&self) -> bool {
        if self.now < self.no_vote_before {
            return true;
        }
        match &self.role {
            Role::Leader(_) => true,
            Role::Follower(_) => self.heard.is_some_and(|heard| self.now.since(heard) < self.timing.election),
            Role::PreCandidate(_) | Role::Candidate(_) => false,
        }
    }

    /// Returns whether this node withholds its vote. A sleeping node withholds it from the candidate that
    /// wakes it (see `quiesce.rs`).
    pub(crate) fn withholds_vote(&self) -> bool {
        self.hears_leader() || self.asleep
    }

    /// Returns a new random duration of one to two election timeouts, so that split votes are rare and do not
    /// repeat (paper §5.2).
    fn random_timeout(&mut self) -> u64 {
        self.timing.election.saturating_add(self.rng.below(self.timing.election))
    }

    /// Restarts a follower's election timer with a new random timeout.
    pub(crate) fn draw_election_timeout(&mut self) {
        let timeout = self.random_timeout().saturating_add(self.timing.patience);
        self.wait_for(timeout);
    }

    fn wait_for(&mut self, us: u64) {
        let now = self.now;
        if let Role::Follower(follower) = &mut self.role {
            follower.timeout = us;
            follower.deadline = now.plus(us);
        }
    }

    fn reset_election_timer(&mut self) {
        let now = self.now;
        if let Role::Follower(follower) = &mut self.role {
            follower.deadline = now.plus(follower.timeout);
        }
    }

    /// Records contact from `from` as the leader of the current term.
    ///
    /// # Errors
    /// If another node, possibly this one, is already the leader of this term.
    #[inline(always)]
    pub(crate) fn follow(&mut self, from: NodeId) -> Result<(), Rejected> {
        // Fast path: the message comes from the known leader.
        if let Role::Follower(follower) = &mut self.role
            && follower.leader == Some(from)
            && !self.asleep
        {
            follower.deadline = self.now.plus(follower.timeout);
            self.heard = Some(self.now);
            return Ok(());
        }
        self.follow_anew(from)
    }

    #[cold]
    fn follow_anew(&mut self, from: NodeId) -> Result<(), Rejected> {
        match &self.role {
            Role::Leader(_) => return Err(Rejected::Unexpected { from }),
            Role::Follower(follower) => match follower.leader {
                Some(leader) if leader != from => return Err(Rejected::Unexpected { from }),
                Some(_) => {}
                None => self.adopt_leader(from),
            },
            Role::PreCandidate(_) | Role::Candidate(_) => {
                self.become_follower(self.hard_state.term, Some(from));
            }
        }
        self.heard = Some(self.now);
        self.reset_election_timer();
        self.wake();
        // After a restart, a state machine that flushes rarely may be behind the commit index known from the
        // snapshot. In an idle group, nothing else would trigger applying those entries.
        self.advance_apply();
        Ok(())
    }

    fn adopt_leader(&mut self, from: NodeId) {
        if let Role::Follower(follower) = &mut self.role {
            follower.leader = Some(from);
        }
        self.announce_leader(Some(from));
    }

    fn announce_role(&mut self) {
        let (term, role) = (self.hard_state.term, self.role());
        if self.announced_role != Some((term, role)) {
            self.announced_role = Some((term, role));
            self.outbox.event(Event::Role { term, role });
        }
    }

    pub(crate) fn announce_leader(&mut self, leader: Option<NodeId>) {
        let news = (self.hard_state.term, leader);
        // Report the absence of a leader only if one was known before.
        if news == self.announced_leader || leader.is_none() && self.announced_leader.1.is_none() {
            return;
        }
        self.announced_leader = news;
        if let Some(leader) = leader {
            self.note_leader_for_transfer(leader);
        }
        self.outbox.event(Event::Leader { term: news.0, leader });
    }

    pub(crate) fn election_deadline(&self) -> Option<Instant> {
        match &self.role {
            Role::Follower(Follower { deadline, .. })
            | Role::PreCandidate(PreCandidate { deadline, .. })
            | Role::Candidate(Candidate { deadline, .. }) => Some(*deadline),
            Role::Leader(_) => None,
        }
    }
}
