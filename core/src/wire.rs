//! The versioned wire format of messages: a small protobuf header followed by unmodified blocks of entries.
//!
//! A frame is `version: u8`, `header length: u32 LE`, the header (`quorate.v1.Header` in
//! `proto/quorate.proto`), and then the blocks, whose lengths are in the header. The transport delimits
//! frames on a stream and routes them to groups.
//!
//! A block is encoded once, when its batch is proposed, and is shared by every frame that carries it. A
//! received block is copied once, so that a small payload never pins a receive buffer.

mod hot;

use alloc::{boxed::Box, vec::Vec};
use bytes::Bytes;
use prost::Message as _;

use crate::{
    BlockError, Body, Few, Incarnation, Index, LogId, Malformed, Membership, MembershipError, Message,
    RequestId, Run, Snapshot, Term, membership::MembershipRecord,
};

/// The version that [`encode`] writes.
pub const VERSION: u8 = 1;

/// The versions that [`decode`] reads.
pub const KNOWN_VERSIONS: &[u8] = &[1];

/// The longest frame that [`decode`] accepts. It bounds what a peer can make a node buffer.
pub const MAX_FRAME: usize = 64 << 20;

/// The bytes before the header: the version and the header's length.
const PREFIX: usize = 5;

/// An encoded message, in pieces suitable for one vectored write. It borrows the entries instead of copying
/// them.
#[derive(Clone, Debug)]
pub struct Frame<'a> {
    head: Head,
    entries: &'a [Run],
}

/// Version, header length and header.
#[derive(Clone, Debug)]
enum Head {
    /// The common case, which needs no allocation.
    Short(hot::Head),
    Long(Vec<u8>),
}

impl<'a> Frame<'a> {
    /// Returns the first piece: version, header length and header.
    #[must_use]
    pub fn head(&self) -> &[u8] {
        match &self.head {
            Head::Short(head) => head.as_slice(),
            Head::Long(head) => head,
        }
    }

    /// Returns the blocks of entries that follow the head.
    pub fn blocks(&self) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        self.entries.iter().map(Run::block)
    }

    /// Returns the frame's total size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.blocks().fold(self.head().len(), |sum, block| sum.saturating_add(block.len()))
    }

    /// Appends the whole frame to `out`.
    pub fn write_to(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.head());
        for block in self.blocks() {
            out.extend_from_slice(block);
        }
    }

    /// Copies the frame into one buffer.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        let mut bytes = Vec::with_capacity(self.bytes());
        self.write_to(&mut bytes);
        bytes.into()
    }
}

