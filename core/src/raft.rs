//! The state of a node, and the dispatch of inputs to the protocol rules (paper Figures 2 and 4).
//!
//! [`Raft`] has three kinds of methods. **Input**: [`Raft::step`] drives every state transition. **Output**:
//! [`Raft::poll`] and [`Raft::drain`] take actions from one queue, and [`Raft::deadline`] reports the next
//! timer. **Getters**: all others. They may be called in any order, and each action may be performed as soon
//! as it is polled.

use alloc::{boxed::Box, vec::Vec};

use crate::{
    Action, Body, Config, ConfigError, Event, HardState, Incarnation, Index, Input, Instant, LogId,
    Membership, Message, NodeId, Outcome, PeerStatus, ReadKind, Receipt, Recovered, Rejected, RequestId,
    Resource, RoleKind, Snapshot, Status, Term, Tokens, WriteSeq,
    apply::Applying,
    backlog::Backlog,
    collections::queue::Queue,
    config::micros,
    election::Votes,
    log::Log,
    memberships::Memberships,
    outbox::Outbox,
    progress::Peer,
    quiesce::Idle,
    quorum,
    read::{ForwardedReads, LeaderReads},
    reconfigure::PendingChange,
    recovery,
    rng::Rng,
    transfer::Transfer,
};

/// One node of one Raft group.
///
/// ```
/// use quorate_core::{
///     Action, Config, Incarnation, Input, Instant, Membership, NodeId, Proposal, Raft, Recovered, Token,
/// };
///
/// // A single-node cluster whose writes are durable immediately.
/// let fresh = Recovered::fresh(Incarnation(1), Membership::of_voters([NodeId(1)]));
/// let mut raft = Raft::new(Config::new(NodeId(1)), fresh, Instant(0))?;
/// let mut applied = 0;
/// let mut now = Instant(0);
///
/// for input in [Input::Tick, Input::Propose(Proposal::one(Token(7), b"hello"))] {
///     raft.step(now, input)?;
///     while let Some(action) = raft.poll() {
///         match action {
///             Action::Write(write) => raft.step(now, Input::Persisted(write.into_receipt()))?,
///             Action::Apply(apply) => {
///                 applied += apply.entries.iter().map(|run| run.count()).sum::<u64>();
///                 raft.step(now, Input::Applied { up_to: apply.last() })?;
///             }
///             _ => {}
///         }
///     }
///     now = now.plus(1);
/// }
/// assert_eq!(applied, 2); // the leader's first entry, and ours
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// With the `serde` feature, the whole node can be serialized between any two calls. With `replay`, it can be
/// deserialized, and the copy then behaves identically. Deserializing duplicates write receipts, so use it
/// only for replays.
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub struct Raft {
    pub(crate) config: Config,
    pub(crate) timing: Timing,
    pub(crate) incarnation: Incarnation,
    pub(crate) rng: Rng,
    pub(crate) request_ids: RequestIds,
    pub(crate) now: Instant,
    clock_regressions: u64,
    /// The caller's clock went backwards and has not yet caught up with `now`.
    pub(crate) clock_held: bool,
    /// currentTerm and votedFor, including changes that are not yet durable.
    pub(crate) hard_state: HardState,
    pub(crate) role: Role,
    pub(crate) log: Log,
    /// commitIndex.
    pub(crate) commit: Index,
    pub(crate) applying: Applying,
    pub(crate) memberships: Memberships,
    /// The newest snapshot.
    pub(crate) snapshot: Option<Box<Snapshot>>,
    pub(crate) outbox: Outbox,
    /// When this node last heard from the current leader, for leader stickiness.
    pub(crate) heard: Option<Instant>,
    /// With leases, a leader may still rely on a heartbeat reply sent before the restart until this time.
    pub(crate) no_vote_before: Instant,
    pub(crate) transfer: Option<Box<Transfer>>,
    pub(crate) announced_role: Option<(Term, RoleKind)>,
    pub(crate) announced_leader: (Term, Option<NodeId>),
    /// Members that the transport reported unreachable and that have not answered a heartbeat since.
    pub(crate) lost: Queue<NodeId>,
    /// The node is quiescent; see `quiesce.rs`.
    pub(crate) asleep: bool,
    /// The latest heartbeat round received in this term.
    pub(crate) round_heard: u64,
    stopped: bool,
}

