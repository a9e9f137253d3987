//! The crate's error types.

use std::fmt;

use quorate_core::{Index, NodeId};
use quorate_runtime_tokio::{self as runtime, ProposeError, ReadError, sessions::SessionError};

use crate::{
    codec::{CodecError, printable},
    members::MembershipError,
};

/// A result with this crate's [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The error of any call in this crate. `Debug` prints its message too, because `main` and `unwrap` use that.
#[derive(Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting is invalid. Nothing was changed.
    #[error("{0}")]
    Config(String),
    /// The data directory or the peer port cannot be used.
    #[error("{0}")]
    Start(String),
    /// The request had no effect, for example because the cluster has no quorum. It is safe to retry.
    #[error("{0}")]
    Unavailable(String),
    /// The request had no effect, and a retry would fail too, for example because the command is too large.
    #[error("{0}")]
    Refused(String),
    /// The request may have taken effect, or may still take effect, at most once. Read the state before you
    /// repeat it.
    #[error("{0}")]
    Unknown(String),
    /// The command [needs a version](crate::App::required_version) that the cluster has not reached, so nothing was
    /// proposed. Retry once every member has been upgraded.
    #[error(
        "the command needs version {required} of the application, and the cluster is at version {current} until \
         every member runs a release with a higher `VERSION`"
    )]
    #[non_exhaustive]
    NeedsVersion {
        /// The version that the command needs.
        required: u32,
        /// The cluster's version.
        current: u32,
    },
    /// A command, or a row that it wrote, could not be encoded and decoded again as the same value. It had no effect.
    #[error(transparent)]
    Encode(CodecError),
    /// The command was applied, but its reply could not be encoded and decoded again as the same value.
    #[error("the command was applied, but its reply cannot be decoded: {0}")]
    Reply(String),
    /// The command had no effect: it came from a [task](crate::Node::while_leader) whose leadership has ended.
    #[error("the command was not applied, because the leadership that proposed it has ended")]
    Deposed,
    /// The command [panicked](crate::App#panics), or was skipped by the operator. It had no effect on any replica, and a
    /// retry would probably fail too.
    #[error("the command had no effect: {why}")]
    #[non_exhaustive]
    Panicked {
        /// The command's log entry.
        index: Index,
        /// The panic's message and location. Do not show it to untrusted clients.
        why: String,
    },
    /// The command had no effect, because it would have given two rows the same value in a
    /// [unique index](crate::tables::Index::unique).
    #[error("the command had no effect, because {0}")]
    Conflict(String),
    /// The command had no effect, because it may add data and a voter's disk is nearly full. Reads and commands that
    /// [delete](crate::App::frees_space) still work. The [status](crate::Status::problems) names the node.
    #[error(
        "the command had no effect, because a voter's disk is full. Until there is room, the cluster takes only \
         commands that delete data and have at most 64 KiB"
    )]
    NoSpace,
    /// The command had no effect, because its [idempotency key](crate::Node::propose_once) belongs to another command.
    #[error("the command was not applied, because its idempotency key was used with another command")]
    KeyReused,
    /// A [backup](crate::backup) or an [archive](crate::archive) could not be written or read, or a recovery was refused.
    #[error("{0}")]
    Backup(String),
    /// A [replay](crate::history) has failed, for example because this release does something else with a step.
    #[error("{0}")]
    Replay(String),
    /// A membership change was rejected.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// The node has stopped, and the request had no effect.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl Error {
    /// Returns whether the same request may succeed later, or on another node. An HTTP service would answer with 503.
    ///
    /// This includes [`Error::Unknown`], so repeat a command only if it has a [key](crate::Node::propose_once).
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        match self {
            Self::Unavailable(_)
            | Self::Unknown(_)
            | Self::NeedsVersion { .. }
            | Self::Deposed
            | Self::NoSpace
            | Self::Stopped(_) => true,
            Self::Config(_)
            | Self::Start(_)
            | Self::Refused(_)
            | Self::Encode(_)
            | Self::Reply(_)
            | Self::Panicked { .. }
            | Self::Conflict(_)
            | Self::KeyReused
            | Self::Backup(_)
            | Self::Replay(_)
            | Self::Membership(_) => false,
        }
    }
}

pub(crate) const ROLL_BACK: &str = "To roll back a release whose state has been confirmed, go on from that state: \
    while it runs, call `keep_state_for_rollback` or run `quorate cluster keep-state MEMBER --rollback`";

