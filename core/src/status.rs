//! Plain data that describes a node, for monitoring.

use alloc::vec::Vec;

use crate::{GroupId, Incarnation, Index, Instant, LogId, Membership, NodeId, RoleKind, Term};

/// A summary of a node's state; see [`Raft::status`](crate::Raft::status).
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Status {
    /// The node's id.
    pub id: NodeId,
    /// Its group.
    pub group: GroupId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// The current term.
    pub term: Term,
    /// The candidate that it voted for in that term.
    pub vote: Option<NodeId>,
    /// The current role.
    pub role: RoleKind,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The last entry removed by compaction. The log starts after it.
    pub base: LogId,
    /// The last entry of the newest snapshot; [`LogId::ZERO`] if there is none.
    pub snapshot: LogId,
    /// The last log entry.
    pub last: LogId,
    /// The index up to which the log is durable.
    pub durable: Index,
    /// commitIndex.
    pub commit: Index,
    /// lastApplied.
    pub applied: Index,
    /// The current membership.
    pub membership: Membership,
    /// The index from which that membership applies.
    pub membership_index: Index,
    /// The target of a leadership transfer in progress.
    pub transfer: Option<NodeId>,
    /// When the leader's lease expires, by its own clock; `None` without a lease.
    pub lease_until: Option<Instant>,
    /// The replication progress of each peer; empty unless the node is the leader.
    pub peers: Vec<PeerStatus>,
    /// Bytes of entries not yet committed.
    pub uncommitted_bytes: u64,
    /// Bytes of entries not yet durable.
    pub unpersisted_bytes: u64,
    /// Bytes of entries cached in memory.
    pub cached_bytes: u64,
    /// The number of unresolved requests.
    pub pending: u64,
    /// The number of messages waiting for a write to become durable.
    pub parked: u64,
    /// The number of steps whose `now` was in the past and was clamped.
    pub clock_regressions: u64,
    /// Whether the node is quiescent.
    pub asleep: bool,
    /// Whether the node has stopped because its store failed.
    pub stopped: bool,
}

/// A leader's view of one peer's replication progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct PeerStatus {
    /// The peer's id.
    pub id: NodeId,
    /// When the peer last responded. Until it first does, when the leader was elected or the peer was added.
    pub heard: Instant,
    /// matchIndex: the peer's durable log matches the leader's up to here.
    pub match_index: Index,
    /// nextIndex: the next entry to send.
    pub next_index: Index,
    /// The replication mode.
    pub mode: Mode,
    /// Appends in flight to the peer.
    pub inflight_messages: u64,
    /// Bytes of entries in flight to the peer.
    pub inflight_bytes: u64,
}

/// How a leader replicates to a peer.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Mode {
    /// Sends one append at a time, to find where the logs match.
    Probe,
    /// Pipelines appends, up to the in-flight limits.
    Replicate,
    /// Sends no appends: the peer needs compacted entries and is receiving a snapshot.
    Snapshot,
}
