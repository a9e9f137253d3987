//! Maps errors to gRPC statuses. etcd's clients match on both the code and the exact message.

use std::{error::Error as _, sync::Arc};

use quorate_coord_machine::{AuthError, KvError};
use quorate_runtime_tokio::{ProposeError, ReadError, Stalled};
use tonic::{Code, Status};
use tracing::{error, warn};

/// There is no leader, or it is unreachable.
pub(super) const NO_LEADER: &str = "etcdserver: no leader";
const TIMED_OUT: &str = "etcdserver: request timed out";
const TOO_MANY: &str = "etcdserver: too many requests";
const STOPPED: &str = "etcdserver: server stopped";
const UNHEALTHY: &str = "etcdserver: unhealthy cluster";

/// What the other protocols must know about a status, and its code does not tell.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{self:?}")]
pub(super) enum Cause {
    NoLeader,
    /// The request may have taken effect.
    TimedOut,
    Overloaded,
    Refused(KvError),
}

impl Cause {
    pub(super) fn of(status: &Status) -> Option<Self> {
        status.source()?.downcast_ref().cloned()
    }

    fn mark(self, mut status: Status) -> Status {
        status.set_source(Arc::new(self));
        status
    }
}

/// The status of a request that the store refused.
pub(super) fn of_request(error: &KvError) -> Status {
    let code = match error {
        KvError::EmptyKey
        | KvError::KeyNotFound
        | KvError::ValueProvided
        | KvError::LeaseProvided
        | KvError::InvalidSort
        | KvError::TooManyOps
        | KvError::DuplicateKey
        | KvError::BadMemberUrls
        | KvError::TooLarge
        | KvError::AnswerTooLarge => Code::InvalidArgument,
        KvError::LeaseNotFound | KvError::MemberNotFound => Code::NotFound,
        KvError::LeaseExists
        | KvError::MemberExists
        | KvError::PeerUrlExists
        | KvError::NotLearner
        | KvError::LearnerNotReady
        | KvError::TooManyLearners
        | KvError::NotEnoughStarted
        | KvError::MembersRefused(_) => Code::FailedPrecondition,
        KvError::Unhealthy | KvError::MembersBusy | KvError::LeasesPaused => Code::Unavailable,
        KvError::NoSpace => Code::ResourceExhausted,
        KvError::Corrupt => Code::DataLoss,
        KvError::LeaseTtlTooLarge => Code::OutOfRange,
        KvError::Compacted | KvError::FutureRevision => Code::OutOfRange,
        KvError::Auth(error) => of_auth(*error),
        KvError::BadCommand(_) => Code::Internal,
    };
    Cause::Refused(error.clone()).mark(Status::new(code, error.to_string()))
}

/// The request needs a leader and there is none.
pub(super) fn no_leader() -> Status {
    Cause::NoLeader.mark(Status::unavailable(NO_LEADER))
}

/// Begins the text of a node that has stalled.
pub(super) const STALLED: &str = "quorate: this node cannot keep up";

pub(super) fn of_stall(stalled: Stalled) -> String {
    match stalled {
        Stalled::Store => format!("{STALLED}, because its disk has finished no write for several seconds"),
        Stalled::StateMachine => {
            format!("{STALLED}, because it is several seconds behind in applying its log")
        }
    }
}

/// The node has stopped serving.
pub(super) fn stopped() -> Status {
    Status::unavailable(STOPPED)
}

const fn of_auth(error: AuthError) -> Code {
    match error {
        AuthError::RootUserNotExist
        | AuthError::RootRoleNotExist
        | AuthError::UserAlreadyExist
        | AuthError::UserNotFound
        | AuthError::RoleAlreadyExist
        | AuthError::RoleNotFound
        | AuthError::RoleNotGranted
        | AuthError::PermissionNotGranted
        | AuthError::AuthNotEnabled => Code::FailedPrecondition,
        AuthError::UserEmpty
        | AuthError::RoleEmpty
        | AuthError::AuthFailed
        | AuthError::PermissionNotGiven
        | AuthError::InvalidAuthMgmt
        | AuthError::AuthOldRevision => Code::InvalidArgument,
        AuthError::PermissionDenied => Code::PermissionDenied,
        AuthError::InvalidAuthToken => Code::Unauthenticated,
    }
}

/// The request was refused because of overload, and had no effect.
pub(super) fn too_many() -> Status {
    Cause::Overloaded.mark(Status::resource_exhausted(TOO_MANY))
}

/// Begins the text of [`too_large`]. The gateway gets a status through gRPC, so it has no [`Cause`].
pub(super) const TOO_LARGE: &str = "quorate: a request may have";

/// The request has more than `most` bytes. The code is that of gRPC's own limit.
pub(super) fn too_large(most: usize) -> Status {
    Status::resource_exhausted(format!("{TOO_LARGE} {most} bytes at most"))
}

/// The outcome of the request is unknown.
pub(super) fn timed_out() -> Status {
    Cause::TimedOut.mark(Status::unavailable(TIMED_OUT))
}

/// A transaction was applied but its response is too large. The client must not conclude that it failed.
pub(super) fn response_too_large() -> Status {
    Status::unknown("quorate: the transaction was applied, but its response is too large")
}

/// The status of a failed proposal.
pub(super) fn of_proposal(error: &ProposeError) -> Status {
    match error {
        ProposeError::NoLeader { .. } => no_leader(),
        ProposeError::Overloaded { .. } => too_many(),
        ProposeError::TooBig { .. } => of_request(&KvError::TooLarge),
        ProposeError::Refused { why } => {
            warn!(why, "a proposal was refused");
            Status::unavailable(UNHEALTHY)
        }
        ProposeError::Unknown { .. } => timed_out(),
        // The command was applied, so the client must not conclude that it failed.
        ProposeError::Reply { why } => {
            error!(why, "failed to decode a reply");
            Status::unknown(format!("quorate: {error}"))
        }
        ProposeError::Stopped(_) => stopped(),
    }
}

