//! The node file: what a node knows about itself and its cluster apart from its store.
//!
//! The file is [`MAGIC`], [`VERSION`], a CRC-32C of the version and the body as 4 little-endian bytes, and a
//! [`State`] as the body.

use prost::Message as _;
use quorate_core::{Index, LogId, NodeId, Term};
use quorate_storage_redb::Identity;

use crate::{
    error::Stopped,
    legacy::RecordedHash,
    members::{Record, Timeline},
};

const MAGIC: &[u8; 4] = b"QNOD";
const VERSION: u8 = 1;

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct State {
    /// Identifies a directory that has never had a store. It is durable before any peer sees it, and is dropped
    /// when the node gets an id, so it stands for at most one store.
    #[prost(fixed64, tag = "1")]
    pub(super) token: u64,
    /// The cluster's id, or 0 if the node knows none.
    #[prost(fixed64, tag = "2")]
    pub(super) cluster: u64,
    /// This node's id, or 0 if it has none.
    #[prost(uint64, tag = "3")]
    pub(super) id: u64,
    /// The tokens of the nodes that formed the cluster, in the order of their ids, if this node is one of them.
    #[prost(fixed64, repeated, tag = "4")]
    pub(super) founders: Vec<u64>,
    /// The last known members.
    #[prost(message, repeated, tag = "5")]
    pub(super) members: Vec<Record>,
    /// The voters of a store that has yet to be created. Cleared before the store is first used.
    #[prost(uint64, repeated, tag = "6")]
    pub(super) planned_voters: Vec<u64>,
    /// The store must not be used again.
    #[prost(bool, tag = "7")]
    pub(super) lost: bool,
    /// The address for which the token was drawn. A copy of the directory at another address draws its own.
    #[prost(string, tag = "8")]
    pub(super) token_address: String,
    /// It is kept until the log has a confirmation.
    #[prost(message, optional, tag = "9")]
    pub(super) recorded_hash: Option<RecordedHash>,
    /// The ids and addresses of the unlisted members at the time that this directory changed its address. If it is a
    /// copy, the originals run there.
    #[prost(message, repeated, tag = "10")]
    pub(super) avoided: Vec<Record>,
    /// This directory's id was found running at its former address.
    #[prost(bool, tag = "11")]
    pub(super) is_copy: bool,
    /// The fingerprint of the backup that the cluster was restored from, or 0.
    #[prost(fixed64, tag = "12")]
    pub(super) origin: u64,
    /// The cluster whose store the planned one replaces, or 0 if that is `cluster`.
    #[prost(fixed64, tag = "14")]
    pub(super) abandoned: u64,
    /// This node has asked for a new id, so it may itself have caused the removal of `id`, or the addition of a member.
    #[prost(bool, tag = "15")]
    pub(super) is_replacing: bool,
    /// The peers in other clusters that have kept this node from serving. Their silence does not end that.
    #[prost(string, repeated, tag = "16")]
    pub(super) awaited: Vec<String>,
    /// The peer list at that time. Another list is the operator's decision to go on without them.
    #[prost(string, repeated, tag = "17")]
    pub(super) awaited_with: Vec<String>,
    /// The cluster's timeline, unless that is the first of its lineage or has yet to begin.
    #[prost(message, optional, tag = "18")]
    pub(super) timeline: Option<Timeline>,
    /// See [`Beginning::requested_at`](crate::members::Beginning::requested_at).
    #[prost(uint64, optional, tag = "19")]
    pub(super) requested_at: Option<u64>,
    /// Where the log ended before a recovery whose timeline has yet to begin, or 0.
    #[prost(uint64, tag = "20")]
    pub(super) recovered_term: u64,
    #[prost(uint64, tag = "21")]
    pub(super) recovered_index: u64,
    /// The node has stopped for good, because of a later timeline.
    #[prost(message, optional, tag = "22")]
    pub(super) superseded: Option<Superseded>,
}

/// A peer with a later timeline.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Superseded {
    #[prost(string, tag = "1")]
    pub(super) peer: String,
    /// How many of this node's entries that timeline lacks.
    #[prost(uint64, tag = "2")]
    pub(super) lost_entries: u64,
}

impl Superseded {
    pub(super) fn reason(self) -> Stopped {
        Stopped::Superseded { peer: self.peer, lost_entries: self.lost_entries }
    }
}

/// Returns the node file of a store that was restored or recovered at the time `now`, in µs since the Unix epoch.
/// `recovered_log` is where its log ended before a recovery.
pub(crate) fn pending_file(cluster: u64, id: NodeId, now: u64, recovered_log: LogId) -> Vec<u8> {
    let LogId { term, index } = recovered_log;
    let state = State { cluster, id: id.0, requested_at: Some(now), ..State::default() };
    State { recovered_term: term.0, recovered_index: index.0, ..state }.to_file()
}

/// Returns whether the node with this file has met a cluster that keeps it from serving.
pub(crate) fn is_held_back(file: &[u8]) -> bool {
    State::from_file(file).is_ok_and(|state| state.superseded.is_some() || !state.awaited.is_empty())
}

/// Why a node file cannot be used.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Unreadable {
    Damaged,
    Version(u8),
}

impl State {
    /// Returns whether the directory has never been part of a cluster.
    pub(super) const fn is_empty(&self) -> bool {
        self.cluster == 0 && !self.lost
    }

