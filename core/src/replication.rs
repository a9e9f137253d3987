//! Log replication (paper §5.3) and the commit rule (§5.4.2).

use crate::{
    Action, Event, Few, Index, Instant, Load, LoadId, Loaded, LogId, Mode, NodeId, Proposal, Rejected,
    Resource, Run,
    log::Read,
    message::{Body, Message},
    progress::{Peer, Window},
    quorum,
    raft::{Leader, Raft, Role},
};
use alloc::{boxed::Box, vec::Vec};

impl Raft {
    // ---- the leader ----

    /// Appends commands to the log and schedules their replication. They become durable and committed later.
    ///
    /// # Errors
    /// If this node is not the leader or is handing over, the term differs, the batch is empty, or a limit would
    /// be exceeded. Nothing changes then.
    pub(crate) fn propose(&mut self, proposal: Proposal) -> Result<(), Rejected> {
        self.check_action_queue()?;
        self.refuse_while_transferring()?;

        let leader_hint = self.leader();
        let Role::Leader(leader) = &mut self.role else {
            return Err(Rejected::NotLeader { leader: leader_hint });
        };

        // A proposal that names a term relies on this node's having led without interruption.
        if proposal.term.is_some_and(|term| term != self.hard_state.term) {
            return Err(Rejected::WrongTerm { term: self.hard_state.term });
        }

        // A proposal above the limit can never be accepted. One that exceeds what is left can be retried.
        let bytes = proposal.batch.bytes();
        let bound = self.config.max_uncommitted_bytes;
        if bytes > bound {
            return Err(Rejected::TooBig { bytes: bytes as u64, bound: bound as u64 });
        }
        if leader.uncommitted.bytes().saturating_add(bytes) > bound {
            return Err(Rejected::Overloaded { what: Resource::UncommittedBytes, bound: bound as u64 });
        }

        // Followers can commit without the leader, so a leader with a stalled disk needs this limit too. An
        // idle disk accepts any proposal, or one above the limit would be refused forever.
        let unpersisted = self.outbox.unpersisted_bytes();
        let bound = self.config.max_unpersisted_bytes;
        if unpersisted > 0 && unpersisted.saturating_add(bytes) > bound {
            return Err(Rejected::Overloaded { what: Resource::UnpersistedBytes, bound: bound as u64 });
        }

        // Peers reject an index at or above the limit as malformed.
        let first = self.log.last().index.next();
        let tokens = proposal.tokens();
        if first.plus(tokens.count) >= Index::LIMIT {
            return Err(Rejected::Exhausted);
        }
        let Some(run) = Run::of(self.hard_state.term, first, proposal.batch) else {
            return Err(Rejected::Empty);
        };

        leader.uncommitted.push(run.last(), bytes);
        // Sending is deferred to the next poll, so that proposals that arrive together are sent together.
        leader.unsent = true;

        self.applying.propose(first, tokens);
        self.append(run);

        // A sleeping leader needs its heartbeats again, to detect lost appends.
        if self.asleep {
            self.wake();
        }
        Ok(())
    }

    /// Sends the entries proposed since the last poll.
    #[inline]
    pub(crate) fn send_proposed(&mut self) {
        if let Role::Leader(leader) = &mut self.role
            && leader.unsent
        {
            leader.unsent = false;
            self.broadcast_append();
        }
    }

    /// Appends entries to the log and to this step's write.
    #[inline]
    pub(crate) fn append(&mut self, run: Run) {
        if run.has_membership() {
            self.adopt_memberships(&run);
        }

        self.log.append(run.clone(), self.outbox.draft_seq());
        self.outbox.write_entries(run);
    }

    /// A membership takes effect as soon as it is in the log (paper §6).
    #[cold]
    fn adopt_memberships(&mut self, run: &Run) {
        for (index, membership) in run.memberships() {
            self.outbox.event(Event::Membership { index, membership: Box::new(membership.clone()) });
            self.memberships.push(index, membership);
        }
    }

    /// Returns a new leader's initial progress for every other member.
    pub(crate) fn peers_from(&self, next: Index) -> Vec<Peer> {
        let mut others = self.memberships.current().members();
        others.retain(|id| *id != self.config.id);
        others.into_iter().map(|id| Peer::new(id, next, self.now)).collect()
    }

