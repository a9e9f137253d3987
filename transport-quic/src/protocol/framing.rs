//! Stream framing: a hello followed by length-prefixed frames. Encodes and decodes without I/O.

use bytes::{BufMut as _, Bytes, BytesMut};
use quorate_core::{Class, GroupId, Message, wire};

use crate::protocol::code::Code;

/// The first bytes of every stream.
pub(crate) const MAGIC: [u8; 4] = *b"qrte";

/// The length of a frame header: the length field and the group.
pub(crate) const ENVELOPE: usize = 4 + GROUP;
pub(crate) const GROUP: usize = 8;
pub(crate) const HELLO: usize = MAGIC.len() + 2;

/// Blocks shorter than this are copied next to their header. quinn keeps unsent chunks in a list, and
/// traversing many tiny chunks costs more than copying them.
const SMALL: usize = 2 << 10;

/// The capacity to which a buffer shrinks after a large frame.
const KEEP: usize = 1 << 20;

/// The purpose of a stream, encoded in the last byte of its hello.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// Messages of one class.
    Messages(Class),
    /// One forwarded request, with its response in the reverse direction.
    Forward,
    /// A large transfer in either direction.
    Bulk,
    /// Any number of short requests, with their responses in the reverse direction.
    Calls,
    /// A long response to a request on the calls stream.
    Answer,
    /// The node's greeting. Valid only as the first one-way stream, which the parser does not read.
    Greeting,
}

impl Kind {
    pub(crate) const fn code(self) -> u8 {
        match self {
            Self::Messages(Class::Control) => 0,
            Self::Messages(Class::Append) => 1,
            Self::Forward => 2,
            Self::Bulk => 3,
            Self::Calls => 4,
            Self::Answer => 5,
            Self::Greeting => 6,
        }
    }

    const fn from_code(code: u8) -> Option<Self> {
        match code {
            0 => Some(Self::Messages(Class::Control)),
            1 => Some(Self::Messages(Class::Append)),
            2 => Some(Self::Forward),
            3 => Some(Self::Bulk),
            4 => Some(Self::Calls),
            5 => Some(Self::Answer),
            _ => None,
        }
    }
}

