//! The messages between `quorate cluster` and a node (decision 62). They travel between releases, so tags never change.

use crate::{error::Error, members::Record};

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Request {
    /// The cluster to change. A restored copy has the same secret, and similar ids. A status ignores it.
    #[prost(fixed64, tag = "1")]
    pub(crate) cluster: u64,
    /// The member that is meant. One name can lead to several.
    #[prost(uint64, tag = "13")]
    pub(crate) member: u64,
    #[prost(oneof = "Action", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 14, 15, 16")]
    pub(crate) action: Option<Action>,
}

/// No action has a path, so a caller cannot choose which file a node writes.
#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Action {
    #[prost(message, tag = "2")]
    Status(()),
    #[prost(uint64, tag = "3")]
    Remove(u64),
    #[prost(string, tag = "4")]
    AddLearner(String),
    #[prost(uint64, tag = "5")]
    Promote(u64),
    /// With 0, the leader chooses its successor.
    #[prost(uint64, tag = "6")]
    MoveLeader(u64),
    #[prost(message, tag = "7")]
    Snapshot(()),
    /// Whether the state may be unconfirmed.
    #[prost(bool, tag = "8")]
    Backup(bool),
    #[prost(message, tag = "9")]
    SwitchVersion(()),
    #[prost(uint64, tag = "10")]
    KeepState(u64),
    #[prost(message, tag = "11")]
    ResetClock(()),
    /// A [`Place`](super::replay_note::Place).
    #[prost(string, tag = "12")]
    Skip(String),
    #[prost(message, tag = "14")]
    Resume(()),
    #[prost(uint64, tag = "15")]
    KeepStateForRollback(u64),
    #[prost(message, tag = "16")]
    ResetBackups(()),
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Response {
    #[prost(oneof = "Outcome", tags = "1, 2, 3, 4")]
    pub(crate) outcome: Option<Outcome>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Outcome {
    #[prost(message, boxed, tag = "1")]
    Report(Box<Report>),
    /// What the action has produced, such as an id, a version or a path. It may be empty.
    #[prost(string, tag = "2")]
    Done(String),
    /// Why the action had no effect.
    #[prost(string, tag = "3")]
    Failed(String),
    /// Why it is unknown whether it had one.
    #[prost(string, tag = "4")]
    Unknown(String),
}

impl From<Result<String, Error>> for Outcome {
    fn from(result: Result<String, Error>) -> Self {
        match result {
            Ok(product) => Self::Done(product),
            Err(Error::Unknown(why)) => Self::Unknown(why),
            Err(error) => Self::Failed(error.to_string()),
        }
    }
}

/// What a node says about itself. Its id and cluster are 0 until it has them.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Report {
    #[prost(fixed64, tag = "1")]
    pub(crate) cluster: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) id: u64,
    /// The advertised `host:port`.
    #[prost(string, tag = "3")]
    pub(crate) address: String,
    /// The members in its node file.
    #[prost(message, repeated, tag = "4")]
    pub(crate) members: Vec<Record>,
    /// The version of this crate.
    #[prost(string, tag = "5")]
    pub(crate) library: String,
    /// The `VERSION` of its release.
    #[prost(uint32, optional, tag = "6")]
    pub(crate) release: Option<u32>,

    /// The name of its [`Role`](super::Role), in lowercase.
    #[prost(string, tag = "7")]
    pub(crate) role: String,
    #[prost(bool, tag = "8")]
    pub(crate) is_ready: bool,
    #[prost(uint64, optional, tag = "9")]
    pub(crate) lag: Option<u64>,
    /// The version of its state.
    #[prost(uint32, optional, tag = "10")]
    pub(crate) version: Option<u32>,
    #[prost(message, repeated, tag = "11")]
    pub(crate) problems: Vec<ReportedProblem>,

    /// `None` unless Raft runs.
    #[prost(message, optional, tag = "12")]
    pub(crate) details: Option<Details>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ReportedProblem {
    /// The name of its [`ProblemKind`](crate::ProblemKind).
    #[prost(string, tag = "1")]
    pub(crate) kind: String,
    #[prost(string, tag = "2")]
    pub(crate) what: String,
    #[prost(string, tag = "3")]
    pub(crate) advice: String,
    /// The node could not start again.
    #[prost(bool, tag = "4")]
    pub(crate) prevents_restart: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Details {
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    #[prost(uint64, optional, tag = "13")]
    pub(crate) leader: Option<u64>,
    /// The entry that holds its latest membership, and that membership.
    #[prost(uint64, tag = "2")]
    pub(crate) membership_index: u64,
    #[prost(uint64, repeated, tag = "3")]
    pub(crate) voters: Vec<u64>,
    /// The former voters, during a change.
    #[prost(uint64, repeated, tag = "4")]
    pub(crate) outgoing: Vec<u64>,
    #[prost(uint64, repeated, tag = "5")]
    pub(crate) standbys: Vec<u64>,

    /// The checksum of an application's executable.
    #[prost(fixed32, optional, tag = "6")]
    pub(crate) build: Option<u32>,
    #[prost(uint64, tag = "7")]
    pub(crate) applied: u64,
    /// The last entry at which the members have confirmed their state.
    #[prost(uint64, optional, tag = "8")]
    pub(crate) confirmed: Option<u64>,

    #[prost(uint64, tag = "9")]
    pub(crate) log_entries: u64,
    /// The size of its tables or of its last snapshot, if it has either.
    #[prost(uint64, optional, tag = "10")]
    pub(crate) state_bytes: Option<u64>,
    #[prost(uint64, optional, tag = "11")]
    pub(crate) free_bytes: Option<u64>,
    /// The time of its newest scheduled backup, in seconds since the Unix epoch.
    #[prost(uint64, optional, tag = "12")]
    pub(crate) last_backup: Option<u64>,
    /// The members that have just answered its ping.
    #[prost(uint64, repeated, tag = "14")]
    pub(crate) reaches: Vec<u64>,
    /// What can be restored from its archive, if it has one.
    #[prost(message, optional, tag = "15")]
    pub(crate) archive: Option<Restorable>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Restorable {
    #[prost(message, repeated, tag = "1")]
    pub(crate) ranges: Vec<ReportedRange>,
}

/// Its times are in µs since the Unix epoch.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ReportedRange {
    #[prost(uint64, tag = "1")]
    pub(crate) first_index: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) last_index: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) first_time: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) last_time: u64,
}
