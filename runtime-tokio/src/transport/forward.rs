//! The wire format of forwarded proposals and their responses: a version, a [kind](Kind) and a body. Numbers
//! are little-endian.
//!
//! | request | response |
//! | --- | --- |
//! | `1`, `1` (propose), the command | `1`, then one of: |
//! | `1`, `2` (traced propose), the [`TraceContext`] in 25 bytes, the command | `0` (done), the entry's index in 8 bytes, the reply |
//! | | `1` (not the leader), the leader's id in 8 bytes, 0 if unknown |
//! | | `2` (overloaded), text |
//! | | `3` (too big), size and limit in 8 bytes each |
//! | | `4` (refused), text |
//! | | `5` (unknown), text |
//!
//! Request kind `3` is a report of state hashes; see `divergence`. Kind `4` is a position in the sender's
//! run history; see [`History`](quorate_core::driver::History). Kind `5` is a report of how well the sender could lead, as
//! `quorate.v1.Report`. Kind `7` is a ping. All three have an empty response.
//!
//! Kind `6` is followed by a [`Ticket`] and a whole request of kind `1` or `2`. The ticket is its issuer, its number, the
//! oldest number and the term, in 8 bytes each.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_core::{Index, NodeId, Term};

use crate::{telemetry::trace::TraceContext, types::error::Refusal};

/// The version that is written.
pub(crate) const VERSION: u8 = 1;

/// The kinds of forwarded request. All are listed here, so that their numbers can't collide.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum Kind {
    Propose = 1,
    /// A proposal with a trace context. Sent only if there is a context.
    ProposeTraced = 2,
    /// A replica's state hashes: see [`divergence`](crate::divergence).
    Report = 3,
    /// A position in the sender's run history. The host handles it, whatever group it names.
    Checkpoint = 4,
    /// How well the sender could lead.
    Fitness = 5,
    /// A proposal that must be appended at most once.
    Ticketed = 6,
    /// Asks only for a response.
    Ping = 7,
    /// A question for the layer above the runtime.
    Question = 8,
}

impl Kind {
    /// Returns the header of a request of this kind.
    pub(crate) const fn head(self) -> [u8; 2] {
        [VERSION, self as u8]
    }
}

/// The [ticket](crate::request::tickets) information that is sent to the leader with a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Ticket {
    /// Tells the sender's run of this group from all others.
    pub(crate) issuer: u64,
    pub(crate) number: u64,
    /// The sender waits for no ticket before this one.
    pub(crate) oldest: u64,
    /// The only term in which the command may be appended.
    pub(crate) term: Term,
}

/// The size of a [`Ticket`] in a request, with its header.
pub(crate) const TICKET_BYTES: usize = 2 + 4 * 8;

/// Error texts are only for display, and are truncated to this length.
const MAX_TEXT: usize = 1024;

/// Why a request or response can't be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("the input is empty or truncated")]
    Short,
    #[error("unknown version {0} of the forwarded request format; this node supports version 1")]
    Version(u8),
    #[error("unknown kind {0}; this node supports {1}")]
    Kind(u8, &'static str),
    #[error("the trace context is all zeros")]
    Trace,
}

/// Encodes a command, its trace context and its ticket as a request.
pub(crate) fn encode_request(ticket: Option<Ticket>, command: &[u8], trace: Option<TraceContext>) -> Bytes {
    let mut request = BytesMut::with_capacity(TICKET_BYTES + 2 + TraceContext::BYTES + command.len());
    if let Some(Ticket { issuer, number, oldest, term }) = ticket {
        request.put_slice(&Kind::Ticketed.head());
        request.put_u64_le(issuer);
        request.put_u64_le(number);
        request.put_u64_le(oldest);
        request.put_u64_le(term.0);
    }

    let kind = if trace.is_some() { Kind::ProposeTraced } else { Kind::Propose };
    request.put_slice(&kind.head());
    if let Some(trace) = trace {
        request.put_slice(&trace.to_bytes());
    }
    request.put_slice(command);
    request.freeze()
}

