//! How a request fails: whether anything was done is always said.

use std::fmt;

use tonic::{Code, Status};

/// Why there is no answer, or not the one that was hoped for.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Error {
    /// No node could take the request: nothing was done. It may be sent again.
    Unavailable(String),
    /// A node looked at it and said no, as every node would: nothing was done.
    Refused {
        /// The kind of refusal.
        code: Code,
        /// etcd's words.
        message: String,
    },
    /// A write was sent, and what became of it is not known: it was done, or not, or will be yet. Read before you try again.
    OutcomeUnknown(String),
    /// History from the revision asked for has been compacted away.
    Compacted {
        /// The oldest revision that is still there; 0 if it was not said.
        revision: i64,
    },
    /// The lease is over, and with it the lock or the leadership.
    Lost,
    /// The client can't be made so: an endpoint, a certificate or a key is not valid.
    Configuration(String),
    /// A watch, lease, lock or election ended because another cluster responded, as after a restore or a
    /// forced recovery. Earlier writes may be gone: discard cached state and revisions, and start again. The
    /// client remains usable.
    #[non_exhaustive]
    ClusterChanged {
        /// The id of the cluster in which the operation began.
        old: u64,
        /// The id of the cluster that responded.
        new: u64,
    },
}

/// What every operation of the client comes to.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Is it certain that nothing was done?
    #[must_use]
    pub fn nothing_done(&self) -> bool {
        !matches!(self, Self::OutcomeUnknown(_))
    }

    /// Was it refused because there is no such lease (any more)?
    #[must_use]
    pub fn is_lease_not_found(&self) -> bool {
        self.says("etcdserver: requested lease not found")
    }

    /// Was it refused because the user may not do that?
    #[must_use]
    pub fn is_permission_denied(&self) -> bool {
        self.says("etcdserver: permission denied")
    }

    /// Is it a refusal in these words?
    pub(super) fn says(&self, words: &str) -> bool {
        matches!(self, Self::Refused { message, .. } if message == words)
    }

    /// What a node said when it refused.
    pub(super) fn refused(status: &Status) -> Self {
        match (status.code(), status.message()) {
            (_, "etcdserver: mvcc: required revision has been compacted") => Self::Compacted { revision: 0 },
            (Code::Unimplemented, "") => Self::Refused {
                code: Code::Unimplemented,
                message: "this node does not know that request".into(),
            },
            (code, message) => Self::Refused { code, message: message.to_owned() },
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unavailable(why) | Self::Configuration(why) => f.write_str(why),
            Self::Refused { message, .. } => f.write_str(message),
            Self::OutcomeUnknown(why) => write!(f, "{why}; whether it was done is not known"),
            Self::Compacted { revision: 0 } => {
                f.write_str("etcdserver: mvcc: required revision has been compacted")
            }
            Self::Compacted { revision } => {
                write!(f, "the revision asked for has been compacted; the oldest that is there is {revision}")
            }
            Self::ClusterChanged { old, new } => {
                write!(f, "the cluster id changed from {old:016x} to {new:016x}: it was restored or replaced")
            }
            Self::Lost => f.write_str("the lease is over, and what depended on it is lost"),
        }
    }
}

impl std::error::Error for Error {}

/// The first cause: "connection refused" says more than "transport error".
pub(super) fn root(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    cause.to_string()
}