/// The reason why bytes are not a valid message.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// The wire version is unknown.
    #[error("unknown wire version {found}; this node knows {known:?}", known = KNOWN_VERSIONS)]
    Version {
        /// The version found.
        found: u8,
    },
    /// The frame exceeds [`MAX_FRAME`].
    #[error("a frame of {len} bytes is longer than {MAX_FRAME}")]
    TooLong {
        /// The frame's length.
        len: usize,
    },
    /// The frame is truncated.
    #[error("the frame ends after {len} bytes, but {wanted} were announced")]
    Truncated {
        /// The frame's length.
        len: usize,
        /// The length expected.
        wanted: usize,
    },
    /// Extra bytes follow the frame.
    #[error("{extra} bytes follow the end of the frame")]
    Trailing {
        /// The number of extra bytes.
        extra: usize,
    },
    /// The header is not valid protobuf, or lacks a required part.
    #[error("the frame's header can't be read: {0}")]
    Header(&'static str),
    /// A block of entries is invalid.
    #[error("the frame's entries: {0}")]
    Block(#[from] BlockError),
    /// A snapshot's membership is invalid.
    #[error("the snapshot's membership: {0}")]
    Membership(#[from] MembershipError),
    /// The message decodes but fails [`Message::validate`].
    #[error("{0}")]
    Malformed(#[from] Malformed),
}

/// Encodes a message.
#[must_use]
pub fn encode(message: &Message) -> Frame<'_> {
    let entries = if let Body::Append { entries, .. } = &message.body { entries.as_slice() } else { &[] };
    let head = match hot::head(message) {
        Some(head) => Head::Short(head),
        None => long_head(message),
    };
    Frame { head, entries }
}

/// Encodes the head of any message, with prost.
fn long_head(message: &Message) -> Head {
    let header = header_of(message);
    let len = header.encoded_len();

    let mut head = Vec::with_capacity(PREFIX.saturating_add(len));
    head.push(VERSION);
    head.extend_from_slice(&u32::try_from(len).unwrap_or(u32::MAX).to_le_bytes());
    // A `Vec` grows as needed, so encoding cannot fail.
    let _infallible = header.encode(&mut head);
    Head::Long(head)
}

/// Decodes and validates a message. The result is well formed, but may still contradict the receiver's state.
///
/// # Errors
/// If the bytes are not exactly one frame of a known version, or the message is malformed.
pub fn decode(frame: &[u8]) -> Result<Message, DecodeError> {
    let len = frame.len();
    let (&found, rest) = frame.split_first().ok_or(DecodeError::Truncated { len, wanted: PREFIX })?;
    if !KNOWN_VERSIONS.contains(&found) {
        return Err(DecodeError::Version { found });
    }
    if len > MAX_FRAME {
        return Err(DecodeError::TooLong { len });
    }

    let (header_len, rest) =
        rest.split_first_chunk::<4>().ok_or(DecodeError::Truncated { len, wanted: PREFIX })?;
    let header_len = u32::from_le_bytes(*header_len) as usize;
    let wanted = PREFIX.saturating_add(header_len);
    let (header, blocks) = rest.split_at_checked(header_len).ok_or(DecodeError::Truncated { len, wanted })?;

    let message = match hot::message(header, blocks, len) {
        Some(message) => message?,
        None => {
            let header = Header::decode(header).map_err(|_| DecodeError::Header("not a protobuf message"))?;
            message_of(header, blocks, len)?
        }
    };

    message.validate()?;
    Ok(message)
}

fn header_of(message: &Message) -> Header {
    let kind = match &message.body {
        Body::PreVote { id, last } => {
            Kind::PreVote(PreVote { id: encode_id(*id), last: encode_log_id(*last) })
        }
        Body::PreVoteReply { id, granted } => {
            Kind::PreVoteReply(PreVoteReply { id: encode_id(*id), granted: *granted })
        }
        Body::Vote { last, commit, transfer } => Kind::Vote(Vote {
            last: encode_log_id(*last),
            commit: encode_log_id(*commit),
            transfer: *transfer,
        }),
        Body::VoteReply { granted, commit } => {
            Kind::VoteReply(VoteReply { granted: *granted, commit: encode_log_id(*commit) })
        }
        Body::Append { prev, commit, entries } => {
            let runs = entries
                .iter()
                .map(|run| RunHeader { term: run.term().0, bytes: run.bytes() as u64 })
                .collect();
            Kind::Append(Append { prev: encode_log_id(*prev), commit: commit.0, runs })
        }
        Body::Appended { up_to } => Kind::Appended(Appended { up_to: up_to.0 }),
        Body::Conflict { prev, hint } => {
            Kind::Conflict(Conflict { prev: prev.0, hint: encode_log_id(*hint) })
        }
        Body::Heartbeat { commit, round, quiesce } => {
            Kind::Heartbeat(Heartbeat { commit: commit.0, round: *round, quiesce: *quiesce })
        }
        Body::HeartbeatReply { round, asleep } => {
            Kind::HeartbeatReply(HeartbeatReply { round: *round, asleep: *asleep })
        }
        Body::Commit { commit } => Kind::Commit(Commit { commit: commit.0 }),
        Body::ReadIndex { id } => Kind::ReadIndex(ReadIndex { id: encode_id(*id) }),
        Body::ReadIndexReply { id, index } => {
            Kind::ReadIndexReply(ReadIndexReply { id: encode_id(*id), index: index.map(|index| index.0) })
        }
        Body::TimeoutNow => Kind::TimeoutNow(TimeoutNow {}),
        Body::InstallSnapshot { snapshot } => Kind::InstallSnapshot(InstallSnapshot {
            last: encode_log_id(snapshot.last),
            membership: Some(snapshot.membership.record()),
        }),
    };

    Header { term: message.term.0, kind: Some(kind) }
}

/// Builds a message from its decoded header and its blocks. `len` is the length of the whole frame.
fn message_of(header: Header, blocks: &[u8], len: usize) -> Result<Message, DecodeError> {
    let term = Term(header.term);
    let kind = header.kind.ok_or(DecodeError::Header("unknown message kind"))?;

    let body = match kind {
        Kind::PreVote(m) => Body::PreVote { id: decode_id(m.id), last: decode_log_id(m.last) },
        Kind::PreVoteReply(m) => Body::PreVoteReply { id: decode_id(m.id), granted: m.granted },
        Kind::Vote(m) => {
            Body::Vote { last: decode_log_id(m.last), commit: decode_log_id(m.commit), transfer: m.transfer }
        }
        Kind::VoteReply(m) => Body::VoteReply { granted: m.granted, commit: decode_log_id(m.commit) },
        Kind::Append(m) => {
            let prev = decode_log_id(m.prev);
            let entries = decode_entries(prev, m.runs.iter(), blocks, len)?;
            let body = Body::Append { prev, commit: Index(m.commit), entries };
            return Ok(Message { term, body });
        }
        Kind::Appended(m) => Body::Appended { up_to: Index(m.up_to) },
        Kind::Conflict(m) => Body::Conflict { prev: Index(m.prev), hint: decode_log_id(m.hint) },
        Kind::Heartbeat(m) => Body::Heartbeat { commit: Index(m.commit), round: m.round, quiesce: m.quiesce },
        Kind::HeartbeatReply(m) => Body::HeartbeatReply { round: m.round, asleep: m.asleep },
        Kind::Commit(m) => Body::Commit { commit: Index(m.commit) },
        Kind::ReadIndex(m) => Body::ReadIndex { id: decode_id(m.id) },
        Kind::ReadIndexReply(m) => Body::ReadIndexReply { id: decode_id(m.id), index: m.index.map(Index) },
        Kind::TimeoutNow(TimeoutNow {}) => Body::TimeoutNow,
        Kind::InstallSnapshot(m) => {
            let membership = m.membership.ok_or(DecodeError::Header("a snapshot without its membership"))?;
            let membership = Membership::of_record(membership)?;
            Body::InstallSnapshot { snapshot: Box::new(Snapshot { last: decode_log_id(m.last), membership }) }
        }
    };

    // Only an append has blocks.
    if !blocks.is_empty() {
        return Err(DecodeError::Trailing { extra: blocks.len() });
    }
    Ok(Message { term, body })
}

/// Parses an append's entries, which must fill `blocks` exactly. `len` is the length of the whole frame.
fn decode_entries<'a>(
    prev: LogId,
    runs: impl Iterator<Item = &'a RunHeader>,
    blocks: &[u8],
    len: usize,
) -> Result<Few<Run>, DecodeError> {
    let mut entries = Few::new();
    let mut rest = blocks;
    // A run's header has no index: each run starts after the previous one.
    let mut first = prev.index.next();

    for header in runs {
        let block_len = usize::try_from(header.bytes).unwrap_or(usize::MAX);
        let wanted = len.saturating_sub(rest.len()).saturating_add(block_len);
        let (block, after) =
            rest.split_at_checked(block_len).ok_or(DecodeError::Truncated { len, wanted })?;
        rest = after;

        let run = Run::parse(Term(header.term), first, Bytes::copy_from_slice(block))?;
        first = run.last().next();
        entries.push(run);
    }

    if !rest.is_empty() {
        return Err(DecodeError::Trailing { extra: rest.len() });
    }
    Ok(entries)
}

fn encode_id(id: RequestId) -> Option<RequestIdRecord> {
    Some(RequestIdRecord { incarnation: id.incarnation.0, number: id.number })
}

fn decode_id(id: Option<RequestIdRecord>) -> RequestId {
    id.map_or_else(RequestId::default, |id| RequestId {
        incarnation: Incarnation(id.incarnation),
        number: id.number,
    })
}

fn encode_log_id(id: LogId) -> Option<LogIdRecord> {
    Some(LogIdRecord { term: id.term.0, index: id.index.0 })
}

fn decode_log_id(id: Option<LogIdRecord>) -> LogId {
    id.map_or(LogId::ZERO, |id| LogId::new(Term(id.term), Index(id.index)))
}

// The messages of `proto/quorate.proto`, package `quorate.v1`. `tests/it/proto.rs` checks that the two agree.

#[derive(Clone, PartialEq, prost::Message)]
struct Header {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(oneof = "Kind", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15")]
    kind: Option<Kind>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum Kind {
    #[prost(message, tag = "2")]
    PreVote(PreVote),
    #[prost(message, tag = "3")]
    PreVoteReply(PreVoteReply),
    #[prost(message, tag = "4")]
    Vote(Vote),
    #[prost(message, tag = "5")]
    VoteReply(VoteReply),
    #[prost(message, tag = "6")]
    Append(Append),
    #[prost(message, tag = "7")]
    Appended(Appended),
    #[prost(message, tag = "8")]
    Conflict(Conflict),
    #[prost(message, tag = "9")]
    Heartbeat(Heartbeat),
    #[prost(message, tag = "10")]
    HeartbeatReply(HeartbeatReply),
    #[prost(message, tag = "11")]
    Commit(Commit),
    #[prost(message, tag = "12")]
    ReadIndex(ReadIndex),
    #[prost(message, tag = "13")]
    ReadIndexReply(ReadIndexReply),
    #[prost(message, tag = "14")]
    TimeoutNow(TimeoutNow),
    #[prost(message, tag = "15")]
    InstallSnapshot(InstallSnapshot),
}

#[derive(Clone, PartialEq, prost::Message)]
struct RequestIdRecord {
    #[prost(uint64, tag = "1")]
    incarnation: u64,
    #[prost(uint64, tag = "2")]
    number: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LogIdRecord {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    index: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PreVote {
    #[prost(message, optional, tag = "1")]
    id: Option<RequestIdRecord>,
    #[prost(message, optional, tag = "2")]
    last: Option<LogIdRecord>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PreVoteReply {
    #[prost(message, optional, tag = "1")]
    id: Option<RequestIdRecord>,
    #[prost(bool, tag = "2")]
    granted: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Vote {
    #[prost(message, optional, tag = "1")]
    last: Option<LogIdRecord>,
    #[prost(message, optional, tag = "2")]
    commit: Option<LogIdRecord>,
    #[prost(bool, tag = "3")]
    transfer: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct VoteReply {
    #[prost(bool, tag = "1")]
    granted: bool,
    #[prost(message, optional, tag = "2")]
    commit: Option<LogIdRecord>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Append {
    #[prost(message, optional, tag = "1")]
    prev: Option<LogIdRecord>,
    #[prost(uint64, tag = "2")]
    commit: u64,
    #[prost(message, repeated, tag = "3")]
    runs: Vec<RunHeader>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RunHeader {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    bytes: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Appended {
    #[prost(uint64, tag = "1")]
    up_to: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Conflict {
    #[prost(uint64, tag = "1")]
    prev: u64,
    #[prost(message, optional, tag = "2")]
    hint: Option<LogIdRecord>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Heartbeat {
    #[prost(uint64, tag = "1")]
    commit: u64,
    #[prost(uint64, tag = "2")]
    round: u64,
    #[prost(bool, tag = "3")]
    quiesce: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HeartbeatReply {
    #[prost(uint64, tag = "1")]
    round: u64,
    #[prost(bool, tag = "2")]
    asleep: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Commit {
    #[prost(uint64, tag = "1")]
    commit: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ReadIndex {
    #[prost(message, optional, tag = "1")]
    id: Option<RequestIdRecord>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ReadIndexReply {
    #[prost(message, optional, tag = "1")]
    id: Option<RequestIdRecord>,
    #[prost(uint64, optional, tag = "2")]
    index: Option<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct TimeoutNow {}

#[derive(Clone, PartialEq, prost::Message)]
struct InstallSnapshot {
    #[prost(message, optional, tag = "1")]
    last: Option<LogIdRecord>,
    #[prost(message, optional, tag = "2")]
    membership: Option<MembershipRecord>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn log_id() -> impl Strategy<Value = LogId> {
        (number(), number()).prop_map(|(term, index)| LogId::new(Term(term), Index(index)))
    }

    /// Generates numbers of every varint length.
    fn number() -> impl Strategy<Value = u64> {
        (any::<u64>(), 0..=64_u32).prop_map(|(value, less)| value.checked_shr(less).unwrap_or(0))
    }

    fn run() -> impl Strategy<Value = Run> {
        let commands = prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 1..3);
        let run = |(term, commands): (u64, Vec<Vec<u8>>)| Run::commands(Term(term), Index(1), &commands);
        (1..99_u64, commands).prop_filter_map("there is a command", run)
    }

    fn body() -> impl Strategy<Value = Body> {
        prop_oneof![
            (log_id(), number(), prop::collection::vec(run(), 0..6)).prop_map(|(prev, commit, runs)| {
                Body::Append { prev, commit: Index(commit), entries: runs.into_iter().collect() }
            }),
            number().prop_map(|up_to| Body::Appended { up_to: Index(up_to) }),
            (number(), number(), any::<bool>()).prop_map(|(commit, round, quiesce)| Body::Heartbeat {
                commit: Index(commit),
                round,
                quiesce
            }),
            (number(), any::<bool>()).prop_map(|(round, asleep)| Body::HeartbeatReply { round, asleep }),
            number().prop_map(|commit| Body::Commit { commit: Index(commit) }),
            (log_id(), number()).prop_map(|(hint, prev)| Body::Conflict { prev: Index(prev), hint }),
        ]
    }

    /// Decodes with prost alone, bypassing the fast path.
    fn by_prost(frame: &[u8]) -> Option<Result<Message, DecodeError>> {
        let (len, rest) = frame.get(1..)?.split_first_chunk::<4>()?;
        let (header, blocks) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        Some(message_of(Header::decode(header).ok()?, blocks, frame.len()))
    }

    #[test]
    fn fast_path_decodes_the_frequent_messages() {
        for n in [1, 127, 128, 1 << 40] {
            let (term, index) = (Term(n), Index(n));
            let run = Run::commands(term, index.next(), &[b"x"]).unwrap();
            for body in [
                Body::Append { prev: LogId::new(term, index), commit: index, entries: Few::one(run) },
                Body::Appended { up_to: index },
                Body::Heartbeat { commit: index, round: n, quiesce: n == 1 },
                Body::HeartbeatReply { round: n, asleep: n == 1 },
                Body::Commit { commit: index },
            ] {
                let message = Message { term, body };
                let frame = encode(&message);
                let header = frame.head().len();
                let bytes = frame.into_bytes();
                let read = hot::message(&bytes[PREFIX..header], &bytes[header..], bytes.len());
                assert_eq!(read, Some(Ok(message)));
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 4000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn fast_path_encoding_matches_prost(term in number(), body in body()) {
            let message = Message { term: Term(term), body };
            let frame = encode(&message);
            prop_assert_eq!(&frame.head()[PREFIX..], &header_of(&message).encode_to_vec()[..]);
            let by_prost = matches!(&message.body, Body::Append { entries, .. } if entries.len() > 3)
                || matches!(&message.body, Body::Conflict { .. })
                || frame.head().len() > 80;
            prop_assert_eq!(hot::head(&message).is_none(), by_prost);
        }

        #[test]
        fn fast_path_decoding_matches_prost(
            term in number(),
            body in body(),
            changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        ) {
            let mut frame = encode(&Message { term: Term(term), body }).into_bytes().to_vec();
            for (at, byte) in changes {
                // Mostly corrupt the header.
                let at = at.index(frame.len().min(40)).max(PREFIX).min(frame.len() - 1);
                frame[at] = byte;
            }
            let header = u32::from_le_bytes([frame[1], frame[2], frame[3], frame[4]]) as usize;
            let (header, blocks) = frame[PREFIX..].split_at(header);
            if let Some(message) = hot::message(header, blocks, frame.len()) {
                prop_assert_eq!(Some(message), by_prost(&frame));
            }
        }
    }
}
