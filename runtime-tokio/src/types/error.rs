//! The errors of starting a [`Node`](crate::Node) and of calls to it.

use std::{io, sync::Arc, time::Duration};

use quorate_core::{ChangeError, ConfigError, GroupId, LogId, NodeId, Rejected, StateError};

use super::config::{NodeConfigError, SnapshotConfigError};

/// Why a node can't start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is not valid.
    #[error("invalid configuration: {0}")]
    Config(#[from] ConfigError),
    /// A builder setting is invalid, or one passed to [`with_config`](crate::Builder::with_config).
    #[error("invalid node settings: {0}")]
    NodeConfig(#[from] NodeConfigError),
    /// The snapshot policy or limits are invalid.
    #[error(transparent)]
    Snapshots(#[from] SnapshotConfigError),
    /// No store was set.
    #[error("a node needs a store: set one with Builder::store")]
    NoStore,
    /// The store can't be opened.
    #[error("the store can't be opened: {0}")]
    Store(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The store panicked.
    #[error("the store panicked while it was being opened. {STORE_BUG}")]
    StorePanicked,
    /// The store refers to a snapshot that is missing.
    #[error(
        "the store refers to a snapshot at {at}, but that snapshot is missing. Keep the data, and replace \
         the node under a new id"
    )]
    NoSnapshot {
        /// The snapshot's last entry.
        at: LogId,
    },
    /// The state machine can't be restored from the snapshot.
    #[error("the state machine can't be restored from the snapshot at {at}: {source}. {RESTORE_ADVICE}")]
    Restore {
        /// The snapshot's last entry.
        at: LogId,
        /// The state machine's error.
        source: StateError,
    },
    /// The state machine has applied an entry that is not in the log. Either it belongs to another log, or
    /// this log has lost entries.
    #[error(
        "the state machine has applied up to {applied}, which is not in the log (it ends at {last}). Check \
         that both belong to this node; if the log was lost, keep the data and replace the node under a \
         new id"
    )]
    Foreign {
        /// The last applied entry.
        applied: LogId,
        /// The last entry of the log.
        last: LogId,
    },
    /// The core rejected the stored state.
    #[error("can't start from the stored state: {0}. Keep the data and replace the node under a new id")]
    Core(#[from] quorate_core::StartError),
    /// The group has other members, but no transport was set.
    #[error("the group has {members} members, but the node has no transport to reach the others")]
    NoTransport {
        /// The number of members.
        members: usize,
    },
    /// The group is already open on this host, or is being opened or removed.
    #[error("group {0} is already open on this host, or is being opened or removed")]
    AlreadyOpen(GroupId),
    /// The host has been shut down, or its store has failed.
    #[error("the host has been shut down, or its store has failed")]
    HostClosed,
    /// One of the node's threads can't be started.
    #[error("a thread can't be started: {0}")]
    Thread(#[from] io::Error),
    /// The call was made outside a tokio runtime.
    #[error("a node must be started within a tokio runtime that has timers enabled")]
    NoRuntime,
}

/// Why a proposal failed.
///
/// With [`ProposeError::Unknown`] the command may be applied, and with [`ProposeError::Reply`] it was. Every
/// other error means that it had no effect and is safe to propose again.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProposeError {
    /// No leader accepted the proposal in time. It had no effect.
    #[error("no leader accepted the proposal within {waited:?} ({last})")]
    NoLeader {
        /// The time spent on all attempts.
        waited: Duration,
        /// How the last attempt ended.
        last: String,
    },
    /// A limit would be exceeded. The proposal had no effect; retry when the backlog has drained.
    #[error("{what}")]
    Overloaded {
        /// Describes the limit and the node that enforced it.
        what: String,
    },
    /// The command is too large for the log, or for the transport to forward. It had no effect.
    #[error("a command of {bytes} bytes is too big: the limit is {bound}")]
    TooBig {
        /// Its size in the log or on the wire.
        bytes: u64,
        /// The limit.
        bound: u64,
    },
    /// The proposal was rejected for another reason. It had no effect.
    #[error("the proposal was refused: {why}")]
    Refused {
        /// The reason.
        why: String,
    },
    /// The command may or may not be applied, now or later. It was not retried, because it could then be
    /// applied twice.
    #[error("it is unknown whether the proposal was or will be applied: {why}")]
    Unknown {
        /// What happened.
        why: String,
    },
    /// The command was applied, but its reply can't be decoded.
    #[error("the proposal was applied, but its reply can't be read: {why}")]
    Reply {
        /// The error from the reply's `TryFrom<Bytes>`.
        why: String,
    },
    /// This node has stopped. The proposal had no effect.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Why a read failed. Reads have no side effects, so a retry is always safe.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReadError {
    /// The read timed out waiting for a read index, or for the required entries to arrive and be applied.
    #[error("read timed out after {waited:?} ({last})")]
    NoLeader {
        /// The time spent on all attempts.
        waited: Duration,
        /// How the last attempt ended.
        last: String,
    },
    /// A stale read, which contacts no other node, timed out waiting for the local state machine.
    #[error("read timed out after {waited:?} waiting for the state machine")]
    Behind {
        /// The time waited.
        waited: Duration,
    },
    /// A limit would be exceeded; retry when the backlog has drained.
    #[error("{what}")]
    Overloaded {
        /// Describes the limit.
        what: String,
    },
    /// The read was rejected for another reason.
    #[error("the read was refused: {why}")]
    Refused {
        /// The reason.
        why: String,
    },
    /// The closure panicked. The node keeps running.
    #[error("the read panicked: {message}")]
    Panicked {
        /// The panic message.
        message: String,
    },
    /// This node has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Why a group was not created, removed or listed.
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    /// The group is open or being opened: shut its node down first.
    #[error("group {0} is open: shut its node down first")]
    Open(GroupId),
    /// The store rejected the operation or failed.
    #[error("storage error: {0}")]
    Store(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The host has been shut down, or its store has failed.
    #[error("the host has been shut down, or its store has failed")]
    Closed,
}

impl GroupError {
    pub(crate) fn store(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::Store(Box::new(error))
    }
}

/// Why a point-in-time view of the state could not be taken.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FreezeError {
    /// The state machine does not support snapshots: [`freeze`](quorate_core::StateMachine::freeze) returned
    /// `None`.
    #[error("the state machine does not support snapshots")]
    Unsupported,
    /// The linearizable read failed.
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// Why no snapshot was taken.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The state machine does not support snapshots: [`freeze`](quorate_core::StateMachine::freeze) returned
    /// `None`.
    #[error("the state machine does not support snapshots")]
    Unsupported,
    /// A newer snapshot arrived from the leader in the meantime.
    #[error("the snapshot was superseded by one from the leader")]
    Superseded,
    /// The store or the state machine failed to write the snapshot. The node keeps running.
    #[error("the snapshot could not be taken: {why}")]
    Failed {
        /// The error message.
        why: String,
    },
    /// A limit would be exceeded; retry when the backlog has drained.
    #[error("{what}")]
    Overloaded {
        /// Describes the limit.
        what: String,
    },
    /// This node has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Why an admin request, such as [`Node::transfer_leadership`](crate::Node::transfer_leadership), failed.
///
/// Every error except [`ControlError::Unknown`] means that the request had no effect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ControlError {
    /// Only the leader can serve this request.
    #[error("this node is not the leader{}", .leader.map_or_else(String::new, |leader| format!(": ask node {leader}")))]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// A leadership transfer is in progress. Retry shortly on the new leader.
    #[error("leadership is being transferred to node {to}: retry when the transfer ends")]
    Transferring {
        /// The transfer target.
        to: NodeId,
    },
    /// The membership change is invalid, or not allowed at the moment.
    #[error("membership change rejected: {0}")]
    Membership(#[from] ChangeError),
    /// The target is not another voter, or there is no other voter.
    #[error("there is no such voter to transfer leadership to")]
    NoSuchVoter,
    /// Only a voter can campaign.
    #[error("this node is not a voter, so it can't campaign")]
    NotVoter,
    /// Lease reads are enabled, and a leader's lease may depend on this node's recent acknowledgement.
    #[error("a leader was heard from recently and may hold a lease: retry once it is silent")]
    Leased,
    /// The transfer target did not catch up in time. This node remains the leader.
    #[error("the transfer target did not catch up in time: this node remains the leader")]
    GivenUp,
    /// A limit would be exceeded; retry when the backlog has drained.
    #[error("{what}")]
    Overloaded {
        /// Describes the limit.
        what: String,
    },
    /// The request was rejected for another reason.
    #[error("refused: {why}")]
    Refused {
        /// The reason.
        why: String,
    },
    /// The request may or may not take effect, now or later.
    #[error("the outcome of the request is unknown: {why}")]
    Unknown {
        /// What happened.
        why: String,
    },
    /// This node has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl From<Rejected> for ControlError {
    fn from(rejected: Rejected) -> Self {
        match rejected {
            Rejected::NotLeader { leader } => Self::NotLeader { leader },
            Rejected::NoLeader { .. } => Self::NotLeader { leader: None },
            Rejected::Transferring { to } => Self::Transferring { to },
            Rejected::Change(error) => Self::Membership(error),
            Rejected::NoSuchVoter => Self::NoSuchVoter,
            Rejected::NotVoter => Self::NotVoter,
            Rejected::Leased => Self::Leased,
            Rejected::Overloaded { .. } => Self::Overloaded { what: rejected.to_string() },
            Rejected::Empty
            | Rejected::TooBig { .. }
            | Rejected::Malformed(_)
            | Rejected::Unexpected { .. }
            | Rejected::StaleReceipt
            | Rejected::StaleLoad
            | Rejected::BadLoad
            | Rejected::BadApplied { .. }
            | Rejected::WrongTerm { .. }
            | Rejected::BadSnapshot { .. }
            | Rejected::StaleSend
            | Rejected::NotMember { .. }
            | Rejected::Exhausted
            | Rejected::Stopped => Self::Refused { why: rejected.to_string() },
        }
    }
}

/// The next step after a store panicked or broke its contract.
pub(crate) const STORE_BUG: &str =
    "Keep the data, report this as a bug in the store, and start the node again";

/// The next step after a state machine could not restore an intact snapshot.
pub(crate) const RESTORE_ADVICE: &str = "Keep the data. If the disk is full or has failed, correct that. Otherwise, start \
    the node with a version of the application that can read this snapshot";

/// The node has stopped permanently. To continue, start a new node from its store.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the node has stopped: {why}")]
pub struct Stopped {
    /// The reason.
    pub why: StopReason,
}

/// Why a node has stopped.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StopReason {
    /// [`Node::shutdown`](crate::Node::shutdown) was called.
    #[error("it was shut down")]
    Shutdown,
    /// Its last handle was dropped.
    #[error("its last handle was dropped")]
    Dropped,
    /// Its store failed. The write is not retried, because only recovery at startup can tell what it left
    /// behind.
    ///
    /// This is also the reason when the store has [lost state](crate::StateMismatch), and when the leader lacks
    /// entries that this node knows to be committed.
    #[error("storage error: {0}")]
    Storage(Arc<str>),
    /// Its state machine could not be restored from a snapshot sent by the leader. Either the snapshot is
    /// missing from the store, or the state machine rejected it.
    #[error("its state machine could not be restored from the snapshot at {at}: {message}. {RESTORE_ADVICE}")]
    Restore {
        /// The snapshot's last entry.
        at: LogId,
        /// The error message.
        message: Arc<str>,
    },
    /// The state machine could not apply an entry, or its own storage failed.
    #[error("its state machine failed at entry {at}: {message}")]
    StateMachine {
        /// The last entry that was passed to the state machine.
        at: LogId,
        /// The error message.
        message: Arc<str>,
    },
    /// Its state machine panicked and may be inconsistent. Also covers other panics on the apply thread, such
    /// as while dropping the result of a cancelled read.
    #[error("its state machine panicked at entry {at}: {message}")]
    Panicked {
        /// The entry being applied.
        at: LogId,
        /// The panic message.
        message: Arc<str>,
    },
    /// Its tokio runtime was shut down, or its driver panicked, which would be a bug.
    #[error("its runtime was shut down, or its driver panicked")]
    Died,
}

