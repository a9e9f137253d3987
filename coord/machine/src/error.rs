//! Errors returned by the key-value store.

use quorate_coord_api::pb::command::{AuthRefusal, CommandError, command_error::Code};

use super::auth::AuthError;

/// The reason why a request was rejected. The request changed nothing.
///
/// The messages are etcd's where it has one, because clients match on them.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KvError {
    /// The key is empty.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// A put with `ignore_value` or `ignore_lease` names a missing key, or a transaction has an empty
    /// operation.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// A put has both a value and `ignore_value`.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// A put has both a lease and `ignore_lease`.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// A request names a lease that does not exist.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// A lease with this id already exists.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// The requested TTL exceeds [`MAX_TTL`](super::MAX_TTL).
    #[error("etcdserver: too large lease TTL")]
    LeaseTtlTooLarge,
    /// The cluster has just been restored or recovered.
    #[error(
        "no lease is granted for a minute after a restore or a recovery, so that the holders of lost locks can notice"
    )]
    LeasesPaused,
    /// The sort order or sort target is unknown.
    #[error("etcdserver: invalid sort option")]
    InvalidSort,
    /// The transaction exceeds [`MAX_TXN_OPS`](super::MAX_TXN_OPS).
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// A transaction would write a key twice.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// The request exceeds [`MAX_REQUEST_BYTES`](super::MAX_REQUEST_BYTES).
    #[error("etcdserver: request is too large")]
    TooLarge,
    /// The transaction's reads would exceed [`MAX_ANSWER_BYTES`](super::MAX_ANSWER_BYTES).
    #[error("quorate: the reads of this transaction return too much together")]
    AnswerTooLarge,
    /// The requested revision has been compacted.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// The requested revision does not exist yet.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// Authentication or authorization failed.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// The state has exceeded a member's quota. Requests that use more space fail until the NOSPACE alarm is
    /// disarmed.
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    /// Replicas have diverged. Writes fail until the CORRUPT alarm is disarmed.
    #[error("etcdserver: corrupt cluster")]
    Corrupt,
    /// No current member has this id.
    #[error("etcdserver: member not found")]
    MemberNotFound,
    /// Another node has already registered under this id.
    #[error("etcdserver: member ID already exist")]
    MemberExists,
    /// Another member already uses one of the peer URLs.
    #[error("etcdserver: Peer URLs already exists")]
    PeerUrlExists,
    /// The member's URLs are missing or invalid.
    #[error("etcdserver: given member URLs are invalid")]
    BadMemberUrls,
    /// The member to promote is already a voter.
    #[error("etcdserver: can only promote a learner member")]
    NotLearner,
    /// The learner is too far behind the leader to be promoted.
    #[error("etcdserver: can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    /// The cluster already has the maximum number of learners.
    #[error("etcdserver: too many learner members in cluster")]
    TooManyLearners,
    /// The change would leave no voters.
    #[error("etcdserver: re-configuration failed due to not enough started members")]
    NotEnoughStarted,
    /// The change would leave too few reachable voters for a quorum.
    #[error("etcdserver: unhealthy cluster")]
    Unhealthy,
    /// Another membership change is pending, or the member list is not initialized yet. Retry the request.
    #[error("quorate: another change of the membership is under way")]
    MembersBusy,
    /// The membership change was rejected for a reason that has no etcd error.
    #[error("quorate: {0}")]
    MembersRefused(String),
    /// The log entry is not a valid command in a supported format.
    #[error("quorate: {0}")]
    BadCommand(String),
}

impl KvError {
    /// Converts to the form used in a command's reply. Errors detected before replication never appear in
    /// one.
    #[must_use]
    pub fn to_wire(&self) -> CommandError {
        let code = match self {
            Self::KeyNotFound => Code::KeyNotFound,
            Self::LeaseNotFound => Code::LeaseNotFound,
            Self::LeaseExists => Code::LeaseExists,
            Self::LeaseTtlTooLarge => Code::LeaseTtlTooLarge,
            Self::LeasesPaused => Code::LeasesPaused,
            Self::Compacted => Code::Compacted,
            Self::FutureRevision => Code::FutureRevision,
            Self::NoSpace => Code::NoSpace,
            Self::Corrupt => Code::Corrupt,
            Self::MemberNotFound => Code::MemberNotFound,
            Self::MemberExists => Code::MemberExists,
            Self::PeerUrlExists => Code::PeerUrlExists,
            Self::BadMemberUrls => Code::BadMemberUrls,
            Self::NotLearner => Code::NotLearner,
            Self::LearnerNotReady => Code::LearnerNotReady,
            Self::TooManyLearners => Code::TooManyLearners,
            Self::NotEnoughStarted => Code::NotEnoughStarted,
            Self::Unhealthy => Code::Unhealthy,
            Self::MembersBusy => Code::MembersBusy,
            Self::MembersRefused(_) => Code::MembersRefused,
            Self::BadCommand(_) => Code::BadCommand,
            Self::EmptyKey
            | Self::ValueProvided
            | Self::LeaseProvided
            | Self::InvalidSort
            | Self::TooManyOps
            | Self::DuplicateKey
            | Self::TooLarge
            | Self::AnswerTooLarge
            | Self::Auth(_) => Code::Unknown,
        };
        let detail = match self {
            Self::BadCommand(detail) | Self::MembersRefused(detail) => detail.clone(),
            other if code == Code::Unknown => other.to_string(),
            _ => String::new(),
        };
        let auth = if let Self::Auth(error) = self { error.to_wire() } else { AuthRefusal::None };
        CommandError { code: code.into(), detail, auth: auth.into() }
    }

    /// The inverse of [`KvError::to_wire`].
    #[must_use]
    pub(crate) fn from_wire(error: CommandError) -> Self {
        if let Some(error) = AuthError::from_wire(error.auth()) {
            return Self::Auth(error);
        }
        match error.code() {
            Code::KeyNotFound => Self::KeyNotFound,
            Code::LeaseNotFound => Self::LeaseNotFound,
            Code::LeaseExists => Self::LeaseExists,
            Code::LeaseTtlTooLarge => Self::LeaseTtlTooLarge,
            Code::LeasesPaused => Self::LeasesPaused,
            Code::Compacted => Self::Compacted,
            Code::FutureRevision => Self::FutureRevision,
            Code::NoSpace => Self::NoSpace,
            Code::Corrupt => Self::Corrupt,
            Code::MemberNotFound => Self::MemberNotFound,
            Code::MemberExists => Self::MemberExists,
            Code::PeerUrlExists => Self::PeerUrlExists,
            Code::BadMemberUrls => Self::BadMemberUrls,
            Code::NotLearner => Self::NotLearner,
            Code::LearnerNotReady => Self::LearnerNotReady,
            Code::TooManyLearners => Self::TooManyLearners,
            Code::NotEnoughStarted => Self::NotEnoughStarted,
            Code::Unhealthy => Self::Unhealthy,
            Code::MembersBusy => Self::MembersBusy,
            Code::MembersRefused => Self::MembersRefused(error.detail),
            Code::BadCommand | Code::Unknown => Self::BadCommand(error.detail),
        }
    }
}
