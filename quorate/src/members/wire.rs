//! The member list and its updates, as they are stored. The tags are part of the log and snapshot formats.
//!
//! Later releases may add fields, so build these types with `..Default::default()`.

use bytes::Bytes;

use super::{Beginning, Timeline};

/// The members of a cluster, with the pending membership request.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MemberList {
    /// The cluster that the members belong to, or 0 until the list is initialized.
    #[prost(uint64, tag = "1")]
    pub cluster: u64,
    /// The [protocol](MemberList::protocol) if it has been raised, otherwise 0.
    #[prost(uint32, tag = "2")]
    pub(crate) raised_protocol: u32,
    /// The log index of the Raft membership that the list reflects.
    #[prost(uint64, tag = "3")]
    pub(crate) index: u64,
    /// The lowest id that was never used.
    #[prost(uint64, tag = "4")]
    pub(crate) next_id: u64,
    /// The members, sorted by id.
    #[prost(message, repeated, tag = "5")]
    pub members: Vec<Record>,
    /// The number of requests so far.
    #[prost(uint64, tag = "6")]
    pub(crate) requests: u64,
    #[prost(message, optional, tag = "7")]
    pub(crate) pending: Option<Request>,
    /// The outcomes of the latest requests, sorted by number.
    #[prost(message, repeated, tag = "8")]
    pub(crate) outcomes: Vec<Outcome>,
    /// The learners that were added by [`Kind::Join`], and wait for their promotion.
    #[prost(uint64, repeated, tag = "9")]
    pub(crate) joining: Vec<u64>,
    /// The members that get a vote when one is free, unless they have one. A voter is listed here before it is demoted.
    #[prost(uint64, repeated, tag = "10")]
    pub(crate) standbys: Vec<u64>,
    /// The standbys that do not answer. An upgrade does not wait for them.
    #[prost(uint64, repeated, tag = "11")]
    pub(crate) absent: Vec<u64>,
    /// The members that have reported a full disk, sorted by id (decision 58).
    #[prost(message, repeated, tag = "12")]
    pub(crate) full_disks: Vec<FullDisk>,
    /// The cluster's [timeline](MemberList::timeline), unless that is the first of its lineage.
    #[prost(message, optional, tag = "13")]
    pub(crate) timeline: Option<Timeline>,
    #[prost(message, optional, tag = "14")]
    pub(crate) backups: Option<BackupRecord>,
}

/// What the cluster's archive and its backup directories should hold (decision 63).
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct BackupRecord {
    /// Counts the changes. An update is rejected unless it has the next number.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The list does not decode it.
    #[prost(bytes = "bytes", tag = "2")]
    pub inventory: Bytes,
}

/// A member whose disk is full, apart from its reserve.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct FullDisk {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    #[prost(bool, tag = "2")]
    pub(crate) is_voter: bool,
}

/// What a member says about its own disk.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SpaceReport {
    /// The member.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Whether its disk is full, apart from its reserve.
    #[prost(bool, tag = "2")]
    pub is_full: bool,
    /// Whether it votes, which the list does not know.
    #[prost(bool, tag = "3")]
    pub is_voter: bool,
    /// The log index of the Raft membership that says so. The report is rejected if the list reflects a later one.
    #[prost(uint64, tag = "4")]
    pub membership_index: u64,
}

/// What is known about one member.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Record {
    /// The node id.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// A name for people. Empty until the member has published its record.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Where peers reach the member. Sorted, without duplicates.
    #[prost(string, repeated, tag = "3")]
    pub peer_urls: Vec<String>,
    /// Where clients reach the member. Sorted, without duplicates.
    #[prost(string, repeated, tag = "4")]
    pub client_urls: Vec<String>,
    /// The newest protocol that the member supports, or 0 until it has published its record.
    #[prost(uint32, tag = "5")]
    pub protocol: u32,
    /// The [`VERSION`](crate::App::VERSION) of its application, or 0 if it has published none.
    #[prost(uint32, tag = "6")]
    pub app_version: u32,
}

