//! The inputs of a node, and the reasons for rejecting them.

use crate::{
    Batch, ChangeError, Few, Index, Malformed, MembershipChange, Message, NodeId, Receipt, RequestId, Run,
    Term, Token, Tokens,
};

/// An event or request for [`Raft::step`](crate::Raft::step).
#[derive(PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
// An explicit tag, rather than a niche inside the message, lets the compiler see the variant where a driver
// constructs it. The tag is a whole word because the padding after a byte would be copied in three pieces.
#[repr(u64)]
pub enum Input {
    /// Fires the timers that are due; no other input does. Drain pending messages first, so that a process
    /// that was paused does not depose a leader whose heartbeats are waiting in its inbox.
    Tick,
    /// A message arrived. The transport is responsible for authenticating `from`.
    Receive {
        /// The sender.
        from: NodeId,
        /// The message.
        message: Message,
    },
    /// Replicates a batch of commands.
    Propose(Proposal),
    /// Requests the index from which a read may be served. Resolved by [`Outcome::Read`](crate::Outcome).
    Read {
        /// The caller's identifier for the request.
        token: Token,
        /// The consistency that the read needs.
        kind: ReadKind,
    },
    /// Cancels a pending [`ReadKind::AtLeast`] read, which is resolved as refused. Does nothing if there is
    /// none with this token.
    CancelRead {
        /// The read's token.
        token: Token,
    },
    /// Changes the cluster's membership. Resolved by [`Outcome::Changed`](crate::Outcome).
    ChangeMembership {
        /// The caller's identifier for the request.
        token: Token,
        /// The change to make.
        change: MembershipChange,
    },
    /// Transfers leadership. Proposals are rejected during the transfer, which is aborted after an election
    /// timeout. Resolved by [`Outcome::Transferred`](crate::Outcome).
    TransferLeadership {
        /// The caller's identifier for the request.
        token: Token,
        /// The target; `None` picks the responsive voter with the most complete log.
        to: Option<NodeId>,
    },
    /// Aborts a leadership transfer. A target that was already told to campaign may still win.
    AbortTransfer,
    /// Makes the leader step down without choosing a successor, for example because its disk has stalled. It
    /// becomes a follower without a leader, and waits as long as a node of priority 0 before campaigning. Its
    /// reads and transfers end as on any loss of leadership.
    StepDown,
    /// Campaigns now, without waiting for the election timeout. This forces nothing: nodes that have a live
    /// leader still withhold their votes.
    Campaign,
    /// Reports that the leader is known to be down, so this node may grant a vote without waiting. Rejected
    /// with [`Config::lease_reads`](crate::Config), because a lease may depend on this node withholding its
    /// vote.
    ForgetLeader,
    /// Reports a durable snapshot of the state machine and compacts the log.
    Compact {
        /// The snapshot's index. It must be applied, and no older than the previous snapshot.
        snapshot: Index,
        /// How many entries up to the snapshot to keep for followers that lag slightly. Ideally this covers
        /// what is committed while a snapshot is in transit to a follower.
        keep: u64,
    },
    /// Reports that the transfer requested by [`Action::SendSnapshot`](crate::Action::SendSnapshot) has
    /// ended.
    SnapshotSent {
        /// The transfer's id.
        id: SendId,
        /// Whether the whole snapshot arrived.
        arrived: bool,
    },
    /// The transport lost contact with a peer, and messages in flight to it may be lost. A peer is one
    /// replica of this group, so a live process that has stopped the group is unreachable too.
    ///
    /// With [`Config::quiesce_after`](crate::Config), this is the only way for a sleeping follower to learn
    /// that its leader is gone. Report every lost peer, whatever the roles of the two nodes, and at startup
    /// report every peer that is not connected.
    Unreachable {
        /// The peer.
        peer: NodeId,
    },
    /// The transport reached a peer, again or for the first time. A sleeping leader wakes to bring it up to
    /// date.
    ///
    /// This must follow every [`Input::Unreachable`], even a spurious one. Until it does, this node ignores
    /// that peer's requests to sleep.
    Reachable {
        /// The peer.
        peer: NodeId,
    },
    /// A write is durable. Consumes its receipt.
    Persisted(Receipt),
    /// The result of an [`Action::Load`](crate::Action::Load).
    Loaded {
        /// The request's id.
        id: LoadId,
        /// What the store found.
        result: Loaded,
    },
    /// The state machine has applied entries up to this index.
    ///
    /// This input carries no incarnation. Before restarting a group in the same process, drain its apply
    /// queue.
    Applied {
        /// The last index applied.
        up_to: Index,
    },
    /// The store has failed. This incarnation stops permanently; there is no retry.
    StorageFailed,
}

