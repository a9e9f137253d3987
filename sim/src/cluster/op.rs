//! Operations on a cluster. A run is fully determined by its list of operations, without the event queue,
//! random numbers or plan, so a failing run can be saved, replayed and shrunk.
//!
//! Operations refer to things relatively, as in "the second newest Append from node 1 to node 2" or "the two
//! oldest writes of node 3", so a reference survives the removal of earlier operations. An operation whose
//! target does not exist is skipped. Any subsequence is therefore a valid run, because the network may lose
//! or delay any message, a disk may be slow, and a client may stay idle.
//!
//! The serde names in this module are part of the schedule format.

use bytes::Bytes;
use quorate_core::{Body, Membership, MembershipChange, NodeId, ReadKind, Term};
use serde::{Deserialize, Serialize};

/// One operation on the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Op {
    /// Adds a node in the next slot, with `membership` on its empty disk.
    Provision { membership: Membership },
    /// Starts a process from its disk. Its clock reads `now`.
    Start { slot: usize, now: u64 },
    /// Crashes a process. The `kept` oldest pending writes survive.
    Crash { slot: usize, kept: usize },
    /// Restarts a group within its process. The `kept` oldest writes reach the disk before the restart and
    /// the others after it. The new incarnation receives the old one's completions.
    Reopen { slot: usize, kept: usize, now: u64 },
    /// Gives a core an input. Its clock reads `now`.
    Input { slot: usize, now: u64, what: What },
    /// Starts writing a snapshot of the current state.
    TakeSnapshot { slot: usize },
    /// Makes the snapshot being written durable.
    SnapshotDurable { slot: usize },
    /// Loses the newest acknowledged writes. Used only by profiles that are expected to fail.
    Forget { slot: usize, writes: usize },
    /// Copies the disk of a node that runs a driver, in place of any earlier copy.
    CopyDisk { slot: usize },
    /// Ends the process, and gives the node an empty disk with `membership`.
    Wipe { slot: usize, membership: Membership },
    /// Ends the process, and replaces the disk with its copy.
    RollBack { slot: usize },
    /// Corrupts the disk, so that the node never starts again.
    Rot { slot: usize },
    /// Checks that the nodes in `slots` have no pending requests.
    AllResolved { slots: Vec<usize> },
}

/// An input to a core, in replayable form.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum What {
    Tick,
    /// Delivers a message of this kind from `from`: the newest if `ago` is 0, the previous one if 1, and so
    /// on.
    Deliver {
        from: usize,
        kind: Kind,
        #[serde(default, skip_serializing_if = "is_zero")]
        ago: u32,
        /// Weakens the conflict hint, as another release might.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        vague: bool,
    },
    /// Delivers a driver's greeting from `from`.
    Greet {
        from: usize,
        #[serde(default, skip_serializing_if = "is_zero")]
        ago: u32,
    },
    /// Tells a driver that a peer has refused a connection.
    Refused {
        peer: NodeId,
    },
    /// Delivers a complete snapshot from `from`.
    Ship {
        from: usize,
        #[serde(default, skip_serializing_if = "is_zero")]
        ago: u32,
    },
    /// Reports the result of a snapshot transfer to its sender.
    Shipped {
        to: usize,
        #[serde(default, skip_serializing_if = "is_zero")]
        ago: u32,
        arrived: bool,
    },
    Propose {
        commands: Vec<Bytes>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        term: Option<Term>,
        /// Bytes of padding added to each command.
        #[serde(default, skip_serializing_if = "is_zero")]
        pad: u32,
    },
    /// A read, with an optional query for the state machine.
    Read {
        kind: ReadKind,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        query: Option<Bytes>,
    },
    /// Cancels the oldest pending `AtLeast` read.
    CancelRead,
    Change {
        change: MembershipChange,
    },
    Transfer {
        to: Option<NodeId>,
    },
    AbortTransfer,
    StepDown,
    Campaign,
    ForgetLeader,
    Unreachable {
        peer: NodeId,
    },
    Reachable {
        peer: NodeId,
    },
    /// Compacts the log up to the newest snapshot, or up to `snapshot`, which may be invalid.
    Compact {
        snapshot: Option<u64>,
        keep: u64,
    },
    /// Persists the `count` oldest writes in one commit. The rest of a driver's job counts as one more.
    Persist {
        count: usize,
    },
    /// Fails a commit of `count` writes.
    DiskFails {
        count: usize,
    },
    /// Completes the `nth` pending log read.
    Load {
        nth: usize,
    },
    /// Completes the state machine's oldest work item.
    Apply,
}

pub(super) fn is_zero<N: Default + PartialEq>(number: &N) -> bool {
    *number == N::default()
}

/// The kind of a message, without its fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Kind {
    PreVote,
    PreVoteReply,
    Vote,
    VoteReply,
    Append,
    Appended,
    Conflict,
    Heartbeat,
    HeartbeatReply,
    Commit,
    ReadIndex,
    ReadIndexReply,
    TimeoutNow,
    InstallSnapshot,
}

impl Kind {
    pub(crate) const COUNT: usize = Self::InstallSnapshot as usize + 1;

    pub(crate) const fn of(body: &Body) -> Self {
        match body {
            Body::PreVote { .. } => Self::PreVote,
            Body::PreVoteReply { .. } => Self::PreVoteReply,
            Body::Vote { .. } => Self::Vote,
            Body::VoteReply { .. } => Self::VoteReply,
            Body::Append { .. } => Self::Append,
            Body::Appended { .. } => Self::Appended,
            Body::Conflict { .. } => Self::Conflict,
            Body::Heartbeat { .. } => Self::Heartbeat,
            Body::HeartbeatReply { .. } => Self::HeartbeatReply,
            Body::Commit { .. } => Self::Commit,
            Body::ReadIndex { .. } => Self::ReadIndex,
            Body::ReadIndexReply { .. } => Self::ReadIndexReply,
            Body::TimeoutNow => Self::TimeoutNow,
            Body::InstallSnapshot { .. } => Self::InstallSnapshot,
        }
    }
}

impl Op {
    /// Returns the slot of the node that the operation targets.
    pub(crate) const fn slot(&self) -> Option<usize> {
        match self {
            Self::Provision { .. } | Self::AllResolved { .. } => None,
            Self::Start { slot, .. }
            | Self::Crash { slot, .. }
            | Self::Reopen { slot, .. }
            | Self::Input { slot, .. }
            | Self::TakeSnapshot { slot }
            | Self::SnapshotDurable { slot }
            | Self::Forget { slot, .. }
            | Self::CopyDisk { slot }
            | Self::Wipe { slot, .. }
            | Self::RollBack { slot }
            | Self::Rot { slot } => Some(*slot),
        }
    }
}

/// An operation and its true time in µs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Timed(pub(crate) u64, pub(crate) Op);
