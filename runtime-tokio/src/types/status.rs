//! A node's status, progress and counters.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use quorate_core::{Index, NodeId, Raft, RoleKind, Status, Term};

/// A node's view of the current term and leader. Watch it with [`Node::leadership`](crate::Node::leadership).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leadership {
    /// The node's term.
    pub term: Term,
    /// The leader of that term, if known.
    pub leader: Option<NodeId>,
    /// The node's role.
    pub role: RoleKind,
}

impl Leadership {
    pub(crate) const fn of(raft: &Raft) -> Self {
        Self { term: raft.term(), leader: raft.leader(), role: raft.role() }
    }
}

/// A node's leadership and log indexes. Watch it with [`Node::progress`](crate::Node::progress), or wait for
/// a condition with [`Node::until`](crate::Node::until).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// The term, leader and role.
    pub leadership: Leadership,
    /// The last log index.
    pub last: Index,
    /// The last durable log index.
    pub durable: Index,
    /// commitIndex, as far as the node knows.
    pub commit: Index,
    /// The last entry that the state machine has applied.
    pub applied: Index,
}

impl Progress {
    pub(crate) const fn of(raft: &Raft, applied: Index) -> Self {
        Self {
            leadership: Leadership::of(raft),
            last: raft.last().index,
            durable: raft.durable(),
            commit: raft.commit(),
            applied,
        }
    }
}

/// The part of a node that has made no progress for several election timeouts. Not a stable interface.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stalled {
    /// Its store finishes no write.
    Store,
    /// Its state machine is stuck, or far behind.
    StateMachine,
}

/// A node's Raft state and its counters since it started.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeStatus {
    /// The protocol's state.
    pub raft: Status,
    /// On a leader, the peers that responded within the last election timeout. Empty in a quiescent group.
    pub answering: Vec<NodeId>,
    /// Whether its snapshot is damaged, and has not been replaced yet.
    pub has_damaged_snapshot: bool,
    /// Counters since the node started.
    pub counts: Counts,
}

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// Event counters since the node started.
        #[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
        pub struct Counts {
            $($(#[$doc])* pub $name: u64,)*
        }

        /// The atomic counters behind [`Counts`].
        #[derive(Default, Debug)]
        pub(crate) struct Counters {
            $(pub(crate) $name: AtomicU64,)*
        }

        impl Counters {
            pub(crate) fn load(&self) -> Counts {
                Counts { $($name: self.$name.load(Relaxed),)* }
            }
        }
    };
}

counters! {
    /// Commands that this node's core accepted for replication.
    proposals,
    /// Proposal batches.
    batches,
    /// Reads that the core accepted, which excludes stale reads.
    reads,
    /// Read batches.
    read_batches,
    /// Proposals forwarded to the leader.
    forwarded,
    /// Messages received.
    messages,
    /// Messages that the core rejected as malformed or from an invalid sender.
    messages_refused,
    /// Messages dropped because the inbox was full.
    messages_dropped,
    /// Requests rejected as overloaded.
    overloaded,
    /// Durable commits by the storage thread.
    commits,
    /// Writes persisted by those commits.
    writes,
    /// Times that the node gave up leadership because its store stalled.
    disk_stalls,
    /// Log reads.
    loads,
    /// Entries applied.
    applied,
}

/// Adds to a counter.
pub(crate) fn count(counter: &AtomicU64, n: usize) {
    counter.fetch_add(n as u64, Relaxed);
}