const ACCEPT: &str = "To go on with whatever this release computes instead, which changes acknowledged results on every \
    member, stop all nodes, and call `quorate::backup::keep_state` or run `quorate cluster keep-state --dir` on one";

const LOST_FIELD: &str = "A renamed field needs `#[serde(rename)]`";

/// The `part` of [`Stopped::StateChanged`] if only the record of the last steps differs.
pub(crate) const A_RESULT: &str = "a reply or a timer";

fn advice_on_change(index: Option<Index>, part: Option<&str>) -> String {
    match (index, part) {
        (_, Some(A_RESULT)) => {
            format!(
                "If only replies have changed, run the previous release once, and shut it down gracefully. {ROLL_BACK}"
            )
        }
        (Some(_), _) => ROLL_BACK.into(),
        (None, _) => LOST_FIELD.into(),
    }
}

const REMOVE_CAUSE: &str = "Remove the cause, and start the node again. If the disk can no longer read that directory, \
    move it away first, and the node gets the state from a peer";

const REPLACE_STATE: &str = "Check the disk, and start the node again: it keeps the damaged files, and gets the state \
    from a peer. If it has none and does not start, restore a backup, or run `quorate cluster recover`";

/// Why a node has stopped.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Stopped {
    /// The node was removed from its cluster.
    #[error(
        "node {0} was removed from the cluster. To join again, list the current members as its peers, and start it with an \
         empty data directory"
    )]
    Removed(NodeId),
    /// The node's data is older than the cluster remembers. At its next start, it replaces itself.
    #[error(
        "node {0} has lost state: its data directory is an old copy. Start it again, and it rejoins under a new id"
    )]
    LostState(NodeId),
    /// The members do not know the id with which the node was configured.
    #[error(
        "node {0} is not a member of the cluster, and its peers reject it: add it first (`quorate member add`) and \
         start it with the assigned id. A removed id cannot be reused"
    )]
    #[doc(hidden)]
    NotAMember(NodeId),
    /// The node was configured with an id that has run before, and its store is new.
    #[error(
        "node {0} has run before with different data, so it has lost its votes and acknowledged entries. Remove it \
         (`quorate member remove {0}`) and add it again under a new id"
    )]
    #[doc(hidden)]
    IdReused(NodeId),
    /// The data directory is a copy of a node that runs at another address.
    #[error(
        "this data directory is a copy of node {node}, which was found running at {original}. To add a node, start it \
         with an empty directory. To run copies as a cluster of their own, list only the copies as peers"
    )]
    #[non_exhaustive]
    Copy {
        /// The id in the directory.
        node: NodeId,
        /// The address of the node that has this id.
        original: String,
    },
    /// The node has formed a cluster alone, and a peer belongs to another. The node has kept its data.
    #[error(
        "this node has a cluster of its own, and its peer {peer} belongs to another cluster. No data was changed. To join \
         that one, start this node with an empty directory. To keep this node's data, start the others with empty \
         directories. To keep both, take the nodes of each off the other's peer lists and members"
    )]
    #[non_exhaustive]
    OtherCluster {
        /// The peer's address.
        peer: String,
    },
    /// The node's cluster has been replaced by a restore or a recovery. The node has kept its data, and never starts on it
    /// again.
    #[error(
        "this node's cluster has been replaced: {peer} runs a later restore or recovery of it, which lacks the last \
         {lost_entries} entries of this node's log. No data was changed. To join it, start this node with an empty \
         directory. To go on from this node's data instead, stop that cluster, and recover this node"
    )]
    #[non_exhaustive]
    Superseded {
        /// The address of a node of the later timeline.
        peer: String,
        /// How many entries of this node's log that timeline lacks. They may hold acknowledged writes.
        lost_entries: u64,
    },
    /// The node's release is older than the cluster's [version](crate::App::VERSION).
    #[error(
        "the cluster has switched to version {cluster} of the application, and this release has version {release}. \
         Run a release with `VERSION` {cluster} or later"
    )]
    #[non_exhaustive]
    Outdated {
        /// The cluster's version.
        cluster: u32,
        /// The version of this release.
        release: u32,
    },
    /// The log or a snapshot gives another state than it did when it was written. The node has not served that state.
    #[error(
        "this release computes another state from {} than the one that was recorded{}, because `apply`, `migrate`, \
         `state_hash` or the state's type has changed, or depends on a clock or on hash order. The data is intact. \
         Either run the previous release, or raise `VERSION` and let `migrate` turn the change on. {}. {ACCEPT}",
        .index.map_or("the snapshot".to_owned(), |index| format!("the log up to index {index}")),
        .part.as_ref().map(|part| format!(" ({part} differs)")).unwrap_or_default(),
        advice_on_change(*.index, .part.as_deref())
    )]
    #[non_exhaustive]
    StateChanged {
        /// The entry after which the states differ, or `None` if a snapshot was read differently.
        index: Option<Index>,
        /// What differs, if that is known.
        part: Option<String>,
    },
    /// A majority of the members agree on a state, and this node has another that it could not repair.
    #[error(
        "node {node} has another state than a majority of the members at index {index}, so it has stopped and kept \
         its data. If it runs another release than they do, run theirs. Otherwise check that `apply` is \
         deterministic, and that the machine's memory is sound, and start it again. {ROLL_BACK}"
    )]
    #[non_exhaustive]
    Diverged {
        /// This node.
        node: NodeId,
        /// The entry after which the states were compared.
        index: Index,
    },
    /// This release would fail on the cluster's data. The node has changed nothing.
    #[error(
        "this release cannot run on the cluster's data: {why}. The data is intact; correct the release, or run the previous one"
    )]
    #[non_exhaustive]
    Incompatible {
        /// What would fail.
        why: String,
    },
    /// A step has panicked and left the state in memory half changed, and the node could not rebuild it.
    #[error("a step at index {index} has failed, and could not be undone: {why}")]
    #[non_exhaustive]
    NotUndone {
        /// The step's log entry.
        index: Index,
        /// Why the rebuild has failed, and what to do.
        why: String,
    },
    /// The directory, the backup or the cluster belongs to another application. The node has changed nothing.
    #[error(
        "the data belongs to another application, whose commands and fields are {}. Check this node's directory, \
         backup and peers",
        printable(.names.join(", "))
    )]
    #[non_exhaustive]
    OtherApplication {
        /// The variants of that application's command, and the fields of its state.
        names: Vec<String>,
    },
    /// The database that holds a state [on disk](crate::engine) has failed.
    #[error(
        "the state in {dir} {}: {why}. {}",
        if *.is_damaged { "is damaged" } else { "cannot be used" },
        if *.is_damaged { REPLACE_STATE } else { REMOVE_CAUSE }
    )]
    #[non_exhaustive]
    Engine {
        /// The database's directory.
        dir: String,
        /// The error.
        why: String,
        /// Whether the next start sets the database aside, and gets another from the log or a peer.
        is_damaged: bool,
    },
    /// The node was shut down, or its storage or state machine failed.
    #[error(transparent)]
    Runtime(runtime::Stopped),
}

