//! Fast path for the most frequent headers, which prost takes about a thousand instructions each to process.
//!
//! The output is byte for byte what prost writes, so any protobuf library can read it. Anything unusual falls
//! back to prost: a header with many runs, fields in another order, or an unknown field.

use super::{DecodeError, PREFIX, RunHeader, VERSION, decode_entries};
use crate::{Body, Few, Index, LogId, Message, Term};

// The tags of `Header.kind` in `proto/quorate.proto` that have a fast path.
const APPEND: u8 = 6;
const APPENDED: u8 = 7;
const HEARTBEAT: u8 = 9;
const HEARTBEAT_REPLY: u8 = 10;
const COMMIT: u8 = 11;

/// The protobuf key of a varint field: its tag, and wire type 0.
const fn varint_key(tag: u8) -> u8 {
    tag << 3
}

/// The protobuf key of a nested message: its tag, and wire type 2 (length-delimited).
const fn nested_key(tag: u8) -> u8 {
    tag << 3 | 2
}

/// With more runs, the length of the enclosing message might not fit in one byte.
const MAX_RUNS: usize = 3;

/// Enough for the head of an append with one run, whatever its values, and for all shorter heads.
const CAPACITY: usize = 80;

/// Encodes the version, length and header; `None` if the message needs prost.
pub(super) fn head(message: &Message) -> Option<Head> {
    let mut out = Head { bytes: [0; CAPACITY], len: PREFIX };
    out.field(1, message.term.0);

    match &message.body {
        Body::Append { prev, commit, entries } if entries.len() <= MAX_RUNS => out.within(APPEND, |out| {
            out.within(1, |out| {
                out.field(1, prev.term.0);
                out.field(2, prev.index.0);
            });
            out.field(2, commit.0);
            for run in entries {
                out.within(3, |out| {
                    out.field(1, run.term().0);
                    out.field(2, run.bytes() as u64);
                });
            }
        }),
        Body::Appended { up_to } => out.within(APPENDED, |out| out.field(1, up_to.0)),
        Body::Heartbeat { commit, round, quiesce } => out.within(HEARTBEAT, |out| {
            out.field(1, commit.0);
            out.field(2, *round);
            out.field(3, u64::from(*quiesce));
        }),
        Body::HeartbeatReply { round, asleep } => out.within(HEARTBEAT_REPLY, |out| {
            out.field(1, *round);
            out.field(2, u64::from(*asleep));
        }),
        Body::Commit { commit } => out.within(COMMIT, |out| out.field(1, commit.0)),
        Body::Append { .. }
        | Body::PreVote { .. }
        | Body::PreVoteReply { .. }
        | Body::Vote { .. }
        | Body::VoteReply { .. }
        | Body::Conflict { .. }
        | Body::ReadIndex { .. }
        | Body::ReadIndexReply { .. }
        | Body::TimeoutNow
        | Body::InstallSnapshot { .. } => return None,
    }

    out.finish()
}

/// Decodes a message from the header and blocks of a frame of `len` bytes; `None` if it needs prost.
pub(super) fn message(header: &[u8], blocks: &[u8], len: usize) -> Option<Result<Message, DecodeError>> {
    let mut header = Reader { rest: header };
    let term = Term(header.field(1)?);
    let (&key, _) = header.rest.split_first()?;
    let kind = key >> 3;
    let mut fields = header.within(kind)?;

    let body = match kind {
        APPEND => {
            let mut prev = fields.within(1)?;
            let prev_term = Term(prev.field(1)?);
            let prev_index = Index(prev.last_field(2)?);
            let prev = LogId::new(prev_term, prev_index);
            let commit = Index(fields.field(2)?);

            let mut runs = Few::new();
            while !fields.rest.is_empty() {
                let mut run = fields.within(3)?;
                let term = run.field(1)?;
                let bytes = run.last_field(2)?;
                runs.push(RunHeader { term, bytes });
            }
            if !header.rest.is_empty() {
                return None;
            }

            let entries = decode_entries(prev, runs.iter(), blocks, len);
            let message =
                entries.map(|entries| Message { term, body: Body::Append { prev, commit, entries } });
            return Some(message);
        }
        APPENDED => Body::Appended { up_to: Index(fields.last_field(1)?) },
        HEARTBEAT => {
            let commit = Index(fields.field(1)?);
            let round = fields.field(2)?;
            let quiesce = fields.last_field(3)? > 0;
            Body::Heartbeat { commit, round, quiesce }
        }
        HEARTBEAT_REPLY => {
            let round = fields.field(1)?;
            let asleep = fields.last_field(2)? > 0;
            Body::HeartbeatReply { round, asleep }
        }
        COMMIT => Body::Commit { commit: Index(fields.last_field(1)?) },
        _ => return None,
    };

    // Leave further fields to prost, and trailing bytes to the slow path's error.
    let is_fully_read = header.rest.is_empty() && blocks.is_empty();
    is_fully_read.then_some(Ok(Message { term, body }))
}