    /// Sends each peer the entries that it lacks, up to its in-flight limits.
    pub(crate) fn broadcast_append(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        for at in 0..leader.peers.len() {
            self.replicate_to(at);
        }
    }

    #[inline(always)]
    fn replicate_to_id(&mut self, id: NodeId) {
        if let Some(at) = self.peer_at(id) {
            self.replicate_to(at);
        }
    }

    /// Returns the position of a peer in the leader's list.
    #[inline]
    fn peer_at(&self, id: NodeId) -> Option<usize> {
        match &self.role {
            Role::Leader(leader) => leader.peers.iter().position(|peer| peer.id == id),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => None,
        }
    }

    /// Sends one peer the entries that it lacks. `Replicate` pipelines appends without waiting for replies
    /// (dissertation 10.2.2); `Probe` sends a single append to find where the logs match.
    #[inline(always)]
    fn replicate_to(&mut self, at: usize) {
        while let Role::Leader(leader) = &self.role
            && let Some(peer) = leader.peers.get(at)
        {
            // A probe is sent even without entries, because only its reply shows where the logs match.
            let lacks_entries = peer.next_index() <= self.log.last().index;
            if !lacks_entries && peer.mode() != Mode::Probe {
                return;
            }

            let has_more = self.send_next(at);
            if !has_more {
                return;
            }
        }
    }

    /// Sends one append to a peer if its window has room. Returns whether more entries remain to be sent.
    #[inline(never)]
    fn send_next(&mut self, at: usize) -> bool {
        let last = self.log.last().index;
        let max_bytes = self.config.max_append_bytes;
        let window =
            Window { messages: self.config.max_inflight_messages, bytes: self.config.max_inflight_bytes };

        let Role::Leader(leader) = &mut self.role else {
            return false;
        };
        let round = leader.round;
        let Some(peer) = leader.peers.get_mut(at) else {
            return false;
        };
        let next = peer.next_index();

        // The peer's reply makes room, and the end of a load sends its entries. Either resumes replication.
        if !peer.has_room(window) || peer.load.is_some() {
            return false;
        }

        // The next entry has been compacted, so only a snapshot can bring the peer up to date (§7).
        if next <= self.log.base().index {
            self.send_snapshot(at);
            return false;
        }

        let entries = if next > last {
            // An empty probe.
            Few::new()
        } else {
            match self.log.read(next, last, max_bytes) {
                Read::Cached(entries) => entries,
                // The driver reads them from storage, and `on_loaded_to_send` continues.
                Read::NotCached => {
                    let id = LoadId(self.request_ids.next());
                    peer.load = Some(Box::new((id, next)));
                    self.outbox.emit(Action::Load(Load { id, first: next, last, max_bytes }));
                    return false;
                }
            }
        };

        let to = peer.id;
        Self::note_sent(peer, next, &entries, round, self.now, self.commit);
        let has_more = peer.next_index() <= last;

        self.send_append(to, next, entries);
        has_more
    }

    /// Records that `entries`, which start at `next`, are being sent to `peer`.
    #[inline(always)]
    fn note_sent(peer: &mut Peer, next: Index, entries: &Few<Run>, round: u64, now: Instant, commit: Index) {
        let end = entries.last().map_or(next.prev(), Run::last);
        let bytes = entries.bytes();
        peer.on_sent(end, bytes, round, now);

        // An append carries the commit index, but the peer accepts it only up to the append's end (Figure 2).
        peer.told_commit = peer.told_commit.max(commit.min(end));
    }

    #[inline(always)]
    fn send_append(&mut self, to: NodeId, next: Index, entries: Few<Run>) {
        // `prev` is always in the log or is its base; a peer that is further behind gets a snapshot.
        let prev = next.prev();
        let Some(term) = self.log.term_at(prev) else {
            return;
        };

        self.outbox.set_idle(false);
        let body = Body::Append { prev: LogId::new(term, prev), commit: self.commit, entries };
        self.outbox.send(to, Message { term: self.hard_state.term, body }, &self.log);
    }