impl Input {
    /// Returns a request for a linearizable read.
    #[must_use]
    pub const fn read(token: Token) -> Self {
        Self::Read { token, kind: ReadKind::Linearizable }
    }
}

/// A batch of commands to replicate, with one token per command.
///
/// A batch is accepted or rejected as a whole, so a driver that merges proposals must keep it within
/// [`Config::max_uncommitted_bytes`](crate::Config).
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Proposal {
    /// The token of the first command. The others follow consecutively.
    pub first_token: Token,
    /// The commands.
    pub batch: Batch,
    /// If set, the proposal is rejected in any other term. This keeps a decision made by a leader from being
    /// proposed under a later leadership.
    pub term: Option<Term>,
}

impl Proposal {
    /// Returns a proposal of one command.
    #[must_use]
    pub fn one(token: Token, command: &[u8]) -> Self {
        Self::new(token, Batch::one(command))
    }

    /// Returns a proposal of `batch` that is valid in any term.
    #[must_use]
    pub const fn new(first_token: Token, batch: Batch) -> Self {
        Self { first_token, batch, term: None }
    }

    /// Returns the tokens of all its commands.
    #[must_use]
    pub const fn tokens(&self) -> Tokens {
        Tokens { first: self.first_token, count: self.batch.count() }
    }
}

/// The consistency that a read needs.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum ReadKind {
    /// The read reflects every write acknowledged before it began. A round of heartbeats confirms this
    /// (ReadIndex; paper §8, dissertation 6.4).
    #[default]
    Linearizable,
    /// Linearizable as long as no clock drifts by more than [`Config::max_clock_drift`](crate::Config). A
    /// leader that holds a lease skips the heartbeat round (dissertation 6.4.1). Without a lease, or on any
    /// other node, this is [`ReadKind::Linearizable`].
    Lease,
    /// The read reflects all entries up to this index, and contacts no other node. Use it when the caller
    /// knows the index of what it has read or written.
    AtLeast(Index),
}

/// Identifies a snapshot transfer to a peer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct SendId(pub RequestId);

/// Identifies a [`Load`](crate::Load) request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct LoadId(pub RequestId);

/// The result of a [`Load`](crate::Load) request.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Loaded {
    /// Consecutive entries from the first index requested: at least one, but possibly fewer than requested.
    Entries(Few<Run>),
    /// The entries have been compacted into a snapshot.
    Compacted,
}

