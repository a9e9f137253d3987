//! The crate's error types.

use quorate_core::NodeId;
use quorate_runtime_tokio::{self as runtime, ProposeError, ReadError, sessions::SessionError};

use crate::{CodecError, members::MembershipError};

/// A result with this crate's [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The error of any call in this crate.
#[derive(Clone, Debug, thiserror::Error)]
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
    /// A command could not be encoded and decoded again, so nothing was proposed.
    #[error(transparent)]
    Encode(CodecError),
    /// The command was applied, but its reply could not be decoded.
    #[error("the command was applied, but its reply cannot be decoded: {0}")]
    Reply(String),
    /// A membership change was rejected.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// The node has stopped, and the request had no effect.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Why a node has stopped.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Stopped {
    /// The node was removed from its cluster.
    #[error("node {0} was removed from the cluster. To join again, start it with an empty data directory")]
    Removed(NodeId),
    /// The node's data is older than the cluster remembers. At its next start, it replaces itself.
    #[error(
        "node {0} has lost state: its data directory is an old copy. Start it again, and it rejoins under a new id"
    )]
    LostState(NodeId),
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
