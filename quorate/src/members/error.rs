//! The reasons for which a change to the members is rejected.

/// A change to the members was rejected, and had no effect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MembershipError {
    /// No current member has this id.
    #[error("no member has this id")]
    NotFound,
    /// Another store has already claimed this id.
    #[error("another node has already run under this id")]
    AlreadyClaimed,
    /// Another member uses one of the addresses.
    #[error("another member has this address: remove that member first")]
    AddressInUse,
    /// The member has no address.
    #[error("a member needs an address")]
    NoAddress,
    /// The member to promote is a voter.
    #[error("the member is already a voter")]
    NotLearner,
    /// The learner is too far behind the leader to be promoted.
    #[error("the learner has not caught up with the leader: start it, or try again later")]
    LearnerNotReady,
    /// The cluster has the maximum number of learners.
    #[error("the cluster has too many learners: promote or remove one first")]
    TooManyLearners,
    /// The change would leave no voters.
    #[error("the last voter cannot be removed")]
    LastVoter,
    /// The change would leave too few reachable voters for a quorum.
    #[error("too few of the remaining voters are reachable: start them first")]
    NoQuorum,
    /// Another request is pending, or the list is not initialized yet. Retry.
    #[error("another membership change is in progress")]
    Busy,
    /// The leader rejected the request for another reason.
    #[error("{0}")]
    Refused(String),
    /// The update is malformed or too late.
    #[error("{0}")]
    Invalid(String),
}

impl MembershipError {
    /// Returns the number that stands for this error in the log, and the text if the error has one.
    #[must_use]
    pub fn code(&self) -> (i32, &str) {
        match self {
            Self::Invalid(detail) => (5, detail),
            Self::NotFound => (40, ""),
            Self::AddressInUse => (41, ""),
            Self::Busy => (42, ""),
            Self::NotLearner => (43, ""),
            Self::LearnerNotReady => (44, ""),
            Self::TooManyLearners => (45, ""),
            Self::LastVoter => (46, ""),
            Self::NoQuorum => (47, ""),
            Self::Refused(detail) => (48, detail),
            Self::NoAddress => (49, ""),
            Self::AlreadyClaimed => (52, ""),
        }
    }

    /// The inverse of [`MembershipError::code`]. An unknown code becomes [`MembershipError::Invalid`].
    #[must_use]
    pub fn from_code(code: i32, detail: String) -> Self {
        match code {
            40 => Self::NotFound,
            41 => Self::AddressInUse,
            42 => Self::Busy,
            43 => Self::NotLearner,
            44 => Self::LearnerNotReady,
            45 => Self::TooManyLearners,
            46 => Self::LastVoter,
            47 => Self::NoQuorum,
            48 => Self::Refused(detail),
            49 => Self::NoAddress,
            52 => Self::AlreadyClaimed,
            _ => Self::Invalid(detail),
        }
    }
}