/// The status of a failed read.
pub(super) fn of_read(error: &ReadError) -> Status {
    match error {
        ReadError::NoLeader { .. } => no_leader(),
        ReadError::Behind { .. } => timed_out(),
        ReadError::Overloaded { .. } => too_many(),
        ReadError::Refused { why } => {
            warn!(why, "a read was refused");
            Status::unavailable(UNHEALTHY)
        }
        ReadError::Panicked { message } => {
            error!(message, "a read panicked");
            Status::internal(format!("quorate: {error}"))
        }
        ReadError::Stopped(_) => stopped(),
    }
}

/// The state machine's response type does not match the request.
pub(super) fn mismatch() -> Status {
    Status::internal("quorate: the response type does not match the request; this is a bug")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_coord_machine::{AuthError, KvError};
    use quorate_runtime_tokio::{ProposeError, ReadError, StopReason, Stopped};
    use tonic::Code;

    use super::{of_proposal, of_read, of_request};

    #[test]
    fn codes_are_etcds() {
        for (error, code) in [
            (KvError::EmptyKey, Code::InvalidArgument),
            (KvError::KeyNotFound, Code::InvalidArgument),
            (KvError::ValueProvided, Code::InvalidArgument),
            (KvError::LeaseProvided, Code::InvalidArgument),
            (KvError::InvalidSort, Code::InvalidArgument),
            (KvError::TooManyOps, Code::InvalidArgument),
            (KvError::DuplicateKey, Code::InvalidArgument),
            (KvError::TooLarge, Code::InvalidArgument),
            (KvError::AnswerTooLarge, Code::InvalidArgument),
            (KvError::LeaseNotFound, Code::NotFound),
            (KvError::Compacted, Code::OutOfRange),
            (KvError::FutureRevision, Code::OutOfRange),
            (AuthError::RootUserNotExist.into(), Code::FailedPrecondition),
            (AuthError::RootRoleNotExist.into(), Code::FailedPrecondition),
            (AuthError::UserAlreadyExist.into(), Code::FailedPrecondition),
            (AuthError::UserEmpty.into(), Code::InvalidArgument),
            (AuthError::UserNotFound.into(), Code::FailedPrecondition),
            (AuthError::RoleAlreadyExist.into(), Code::FailedPrecondition),
            (AuthError::RoleNotFound.into(), Code::FailedPrecondition),
            (AuthError::RoleEmpty.into(), Code::InvalidArgument),
            (AuthError::AuthFailed.into(), Code::InvalidArgument),
            (AuthError::PermissionNotGiven.into(), Code::InvalidArgument),
            (AuthError::PermissionDenied.into(), Code::PermissionDenied),
            (AuthError::RoleNotGranted.into(), Code::FailedPrecondition),
            (AuthError::PermissionNotGranted.into(), Code::FailedPrecondition),
            (AuthError::AuthNotEnabled.into(), Code::FailedPrecondition),
            (AuthError::InvalidAuthToken.into(), Code::Unauthenticated),
            (AuthError::InvalidAuthMgmt.into(), Code::InvalidArgument),
            (AuthError::AuthOldRevision.into(), Code::InvalidArgument),
        ] {
            let status = of_request(&error);
            assert_eq!((status.code(), status.message()), (code, error.to_string().as_str()));
        }
    }

    #[test]
    fn node_errors_use_etcds_messages() {
        let (why, what, last) = (String::new(), String::new(), String::new());
        let (waited, stopped) = (Duration::ZERO, Stopped { why: StopReason::Shutdown });
        let unavailable = Code::Unavailable;
        for (error, code, words) in [
            (ProposeError::NoLeader { waited, last: last.clone() }, unavailable, "etcdserver: no leader"),
            (ProposeError::Unknown { why: why.clone() }, unavailable, "etcdserver: request timed out"),
            (
                ProposeError::Overloaded { what: what.clone() },
                Code::ResourceExhausted,
                "etcdserver: too many requests",
            ),
            (
                ProposeError::TooBig { bytes: 2, bound: 1 },
                Code::InvalidArgument,
                "etcdserver: request is too large",
            ),
            (ProposeError::Refused { why: why.clone() }, unavailable, "etcdserver: unhealthy cluster"),
            (ProposeError::Stopped(stopped.clone()), unavailable, "etcdserver: server stopped"),
        ] {
            let status = of_proposal(&error);
            assert_eq!((status.code(), status.message()), (code, words));
        }
        assert_eq!(of_proposal(&ProposeError::Reply { why: why.clone() }).code(), Code::Unknown);
        for (error, code, words) in [
            (ReadError::NoLeader { waited, last }, unavailable, "etcdserver: no leader"),
            (ReadError::Behind { waited }, unavailable, "etcdserver: request timed out"),
            (ReadError::Overloaded { what }, Code::ResourceExhausted, "etcdserver: too many requests"),
            (ReadError::Refused { why: why.clone() }, unavailable, "etcdserver: unhealthy cluster"),
            (ReadError::Stopped(stopped), unavailable, "etcdserver: server stopped"),
        ] {
            let status = of_read(&error);
            assert_eq!((status.code(), status.message()), (code, words));
        }
        assert_eq!(of_read(&ReadError::Panicked { message: why }).code(), Code::Internal);
    }
}