    /// Handles a peer's acknowledgement that its log matches, and is durable, up to `up_to`.
    ///
    /// # Errors
    /// If the peer cannot have received that much, from this leader or from another node.
    #[inline(always)]
    pub(crate) fn on_appended(&mut self, from: NodeId, up_to: Index) -> Result<(), Rejected> {
        let now = self.now;
        let base = self.log.base().index;
        let commit_before = self.commit;
        let Some(peer) = self.peer_mut(from) else {
            return Ok(());
        };

        // A peer can acknowledge only what it was sent, or a committed index, which it may have received
        // through another node's snapshot.
        if up_to > commit_before && !peer.could_acknowledge(up_to) {
            return Err(Rejected::Unexpected { from });
        }

        peer.heard = now;
        let mode_before = peer.mode();
        let has_advanced = peer.on_appended(up_to, base);
        let mode = peer.mode();
        if mode != mode_before {
            self.outbox.event(Event::Peer { id: from, mode });
        }

        // An acknowledgement at or below the commit index cannot advance it.
        if has_advanced && up_to > self.commit {
            self.advance_commit();
        }

        // Look the peer up again: a newly committed membership may have removed peers.
        let Some(at) = self.peer_at(from) else { return Ok(()) };

        // The acknowledgement may have made room in the peer's window.
        self.replicate_to(at);
        if !has_advanced {
            return Ok(());
        }

        // The peer may now commit more. If the commit index advanced, it has just been sent to every peer.
        if self.commit == commit_before {
            self.tell_commit(at);
        }

        // A promotion (dissertation 4.2.1) or a transfer (3.10) may be waiting for this peer to catch up.
        if !self.memberships.current().joining().is_empty() {
            self.consider_promotion(from);
        }
        if self.is_transferring_to(from) {
            self.tell_to_campaign();
        }
        Ok(())
    }

    #[inline(always)]
    fn is_transferring_to(&self, id: NodeId) -> bool {
        self.transfer.as_ref().is_some_and(|transfer| transfer.to == id)
    }

    /// Handles an append that failed the peer's consistency check at `prev`. `hint` is the last entry of the
    /// peer's log that may still match.
    ///
    /// # Errors
    /// If no correct peer could have sent this reply.
    pub(crate) fn on_conflict(&mut self, from: NodeId, prev: Index, hint: LogId) -> Result<(), Rejected> {
        let Role::Leader(leader) = &mut self.role else {
            return Ok(());
        };
        let Some(peer) = leader.peer_mut(from) else {
            return Ok(());
        };

        // A peer searches backwards from `prev`, and can reject only an index that it was sent.
        if hint.index > prev || !peer.could_acknowledge(prev) {
            return Err(Rejected::Unexpected { from });
        }

        peer.heard = self.now;
        let mode_before = peer.mode();

        // Move nextIndex back and retry (§5.3), unless the reply is to an append that was since superseded.
        let is_current = peer.on_conflict(prev, hint, &self.log);
        if !is_current {
            return Ok(());
        }

        if mode_before != Mode::Probe {
            self.outbox.event(Event::Peer { id: from, mode: Mode::Probe });
        }
        self.replicate_to_id(from);
        Ok(())
    }

    /// Handles lost contact with a peer. Appends in flight are presumed lost, and are sent again from its
    /// matchIndex.
    pub(crate) fn on_unreachable(&mut self, id: NodeId) {
        let was_asleep = self.asleep;
        self.note_lost(id);

        if let Some(peer) = self.peer_mut(id) {
            // It may have restarted, so its last report of sleeping no longer holds.
            peer.asleep = false;

            // The other modes have no pipeline to restart.
            if peer.mode() == Mode::Replicate {
                peer.on_unreachable();
                self.outbox.event(Event::Peer { id, mode: Mode::Probe });

                // A sleeping leader probes later, when the peer answers a heartbeat or there are new entries.
                if !was_asleep {
                    self.replicate_to_id(id);
                }
            }
        }

        if was_asleep {
            self.on_lost_asleep(id);
        } else {
            // This peer's reply may be the last that the leader was waiting for before it sleeps.
            self.consider_sleep();
        }
    }