/// A fixed-size buffer for a frame's head.
#[derive(Clone, Debug)]
pub(super) struct Head {
    bytes: [u8; CAPACITY],
    len: usize,
}

impl Head {
    #[inline]
    pub(super) fn as_slice(&self) -> &[u8] {
        self.bytes.get(..self.len).unwrap_or_default()
    }

    fn byte(&mut self, byte: u8) {
        // `finish` detects an overflow.
        if let Some(next) = self.bytes.get_mut(self.len) {
            *next = byte;
        }
        self.len = self.len.saturating_add(1);
    }

    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            let [low, ..] = value.to_le_bytes();
            self.byte(low | 0x80);
            value >>= 7;
        }
        let [low, ..] = value.to_le_bytes();
        self.byte(low);
    }

    /// Writes a varint field. Protobuf omits a value of 0.
    #[inline]
    fn field(&mut self, tag: u8, value: u64) {
        if value > 0 {
            self.byte(varint_key(tag));
            self.varint(value);
        }
    }

    /// Writes a nested message.
    #[inline]
    fn within(&mut self, tag: u8, write: impl FnOnce(&mut Self)) {
        self.byte(nested_key(tag));

        // The length precedes the contents, so reserve one byte for it and fill it in afterwards.
        let len_at = self.len;
        self.byte(0);
        write(self);

        let [len, ..] = self.len.saturating_sub(len_at).saturating_sub(1).to_le_bytes();
        if let Some(slot) = self.bytes.get_mut(len_at) {
            *slot = len;
        }
    }

    /// Fills in the prefix; `None` if the buffer overflowed.
    fn finish(mut self) -> Option<Self> {
        let header_len = u32::try_from(self.len.checked_sub(PREFIX)?).ok()?;
        let (version, rest) = self.bytes.split_first_mut()?;
        *version = VERSION;
        *rest.first_chunk_mut::<4>()? = header_len.to_le_bytes();

        (self.len <= CAPACITY).then_some(self)
    }
}

/// Reads the fields of a header, or of a message nested in it, in order.
struct Reader<'a> {
    rest: &'a [u8],
}

impl Reader<'_> {
    #[inline]
    fn varint(&mut self) -> Option<u64> {
        match self.rest.split_first() {
            Some((&byte, rest)) if byte < 0x80 => {
                self.rest = rest;
                Some(u64::from(byte))
            }
            _ => self.long_varint(),
        }
    }

    fn long_varint(&mut self) -> Option<u64> {
        let mut value = 0;
        // Nine bytes cannot overflow. Longer varints fall back to prost.
        for shift in (0..63).step_by(7) {
            let (&byte, rest) = self.rest.split_first()?;
            self.rest = rest;
            value |= u64::from(byte & 0x7F) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    /// Reads the varint field `tag`, or returns 0 if another field comes next.
    #[inline]
    fn field(&mut self, tag: u8) -> Option<u64> {
        match self.rest.split_first() {
            Some((key, rest)) if *key == varint_key(tag) => {
                self.rest = rest;
                self.varint()
            }
            _ => Some(0),
        }
    }

    /// Like `field`, but requires that nothing follows.
    #[inline]
    fn last_field(&mut self, tag: u8) -> Option<u64> {
        let value = self.field(tag)?;
        self.rest.is_empty().then_some(value)
    }

    /// Reads the nested message `tag`.
    #[inline]
    fn within(&mut self, tag: u8) -> Option<Self> {
        let (&key, rest) = self.rest.split_first()?;
        if key != nested_key(tag) {
            return None;
        }
        self.rest = rest;

        let len = usize::try_from(self.varint()?).ok()?;
        let (inner, rest) = self.rest.split_at_checked(len)?;
        self.rest = rest;
        Some(Self { rest: inner })
    }
}