/// A node's role, together with the state that exists only in that role.
///
/// ```text
///                timeout                    pre-vote won           election won
///  Follower ───────────────► PreCandidate ──────────────► Candidate ──────────► Leader
///   ▲ ▲ ▲                        │  │ ▲ timeout               │ │ timeout        │
///   │ │ └── leader, higher term ─┘  └─┘                       │ └─► PreCandidate │
///   │ └──────── leader, higher term, election lost ───────────┘                  │
///   └─────────────── higher term, no contact with a quorum ──────────────────────┘
/// ```
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) enum Role {
    Follower(Follower),
    PreCandidate(PreCandidate),
    Candidate(Candidate),
    Leader(Box<Leader>),
}

/// Responds to leaders and candidates (paper §5.2).
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct Follower {
    pub(crate) leader: Option<NodeId>,
    /// This follower's randomized election timeout, in µs.
    pub(crate) timeout: u64,
    pub(crate) deadline: Instant,
    pub(crate) reads: ForwardedReads,
}

/// Runs a pre-vote to find out whether it could win an election (dissertation 9.6).
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct PreCandidate {
    pub(crate) id: RequestId,
    pub(crate) votes: Votes,
    pub(crate) deadline: Instant,
}

/// Requests votes (paper §5.2).
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct Candidate {
    pub(crate) votes: Votes,
    /// The write that persists its vote for itself. That vote counts only once the write is durable.
    pub(crate) own_vote: WriteSeq,
    pub(crate) deadline: Instant,
}

/// Replicates the log and decides what is committed (paper §5.3).
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct Leader {
    /// The index of the first entry of its term. Until that is committed, the leader's commit index may be
    /// stale.
    pub(crate) term_start: Index,
    /// All other members, sorted by id.
    pub(crate) peers: Vec<Peer>,
    pub(crate) heartbeat_due: Instant,
    /// When to next check that a quorum is still responding.
    pub(crate) quorum_due: Instant,
    /// The number of the latest heartbeat round.
    pub(crate) round: u64,
    /// Proposals that are not yet committed, or not yet handed to the state machine.
    pub(crate) uncommitted: Backlog<Index>,
    /// New proposals are waiting to be sent by the next poll.
    pub(crate) unsent: bool,
    pub(crate) reads: LeaderReads,
    /// With leases, the send times of recent heartbeat rounds.
    pub(crate) rounds: Queue<(u64, Instant)>,
    /// TimeoutNow was sent in this term.
    pub(crate) told_to_campaign: bool,
    /// The caller waiting for the current membership change.
    pub(crate) change: Option<PendingChange>,
    /// The current membership was not committed when it was last checked.
    pub(crate) unsettled: bool,
    pub(crate) idle: Idle,
    /// The first of the latest consecutive rounds that ask followers to sleep; 0 if the latest round does
    /// not.
    pub(crate) quiescing: u64,
}

/// Durations derived from the configuration, in µs.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct Timing {
    pub(crate) election: u64,
    pub(crate) heartbeat: u64,
    /// The length of a leader lease.
    pub(crate) lease: u64,
    /// The extra delay before a low-priority node first campaigns.
    pub(crate) patience: u64,
    /// The idle time after which the group sleeps; 0 for never.
    pub(crate) quiesce: u64,
}

impl Timing {
    fn of(config: &Config) -> Self {
        let election = micros(config.election_timeout);
        // The delay grows linearly, from none at priority 255 to one election timeout at priority 0.
        let below_top_priority = u64::from(u8::MAX.saturating_sub(config.priority));

        Self {
            election,
            heartbeat: micros(config.heartbeat_interval),
            // Followers withhold their votes for an election timeout, but measure it on their own clocks,
            // which may run faster (dissertation 6.4.1).
            lease: election.saturating_sub(micros(config.max_clock_drift)),
            patience: election.saturating_mul(below_top_priority) / 255,
            quiesce: micros(config.quiesce_after),
        }
    }
}

/// Generates request ids. They include the incarnation, so they are unique across restarts (contract rule 7).
#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct RequestIds(RequestId);

impl RequestIds {
    pub(crate) fn next(&mut self) -> RequestId {
        self.0.number = self.0.number.saturating_add(1);
        self.0
    }
}

/// The timer that a [`Raft::deadline`] belongs to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Reason {
    /// Start or retry an election.
    Election,
    /// Send heartbeats.
    Heartbeat,
    /// Check that a quorum is still responding to the leader.
    CheckQuorum,
    /// Retry a ReadIndex request.
    Read,
    /// Abort a leadership transfer.
    Transfer,
}