/// Removes the ticket from a request that has one.
pub(crate) fn take_ticket(request: &mut Bytes) -> Result<Option<Ticket>, DecodeError> {
    if !request.starts_with(&Kind::Ticketed.head()) {
        return Ok(None);
    }
    take_head(request)?;

    let issuer = take_u64(request)?;
    let number = take_u64(request)?;
    let oldest = take_u64(request)?;
    let term = Term(take_u64(request)?);
    Ok(Some(Ticket { issuer, number, oldest, term }))
}

/// Decodes a request without a ticket into its command and trace context.
pub(crate) fn decode_request(mut request: Bytes) -> Result<(Bytes, Option<TraceContext>), DecodeError> {
    let kind = take_head(&mut request)?;
    if kind == Kind::Propose as u8 {
        return Ok((request, None));
    }
    if kind != Kind::ProposeTraced as u8 {
        // The other kinds are dispatched before this point.
        return Err(DecodeError::Kind(kind, "1 to 7"));
    }

    let trace = request.first_chunk().ok_or(DecodeError::Short)?;
    let trace = TraceContext::from_bytes(trace).ok_or(DecodeError::Trace)?;
    Ok((request.split_off(TraceContext::BYTES), Some(trace)))
}

/// Encodes the response to a proposal that was applied at `index`.
pub(crate) fn encode_applied(index: Index, reply: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(2 + 8 + reply.len());
    bytes.put_slice(&[VERSION, 0]);
    bytes.put_u64_le(index.0);
    bytes.put_slice(reply);
    bytes.freeze()
}

/// Removes the index from the reply to a proposal.
pub(crate) fn take_index(reply: &mut Bytes) -> Result<Index, DecodeError> {
    take_u64(reply).map(Index)
}

/// Encodes a proposal's outcome as a response.
pub(crate) fn encode_answer(answer: Result<Bytes, Refusal>) -> Bytes {
    let mut bytes = BytesMut::with_capacity(2 + answer.as_ref().map_or(0, Bytes::len));
    bytes.put_u8(VERSION);

    match answer {
        Ok(reply) => {
            bytes.put_u8(0);
            bytes.put_slice(&reply);
        }
        Err(Refusal::NotLeader(leader)) => put_not_leader(&mut bytes, leader),
        // Another node will be the leader soon.
        Err(Refusal::Stopped(_) | Refusal::Transferring(_)) => put_not_leader(&mut bytes, None),
        Err(Refusal::Overloaded(what)) => put_text(&mut bytes, 2, &what),
        Err(Refusal::TooBig { bytes: size, bound }) => {
            bytes.put_u8(3);
            bytes.put_u64_le(size);
            bytes.put_u64_le(bound);
        }
        Err(Refusal::Other(why)) => put_text(&mut bytes, 4, &why),
        Err(Refusal::Unknown(why)) => put_text(&mut bytes, 5, &why),
    }
    bytes.freeze()
}

/// Decodes a response into a proposal's outcome.
pub(crate) fn decode_answer(mut answer: Bytes) -> Result<Result<Bytes, Refusal>, DecodeError> {
    let kind = take_head(&mut answer)?;

    let refusal = match kind {
        0 => return Ok(Ok(answer)),
        1 => {
            let leader = take_u64(&mut answer)?;
            Refusal::NotLeader((leader > 0).then_some(NodeId(leader)))
        }
        2 => Refusal::Overloaded(text(&answer)),
        3 => {
            let bytes = take_u64(&mut answer)?;
            let bound = take_u64(&mut answer)?;
            Refusal::TooBig { bytes, bound }
        }
        4 => Refusal::Other(text(&answer)),
        5 => Refusal::Unknown(text(&answer)),
        _ => return Err(DecodeError::Kind(kind, "0 to 5")),
    };
    Ok(Err(refusal))
}