/// A protocol violation: input that no correct node of a known version sends.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Violation {
    #[error("a stream begins with {found:02x?}, not with {MAGIC:02x?}")]
    Magic { found: [u8; 4] },
    #[error("a stream of transport version {found} on a connection of version {agreed}")]
    Version { found: u8, agreed: u8 },
    #[error("a stream of an unknown or misplaced kind {found}")]
    Kind { found: u8 },
    #[error("a frame of {len} bytes is announced; the length must be from {GROUP} to {max}")]
    Length { len: u64, max: usize },
    #[error("a stream ends inside its hello, {missing} bytes early")]
    Hello { missing: usize },
    #[error("a stream ends inside a frame, {missing} bytes early")]
    Truncated { missing: usize },
    #[error("{extra} bytes follow a forwarded request")]
    Trailing { extra: usize },
    #[error("a request {0}")]
    Call(&'static str),
    #[error("a message that can't be read: {0}")]
    Message(#[from] wire::DecodeError),
}

impl Violation {
    /// Returns the close code sent to the peer.
    pub(crate) const fn code(&self) -> Code {
        match self {
            Self::Magic { .. } | Self::Kind { .. } => Code::Hello,
            Self::Version { .. } => Code::Version,
            Self::Hello { .. }
            | Self::Length { .. }
            | Self::Truncated { .. }
            | Self::Trailing { .. }
            | Self::Call(_) => Code::Frame,
            Self::Message(_) => Code::Message,
        }
    }
}

/// Encodes the first bytes of a stream.
pub(crate) fn hello(version: u8, kind: Kind) -> [u8; HELLO] {
    let [a, b, c, d] = MAGIC;
    [a, b, c, d, version, kind.code()]
}

/// Encodes the header for a frame body of `len` bytes. Returns `None` if the length field would overflow.
pub(crate) fn envelope(group: GroupId, len: usize) -> Option<[u8; ENVELOPE]> {
    let mut envelope = [0; ENVELOPE];
    let (length, id) = envelope.split_at_mut(4);
    length.copy_from_slice(&u32::try_from(len.checked_add(GROUP)?).ok()?.to_le_bytes());
    id.copy_from_slice(&group.0.to_le_bytes());
    Some(envelope)
}

/// Encodes frames into few chunks: small parts are coalesced, and large blocks are passed on without copying.
#[derive(Debug, Default)]
pub(crate) struct Packer {
    small: BytesMut,
    pieces: Vec<Bytes>,
    bytes: usize,
}

impl Packer {
    /// Adds a message. Returns `false` and skips it if it exceeds the protocol's size limit.
    pub(crate) fn push(&mut self, group: GroupId, message: &Message) -> bool {
        let frame = wire::encode(message);
        let len = frame.bytes();
        let Some(envelope) = envelope(group, len).filter(|_| len <= wire::MAX_FRAME) else {
            return false;
        };
        self.put(&envelope, frame.head());
        for block in frame.blocks() {
            self.block(block);
        }
        true
    }

    /// Adds a frame of `head` and `body`. Returns `false` and skips it if the length field would overflow.
    pub(crate) fn frame(&mut self, group: GroupId, head: &[u8], body: &Bytes) -> bool {
        let Some(envelope) = envelope(group, head.len() + body.len()) else {
            return false;
        };
        self.put(&envelope, head);
        self.block(body);
        true
    }

    fn put(&mut self, envelope: &[u8], head: &[u8]) {
        self.bytes += envelope.len() + head.len();
        self.small.put_slice(envelope);
        self.small.put_slice(head);
    }

    fn block(&mut self, block: &Bytes) {
        self.bytes += block.len();
        if block.len() < SMALL {
            self.small.put_slice(block);
        } else {
            self.flush();
            self.pieces.push(block.clone());
        }
    }

    /// Returns the number of packed bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the packed chunks in order. Call [`Packer::clear`] after writing them.
    pub(crate) fn pieces(&mut self) -> &mut [Bytes] {
        self.flush();
        &mut self.pieces
    }

    pub(crate) fn clear(&mut self) {
        self.small.clear();
        self.pieces.clear();
        self.bytes = 0;
    }

    fn flush(&mut self) {
        if !self.small.is_empty() {
            self.pieces.push(self.small.split().freeze());
        }
    }
}

/// An incremental frame parser. Its buffer grows with the bytes received, never with a declared length.
#[derive(Debug)]
pub(crate) struct Parser {
    buffer: Vec<u8>,
    /// The offset of the first unconsumed byte in `buffer`.
    at: usize,
    /// The maximum body length, excluding the group.
    max: usize,
    /// Whether the buffer holds an incomplete hello.
    in_hello: bool,
    /// The bytes of a skipped frame that have yet to arrive.
    to_skip: usize,
}

impl Parser {
    /// Creates a parser for bodies of up to `max` bytes.
    pub(crate) const fn new(max: usize) -> Self {
        Self { buffer: Vec::new(), at: 0, max, in_hello: false, to_skip: 0 }
    }

    /// Changes the maximum body length.
    pub(crate) const fn allow(&mut self, max: usize) {
        self.max = max;
    }

    /// Appends received bytes.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        let to_skip = self.to_skip.min(bytes.len());
        self.to_skip -= to_skip;
        if self.at == self.buffer.len() {
            self.buffer.clear();
            self.buffer.shrink_to(KEEP);
        } else if self.at > 0 {
            self.buffer.drain(..self.at);
        }
        self.at = 0;
        self.buffer.extend_from_slice(&bytes[to_skip..]);
    }

    /// Returns the stream's kind once its hello is complete. Each field is validated as soon as it arrives.
    pub(crate) fn hello(&mut self, agreed: u8) -> Result<Option<Kind>, Violation> {
        let rest = self.rest();
        let begun = rest.len().min(MAGIC.len());
        if rest[..begun] != MAGIC[..begun] {
            let mut found = [0; MAGIC.len()];
            found[..begun].copy_from_slice(&rest[..begun]);
            return Err(Violation::Magic { found });
        }
        if let Some(&found) = rest.get(MAGIC.len()).filter(|&&found| found != agreed) {
            return Err(Violation::Version { found, agreed });
        }
        let code = rest.get(MAGIC.len() + 1).copied();
        self.in_hello = code.is_none();
        let Some(code) = code else { return Ok(None) };
        self.at += HELLO;
        Kind::from_code(code).map(Some).ok_or(Violation::Kind { found: code })
    }

    /// Returns the next frame if it is complete.
    pub(crate) fn next(&mut self) -> Result<Option<(GroupId, &[u8])>, Violation> {
        let Some(len) = self.announced()? else {
            return Ok(None);
        };
        let start = self.at + ENVELOPE;
        let end = self.at + 4 + len;
        if self.buffer.len() < end {
            return Ok(None);
        }
        let group = self.buffer[self.at + 4..start].try_into().map_or(0, u64::from_le_bytes);
        self.at = end;
        Ok(Some((GroupId(group), &self.buffer[start..end])))
    }

    /// Skips the next frame if its body is longer than `longest`, and returns its group. The buffered part is
    /// discarded, and so is the rest as it arrives.
    pub(crate) fn skip_if_longer(&mut self, longest: usize) -> Result<Option<GroupId>, Violation> {
        let frame = self.announced()?.map_or(0, |len| len + 4);
        let rest = self.rest();
        let Some(group) = rest.get(4..ENVELOPE).filter(|_| frame > ENVELOPE + longest) else {
            return Ok(None);
        };
        let group = group.try_into().map_or(0, u64::from_le_bytes);
        let received = rest.len().min(frame);
        self.at += received;
        self.to_skip = frame - received;
        Ok(Some(GroupId(group)))
    }

    /// Checks that the stream ended on a frame boundary.
    pub(crate) fn end(&self) -> Result<(), Violation> {
        let rest = self.rest().len();
        if self.to_skip > 0 {
            return Err(Violation::Truncated { missing: self.to_skip });
        }
        if rest == 0 {
            return Ok(());
        }
        if self.in_hello {
            return Err(Violation::Hello { missing: HELLO.saturating_sub(rest) });
        }
        let wanted = self.announced()?.map_or(ENVELOPE, |len| len + 4);
        Err(Violation::Truncated { missing: wanted.saturating_sub(rest) })
    }

    /// For single-frame streams, checks that the length is valid and that nothing follows the frame.
    pub(crate) fn check_only(&self) -> Result<(), Violation> {
        let end = self.announced()?.map_or(usize::MAX, |len| len + 4);
        match self.pending().saturating_sub(end) {
            0 => Ok(()),
            extra => Err(Violation::Trailing { extra }),
        }
    }

    /// Returns the number of unconsumed bytes.
    fn pending(&self) -> usize {
        self.rest().len()
    }

    /// Returns the declared length of the next frame, validating it as soon as it arrives.
    fn announced(&self) -> Result<Option<usize>, Violation> {
        let Some(len) = self.rest().first_chunk::<4>() else {
            return Ok(None);
        };
        let len = u32::from_le_bytes(*len);
        let (min, max) = (GROUP, self.max.saturating_add(GROUP));
        usize::try_from(len)
            .ok()
            .filter(|len| (min..=max).contains(len))
            .map(Some)
            .ok_or(Violation::Length { len: len.into(), max })
    }

    fn rest(&self) -> &[u8] {
        &self.buffer[self.at..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::{Body, Index, LogId, Run, Term};

    fn append(payload: usize) -> Message {
        let run = Run::commands(Term(3), Index(1), &[vec![7; payload]]).unwrap();
        Message {
            term: Term(3),
            body: Body::Append { prev: LogId::ZERO, commit: Index(0), entries: vec![run].into() },
        }
    }

    fn heartbeat(round: u64) -> Message {
        Message { term: Term(3), body: Body::Heartbeat { commit: Index(1), round, quiesce: false } }
    }

    fn packed(messages: &[Message]) -> Vec<u8> {
        let mut packer = Packer::default();
        for (i, message) in messages.iter().enumerate() {
            assert!(packer.push(GroupId(i as u64), message));
        }
        let bytes = packer.pieces().concat();
        assert_eq!(bytes.len(), packer.bytes());
        bytes
    }

    #[test]
    fn frames_do_not_depend_on_chunk_boundaries() {
        let messages = [heartbeat(1), append(10), append(5000), heartbeat(2), append(0)];
        let mut bytes = hello(1, Kind::Messages(Class::Append)).to_vec();
        bytes.extend(packed(&messages));
        for step in [1, 2, 3, 7, 100, 4096, bytes.len()] {
            let mut parser = Parser::new(wire::MAX_FRAME);
            let mut kind = None;
            let mut found = Vec::new();
            for chunk in bytes.chunks(step) {
                parser.push(chunk);
                if kind.is_none() {
                    kind = parser.hello(1).unwrap();
                }
                while kind.is_some()
                    && let Some((group, body)) = parser.next().unwrap()
                {
                    found.push((group, wire::decode(body).unwrap()));
                }
            }
            parser.end().unwrap();
            assert_eq!(kind, Some(Kind::Messages(Class::Append)));
            let expected: Vec<_> = (0..).map(GroupId).zip(messages.clone()).collect();
            assert_eq!(found, expected, "in steps of {step}");
        }
    }

    #[test]
    fn a_big_block_is_passed_on_and_not_copied() {
        let message = append(100_000);
        let Body::Append { entries, .. } = &message.body else { unreachable!() };
        let block = entries.first().unwrap().block().clone();
        let mut packer = Packer::default();
        packer.push(GroupId(1), &heartbeat(1));
        packer.push(GroupId(1), &message);
        packer.push(GroupId(1), &heartbeat(2));
        let pieces = packer.pieces();
        assert_eq!(pieces.len(), 3);
        assert_eq!(pieces[1].as_ptr(), block.as_ptr());
        packer.clear();
        assert_eq!((packer.bytes(), packer.pieces().len()), (0, 0));
    }

    #[test]
    fn packer_skips_an_oversized_message() {
        let mut packer = Packer::default();
        assert!(!packer.push(GroupId(1), &append(wire::MAX_FRAME)));
        assert!(packer.pieces().is_empty());
    }

    #[test]
    fn a_length_is_refused_before_anything_is_allocated_for_it() {
        for len in [0, 7, (wire::MAX_FRAME + 9) as u32, 1 << 31, u32::MAX] {
            let mut parser = Parser::new(wire::MAX_FRAME);
            parser.push(&len.to_le_bytes());
            assert!(matches!(parser.next(), Err(Violation::Length { .. })), "{len}");
        }
        let mut parser = Parser::new(wire::MAX_FRAME);
        parser.push(&(wire::MAX_FRAME as u32).to_le_bytes());
        assert_eq!(parser.next(), Ok(None));
        assert!(parser.buffer.capacity() < 1024);
    }

    #[test]
    fn a_hello_is_refused_at_its_first_wrong_byte() {
        let parse_as = |version: u8, bytes: &[u8]| {
            let mut parser = Parser::new(100);
            parser.push(bytes);
            parser.hello(version)
        };
        let parse = |bytes: &[u8]| parse_as(1, bytes);
        assert_eq!(parse(b"qr"), Ok(None));
        assert_eq!(parse(b"qrte\x01"), Ok(None));
        assert_eq!(parse(b"qrte\x01\x02"), Ok(Some(Kind::Forward)));
        assert_eq!(parse(b"GET "), Err(Violation::Magic { found: *b"GET " }));
        assert_eq!(parse(b"qx"), Err(Violation::Magic { found: *b"qx\0\0" }));
        assert_eq!(parse(b"qrte\x09"), Err(Violation::Version { found: 9, agreed: 1 }));
        assert_eq!(parse(b"qrte\x01\x09"), Err(Violation::Kind { found: 9 }));
        assert_eq!(parse(b"qrte\x01\x03"), Ok(Some(Kind::Bulk)));
        assert_eq!(parse_as(2, b"qrte\x01\x00"), Err(Violation::Version { found: 1, agreed: 2 }));
    }

    #[test]
    fn a_truncated_frame_is_reported() {
        let bytes = packed(&[heartbeat(1)]);
        for cut in 1..bytes.len() {
            let mut parser = Parser::new(100);
            parser.push(&bytes[..cut]);
            assert_eq!(parser.next(), Ok(None));
            let Err(Violation::Truncated { missing }) = parser.end() else { panic!("cut at {cut}") };
            assert!(missing > 0);
        }
    }

    #[test]
    fn a_truncated_hello_is_reported() {
        let bytes = hello(1, Kind::Forward);
        for cut in 1..HELLO {
            let mut parser = Parser::new(100);
            parser.push(&bytes[..cut]);
            assert_eq!(parser.hello(1), Ok(None));
            assert_eq!(parser.end(), Err(Violation::Hello { missing: HELLO - cut }));
        }
    }

    #[test]
    fn a_skipped_frame_is_not_buffered() {
        const LONG: usize = 100 << 20;
        let mut parser = Parser::new(1 << 30);
        let head = envelope(GroupId(5), LONG).unwrap();
        parser.push(&head[..ENVELOPE - 1]);
        assert_eq!(parser.skip_if_longer(1000), Ok(None), "whose it is has not come yet");
        parser.push(&head[ENVELOPE - 1..]);
        assert_eq!(parser.skip_if_longer(LONG), Ok(None), "it is not too long");
        assert_eq!(parser.skip_if_longer(LONG - 1), Ok(Some(GroupId(5))));
        let piece = vec![7; 1 << 20];
        for received in 0..LONG / piece.len() {
            assert_eq!(parser.end(), Err(Violation::Truncated { missing: LONG - received * piece.len() }));
            parser.push(&piece);
            assert_eq!((parser.skip_if_longer(1000), parser.next()), (Ok(None), Ok(None)));
            assert!(parser.buffer.capacity() <= KEEP);
        }
        parser.end().unwrap();
        // The following frame is parsed, even if both arrive together.
        let [long, short] = [(6, 4), (7, 2)].map(|(group, len)| envelope(GroupId(group), len).unwrap());
        parser.push(&[&long[..], b"long", &short[..], b"ok"].concat());
        assert_eq!(parser.skip_if_longer(3), Ok(Some(GroupId(6))));
        assert_eq!(parser.skip_if_longer(3), Ok(None));
        assert_eq!(parser.next(), Ok(Some((GroupId(7), &b"ok"[..]))));
    }

    #[test]
    fn parser_shrinks_its_buffer_after_a_large_frame() {
        let mut parser = Parser::new(wire::MAX_FRAME);
        parser.push(&packed(&[append(8 << 20)]));
        assert!(parser.next().unwrap().is_some());
        parser.push(&[]);
        assert!(parser.buffer.capacity() <= KEEP);
    }
}