/// A command that changes a [`MemberList`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Update {
    /// The cluster's id. A state that was restored from a backup lists the members of another cluster.
    #[prost(uint64, tag = "1")]
    pub cluster: u64,
    /// If not 0, the update is valid only in an entry of this term. This fences off a deposed leader.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The change, or `None` if this release does not know it.
    #[prost(oneof = "Change", tags = "3, 4, 5, 6, 7, 8, 9, 11, 13, 14")]
    pub change: Option<Change>,
    /// The [oldest protocol](super::Registry::OLDEST_PROTOCOL) of the proposer's release.
    #[prost(uint32, tag = "10")]
    pub protocol: u32,
    /// With this, an update that takes the list over from another cluster begins a timeline.
    #[prost(message, optional, tag = "12")]
    pub beginning: Option<Beginning>,
}

/// The kinds of [`Update`].
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
#[non_exhaustive]
pub enum Change {
    /// Initializes a list that is empty, belongs to another cluster, or has an older protocol than the update.
    #[prost(message, tag = "3")]
    Initialize(RaftMembers),
    /// Publishes a member's own record. Empty `peer_urls` keep the stored ones.
    #[prost(message, tag = "4")]
    Publish(Record),
    /// Publishes URLs on a member's behalf. Ignored if the member has any.
    #[prost(message, tag = "5")]
    PublishOnBehalf(Record),
    /// Changes a member's peer URLs. Only `id` and `peer_urls` are used.
    #[prost(message, tag = "6")]
    Move(Record),
    /// Requests a membership change. The list assigns its number, and the id of a new member.
    #[prost(message, tag = "7")]
    Request(Request),
    /// Rejects the pending request.
    #[prost(message, tag = "8")]
    Reject(Outcome),
    /// Like `Publish`, but only once per id. This keeps an empty store from taking an id that has been in use.
    #[prost(message, tag = "9")]
    Claim(Record),
    /// Says that a member's disk has become full, or has room again.
    #[prost(message, tag = "11")]
    Space(SpaceReport),
    /// Ends the [pause](Timeline::is_paused) of the timeline.
    #[prost(bool, tag = "13")]
    Resume(bool),
    /// Replaces the record of the backups.
    #[prost(message, tag = "14")]
    Backups(BackupRecord),
}

/// A committed Raft membership.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RaftMembers {
    /// Its log index.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The voters, in ascending order.
    #[prost(uint64, repeated, tag = "2")]
    pub voters: Vec<u64>,
    /// The learners, in ascending order.
    #[prost(uint64, repeated, tag = "3")]
    pub learners: Vec<u64>,
    /// The lowest id that was never used.
    #[prost(uint64, tag = "4")]
    pub next_id: u64,
}

/// A request to change the membership.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Request {
    /// The sequence number, from 1.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// What to do.
    #[prost(enumeration = "Kind", tag = "2")]
    pub kind: i32,
    /// The member to add, promote or remove.
    #[prost(uint64, tag = "3")]
    pub id: u64,
    /// The peer URLs of a member to add.
    #[prost(string, repeated, tag = "4")]
    pub peer_urls: Vec<String>,
}

/// The kinds of [`Request`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, prost::Enumeration)]
#[repr(i32)]
#[non_exhaustive]
pub enum Kind {
    /// A kind that this release does not know.
    Unknown = 0,
    /// Adds a learner that is promoted once it has caught up.
    Add = 1,
    /// Adds a learner. If the request has the id and a URL of a learner, the same change removes that one.
    AddLearner = 2,
    /// Makes a learner a voter.
    Promote = 3,
    /// Removes a member.
    Remove = 4,
    /// Like `Add`, but the learner is promoted only once the registry [allows it](super::Registry::may_vote).
    #[doc(hidden)]
    Join = 5,
    /// Marks a member as a standby. This takes effect at once.
    #[doc(hidden)]
    StandBy = 6,
    /// Likewise, marks a member as a standby that has long been silent.
    #[doc(hidden)]
    Absent = 7,
}

/// How a [`Request`] ended.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Outcome {
    /// The request's number.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The [code](super::MembershipError::code) of the rejection, or 0 on success.
    #[prost(int32, tag = "2")]
    pub code: i32,
    /// The text of a rejection that has one.
    #[prost(string, tag = "3")]
    pub detail: String,
}

/// The reply to an [`Update`]. Both fields are 0 unless it was a [`Request`].
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Receipt {
    /// The number assigned to the request.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The member that the request affects.
    #[prost(uint64, tag = "2")]
    pub id: u64,
}