/// Removes the version and the kind, and returns the kind.
fn take_head(bytes: &mut Bytes) -> Result<u8, DecodeError> {
    match bytes.as_ref() {
        [VERSION, kind, ..] => {
            let kind = *kind;
            let _head = bytes.split_to(2);
            Ok(kind)
        }
        [VERSION] | [] => Err(DecodeError::Short),
        [version, ..] => Err(DecodeError::Version(*version)),
    }
}

fn take_u64(bytes: &mut Bytes) -> Result<u64, DecodeError> {
    let number = bytes.first_chunk::<8>().copied().ok_or(DecodeError::Short)?;
    let _taken = bytes.split_to(8);
    Ok(u64::from_le_bytes(number))
}

fn put_not_leader(bytes: &mut BytesMut, leader: Option<NodeId>) {
    bytes.put_u8(1);
    bytes.put_u64_le(leader.map_or(0, |leader| leader.0));
}

fn put_text(bytes: &mut BytesMut, kind: u8, text: &str) {
    bytes.put_u8(kind);
    bytes.put_slice(&text.as_bytes()[..text.len().min(MAX_TEXT)]);
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_TEXT)]).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::error::{StopReason, Stopped};

    #[test]
    fn round_trips() {
        for trace in [None, Some(TraceContext::random())] {
            for command in [Bytes::from_static(b"abc"), Bytes::new()] {
                let request = encode_request(None, &command, trace);
                assert_eq!(decode_request(request), Ok((command, trace)));
            }
        }
        for answer in [
            Ok(Bytes::from_static(b"reply")),
            Ok(Bytes::new()),
            Err(Refusal::NotLeader(None)),
            Err(Refusal::NotLeader(Some(NodeId(7)))),
            Err(Refusal::Overloaded("full".into())),
            Err(Refusal::TooBig { bytes: 9, bound: 8 }),
            Err(Refusal::Other("used up".into())),
            Err(Refusal::Unknown("lost".into())),
        ] {
            assert_eq!(decode_answer(encode_answer(answer.clone())), Ok(answer));
        }
        let stopped = Refusal::Stopped(Stopped { why: StopReason::Shutdown });
        for soon in [stopped, Refusal::Transferring(NodeId(3))] {
            assert_eq!(decode_answer(encode_answer(Err(soon))), Ok(Err(Refusal::NotLeader(None))));
        }
    }

    #[test]
    fn the_encoding_is_stable() {
        assert_eq!(encode_request(None, b"abc", None), "\x01\x01abc");
        assert_eq!(encode_applied(Index(9), b"ok"), "\x01\0\x09\0\0\0\0\0\0\0ok");
    }

    #[test]
    fn rejects_unknown_and_truncated_messages() {
        assert_eq!(decode_request(Bytes::new()), Err(DecodeError::Short));
        assert_eq!(decode_request(Bytes::from_static(&[2, 1])), Err(DecodeError::Version(2)));
        assert!(matches!(decode_request(Bytes::from_static(&[1, 9])), Err(DecodeError::Kind(9, _))));
        let traced = encode_request(None, b"", Some(TraceContext::random()));
        for len in 0..traced.len() {
            assert_eq!(decode_request(traced.slice(..len)), Err(DecodeError::Short), "{len} bytes");
        }
        let zeros = [&[1, 2][..], &[0; TraceContext::BYTES]].concat();
        assert_eq!(decode_request(zeros.into()), Err(DecodeError::Trace));
        assert!(matches!(decode_answer(Bytes::from_static(&[1, 6])), Err(DecodeError::Kind(6, _))));
        let whole = encode_answer(Err(Refusal::TooBig { bytes: 1, bound: 2 }));
        for len in 0..whole.len() {
            assert_eq!(decode_answer(whole.slice(..len)), Err(DecodeError::Short), "{len} bytes");
        }
    }
}