/// An error from [`Raft::new`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error("configuration: {0}")]
    Config(#[from] ConfigError),
    /// The recovered state is inconsistent: the store is damaged or faulty.
    #[error("the recovered state is inconsistent: {0}")]
    Recovered(&'static str),
}

impl Raft {
    /// Starts a node as a follower, from its configuration and the state recovered from its store.
    ///
    /// # Errors
    /// If the configuration or the recovered state is invalid.
    pub fn new(config: Config, recovered: Recovered, now: Instant) -> Result<Self, StartError> {
        config.validate()?;
        recovery::validate(&recovered).map_err(StartError::Recovered)?;

        let timing = Timing::of(&config);
        let incarnation = recovered.incarnation;
        let log = Log::new(&recovered, config.max_cached_bytes);
        let memberships =
            Memberships::new(recovered.base.index, recovered.base_membership, recovered.memberships);

        // commitIndex is volatile (paper Figure 2), but applied entries and snapshots are known to be
        // committed.
        let applied = recovered.base.index.max(recovered.applied);
        let commit = match &recovered.snapshot {
            Some(snapshot) => snapshot.last.index.max(applied),
            None => applied,
        };

        // The node may have answered a heartbeat just before it stopped, and that leader's lease relies on it
        // not to vote for an election timeout (dissertation 6.4.1). In term 0 it has never had a leader.
        let may_back_lease = config.lease_reads && recovered.hard_state.term > Term(0);
        let no_vote_before = if may_back_lease { now.plus(timing.election) } else { Instant(0) };

        // A random timeout makes split votes rare (paper §5.2).
        let mut rng = Rng::new([config.seed, config.group.0, config.id.0, incarnation.0]);
        let jitter = rng.below(timing.election);
        let timeout = timing.election.saturating_add(jitter).saturating_add(timing.patience);

        // A sole member has no leader to wait for. It campaigns at once, unless a lease from before the
        // restart may still be running.
        let membership = memberships.current();
        let is_sole_member = membership.members() == [config.id] && membership.is_voter(config.id);
        let deadline = if is_sole_member { now.max(no_vote_before) } else { now.plus(timeout) };
        let follower = Follower { leader: None, timeout, deadline, reads: ForwardedReads::default() };

        Ok(Self {
            timing,
            incarnation,
            rng,
            request_ids: RequestIds(RequestId { incarnation, number: 0 }),
            now,
            clock_regressions: 0,
            clock_held: false,
            hard_state: recovered.hard_state,
            role: Role::Follower(follower),
            log,
            commit,
            applying: Applying::new(applied),
            memberships,
            snapshot: recovered.snapshot.map(Box::new),
            outbox: Outbox::new(config.group, incarnation),
            heard: None,
            no_vote_before,
            transfer: None,
            announced_role: None,
            announced_leader: (Term(0), None),
            lost: Queue::new(),
            asleep: false,
            round_heard: 0,
            stopped: false,
            config,
        })
    }

    // ---- inputs ----

    /// Processes one input at time `now`.
    ///
    /// Sample `now` after receiving the input, never before. If `now` is earlier than in a previous step, the
    /// previous value is used.
    ///
    /// # Errors
    /// If the input is rejected. Only the node's clock has changed then. For a request, the error is its
    /// resolution.
    // Inlined so that a call with a known input variant compiles to that arm alone, without moving the input.
    #[inline(always)]
    pub fn step(&mut self, now: Instant, input: Input) -> Result<(), Rejected> {
        if now < self.now {
            self.hold_clock();
        } else {
            self.now = now;
            self.clock_held = false;
        }

        // A storage error is final (contract rule 8).
        if self.stopped {
            return Err(Rejected::Stopped);
        }

        // Ticks, messages and requests are rejected while the action queue is full (contract rule 4). `receive`
        // and `propose` check that themselves. The match is not a function of its own, which would copy `input`.
        let result = match input {
            Input::Tick => self.check_action_queue().map(|()| self.tick()),
            Input::Receive { from, message } if self.asleep => self.receive_asleep(from, message),
            Input::Receive { from, message } => self.receive(from, message),

            // Requests from the caller.
            Input::Propose(proposal) => self.propose(proposal),
            Input::Read { token, kind: ReadKind::AtLeast(index) } => {
                self.check_action_queue().and_then(|()| self.read_at_least(token, index))
            }
            Input::Read { token, kind } => self.check_action_queue().and_then(|()| self.read(token, kind)),
            Input::CancelRead { token } => {
                self.applying.cancel_read(token, &mut self.outbox);
                Ok(())
            }
            Input::ChangeMembership { token, change } => {
                self.check_action_queue().and_then(|()| self.change_membership(token, &change))
            }
            Input::TransferLeadership { token, to } => {
                self.check_action_queue().and_then(|()| self.transfer(token, to))
            }
            Input::AbortTransfer => {
                self.abort_transfer();
                Ok(())
            }
            Input::StepDown => self.step_down(),
            Input::Campaign => self.check_action_queue().and_then(|()| self.campaign()),
            Input::ForgetLeader => self.forget_leader(),
            Input::Compact { snapshot, keep } => self.compact(snapshot, keep),

            // Reports from the transport.
            Input::SnapshotSent { id, arrived } => self.on_snapshot_sent(id, arrived),
            Input::Unreachable { peer } => {
                self.on_unreachable(peer);
                Ok(())
            }
            Input::Reachable { peer } => {
                self.on_reachable(peer);
                Ok(())
            }

            // Reports from the store and the state machine.
            Input::Persisted(receipt) => self.on_persisted(&receipt),
            Input::Loaded { id, result } => self.on_loaded(id, result),
            Input::Applied { up_to } => self.on_applied(up_to),
            Input::StorageFailed => {
                self.stop();
                Ok(())
            }
        };

        // All changes that one step makes to the durable state form one atomic write (contract rule 6).
        self.outbox.flush();
        result
    }

    /// Handles a clock that went backwards: the node's time stands still until the clock catches up.
    #[cold]
    fn hold_clock(&mut self) {
        self.clock_held = true;
        self.clock_regressions = self.clock_regressions.saturating_add(1);
        // A lease that is measured on a stopped clock would last too long.
        self.forget_rounds();
    }

    // ---- outputs ----

    /// Returns the next action to perform, if any.
    ///
    /// Appends for new proposals are generated when the queue is about to run empty, so proposals that arrive
    /// together are sent together.
    #[inline]
    pub fn poll(&mut self) -> Option<Action> {
        if self.outbox.len() <= 1 {
            self.send_proposed();
        }
        self.outbox.poll()
    }

    /// Returns an iterator over all pending actions, in order. Actions that it does not yield stay queued.
    pub fn drain(&mut self) -> impl Iterator<Item = Action> + '_ {
        core::iter::from_fn(|| self.poll())
    }

    /// Returns when to step with [`Input::Tick`] next, and why; `None` if no timer is running.
    #[must_use]
    pub fn deadline(&self) -> Option<(Instant, Reason)> {
        if self.stopped || self.asleep {
            return None;
        }

        let transfer = self.transfer.as_ref().map(|transfer| (transfer.deadline, Reason::Transfer));
        [self.role_deadline(), transfer].into_iter().flatten().min()
    }

    /// Returns the earliest timer of the current role.
    #[inline]
    fn role_deadline(&self) -> Option<(Instant, Reason)> {
        match &self.role {
            Role::Follower(follower) => {
                let election = (follower.deadline, Reason::Election);
                match follower.reads.deadline() {
                    Some(retry) => Some(election.min((retry, Reason::Read))),
                    None => Some(election),
                }
            }
            Role::PreCandidate(PreCandidate { deadline, .. })
            | Role::Candidate(Candidate { deadline, .. }) => Some((*deadline, Reason::Election)),
            // A sole member has nobody to send heartbeats to, and is its own quorum.
            Role::Leader(leader) if leader.peers.is_empty() => None,
            Role::Leader(leader) => {
                let heartbeat = (leader.heartbeat_due, Reason::Heartbeat);
                if self.config.check_quorum {
                    Some(heartbeat.min((leader.quorum_due, Reason::CheckQuorum)))
                } else {
                    Some(heartbeat)
                }
            }
        }
    }

    // ---- getters ----

    /// Returns this node's id.
    #[must_use]
    pub const fn id(&self) -> NodeId {
        self.config.id
    }

    /// Returns this node's configuration.
    #[must_use]
    pub const fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the current term.
    #[must_use]
    pub const fn term(&self) -> Term {
        self.hard_state.term
    }

    /// Returns the current term and vote, which may not be durable yet.
    #[must_use]
    pub const fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// Returns the current role.
    #[must_use]
    pub const fn role(&self) -> RoleKind {
        match &self.role {
            Role::Follower(_) => RoleKind::Follower,
            Role::PreCandidate(_) => RoleKind::PreCandidate,
            Role::Candidate(_) => RoleKind::Candidate,
            Role::Leader(_) => RoleKind::Leader,
        }
    }

    /// Returns the leader of the current term, if known.
    #[must_use]
    pub const fn leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Follower(follower) => follower.leader,
            Role::PreCandidate(_) | Role::Candidate(_) => None,
            Role::Leader(_) => Some(self.config.id),
        }
    }

    /// Returns the highest index known to be committed (commitIndex).
    #[must_use]
    pub const fn commit(&self) -> Index {
        self.commit
    }

    /// Returns the id of the last log entry.
    #[must_use]
    pub const fn last(&self) -> LogId {
        self.log.last()
    }

    /// Returns the index up to which the log is durable.
    #[must_use]
    pub const fn durable(&self) -> Index {
        self.log.durable()
    }

    /// Returns the size of the entries in writes that are not yet durable.
    #[must_use]
    pub const fn unpersisted_bytes(&self) -> usize {
        self.outbox.unpersisted_bytes()
    }

    /// Returns the last index handed to the state machine by [`Action::Apply`] or [`Action::Restore`].
    #[must_use]
    pub const fn handed(&self) -> Index {
        self.applying.handed()
    }

    /// Returns the term of the entry at `index`; `None` if it is compacted or beyond the end of the log.
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.term_at(index)
    }

    /// Returns the current membership: the latest in the log, committed or not (paper §6).
    #[must_use]
    pub fn membership(&self) -> &Membership {
        self.memberships.current()
    }

    /// Returns the replication progress of each peer; empty unless this node is the leader.
    pub fn progress(&self) -> impl Iterator<Item = PeerStatus> + '_ {
        let peers: &[Peer] = match &self.role {
            Role::Leader(leader) => &leader.peers,
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => &[],
        };
        peers.iter().map(Peer::status)
    }

    /// Returns whether the node has stopped after [`Input::StorageFailed`].
    #[must_use]
    pub const fn is_stopped(&self) -> bool {
        self.stopped
    }

    /// Returns a summary of the node's state.
    #[must_use]
    pub fn status(&self) -> Status {
        let uncommitted_bytes = match &self.role {
            Role::Leader(leader) => leader.uncommitted.bytes(),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => 0,
        };

        // `Applying` counts the proposals and the reads that wait for the state machine. Add the reads that
        // still wait for their index, a transfer and a membership change.
        let unconfirmed_reads = self.pending_reads().saturating_sub(self.applying.reads());
        let is_changing = matches!(&self.role, Role::Leader(leader) if leader.change.is_some());
        let pending = self
            .applying
            .pending()
            .saturating_add(unconfirmed_reads as u64)
            .saturating_add(u64::from(self.transfer.is_some()))
            .saturating_add(u64::from(is_changing));

        let (membership_index, membership) = self.memberships.current_entry();
        Status {
            id: self.config.id,
            group: self.config.group,
            incarnation: self.incarnation,
            term: self.hard_state.term,
            vote: self.hard_state.vote,
            role: self.role(),
            leader: self.leader(),
            base: self.log.base(),
            snapshot: self.snapshot_id(),
            last: self.log.last(),
            durable: self.log.durable(),
            commit: self.commit,
            applied: self.applying.applied(),
            membership: membership.clone(),
            membership_index,
            transfer: self.transfer.as_ref().map(|transfer| transfer.to),
            lease_until: self.lease_until(),
            peers: self.progress().collect(),
            uncommitted_bytes: uncommitted_bytes as u64,
            unpersisted_bytes: self.outbox.unpersisted_bytes() as u64,
            cached_bytes: self.log.cached_bytes() as u64,
            pending,
            parked: self.outbox.parked() as u64,
            clock_regressions: self.clock_regressions,
            asleep: self.asleep,
            stopped: self.stopped,
        }
    }

    // ---- input handlers ----

    /// Rejects an input that would add to a full action queue (contract rule 4).
    #[inline]
    pub(crate) fn check_action_queue(&self) -> Result<(), Rejected> {
        let bound = self.config.max_actions;
        if self.outbox.len() < bound {
            Ok(())
        } else {
            Err(Rejected::Overloaded { what: Resource::Actions, bound: bound as u64 })
        }
    }

    /// Fires the timers that are due.
    #[inline(never)]
    fn tick(&mut self) {
        // A leader accepts no proposals during a transfer, so a transfer must not last (dissertation 3.10).
        if self.transfer.as_ref().is_some_and(|transfer| transfer.deadline <= self.now) {
            self.abort_transfer();
        }

        // After a restart, entries that a snapshot proves committed can be applied without waiting for a
        // leader.
        if self.applying.handed() < self.commit {
            self.advance_apply();
        }

        // A sleeping node runs no timers.
        if self.asleep {
            return;
        }

        // No leader was heard, or no election was won, within the election timeout (paper §5.2).
        if self.election_deadline().is_some_and(|deadline| deadline <= self.now) {
            self.on_election_timeout();
            return;
        }

        match &self.role {
            Role::Follower(follower) => {
                // The ReadIndex request or its reply may have been lost.
                if follower.reads.deadline().is_some_and(|deadline| deadline <= self.now) {
                    self.retry_read_index();
                }
            }
            Role::PreCandidate(_) | Role::Candidate(_) => {}
            Role::Leader(leader) => {
                let is_quorum_check_due = self.config.check_quorum && leader.quorum_due <= self.now;
                let is_heartbeat_due = leader.heartbeat_due <= self.now;

                if is_quorum_check_due {
                    self.check_quorum();
                }
                // This sends nothing if the check has just made the leader step down.
                if is_heartbeat_due {
                    self.on_heartbeat_timeout();
                }
            }
        }
    }

    /// Steps down if no quorum has responded for an election timeout. The others may have elected a new
    /// leader by now, and clients should not keep waiting for this one (dissertation 6.2).
    fn check_quorum(&mut self) {
        let Role::Leader(leader) = &self.role else { return };

        let me = self.config.id;
        let now = self.now;
        let quorum_heard = quorum::reached(self.memberships.current(), |id| {
            if id == me { now } else { leader.peer(id).map_or(Instant(0), |peer| peer.heard) }
        });

        let due = quorum_heard.plus(self.timing.election);
        if due <= now {
            self.become_follower(self.hard_state.term, None);
        } else if let Role::Leader(leader) = &mut self.role {
            leader.quorum_due = due;
        }
    }

    /// Handles a write that has become durable.
    #[inline(never)]
    fn on_persisted(&mut self, receipt: &Receipt) -> Result<(), Rejected> {
        self.outbox.check(receipt)?;

        self.log.persisted(receipt.seq());
        self.outbox.persisted(receipt.seq(), self.hard_state.term, &self.log);

        // A leader's own log (dissertation 10.2.1) and a candidate's own vote count towards a quorum only
        // once they are durable, so this write may complete one.
        match &self.role {
            Role::Leader(_) if self.log.durable() > self.commit => self.advance_commit(),
            Role::Candidate(_) => self.count_own_vote(),
            Role::Leader(_) | Role::Follower(_) | Role::PreCandidate(_) => {}
        }

        // Committed entries are applied only once they are durable on this node (contract rule 12).
        self.advance_apply();
        Ok(())
    }

    /// Handles the state machine's progress, which makes room to hand it more entries.
    #[inline]
    fn on_applied(&mut self, up_to: Index) -> Result<(), Rejected> {
        self.applying.on_applied(up_to)?;
        self.advance_apply();
        Ok(())
    }

    /// Stops after a storage failure. Appended entries may or may not be durable, so nothing more is
    /// acknowledged. There is no retry, because the disk's contents are unknown after a failed fsync
    /// (contract rule 8).
    fn stop(&mut self) {
        // Every request must be resolved (contract rule 14), and no later step will do it.
        match &mut self.role {
            Role::Leader(leader) => {
                leader.reads.end(Outcome::Unknown, &mut self.outbox);
                if let Some(change) = leader.change.take() {
                    self.outbox.resolve(Tokens::one(change.token), Outcome::Unknown);
                }
            }
            Role::Follower(follower) => follower.reads.end(Outcome::Unknown, &mut self.outbox),
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
        self.end_transfer(Outcome::Unknown);
        self.applying.abandon(&mut self.outbox);
        self.outbox.stop();

        // A stopped node reports itself as a follower without a leader.
        self.asleep = false;
        self.role = Role::Follower(Follower {
            leader: None,
            timeout: self.timing.election,
            deadline: self.now,
            reads: ForwardedReads::default(),
        });

        self.outbox.event(Event::Stopped);
        self.stopped = true;
    }

    /// Sends a message in the current term, once the state that it depends on is durable.
    pub(crate) fn send(&mut self, to: NodeId, body: Body) {
        let message = Message { term: self.hard_state.term, body };
        self.outbox.send(to, message, &self.log);
    }
}
