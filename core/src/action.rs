//! The outputs of a node: work for the driver, request outcomes and events.

use alloc::boxed::Box;

use crate::{
    Few, GroupId, HardState, Incarnation, Index, LoadId, LogId, Membership, Message, Mode, NodeId, Run,
    SendId, Term, Tokens, WriteSeq,
};

/// Work for the driver. An action may be performed as soon as it is polled, concurrently with all others.
/// Order matters only among [`Write`](Action::Write)s, among [`Apply`](Action::Apply) and
/// [`Restore`](Action::Restore), and (as a hint) among sends of one class to one peer.
#[derive(PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
#[must_use = "dropping an action loses a message or a write, or leaves a caller waiting"]
// An explicit tag, for the same reason as in `Input` and `Body`.
#[repr(u64)]
pub enum Action {
    /// Send a message. Delivery is best effort.
    Send {
        /// The recipient.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Persist this write atomically, after all earlier writes. Then return its receipt in
    /// [`Input::Persisted`](crate::Input::Persisted).
    Write(Write),
    /// Apply these entries in order. Then report [`Input::Applied`](crate::Input::Applied).
    Apply(Apply),
    /// Restore the state machine from this snapshot, which is already durably installed. Then report
    /// [`Input::Applied`](crate::Input::Applied) with its index.
    Restore(Box<Snapshot>),
    /// Stream a snapshot to a peer. Then report [`Input::SnapshotSent`](crate::Input::SnapshotSent).
    SendSnapshot(SendSnapshot),
    /// Read entries from the stored log. Return them in [`Input::Loaded`](crate::Input::Loaded).
    Load(Load),
    /// Report the outcome of requests to their callers.
    Resolve {
        /// The requests.
        tokens: Tokens,
        /// Their outcome.
        outcome: Outcome,
    },
    /// A notification for logs, metrics and diagrams. It may be ignored.
    Event(Event),
}

/// An atomic update of the durable state.
#[derive(PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
#[must_use = "dropping a write stalls the node permanently"]
pub struct Write {
    /// Replaces the hard state.
    pub hard_state: Option<HardState>,
    /// Moves the start of the log. This is applied first.
    pub rebase: Option<Box<Rebase>>,
    /// Removes the entries from this index on, before anything is appended.
    pub truncate: Option<Index>,
    /// Consecutive entries to append.
    pub entries: Few<Run>,
    pub(crate) receipt: Receipt,
}

#[cfg(feature = "replay")]
impl Write {
    /// Creates an empty write with a fabricated receipt. For store tests, which fill in the public fields to
    /// make writes that no core produced.
    pub const fn minted(group: GroupId, incarnation: Incarnation, seq: WriteSeq) -> Self {
        let receipt = Receipt { group, incarnation, first: seq, last: seq };
        Self { hard_state: None, rebase: None, truncate: None, entries: Few::new(), receipt }
    }
}

impl Write {
    /// Returns the write's sequence number.
    #[must_use]
    pub const fn seq(&self) -> WriteSeq {
        self.receipt.last
    }

    /// Returns the size of its entries in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.entries.bytes()
    }

    /// Returns the receipt, which goes into [`Input::Persisted`](crate::Input::Persisted) once the write is
    /// durable.
    pub const fn receipt(&self) -> &Receipt {
        &self.receipt
    }

    /// Takes the receipt. Call this only after the whole write is durable.
    #[inline(always)]
    pub fn into_receipt(self) -> Receipt {
        // Drop field by field: dropping the whole struct would copy it first.
        let Self { rebase, entries, receipt, .. } = self;
        drop(entries);
        if let Some(rebase) = rebase {
            drop(rebase);
        }
        receipt
    }
}

/// Snapshot metadata: a position in the log and the membership at that position.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Snapshot {
    /// The last entry that the snapshot includes: lastIncludedIndex and lastIncludedTerm (paper §7).
    pub last: LogId,
    /// The membership as of that entry.
    pub membership: Membership,
}

/// Log compaction or snapshot installation: moves the start of the log to a point that a durable snapshot
/// covers.
#[doc(alias("compaction", "install_snapshot"))]
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Rebase {
    /// Removes the entries up to and including `last`, and no others. A snapshot at or after `last` exists.
    Compact(Snapshot),
    /// Makes the staged snapshot at `last` the newest one and discards the whole log, which continues after
    /// it.
    Install(Snapshot),
}

/// A request to send a snapshot to a peer.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SendSnapshot {
    /// The id to report when the transfer ends.
    pub id: SendId,
    /// The recipient.
    pub to: NodeId,
    /// A [`Body::InstallSnapshot`](crate::Body::InstallSnapshot) that identifies the snapshot: the newest one
    /// installed or reported by [`Input::Compact`](crate::Input::Compact). The peer's driver delivers it to
    /// its core last, once the data is durably staged.
    pub message: Message,
}