    pub(super) fn timeline(&self) -> Timeline {
        self.timeline.unwrap_or(Timeline::first(self.cluster))
    }

    /// Forgets what only a pending node needs.
    pub(super) fn begin(&mut self, timeline: Timeline) {
        let timeline = (timeline.number > 0).then_some(timeline);
        *self = Self { cluster: self.cluster, id: self.id, origin: self.origin, timeline, ..Self::default() };
    }

    pub(super) fn recovered_log(&self) -> Option<LogId> {
        (self.recovered_index > 0)
            .then_some(LogId::new(Term(self.recovered_term), Index(self.recovered_index)))
    }

    /// Replaces the last known members. A founder that has not published its address keeps the listed one.
    pub(super) fn remember(&mut self, mut members: Vec<Record>) {
        for member in members.iter_mut().filter(|member| member.peer_urls.is_empty()) {
            if let Some(known) = self.members.iter().find(|known| known.id == member.id) {
                member.peer_urls.clone_from(&known.peer_urls);
            }
        }
        self.members = members;
    }

    /// Returns the last known record of member `id`.
    pub(super) fn member(&self, id: u64) -> Option<&Record> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the last known members other than this node.
    pub(super) fn others(&self) -> impl Iterator<Item = &Record> {
        self.members.iter().filter(|member| member.id != self.id)
    }

    pub(super) fn identity(&self) -> Identity {
        Identity { cluster: self.cluster.into(), node: NodeId(self.id) }
    }

    pub(super) fn to_file(&self) -> Vec<u8> {
        let body = self.encode_to_vec();
        let checksum = checksum(VERSION, &body);
        [&MAGIC[..], &[VERSION], &checksum.to_le_bytes(), &body].concat()
    }

    pub(super) fn from_file(bytes: &[u8]) -> Result<Self, Unreadable> {
        let Some(&[version, a, b, c, d, ref body @ ..]) = bytes.strip_prefix(MAGIC) else {
            return Err(Unreadable::Damaged);
        };

        // The checksum covers the version, so damage is never mistaken for a newer release's file.
        let stored_checksum = u32::from_le_bytes([a, b, c, d]);
        if checksum(version, body) != stored_checksum {
            return Err(Unreadable::Damaged);
        }
        if version != VERSION {
            return Err(Unreadable::Version(version));
        }

        Self::decode(body).map_err(|_| Unreadable::Damaged)
    }
}

fn checksum(version: u8, body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&[version]), body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_without_an_address_keeps_the_known_one() {
        let record = |id, urls: &[&str]| Record {
            id,
            peer_urls: urls.iter().map(ToString::to_string).collect(),
            ..Record::default()
        };
        let mut state = State { members: vec![record(1, &["a:1"]), record(2, &["b:1"])], ..State::default() };
        state.remember(vec![record(1, &["c:1"]), record(2, &[])]);
        assert_eq!(state.members, [record(1, &["c:1"]), record(2, &["b:1"])]);
    }

    #[test]
    fn the_encoding_is_stable_and_any_damage_is_detected() {
        let members = vec![Record { id: 5, ..Record::default() }];
        let state = State {
            token: 1,
            cluster: 2,
            id: 3,
            founders: vec![4],
            members,
            planned_voters: vec![6],
            lost: true,
            token_address: "a".into(),
            recorded_hash: Some(RecordedHash { index: 7, term: 8, hash: 9 }),
            avoided: vec![Record { id: 10, ..Record::default() }],
            is_copy: true,
            origin: 11,
            abandoned: 13,
            is_replacing: true,
            awaited: vec!["c".into()],
            awaited_with: vec!["d".into()],
            timeline: Some(Timeline { number: 14, ..Timeline::default() }),
            requested_at: Some(15),
            recovered_term: 16,
            recovered_index: 17,
            superseded: Some(Superseded { peer: "e".into(), lost_entries: 18 }),
        };
        let file = state.to_file();
        let body = b"\x09\x01\0\0\0\0\0\0\0\x11\x02\0\0\0\0\0\0\0\x18\x03\x22\x08\x04\0\0\0\0\0\0\0\
            \x2a\x02\x08\x05\x32\x01\x06\x38\x01\x42\x01a\x4a\x0d\x08\x07\x10\x08\x19\x09\0\0\0\0\0\0\0\
            \x52\x02\x08\x0a\x58\x01\x61\x0b\0\0\0\0\0\0\0\
            \x71\x0d\0\0\0\0\0\0\0\x78\x01\x82\x01\x01c\x8a\x01\x01d\x92\x01\x02\x10\x0e\x98\x01\x0f\
            \xa0\x01\x10\xa8\x01\x11\xb2\x01\x05\x0a\x01e\x10\x12";
        assert_eq!((&file[..5], &file[9..]), (&b"QNOD\x01"[..], &body[..]));
        assert_eq!(State::from_file(&file), Ok(state));
        for at in 0..file.len() {
            let mut flipped = file.clone();
            flipped[at] ^= 2;
            assert_eq!(State::from_file(&flipped), Err(Unreadable::Damaged));
            assert_eq!(State::from_file(&file[..at]), Err(Unreadable::Damaged));
        }
        let newer = [&b"QNOD\x02"[..], &crc32c::crc32c(&[2]).to_le_bytes()].concat();
        assert_eq!(State::from_file(&newer), Err(Unreadable::Version(2)));
    }
}