/// Why this node did not serve a request. Internal to the runtime.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Refusal {
    /// This node is not the leader. The request had no effect.
    NotLeader(Option<NodeId>),
    /// Leadership is being transferred to the given node; retry there shortly. The request had no effect.
    Transferring(NodeId),
    /// A limit would be exceeded. The request had no effect.
    Overloaded(String),
    /// The request is too large ever to be accepted. It had no effect.
    TooBig { bytes: u64, bound: u64 },
    /// Any other reason. The request had no effect.
    Other(String),
    /// The node has stopped. The request had no effect.
    Stopped(Stopped),
    /// The request may have taken effect.
    Unknown(String),
}

impl From<Rejected> for Refusal {
    fn from(rejected: Rejected) -> Self {
        match rejected {
            Rejected::NotLeader { leader } => Self::NotLeader(leader),
            Rejected::NoLeader { .. } => Self::NotLeader(None),
            Rejected::Transferring { to } => Self::Transferring(to),
            Rejected::Overloaded { .. } => Self::Overloaded(rejected.to_string()),
            Rejected::TooBig { bytes, bound } => Self::TooBig { bytes, bound },
            Rejected::Empty
            | Rejected::Malformed(_)
            | Rejected::Unexpected { .. }
            | Rejected::StaleReceipt
            | Rejected::StaleLoad
            | Rejected::BadLoad
            | Rejected::BadApplied { .. }
            | Rejected::WrongTerm { .. }
            | Rejected::NoSuchVoter
            | Rejected::NotVoter
            | Rejected::Leased
            | Rejected::Change(_)
            | Rejected::BadSnapshot { .. }
            | Rejected::StaleSend
            | Rejected::NotMember { .. }
            | Rejected::Exhausted
            | Rejected::Stopped => Self::Other(rejected.to_string()),
        }
    }
}

pub(crate) use quorate_core::driver::internal::chain;

/// Extracts the message from a panic payload.
pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("a panic without a message").to_owned()
}
