//! Leader election (paper §5.2, §5.4.1), with pre-vote (dissertation 9.6).

use alloc::{boxed::Box, vec::Vec};

use crate::{
    Claims, Event, HardState, Index, Instant, LogId, NodeId, Outcome, Rejected, RequestId, Run, Term, Tokens,
    WriteSeq,
    backlog::Backlog,
    collections::queue::Queue,
    message::Body,
    quiesce::Idle,
    quorum::{self, VoteOutcome},
    raft::{Candidate, Follower, Leader, PreCandidate, Raft, Role},
    read::{ForwardedReads, LeaderReads},
};

/// The votes received so far. Only each voter's first reply counts, so a duplicate is not counted twice.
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
    /// If this node [may not lead](Raft::may_lead), or a leader's lease may depend on it. No request can
    /// override that promise.
    pub(crate) fn campaign(&mut self) -> Result<(), Rejected> {
        if matches!(self.role, Role::Leader(_)) {
            return Ok(());
        }
        if !self.may_lead() {
            return Err(Rejected::NotVoter);
        }
        // A candidate votes for itself, and the leader's lease assumes that this node votes for nobody yet.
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

        // This ends leader stickiness, so the next candidate need not wait for this node's timeout.
        self.heard = None;

        if let Role::Follower(follower) = &mut self.role {
            follower.leader = None;

            // These reads wait for that leader's reply, or for entries from it.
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
        // Terms end at `Term::LIMIT`, so the last one allows no further election.
        let has_next_term = self.hard_state.term.next().is_some();
        if !self.may_lead() || !has_next_term {
            // This node cannot campaign, but it still forgets the silent leader, so that waiting requests
            // find out. That leader may only be asleep, so try to wake it.
            self.become_follower(self.hard_state.term, None);
            self.wake_leader();
            return;
        }

        if !self.outbox.is_hard_state_durable() {
            // The current term or vote is not durable yet. A new term would only queue another write, and its
            // vote requests could not be sent.
            self.postpone_election();
            return;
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
        if membership.is_voter(me) {
            return true;
        }

        let is_uncommitted = index > self.commit;
        is_uncommitted && self.memberships.at(index.prev()).is_voter(me)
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

        // The term does not change, so an id tells this pre-vote's replies from those of an earlier one.
        let id = self.request_ids.next();
        let deadline = self.now.plus(self.random_timeout());

        // A pre-vote promises nothing, so its own counts without a write.
        let mut votes = Votes::default();
        votes.record(self.config.id, true);
        self.role = Role::PreCandidate(PreCandidate { id, votes, deadline });
        self.announce_role();

        let last = self.log.last();
        self.ask_voters(&Body::PreVote { id, last });

        // A sole voter has already won.
        self.count_pre_votes();
    }

    /// Increments the term and votes for itself. Both must be durable before any node acts on them, including
    /// this one (paper §5.2; contract rule 5).
    ///
    /// `transfer` says that the leader has asked for this election (dissertation 3.10).
    pub(crate) fn become_candidate(&mut self, transfer: bool) {
        let Some(term) = self.hard_state.term.next() else {
            return;
        };

        self.leave_role();
        self.enter_term(term, Some(self.config.id));
        let deadline = self.now.plus(self.random_timeout());

        // Its own vote waits for the same write as its requests: the term, the vote and the log they describe.
        let last = self.log.last();
        let claims = Claims { hard_state: true, log: Some(last.index) };
        let own_vote = self.outbox.required_write(claims, &self.log).unwrap_or(WriteSeq(0));
        self.role = Role::Candidate(Candidate { votes: Votes::default(), own_vote, deadline });
        self.announce_role();

        self.ask_voters(&Body::Vote { last, commit: self.commit_id(), transfer });
    }

    /// Sends `body` to every other voter. Learners have no vote (dissertation 4.2.1).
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

        // Only a voter can be the target of a leadership transfer.
        let is_transfer = transfer && self.memberships.current().is_voter(from);
        let may_vote = match vote {
            // One vote per term (§5.2). The same candidate may ask again, in case the reply was lost.
            // Candidates and leaders have voted for themselves.
            Some(candidate) => candidate == from,
            // Do not help to depose a live leader, unless it is handing over (dissertation 4.2.3).
            None => is_transfer || !self.withholds_vote(),
        };

        // The election restriction (§5.4.1): a leader must have every committed entry.
        let granted = may_vote && self.is_up_to_date(last);

        // The outbox holds the reply back until the vote is durable. A repeated grant needs no second write.
        if granted && vote.is_none() {
            self.write_hard_state(term, Some(from));
        }

        if granted {
            // Give the candidate time to win: end this node's pre-vote, and reset its timer (Figure 2).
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
        // A leader commits only by the commit rule. Any node may ask for a vote, but what it reports counts
        // only if it is a member, as with replies (contract rule 9).
        let is_leader = matches!(self.role, Role::Leader(_));
        if is_leader || !self.memberships.current().contains(from) {
            return;
        }

        // Logs that share an entry are identical up to it (Log Matching, §5.3).
        if self.log.contains(commit) {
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
        // This node has cast no vote in a term that it has not reached. The other two conditions are those of
        // a real vote.
        let is_new_term = term.next().is_some_and(|campaign| campaign > self.hard_state.term);
        let granted = is_new_term && !self.hears_leader_for_votes() && self.is_up_to_date(last);

        self.send(from, Body::PreVoteReply { id, granted });

        // If this is a leader whose followers are falling asleep, the request may have woken them.
        self.stay_awake(from);
    }

    pub(crate) fn on_pre_vote_reply(&mut self, from: NodeId, term: Term, id: RequestId, granted: bool) {
        if term > self.hard_state.term {
            // A reply from a higher term shows that this node is behind. The term may not be durable on the
            // sender, but adopting it is safe: this node persists it before sending anything that depends on
            // it.
            self.become_follower(term, None);
            return;
        }

        let Role::PreCandidate(candidate) = &mut self.role else {
            return;
        };
        // A late reply to an earlier pre-vote says nothing about the voter's present state.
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

        let is_counted = candidate.votes.of(me).is_some();
        if !is_counted && self.outbox.is_durable(candidate.own_vote) {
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
            // No quorum can grant it any more, so wait as a follower.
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
        let term = self.hard_state.term;
        let now = self.now;
        let last_index = self.log.last().index;
        let term_start = last_index.next();

        // A leader must be able to append its first entry. Also, a commit index carried by the votes may have
        // shown that this node was removed.
        let is_log_full = term_start >= Index::LIMIT;
        if is_log_full || !self.may_lead() {
            self.become_follower(term, None);
            return;
        }

        self.leave_role();
        self.role = Role::Leader(Box::new(Leader {
            term_start,
            // nextIndex starts just after the leader's last entry, and backs up on conflicts (§5.3).
            peers: self.peers_from(term_start),
            heartbeat_due: now.plus(self.timing.heartbeat),
            quorum_due: now.plus(self.timing.election),
            round: 0,
            uncommitted: Backlog::new(),
            unsent: false,
            reads: LeaderReads::default(),
            rounds: Queue::new(),
            told_to_campaign: false,
            change: None,
            // The previous leader may have left a membership change unfinished.
            unsettled: true,
            idle: Idle { since: now, last: term_start },
            quiescing: 0,
        }));
        self.announce_role();
        self.announce_leader(Some(self.config.id));

        // Entries of earlier terms can be committed only through an entry of this term (paper §5.4.2, §8).
        let first = if last_index == Index(0) {
            // The first entry of a log records the membership, whatever each node was started with.
            Run::membership(term, term_start, self.memberships.current())
        } else {
            Run::noop(term, term_start)
        };
        self.append(first);

        // Heartbeats establish its authority, and prevent new elections (§5.2).
        self.broadcast_heartbeat();
        self.broadcast_append();
        self.advance_commit();
    }

    /// Becomes a follower of `leader`, if known, in `term`, which is the current term or a later one.
    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        self.leave_role();

        // A vote belongs to one term, so a new term starts without one.
        if term > self.hard_state.term {
            self.enter_term(term, None);
        }

        // Unless a leader has been heard, a running election timer is not extended (Figure 2). Otherwise a node
        // that campaigns repeatedly but cannot win would keep the nodes that can win from ever campaigning. The
        // timer may be shortened, because that of a sleeping follower never expires.
        let timeout = self.random_timeout().saturating_add(self.timing.patience);
        let restarted = self.now.plus(timeout);
        let deadline = match self.election_deadline() {
            Some(running) if leader.is_none() && running > self.now => running.min(restarted),
            Some(_) | None => restarted,
        };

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

        // Sleeping followers have no election timer, so wake them first.
        let followers_may_sleep = self.asleep || leader.quiescing > 0;
        if followers_may_sleep {
            self.broadcast_heartbeat();
        }

        self.become_follower(self.hard_state.term, None);

        let timeout = self.random_timeout().saturating_add(self.timing.election);
        self.set_election_timeout(timeout);
        Ok(())
    }

    /// Resolves or discards the pending work of the current role.
    fn leave_role(&mut self) {
        self.end_sleep();

        let outcome = Outcome::Refused { leader: None };
        match &mut self.role {
            Role::Leader(leader) => {
                leader.reads.end(outcome, &mut self.outbox);

                // The change is in the log, and the next leader may still commit it.
                if let Some(change) = leader.change.take() {
                    self.outbox.resolve(Tokens::one(change.token), Outcome::Unknown);
                }

                // Once TimeoutNow is sent, stepping down is part of the transfer, which stays pending until
                // the next leader is known.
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
            // Vote requests that still wait for the disk would collect votes that nobody counts.
            Role::Candidate(_) => self.outbox.forget_candidacy(),
        }

        self.announce_leader(None);
    }

    fn enter_term(&mut self, term: Term, vote: Option<NodeId>) {
        // Heartbeat rounds, and messages that still wait for the disk, belong to the previous term.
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
        // A `LogId` is ordered by its term first, and then by its index.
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
        self.set_election_timeout(timeout);
    }

    /// Restarts a follower's election timer with a `timeout` in µs.
    fn set_election_timeout(&mut self, timeout: u64) {
        let now = self.now;
        if let Role::Follower(follower) = &mut self.role {
            follower.timeout = timeout;
            follower.deadline = now.plus(timeout);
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
        // Fast path: the message comes from the known leader, and there is no sleep to end.
        if let Role::Follower(follower) = &mut self.role
            && follower.leader == Some(from)
            && !self.asleep
        {
            follower.deadline = self.now.plus(follower.timeout);
            self.heard = Some(self.now);
            return Ok(());
        }

        self.follow_slow_path(from)
    }

    #[cold]
    fn follow_slow_path(&mut self, from: NodeId) -> Result<(), Rejected> {
        match &self.role {
            // A term has at most one leader (Election Safety, §5.2), so a second one is faulty.
            Role::Leader(_) => return Err(Rejected::Unexpected { from }),
            Role::Follower(follower) => match follower.leader {
                Some(leader) if leader != from => return Err(Rejected::Unexpected { from }),
                Some(_) => {}
                None => self.adopt_leader(from),
            },
            // Another node has won this term's election (§5.2).
            Role::PreCandidate(_) | Role::Candidate(_) => {
                self.become_follower(self.hard_state.term, Some(from));
            }
        }

        self.heard = Some(self.now);
        self.reset_election_timer();
        self.wake();

        // After a restart, a state machine that flushes rarely may be behind the commit index known from the
        // snapshot. Apply those entries now, rather than at the next tick.
        self.advance_apply();
        Ok(())
    }

    fn adopt_leader(&mut self, from: NodeId) {
        if let Role::Follower(follower) = &mut self.role {
            follower.leader = Some(from);
        }
        self.announce_leader(Some(from));
    }

    /// Reports the term and the role, if either has changed.
    fn announce_role(&mut self) {
        let term = self.hard_state.term;
        let role = self.role();

        if self.announced_role != Some((term, role)) {
            self.announced_role = Some((term, role));
            self.outbox.event(Event::Role { term, role });
        }
    }

    /// Reports the leader of the current term, if it has changed.
    pub(crate) fn announce_leader(&mut self, leader: Option<NodeId>) {
        let term = self.hard_state.term;
        let (announced_term, announced) = self.announced_leader;

        let is_repeated = match leader {
            Some(_) => term == announced_term && leader == announced,
            // The absence of a leader is reported once, however many terms pass without one.
            None => announced.is_none(),
        };
        if is_repeated {
            return;
        }

        self.announced_leader = (term, leader);
        if let Some(leader) = leader {
            self.note_leader_for_transfer(leader);
        }
        self.outbox.event(Event::Leader { term, leader });
    }

    /// Returns when the election timer expires. A leader has none.
    pub(crate) fn election_deadline(&self) -> Option<Instant> {
        match &self.role {
            Role::Follower(Follower { deadline, .. })
            | Role::PreCandidate(PreCandidate { deadline, .. })
            | Role::Candidate(Candidate { deadline, .. }) => Some(*deadline),
            Role::Leader(_) => None,
        }
    }
}