/// The reason why an input was rejected. The input had no effect; for a request, this is its resolution.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub enum Rejected {
    /// Only the leader accepts this request.
    #[error("not the leader{}", LeaderHint(*.leader))]
    NotLeader {
        /// The leader of the current term, if known.
        leader: Option<NodeId>,
    },
    /// The proposal was restricted to another term.
    #[error("the current term {term} is not the requested term")]
    WrongTerm {
        /// The current term.
        term: Term,
    },
    /// Proposals and membership changes are not accepted during a leadership transfer.
    #[error("leadership is being transferred to node {to}")]
    Transferring {
        /// The target of the transfer.
        to: NodeId,
    },
    /// The transfer target is not another voter, or there is no other voter.
    #[error("cannot transfer leadership: the target must be another voter")]
    NoSuchVoter,
    /// Only a voter can campaign.
    #[error("only a voter may campaign")]
    NotVoter,
    /// A leader's lease may depend on this node, so it cannot campaign or forget the leader.
    #[error("a leader may hold a lease that depends on this node")]
    Leased,
    /// The membership change is invalid, or not possible yet.
    #[error("membership: {0}")]
    Change(ChangeError),
    /// The snapshot index is not yet applied, or precedes the previous snapshot.
    #[error(
        "snapshot index {snapshot} is out of range: must be at least {from} and at most the applied index \
         {applied}"
    )]
    BadSnapshot {
        /// The index reported.
        snapshot: Index,
        /// The lowest valid index.
        from: Index,
        /// The applied index.
        applied: Index,
    },
    /// The snapshot transfer is no longer pending. Harmless.
    #[error("this snapshot transfer is no longer pending")]
    StaleSend,
    /// A reply or members-only request came from a node that is not a member. Harmless.
    #[error("node {from} is not a member")]
    NotMember {
        /// The sender.
        from: NodeId,
    },
    /// There is no known leader to ask for a read index.
    #[error("no leader is known in term {term}")]
    NoLeader {
        /// The current term.
        term: Term,
    },
    /// A limit would be exceeded. Retry once the backlog has drained.
    #[error("overloaded: {what} would exceed the limit of {bound}")]
    Overloaded {
        /// The exhausted resource.
        what: Resource,
        /// Its limit.
        bound: u64,
    },
    /// The batch contains no commands.
    #[error("the proposal contains no commands")]
    Empty,
    /// The batch alone exceeds [`Config::max_uncommitted_bytes`](crate::Config), so a retry cannot succeed.
    #[error("a proposal of {bytes} bytes exceeds the limit of {bound} uncommitted bytes")]
    TooBig {
        /// The size of the batch.
        bytes: u64,
        /// The limit.
        bound: u64,
    },
    /// The message is invalid in itself; no correct node sends it.
    #[error("malformed message: {0}")]
    Malformed(#[cfg_attr(feature = "serde", serde(skip))] Malformed),
    /// The message contradicts this node's state; a correct sender could not have sent it.
    #[error("unexpected message from node {from}")]
    Unexpected {
        /// The sender.
        from: NodeId,
    },
    /// The receipt belongs to another incarnation or group, or is out of order.
    #[error("stale or out-of-order receipt")]
    StaleReceipt,
    /// The load is not pending. Harmless.
    #[error("this log read is no longer pending")]
    StaleLoad,
    /// The loaded entries do not match the log: the store is damaged or faulty. The load stays pending, and
    /// the driver should report [`Input::StorageFailed`].
    #[error("the store returned entries that do not match the log")]
    BadLoad,
    /// The applied index is beyond what was handed to the state machine, or went backwards.
    #[error("applied index {up_to} is out of range: must not decrease or exceed {handed}")]
    BadApplied {
        /// The index reported.
        up_to: Index,
        /// The last index handed to the state machine.
        handed: Index,
    },
    /// A term or index would reach the limit of 2⁶³.
    #[error("a term or index would reach the limit of 2^63")]
    Exhausted,
    /// The store has failed. Only a new incarnation can continue.
    #[error("stopped: the store has failed")]
    Stopped,
}

/// A bounded resource; see [`Rejected::Overloaded`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Resource {
    /// Bytes proposed but not yet committed and handed to the state machine.
    UncommittedBytes,
    /// Bytes appended but not yet durable.
    UnpersistedBytes,
    /// Pending reads.
    Reads,
    /// Actions waiting to be polled.
    Actions,
}

impl core::fmt::Display for Resource {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Self::UncommittedBytes => "uncommitted bytes",
            Self::UnpersistedBytes => "unpersisted bytes",
            Self::Reads => "pending reads",
            Self::Actions => "undrained actions",
        })
    }
}

/// Displays the end of [`Rejected::NotLeader`]'s message: the node to try, if one is known.
struct LeaderHint(Option<NodeId>);

impl core::fmt::Display for LeaderHint {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self.0 {
            Some(leader) => write!(f, "; try node {leader}"),
            None => Ok(()),
        }
    }
}
