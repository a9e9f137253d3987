//! Fast path for the most frequent headers, which prost takes about a thousand instructions each to process.
//!
//! The output is byte for byte what prost writes, so any protobuf library can read it. Anything unusual falls
//! back to prost: a header with many runs, fields in another order, or an unknown field.

use super::{DecodeError, PREFIX, RunHeader, VERSION, append_in};
use crate::{Body, Few, Index, LogId, Message, Run, Term};

/// A protobuf field key: the field number and the wire type, varint (0) or length-delimited (2).
const fn number(tag: u8) -> u8 {
    tag << 3
}

const fn nested(tag: u8) -> u8 {
    tag << 3 | 2
}

/// With more runs, the length of the enclosing message might not fit in one byte.
const MAX_RUNS: usize = 3;

/// Enough for the head of an append with one run, whatever its values, and for all shorter heads.
const ROOM: usize = 80;

/// Encodes the version, length and header; `None` if the message needs prost.
pub(super) fn head(message: &Message) -> Option<Head> {
    let mut out = Head { bytes: [0; ROOM], len: PREFIX };
    out.field(1, message.term.0);
    match &message.body {
        Body::Append { prev, commit, entries } if entries.len() <= MAX_RUNS => out.within(6, |out| {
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
        Body::Appended { up_to } => out.within(7, |out| out.field(1, up_to.0)),
        Body::Heartbeat { commit, round, quiesce } => out.within(9, |out| {
            out.field(1, commit.0);
            out.field(2, *round);
            out.field(3, u64::from(*quiesce));
        }),
        Body::HeartbeatReply { round, asleep } => out.within(10, |out| {
            out.field(1, *round);
            out.field(2, u64::from(*asleep));
        }),
        Body::Commit { commit } => out.within(11, |out| out.field(1, commit.0)),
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
    let mut header = In(header);
    let term = Term(header.field(1)?);
    let (&key, _) = header.0.split_first()?;
    let mut of = header.within(key >> 3)?;
    let body = match key >> 3 {
        6 => {
            let mut prev = of.within(1)?;
            let prev = LogId::new(Term(prev.field(1)?), Index(prev.last_field(2)?));
            let commit = Index(of.field(2)?);
            let mut runs = Few::new();
            while !of.0.is_empty() {
                let mut run = of.within(3)?;
                runs.push(RunHeader { term: run.field(1)?, bytes: run.last_field(2)? });
            }
            if !header.0.is_empty() {
                return None;
            }
            let entries = append_in(prev, runs.iter(), blocks, len);
            return Some(
                entries
                    .map(|entries: Few<Run>| Message { term, body: Body::Append { prev, commit, entries } }),
            );
        }
        7 => Body::Appended { up_to: Index(of.last_field(1)?) },
        9 => {
            let (commit, round) = (Index(of.field(1)?), of.field(2)?);
            Body::Heartbeat { commit, round, quiesce: of.last_field(3)? > 0 }
        }
        10 => {
            let round = of.field(1)?;
            Body::HeartbeatReply { round, asleep: of.last_field(2)? > 0 }
        }
        11 => Body::Commit { commit: Index(of.last_field(1)?) },
        _ => return None,
    };
    (header.0.is_empty() && blocks.is_empty()).then_some(Ok(Message { term, body }))
}

/// A fixed-size buffer for a frame's head.
#[derive(Clone, Debug)]
pub(super) struct Head {
    bytes: [u8; ROOM],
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
            self.byte(number(tag));
            self.varint(value);
        }
    }

    /// Writes a nested message.
    #[inline]
    fn within(&mut self, tag: u8, write: impl FnOnce(&mut Self)) {
        self.byte(nested(tag));
        let at = self.len;
        self.byte(0);
        write(self);
        let [len, ..] = self.len.saturating_sub(at).saturating_sub(1).to_le_bytes();
        if let Some(place) = self.bytes.get_mut(at) {
            *place = len;
        }
    }

    /// Fills in the prefix; `None` if the buffer overflowed.
    fn finish(mut self) -> Option<Self> {
        let header = u32::try_from(self.len.checked_sub(PREFIX)?).ok()?;
        let (version, rest) = self.bytes.split_first_mut()?;
        *version = VERSION;
        *rest.first_chunk_mut::<4>()? = header.to_le_bytes();
        (self.len <= ROOM).then_some(self)
    }
}

/// The unread part of a header.
struct In<'a>(&'a [u8]);

impl<'a> In<'a> {
    #[inline]
    fn varint(&mut self) -> Option<u64> {
        match self.0.split_first() {
            Some((&byte, rest)) if byte < 0x80 => {
                self.0 = rest;
                Some(u64::from(byte))
            }
            _ => self.long_varint(),
        }
    }

    fn long_varint(&mut self) -> Option<u64> {
        let mut value = 0;
        // Nine bytes cannot overflow. Longer varints fall back to prost.
        for shift in (0..63).step_by(7) {
            let (&byte, rest) = self.0.split_first()?;
            self.0 = rest;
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
        match self.0.split_first() {
            Some((key, rest)) if *key == number(tag) => {
                self.0 = rest;
                self.varint()
            }
            _ => Some(0),
        }
    }

    /// Like `field`, but requires that nothing follows.
    #[inline]
    fn last_field(&mut self, tag: u8) -> Option<u64> {
        self.field(tag).filter(|_| self.0.is_empty())
    }

    /// Reads the nested message `tag`.
    #[inline]
    fn within(&mut self, tag: u8) -> Option<Self> {
        let (_, rest) = self.0.split_first().filter(|(key, _)| **key == nested(tag))?;
        self.0 = rest;
        let len = usize::try_from(self.varint()?).ok()?;
        let (inner, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(Self(inner))
    }
}
