//! Linearizable reads without a log entry: ReadIndex (paper §8, dissertation 6.4).
//!
//! The leader records its commit index when a read arrives. The read is confirmed once a quorum acknowledges
//! a heartbeat round that was sent after that, which proves that no newer leader had committed anything when
//! the read arrived. Reads that arrive during a round share the next one.
//!
//! A follower asks the leader for a read index, and waits until it has handed that index to its own state
//! machine. Its request proves as much as a heartbeat reply would, so no round is needed if the leader and
//! that follower form a quorum, as with three voters.
//!
//! A lease (dissertation 6.4.1) also saves the round. A follower withholds its vote for an election timeout
//! after each heartbeat, so no other node can be elected within an election timeout of when an acknowledged
//! round was *sent*. The lease is shorter than that by the maximum clock drift, and is evaluated for each
//! read under the current membership. After TimeoutNow is sent, followers may vote despite hearing from the
//! leader, so there is no lease for the rest of the term.

use alloc::boxed::Box;

use crate::{
    Index, Instant, NodeId, Outcome, ReadKind, Rejected, RequestId, Resource, Token, Tokens,
    collections::queue::Queue,
    message::Body,
    outbox::Outbox,
    quorum,
    raft::{Raft, Role},
};

/// The origin of a read: a local caller or a follower.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) enum Reader {
    Here(Token),
    There { from: NodeId, id: RequestId },
}

/// The reads that a leader has not yet confirmed.
#[derive(Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct LeaderReads {
    /// Reads that arrived before the first commit of the term, while the commit index may still be stale.
    early: Queue<Reader>,
    /// Reads in arrival order, each with the round that confirms it and its read index. Neither decreases.
    waiting: Queue<(u64, Index, Reader)>,
}

impl LeaderReads {
    pub(crate) fn len(&self) -> usize {
        self.early.len().saturating_add(self.waiting.len())
    }

    /// Releases spare capacity.
    pub(crate) fn shrink(&mut self) {
        self.early.shrink();
        self.waiting.shrink();
    }

    /// Returns whether any read needs a round later than `round`.
    fn wants_round_after(&self, round: u64) -> bool {
        self.waiting.back().is_some_and(|(needed, _, _)| *needed > round)
    }

    fn local_tokens(&self) -> impl Iterator<Item = Token> + '_ {
        let readers = self.early.iter().chain(self.waiting.iter().map(|(_, _, reader)| reader));
        readers.filter_map(|reader| match reader {
            Reader::Here(token) => Some(*token),
            Reader::There { .. } => None,
        })
    }

    /// Resolves all local reads with `outcome`. Followers retry theirs, or learn of the next leader.
    pub(crate) fn end(&mut self, outcome: Outcome, outbox: &mut Outbox) {
        for token in self.local_tokens() {
            outbox.resolve(Tokens::one(token), outcome);
        }
        *self = Self::default();
    }
}

/// The reads that a follower has forwarded to the leader or has queued for forwarding.
#[derive(Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct ForwardedReads {
    asked: Option<Box<Asked>>,
    queued: Queue<Token>,
}

/// A ReadIndex request in flight, and the reads that it covers.
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
struct Asked {
    /// Each retry has a new id, from `first` to `latest`. A reply to any of them is valid, because all were
    /// sent after the last of these reads arrived.
    first: RequestId,
    latest: RequestId,
    tokens: Queue<Token>,
    /// When to retry if there is no reply.
    again: Instant,
}

impl ForwardedReads {
    pub(crate) fn len(&self) -> usize {
        self.asked.as_ref().map_or(0, |asked| asked.tokens.len()).saturating_add(self.queued.len())
    }

    /// Returns when the request in flight is due for a retry.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.asked.as_ref().map(|asked| asked.again)
    }

    /// Resolves all reads with `outcome`.
    pub(crate) fn end(&mut self, outcome: Outcome, outbox: &mut Outbox) {
        let asked = self.asked.take().map(|asked| asked.tokens).unwrap_or_default();
        let queued = core::mem::take(&mut self.queued);

        for token in asked.iter().chain(queued.iter()) {
            outbox.resolve(Tokens::one(*token), outcome);
        }
    }
}

impl Raft {
    /// Starts to determine the read index of a local read.
    ///
    /// # Errors
    /// If no leader is known, or too many reads are pending.
    pub(crate) fn read(&mut self, token: Token, kind: ReadKind) -> Result<(), Rejected> {
        if self.pending_reads() >= self.config.max_reads {
            return Err(Rejected::Overloaded { what: Resource::Reads, bound: self.config.max_reads as u64 });
        }
        self.outbox.set_idle(false);

        let uses_lease = kind == ReadKind::Lease && self.has_lease();
        match &mut self.role {
            // No other leader can exist during the lease, so the commit index is current (dissertation 6.4.1).
            Role::Leader(leader) if uses_lease => {
                leader.idle.since = self.now;
                self.applying.confirm(token, self.commit, &mut self.outbox);
            }
            Role::Leader(_) => self.lead_read(Reader::Here(token)),

            // A follower's commit index may lag. The read cannot join a request in flight either, because the
            // leader may have chosen that index before this read arrived.
            Role::Follower(follower) if follower.leader.is_some() => {
                follower.reads.queued.push_back(token);
                self.forward_reads();
            }

            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
                return Err(Rejected::NoLeader { term: self.hard_state.term });
            }
        }