    /// Starts a new heartbeat round (paper §5.2), which also wakes a sleeping group.
    ///
    /// Differs from the paper: a heartbeat is not an AppendEntries. It never queues behind entries, and its
    /// reply depends only on the term and vote, so confirming a read never waits for a log write.
    pub(crate) fn broadcast_heartbeat(&mut self) {
        // Interrupting quiescence starts a new idle period.
        if let Role::Leader(leader) = &mut self.role
            && leader.quiescing > 0
        {
            leader.idle.since = self.now;

            // Sleeping followers send nothing, so they get a whole election timeout before the quorum check.
            if self.asleep {
                leader.quorum_due = self.now.plus(self.timing.election);
            }
        }

        self.end_sleep();
        self.send_heartbeats(false);
    }

    /// Sends a round of heartbeats. With `quiesce`, they ask the followers to sleep.
    pub(crate) fn send_heartbeats(&mut self, quiesce: bool) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };

        leader.round = leader.round.saturating_add(1);
        leader.heartbeat_due = self.now.plus(self.timing.heartbeat);
        let round = leader.round;

        if !quiesce {
            leader.quiescing = 0;
            // Only an ordinary round can support a lease: a follower that sleeps drops leader stickiness.
            self.note_round();
        } else if leader.quiescing == 0 {
            // A reply to any of the consecutive quiescing rounds counts, so remember the first.
            leader.quiescing = round;
        }
        self.shrink();

        let Role::Leader(leader) = &self.role else { return };
        for at in 0..leader.peers.len() {
            let Role::Leader(leader) = &mut self.role else {
                return;
            };
            let Some(peer) = leader.peers.get_mut(at) else {
                return;
            };

            // Beyond its matchIndex, the peer's log may hold different entries, which it must not commit.
            let commit = self.commit.min(peer.match_index());
            peer.told_commit = peer.told_commit.max(commit);

            let to = peer.id;
            self.send(to, Body::Heartbeat { commit, round, quiesce });
        }
    }

    /// Handles a peer's reply to a heartbeat.
    ///
    /// # Errors
    /// If that round was never sent.
    pub(crate) fn on_heartbeat_reply(
        &mut self,
        from: NodeId,
        round: u64,
        asleep: bool,
    ) -> Result<(), Rejected> {
        let Role::Leader(leader) = &mut self.role else {
            return Ok(());
        };

        // A reply to a future round would confirm reads that have not arrived yet.
        if round > leader.round {
            return Err(Rejected::Unexpected { from });
        }
        let Some(peer) = leader.peer_mut(from) else {
            return Ok(());
        };

        // Replies can be reordered. A follower that wakes repeats its last round, so an equal one counts.
        peer.heard = self.now;
        let is_newest = round >= peer.acked_round;
        if is_newest {
            peer.acked_round = round;
            peer.asleep = asleep;
        }

        // Appends have no timer of their own. A peer that answers heartbeats but not appends reveals a loss.
        if peer.seems_lost(round, self.now, self.timing.heartbeat) {
            self.recover_lost_appends(from);
        }
        self.note_reachable(from);
        self.replicate_to_id(from);

        // The reply may complete a quorum for reads. In an idle group, it is also the only event that can
        // advance a promotion or a transfer.
        self.advance_reads();
        self.consider_promotion(from);
        if self.is_transferring_to(from) {
            self.tell_to_campaign();
        }

        if asleep {
            self.consider_sleep();
        } else if is_newest && self.asleep {
            // The peer has woken since it reported that it was asleep.
            self.wake();
        }
        Ok(())
    }

    /// Resumes replication to a peer whose appends, or their replies, seem to be lost.
    #[cold]
    fn recover_lost_appends(&mut self, id: NodeId) {
        let Role::Leader(leader) = &mut self.role else { return };
        let round = leader.round;
        let Some(peer) = leader.peer_mut(id) else { return };

        let next = peer.next_index();
        let is_compacted = next <= self.log.base().index;
        match peer.mode() {
            // The driver reports the end of the transfer.
            Mode::Snapshot => {}

            // The preceding entry is compacted, so there is nothing to probe: the peer gets a snapshot.
            Mode::Probe if is_compacted => peer.probe_again(),
            Mode::Replicate if is_compacted => {
                peer.on_unreachable();
                self.outbox.event(Event::Peer { id, mode: Mode::Probe });
            }

            // Send an empty append behind those in flight; its reply shows what arrived. On a slow link
            // they may still be in transit, so they are not resent each time.
            Mode::Probe | Mode::Replicate => {
                peer.on_sent(next.prev(), 0, round, self.now);
                self.send_append(id, next, Few::new());
            }
        }
    }

    /// The commit rule: once an entry of the leader's own term is durable on a quorum, it and all earlier
    /// entries are committed (paper §5.3, §5.4.2). An entry of an earlier term is never committed by counting
    /// replicas (Figure 8). The leader's own log counts only as far as it is durable.
    pub(crate) fn advance_commit(&mut self) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };

        // The highest index that is durable on a quorum.
        let me = self.config.id;
        let durable = self.log.durable();
        let reached = quorum::reached(self.memberships.current(), |id| {
            if id == me { durable } else { leader.peer(id).map_or(Index(0), Peer::match_index) }
        });
        if reached <= self.commit {
            return;
        }

        // An entry of an earlier term can still be overwritten, even if a quorum has it (Figure 8).
        let is_own_term = self.log.term_at(reached) == Some(self.hard_state.term);
        if !is_own_term {
            return;
        }

        self.commit = reached;
        self.advance_apply();
        self.broadcast_commit();

        // Reads wait for the term's first commit (§8), and a membership change for its own entry (§6).
        self.release_early_reads();
        self.settle_membership();
    }

    #[inline]
    fn broadcast_commit(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        for at in 0..leader.peers.len() {
            self.tell_commit(at);
        }
    }

    /// Sends a peer the commit index, capped at its matchIndex, unless an earlier message already carried it.
    #[inline(always)]
    fn tell_commit(&mut self, at: usize) {
        let term = self.hard_state.term;
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(at) else { return };

        let to = peer.id;
        let commit = self.commit.min(peer.match_index());
        if commit > peer.told_commit {
            peer.told_commit = commit;
            self.outbox.send(to, Message { term, body: Body::Commit { commit } }, &self.log);
        }
    }

    fn peer_mut(&mut self, id: NodeId) -> Option<&mut Peer> {
        match &mut self.role {
            Role::Leader(leader) => leader.peer_mut(id),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => None,
        }
    }

    // ---- the follower ----

    /// The AppendEntries receiver (paper Figure 2), for a request of the current term.
    ///
    /// # Errors
    /// If the append contradicts a committed entry, which no correct leader does. Nothing changes then.
    #[inline(always)]
    pub(crate) fn on_append(
        &mut self,
        from: NodeId,
        prev: LogId,
        commit: Index,
        entries: Few<Run>,
    ) -> Result<(), Rejected> {
        // The consistency check (step 2): this log must have the entry that precedes the new ones. Entries
        // below the base are committed, so they match.
        let is_prev_compacted = prev.index < self.log.base().index;
        if !is_prev_compacted && !self.log.contains(prev) {
            // Every leader has all committed entries (Leader Completeness, §5.4).
            if prev.index <= self.commit {
                return Err(Rejected::Unexpected { from });
            }

            // The hint lets the leader skip a whole term with each attempt (§5.3).
            let hint = self.log.last_common(prev.index, prev.term);
            self.follow(from)?;
            self.send(from, Body::Conflict { prev: prev.index, hint });
            return Ok(());
        }

        // For the same reason, none of the new entries can differ from a committed one. Only an append that
        // starts below the base can cover it.
        let different = self.first_different(&entries);
        let contradicts_base = is_prev_compacted && self.contradicts_base(&entries);
        if contradicts_base || different.is_some_and(|index| index <= self.commit) {
            return Err(Rejected::Unexpected { from });
        }

        // This comes after the checks, because a rejected append must change nothing (contract rule 9).
        self.follow(from)?;

        // This append shows that the logs match up to here. Any later entries may be another leader's.
        let verified = entries.last().map_or(prev.index, Run::last);

        if let Some(index) = different {
            // Only a conflicting entry truncates the log (step 3). A delayed append that ends before the
            // current end of the log must not remove anything.
            if index <= self.log.last().index {
                self.truncate(index);
            }

            // Append the entries that are not in the log yet (step 4).
            entries.into_iter().for_each(|run| {
                if index <= run.first() {
                    self.append(run);
                } else {
                    self.append_from(index, &run);
                }
            });
        }

        // Commit what the leader has committed, but only as far as the logs are known to match (step 5).
        self.commit_up_to(commit.min(verified));

        // The outbox holds the acknowledgement back until the entries are durable.
        self.outbox.acknowledge(from, self.hard_state.term, verified, &self.log);
        Ok(())
    }

    /// Appends the part of `run` from `index` on. The log already has the part before it.
    #[cold]
    #[inline(never)]
    fn append_from(&mut self, index: Index, run: &Run) {
        if let Some(part) = run_after(run, index) {
            self.append(part);
        }
    }

    /// Returns whether this append would change a committed entry.
    pub(crate) fn contradicts_commit(&self, prev: LogId, entries: &Few<Run>) -> bool {
        // A compacted entry cannot be compared, and an uncommitted one may differ.
        let is_prev_comparable = prev.index >= self.log.base().index && prev.index <= self.commit;
        if is_prev_comparable && !self.log.contains(prev) {
            return true;
        }

        self.contradicts_base(entries)
            || self.first_different(entries).is_some_and(|index| index <= self.commit)
    }

    /// Returns whether `entries` has a different entry at the log's base.
    fn contradicts_base(&self, entries: &Few<Run>) -> bool {
        let base = self.log.base();
        let covers = |run: &&Run| run.first() <= base.index && base.index <= run.last();
        entries.iter().find(covers).is_some_and(|run| run.term() != base.term)
    }

    /// Returns the index of the first entry that is missing from this log or conflicts with it.
    #[inline(always)]
    fn first_different(&self, entries: &Few<Run>) -> Option<Index> {
        // Fast path: all entries are new.
        let first = entries.first()?.first();
        if first > self.log.last().index {
            return Some(first);
        }

        entries.iter().find_map(|run| {
            // An index beyond the run means that the log has all of it.
            let index = self.log.first_difference(run.first(), run.last(), run.term());
            (index <= run.last()).then_some(index)
        })
    }

    /// Removes entries that conflict with the leader's log, and rolls back any membership among them (paper
    /// §6).
    fn truncate(&mut self, from: Index) {
        let last = self.log.last();
        self.log.truncate(from);
        self.outbox.write_truncate(from);
        self.outbox.event(Event::Truncated { from, last });

        let has_changed = self.memberships.truncate(from);
        if has_changed {
            let (index, membership) = self.memberships.current_entry();
            let membership = Box::new(membership.clone());
            self.outbox.event(Event::Membership { index, membership });
        }
    }

    /// Handles a heartbeat of the current term.
    ///
    /// # Errors
    /// If the sender cannot be the leader.
    pub(crate) fn on_heartbeat(
        &mut self,
        from: NodeId,
        commit: Index,
        round: u64,
        quiesce: bool,
    ) -> Result<(), Rejected> {
        let asleep = quiesce && self.may_sleep(from, commit, round);
        if asleep {
            self.sleep_as_follower(commit, round);
        } else {
            self.on_commit(from, commit)?;
            // A delayed quiescing heartbeat from before this round must not put this node to sleep.
            self.round_heard = self.round_heard.max(round);
        }

        self.send(from, Body::HeartbeatReply { round, asleep });
        self.shrink();
        Ok(())
    }

    /// Handles a commit index from the leader.
    ///
    /// # Errors
    /// If the sender cannot be the leader, or the index is beyond this log. A correct leader caps it at the
    /// receiver's matchIndex.
    #[inline(always)]
    pub(crate) fn on_commit(&mut self, from: NodeId, commit: Index) -> Result<(), Rejected> {
        if commit > self.log.last().index {
            return Err(Rejected::Unexpected { from });
        }

        self.follow(from)?;
        self.commit_up_to(commit);
        Ok(())
    }

    /// Raises the commit index. It never decreases: a delayed message, or a new leader, may carry a lower one.
    pub(crate) fn commit_up_to(&mut self, commit: Index) {
        if commit > self.commit {
            self.commit = commit;
            self.advance_apply();
        }
    }

    // ---- both ----

    /// Hands committed, durable entries to the state machine. If it applied an entry that is not durable here, a
    /// restart could find it ahead of the log (contract rule 12).
    #[inline]
    pub(crate) fn advance_apply(&mut self) {
        // This runs after every completed write and apply, and there is rarely anything to hand out.
        if self.applying.handed() < self.commit.min(self.log.durable()) {
            self.hand_out();
        }
    }

    fn hand_out(&mut self) {
        self.applying.advance(self.commit, &self.log, &mut self.outbox, &mut self.request_ids, &self.config);

        // Release the budget here rather than at commit, or proposals would pile up behind a slow state
        // machine.
        if let Role::Leader(leader) = &mut self.role {
            leader.uncommitted.done(self.applying.handed());
        }
    }

    /// Handles entries read from storage.
    ///
    /// # Errors
    /// If the load is no longer pending, or the entries do not match the log.
    pub(crate) fn on_loaded(&mut self, id: LoadId, result: Loaded) -> Result<(), Rejected> {
        self.outbox.set_idle(false);

        let entries = match result {
            Loaded::Entries(entries) => entries,
            // Unapplied entries are never compacted, so for apply an empty result means that the store lost
            // data.
            Loaded::Compacted => Few::new(),
        };

        if self.applying.awaits(id) {
            self.on_loaded_to_apply(entries)
        } else {
            self.on_loaded_to_send(id, &entries)
        }
    }

    fn on_loaded_to_apply(&mut self, entries: Few<Run>) -> Result<(), Rejected> {
        // Do not trust the store: only this log's committed, durable entries may be applied, without a gap.
        let end = self.commit.min(self.log.durable());
        let is_applicable = entries.last().is_some_and(|run| run.last() <= end);
        if !is_applicable || !self.log.holds(self.applying.load_first(), entries.as_slice()) {
            return Err(Rejected::BadLoad);
        }

        self.applying.on_loaded(entries, &mut self.outbox);

        // Even if nothing more can be applied, this releases the uncommitted budget of the loaded entries.
        self.hand_out();
        Ok(())
    }

    fn on_loaded_to_send(&mut self, id: LoadId, entries: &Few<Run>) -> Result<(), Rejected> {
        // Nobody waits for the load if this node has stepped down, or the peer was removed or reset.
        let Role::Leader(leader) = &mut self.role else {
            return Err(Rejected::StaleLoad);
        };
        let round = leader.round;
        let Some((peer, requested)) = leader.peer_awaiting(id) else {
            return Err(Rejected::StaleLoad);
        };

        let to = peer.id;
        let next = peer.next_index();
        let base = self.log.base().index;

        // The log may have been compacted since the request. Drop any entries that it no longer covers.
        let entries: Few<Run> = entries.iter().filter_map(|run| run_after(run, base.next())).collect();

        // If compaction overtook the peer or the load, the store is not at fault. Restart replication.
        let needs_snapshot = next <= base;
        let was_compacted = entries.is_empty() && requested <= base;
        if needs_snapshot || was_compacted {
            peer.load = None;
            self.replicate_to_id(to);
            return Ok(());
        }

        // Do not trust the store: the entries must be this log's, and leave no gap after the peer's.
        let first = entries.first().map_or(Index(0), Run::first);
        if first > next || !self.log.holds(first, entries.as_slice()) {
            return Err(Rejected::BadLoad);
        }
        peer.load = None;

        // The peer may have advanced since the request. Skip the entries that it already has.
        let wanted: Few<Run> = entries.iter().filter_map(|run| run_after(run, next)).collect();
        if !wanted.is_empty() {
            Self::note_sent(peer, next, &wanted, round, self.now, self.commit);
            self.send_append(to, next, wanted);
        }

        self.replicate_to_id(to);
        Ok(())
    }
}

/// Returns the part of `run` from `next` on, if any.
fn run_after(run: &Run, next: Index) -> Option<Run> {
    if run.last() < next { None } else { run.starting_at(next) }
}

impl Leader {
    pub(crate) fn peer(&self, id: NodeId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.id == id)
    }

    pub(crate) fn peer_mut(&mut self, id: NodeId) -> Option<&mut Peer> {
        self.peers.iter_mut().find(|peer| peer.id == id)
    }

    /// Returns the peer that waits for the load `id`, and the first index that was requested.
    fn peer_awaiting(&mut self, id: LoadId) -> Option<(&mut Peer, Index)> {
        self.peers.iter_mut().find_map(|peer| {
            let (pending, first) = **peer.load.as_ref()?;
            (pending == id).then_some((peer, first))
        })
    }
}
