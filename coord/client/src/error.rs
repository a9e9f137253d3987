//! Client errors. Each one states whether the request may have taken effect.

use tonic::{Code, Status};

/// The reason why a client operation failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No node accepted the request. It had no effect and can be retried.
    #[error("{0}")]
    Unavailable(String),
    /// A node rejected the request, as any other node would. It had no effect.
    #[error("{message}")]
    Refused {
        /// The gRPC status code.
        code: Code,
        /// The server's error message, in etcd's wording.
        message: String,
    },
    /// A write was sent and its outcome is unknown: it may have been applied, or may be applied later. Read
    /// the state before retrying.
    #[error("{0}; the request may or may not have been applied")]
    OutcomeUnknown(String),
    /// The requested revision has been compacted.
    #[error("{}", compacted(*.revision))]
    Compacted {
        /// The oldest available revision, or 0 if the server did not report it.
        revision: i64,
    },
    /// The lease has ended, and with it any lock or leadership.
    #[error("the lease has ended, and any lock or leadership it held is lost")]
    Lost,
    /// An endpoint, certificate or key is invalid.
    #[error("{0}")]
    Configuration(String),
    /// A watch, lease, lock or election ended because another cluster responded, as after a restore or a
    /// forced recovery. Earlier writes may be gone: discard cached state and revisions, and start again. The
    /// client remains usable.
    #[non_exhaustive]
    #[error("the cluster id changed from {old:016x} to {new:016x}: it was restored or replaced")]
    ClusterChanged {
        /// The id of the cluster in which the operation began.
        old: u64,
        /// The id of the cluster that responded.
        new: u64,
    },
    /// The caller no longer holds a queue's message: it was deleted or received again, or its visibility
    /// timeout has ended.
    #[error("{0}")]
    StaleReceipt(String),
}

/// The result of a client operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Returns whether the request definitely had no effect.
    #[must_use]
    pub fn nothing_done(&self) -> bool {
        !matches!(self, Self::OutcomeUnknown(_))
    }

    /// Returns whether the request was rejected because the lease does not exist.
    #[must_use]
    pub fn is_lease_not_found(&self) -> bool {
        self.says("etcdserver: requested lease not found")
    }

    /// Returns whether the request was rejected because the user lacks permission.
    #[must_use]
    pub fn is_permission_denied(&self) -> bool {
        self.says("etcdserver: permission denied")
            || matches!(self, Self::Refused { code: Code::PermissionDenied, message } if message.starts_with("permission denied"))
    }

    /// Returns whether this is a rejection with exactly this message.
    pub(super) fn says(&self, words: &str) -> bool {
        matches!(self, Self::Refused { message, .. } if message == words)
    }

    /// Converts a node's rejection.
    pub(super) fn refused(status: &Status) -> Self {
        match (status.code(), status.message()) {
            (_, "etcdserver: mvcc: required revision has been compacted") => Self::Compacted { revision: 0 },
            (Code::Unimplemented, "") => Self::Refused {
                code: Code::Unimplemented,
                message: "this node does not support the request".into(),
            },
            (code, message) => Self::Refused { code, message: message.to_owned() },
        }
    }
}

fn compacted(revision: i64) -> String {
    match revision {
        0 => "etcdserver: mvcc: required revision has been compacted".to_owned(),
        _ => {
            format!("the requested revision has been compacted; the oldest available revision is {revision}")
        }
    }
}

/// Returns the root cause, because "connection refused" is more useful than "transport error".
pub(super) fn root(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    cause.to_string()
}