        // A sleeping node runs no timers, so it could not repeat a lost request or round.
        if self.asleep {
            self.wake();
        }
        Ok(())
    }

    /// Starts a read that contacts no other node and waits until `index` has been handed to the state
    /// machine.
    ///
    /// # Errors
    /// If too many such reads are pending, or the index is out of range.
    pub(crate) fn read_at_least(&mut self, token: Token, index: Index) -> Result<(), Rejected> {
        if index >= Index::LIMIT {
            return Err(Rejected::Exhausted);
        }

        // These reads have their own limit, because they may wait indefinitely and must not block the others.
        if self.applying.reads_at_least() >= self.config.max_reads {
            return Err(Rejected::Overloaded { what: Resource::Reads, bound: self.config.max_reads as u64 });
        }

        self.applying.read_at_least(token, index, &mut self.outbox);
        Ok(())
    }

    /// Returns the number of reads that wait for confirmation, or for their index to be handed to apply.
    pub(crate) fn pending_reads(&self) -> usize {
        let unconfirmed = match &self.role {
            Role::Leader(leader) => leader.reads.len(),
            Role::Follower(follower) => follower.reads.len(),
            Role::PreCandidate(_) | Role::Candidate(_) => 0,
        };
        unconfirmed.saturating_add(self.applying.reads())
    }

    /// Returns whether this node is a leader that may serve reads from its lease.
    fn has_lease(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };

        // A lease shows that this node still leads, but not that its commit index is current (§8).
        let has_committed_in_term = self.commit >= leader.term_start;
        has_committed_in_term && self.lease_until().is_some_and(|end| self.now < end)
    }

    /// Returns when the lease from the newest round acknowledged by a quorum expires.
    pub(crate) fn lease_until(&self) -> Option<Instant> {
        let Role::Leader(leader) = &self.role else { return None };

        // After TimeoutNow, followers vote for the transfer's target although they hear this leader.
        if !self.config.lease_reads || leader.told_to_campaign {
            return None;
        }

        // The lease runs from when the round was sent, since no follower can have received it earlier.
        let confirmed = self.confirmed_round();
        let newest = leader.rounds.iter().rev().find(|(round, _)| *round <= confirmed);
        newest.map(|(_, sent)| sent.plus(self.timing.lease))
    }

    /// Records the send time of a heartbeat round, from which a lease is measured.
    pub(crate) fn note_round(&mut self) {
        // While the clock is held after going backwards, it does not measure elapsed time.
        if !self.config.lease_reads || self.clock_held {
            return;
        }

        let confirmed = self.confirmed_round();
        let Role::Leader(leader) = &mut self.role else { return };
        leader.rounds.push_back((leader.round, self.now));

        // Drop the rounds that can no longer give the longest lease. This bounds the queue.
        while let Some((_, sent)) = leader.rounds.front().copied() {
            let is_superseded = leader.rounds.get(1).is_some_and(|(next, _)| *next <= confirmed);
            let has_expired = sent.plus(self.timing.lease) <= self.now;
            if !is_superseded && !has_expired {
                break;
            }
            leader.rounds.pop_front();
        }
    }

    /// Gives up any lease based on the rounds sent so far, because the clock went backwards or followers may
    /// sleep.
    pub(crate) fn forget_rounds(&mut self) {
        if let Role::Leader(leader) = &mut self.role {
            leader.rounds.clear();
        }
    }

    /// Handles a follower's ReadIndex request.
    pub(crate) fn on_read_index(&mut self, from: NodeId, id: RequestId) {
        // Refuse explicitly, so that the follower fails its reads instead of retrying.
        if !matches!(self.role, Role::Leader(_)) {
            self.send(from, Body::ReadIndexReply { id, index: None });
            return;
        }

        // Over the limit, drop the request as the network might. The follower retries.
        if self.pending_reads() < self.config.max_reads {
            self.lead_read(Reader::There { from, id });
        }
    }

    /// Starts ReadIndex on the leader. The steps are those of dissertation 6.4.
    fn lead_read(&mut self, reader: Reader) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };

        // A read is work, so it restarts the idle period before quiescence.
        leader.idle.since = self.now;
        self.outbox.set_idle(false);

        // A new leader has all committed entries, but learns which they are only by committing one of its
        // own term (step 1; paper §8).
        let has_committed_in_term = self.commit >= leader.term_start;
        if !has_committed_in_term {
            leader.reads.early.push_back(reader);
            return;
        }

        // Every write that completed before this read is at or below the commit index (step 2).
        let read_index = self.commit;

        // Differs from the dissertation, which runs a round for follower reads too. The follower was still in
        // this term after the read arrived. If it forms a quorum with the leader, no newer leader can have
        // committed anything before then.
        if let Reader::There { from, id } = reader
            && self.is_quorum(|voter| voter == from)
        {
            // The follower may have reported earlier that it was asleep, and there is no round to wake the
            // others.
            self.stay_awake(from);
            self.send(from, Body::ReadIndexReply { id, index: Some(read_index) });
            return;
        }

        // A quorum must confirm that this node still leads (step 3). A round in flight was sent before this
        // read arrived, so only the next one can.
        let Role::Leader(leader) = &mut self.role else { return };
        let next_round = leader.round.saturating_add(1);
        leader.reads.waiting.push_back((next_round, read_index, reader));
        self.advance_reads();
    }

    /// After the first commit of the term, assigns that commit index to the reads that arrived earlier.
    pub(crate) fn release_early_reads(&mut self) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        if leader.reads.early.is_empty() {
            return;
        }

        // The round in flight may have been answered before these reads arrived.
        let next_round = leader.round.saturating_add(1);
        let early = core::mem::take(&mut leader.reads.early);
        for reader in early.iter().copied() {
            leader.reads.waiting.push_back((next_round, self.commit, reader));
        }

        self.advance_reads();
    }

    /// Releases confirmed reads, and starts the next round if one is needed and none is in flight.
    pub(crate) fn advance_reads(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if leader.reads.waiting.is_empty() {
            return;
        }
        self.confirm_reads();

        let Role::Leader(leader) = &self.role else { return };
        if !leader.reads.wants_round_after(leader.round) {
            return;
        }

        // One round at a time, so that all reads that arrive during it share the next.
        let is_round_in_flight = self.confirmed_round() < leader.round;
        if is_round_in_flight {
            return;
        }

        self.broadcast_heartbeat();
        // A sole voter confirms its own round immediately.
        self.confirm_reads();
    }

    /// Returns the newest round that a quorum of the current membership has acknowledged.
    fn confirmed_round(&self) -> u64 {
        let Role::Leader(leader) = &self.role else {
            return 0;
        };

        // The leader acknowledges its own rounds. That counts only while it is a voter (§6).
        quorum::reached(self.memberships.current(), |id| {
            if id == self.config.id {
                leader.round
            } else {
                leader.peer(id).map_or(0, |peer| peer.acked_round)
            }
        })
    }

    /// Releases the reads whose round a quorum has acknowledged.
    fn confirm_reads(&mut self) {
        let confirmed = self.confirmed_round();

        while let Role::Leader(leader) = &mut self.role
            && let Some((needed, index, reader)) = leader.reads.waiting.front().copied()
            && needed <= confirmed
        {
            leader.reads.waiting.pop_front();

            // The reader's node serves the read once it has applied `index` (dissertation 6.4, step 4).
            match reader {
                Reader::Here(token) => self.applying.confirm(token, index, &mut self.outbox),
                Reader::There { from, id } => {
                    self.send(from, Body::ReadIndexReply { id, index: Some(index) });
                }
            }
        }
    }

    /// Sends one ReadIndex request for all queued reads, unless a request is already in flight.
    pub(crate) fn forward_reads(&mut self) {
        let Role::Follower(follower) = &mut self.role else {
            return;
        };
        let Some(leader) = follower.leader else { return };

        // One request at a time, so that all reads that arrive during it share the next.
        if follower.reads.asked.is_some() || follower.reads.queued.is_empty() {
            return;
        }

        let tokens = core::mem::take(&mut follower.reads.queued);
        let id = self.request_ids.next();
        let again = self.now.plus(self.timing.heartbeat);
        follower.reads.asked = Some(Box::new(Asked { first: id, latest: id, tokens, again }));

        self.send(leader, Body::ReadIndex { id });
    }

    /// Retries an unanswered ReadIndex request under a new id.
    pub(crate) fn retry_read_index(&mut self) {
        let Role::Follower(follower) = &mut self.role else {
            return;
        };
        let Some(leader) = follower.leader else { return };
        let Some(asked) = &mut follower.reads.asked else { return };

        // Safety does not need a new id. It lets a trace show which attempt a reply answers.
        let id = self.request_ids.next();
        asked.latest = id;
        asked.again = self.now.plus(self.timing.heartbeat);

        self.send(leader, Body::ReadIndex { id });
    }

    /// Handles the leader's reply to a ReadIndex request. Stale replies are ignored.
    pub(crate) fn on_read_index_reply(&mut self, from: NodeId, id: RequestId, index: Option<Index>) {
        let Role::Follower(follower) = &mut self.role else {
            return;
        };

        // Only the leader was asked.
        let leader = follower.leader;
        if leader != Some(from) {
            return;
        }

        // A reply to an earlier request may carry an index from before these reads arrived.
        let is_answered = |asked: &mut Box<Asked>| (asked.first..=asked.latest).contains(&id);
        let Some(asked) = follower.reads.asked.take_if(is_answered) else {
            return;
        };

        for token in asked.tokens.iter().copied() {
            match index {
                Some(index) => self.applying.confirm(token, index, &mut self.outbox),
                // The sender no longer leads.
                None => self.outbox.resolve(Tokens::one(token), Outcome::Refused { leader }),
            }
        }

        self.forward_reads();
    }
}