impl Stopped {
    /// Returns whether starting the node again makes it replace its former self.
    #[must_use]
    pub const fn is_lost_state(&self) -> bool {
        matches!(self, Self::LostState(_))
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Debug for Stopped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl From<ProposeError> for Error {
    fn from(error: ProposeError) -> Self {
        let text = error.to_string();
        match error {
            ProposeError::NoLeader { .. } | ProposeError::Overloaded { .. } => Self::Unavailable(text),
            ProposeError::TooBig { .. } | ProposeError::Refused { .. } => Self::Refused(text),
            ProposeError::Unknown { .. } => Self::Unknown(text),
            ProposeError::Reply { why } => Self::Reply(why),
            ProposeError::Stopped(stopped) => Stopped::Runtime(stopped).into(),
        }
    }
}

impl From<SessionError<ProposeError>> for Error {
    fn from(error: SessionError<ProposeError>) -> Self {
        let text = error.to_string();
        match error {
            SessionError::NotApplied { .. } => Self::Unavailable(text),
            SessionError::Refused(error) => error.into(),
            SessionError::Unreadable { why } => Self::Reply(why),
            SessionError::Unknown { .. } | SessionError::Expired { .. } | SessionError::Unexpected { .. } => {
                Self::Unknown(text)
            }
        }
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        let text = error.to_string();
        match error {
            ReadError::NoLeader { .. } | ReadError::Behind { .. } | ReadError::Overloaded { .. } => {
                Self::Unavailable(text)
            }
            ReadError::Refused { .. } | ReadError::Panicked { .. } => Self::Refused(text),
            ReadError::Stopped(stopped) => Stopped::Runtime(stopped).into(),
        }
    }
}