/// A single-use acknowledgement that a [`Write`] is durable. It cannot be cloned, and
/// [`Input::Persisted`](crate::Input::Persisted) consumes it.
#[doc(alias("ack", "acknowledgement"))]
#[derive(PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
#[must_use = "return the receipt in `Input::Persisted`, or everything that depends on the write stalls"]
pub struct Receipt {
    pub(crate) group: GroupId,
    pub(crate) incarnation: Incarnation,
    pub(crate) first: WriteSeq,
    pub(crate) last: WriteSeq,
}

impl Receipt {
    /// Returns the group that issued the write.
    #[must_use]
    pub const fn group(&self) -> GroupId {
        self.group
    }

    /// Returns the incarnation that issued the write.
    #[must_use]
    pub const fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Returns the sequence number of the newest write that it covers.
    #[must_use]
    pub const fn seq(&self) -> WriteSeq {
        self.last
    }

    /// Merges this receipt with that of the following write, for a group commit.
    ///
    /// # Errors
    /// Returns both receipts if `next` does not directly follow this one.
    pub fn merge(self, next: Self) -> Result<Self, (Self, Self)> {
        // Sequence numbers are consecutive only within one incarnation of one group.
        let is_same_writer = self.group == next.group && self.incarnation == next.incarnation;
        let follows = is_same_writer && self.last.next() == next.first;
        if !follows {
            return Err((self, next));
        }
        Ok(Self { last: next.last, ..self })
    }
}

/// Committed entries, to be applied in order.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Apply {
    /// The entries, which directly follow those of the previous `Apply`.
    pub entries: Few<Run>,
    /// The local proposals among the entries. This resolves them as committed.
    pub done: Few<Done>,
}

impl Apply {
    /// Returns the index of the last entry.
    #[must_use]
    #[inline]
    pub fn last(&self) -> Index {
        self.entries.last().map_or(Index(0), Run::last)
    }
}

/// A range of local proposals that are committed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Done {
    /// The index of the first proposal.
    pub first: Index,
    /// Their tokens.
    pub tokens: Tokens,
}

/// An asynchronous read of entries from the stored log.
#[doc(alias("read_log", "fetch_entries"))]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Load {
    /// The id to return with the result.
    pub id: LoadId,
    /// The first index to read.
    pub first: Index,
    /// The last index to read, at least `first`.
    pub last: Index,
    /// Stop after this many bytes of entries, but return at least one entry.
    pub max_bytes: usize,
}

/// The outcome of a request. Committed proposals are reported by [`Apply::done`] instead.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Outcome {
    /// The read may be served once the state machine has applied `index`. All entries up to it have already
    /// been handed out, so a driver that queues reads behind applies need not check the index.
    Read {
        /// readIndex (dissertation 6.4).
        index: Index,
    },
    /// The requested membership is committed: the final one, or a joint one that must be left explicitly.
    Changed {
        /// The index of its entry.
        index: Index,
    },
    /// Leadership was transferred.
    Transferred {
        /// The new leader.
        to: NodeId,
    },
    /// The request had no effect. Retry it, or send it to the leader.
    Refused {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// The request may or may not take effect: leadership was lost, or the store failed, after it was
    /// accepted.
    Unknown,
}

/// A node's role in its current term (paper §5.1).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum RoleKind {
    /// Responds to leaders and candidates.
    Follower,
    /// Runs a pre-vote to find out whether it could win, before it increments its term.
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Accepts proposals and replicates the log.
    Leader,
}

/// A notification of a state change, for logs, metrics and diagrams.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Event {
    /// The node's role or term changed.
    Role {
        /// The current term.
        term: Term,
        /// The current role.
        role: RoleKind,
    },
    /// A leader became known, or is no longer known.
    Leader {
        /// The current term.
        term: Term,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// A suffix of the log was removed because it conflicts with the leader's log.
    Truncated {
        /// The first index removed.
        from: Index,
        /// The last entry before the truncation.
        last: LogId,
    },
    /// The membership changed.
    Membership {
        /// The index from which it applies.
        index: Index,
        /// The new membership.
        membership: Box<Membership>,
    },
    /// The log was compacted.
    Compacted {
        /// The last entry removed.
        base: LogId,
    },
    /// A snapshot from the leader replaced the log.
    Installed {
        /// The last entry that the snapshot includes.
        last: LogId,
    },
    /// The leader changed a peer's replication mode.
    Peer {
        /// The peer.
        id: NodeId,
        /// The new mode.
        mode: Mode,
    },
    /// A leadership transfer started or ended.
    Transfer {
        /// The target; `None` when the transfer ends.
        to: Option<NodeId>,
    },
    /// The node became quiescent and has no deadline ([`Config::quiesce_after`](crate::Config)).
    Asleep,
    /// The node is no longer quiescent.
    Awake,
    /// The store failed, and this incarnation has stopped.
    Stopped,
}
