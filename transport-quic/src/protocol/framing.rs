//! What is on a stream: a hello, then frames. Bytes in, frames out, and the other way round; no I/O.

use bytes::{BufMut as _, Bytes, BytesMut};
use quorate_core::{Class, GroupId, Message, wire};

use crate::protocol::{
    code::Code,
    version::{ANSWERS_SINCE, BULK_SINCE, CALLS_SINCE},
};

/// How every stream begins.
pub(crate) const MAGIC: [u8; 4] = *b"qrte";

/// Length, and group.
pub(crate) const ENVELOPE: usize = 4 + GROUP;
pub(crate) const GROUP: usize = 8;
pub(crate) const HELLO: usize = MAGIC.len() + 2;

/// A block shorter than this is copied next to its header: quinn keeps a list of what is unsent, and walking along many
/// tiny pieces costs more than copying them.
const SMALL: usize = 2 << 10;

/// A buffer that a big frame has grown is not kept beyond this.
const KEEP: usize = 1 << 20;

/// What a stream is for; the last byte of its hello.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// Messages of one class.
    Messages(Class),
    /// One forwarded request, and its answer on the way back.
    Forward,
    /// Whatever two nodes have to say at length, both ways.
    Bulk,
    /// Short requests, as many as come, and their answers on the way back.
    Calls,
    /// A long answer to one of them.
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

    const fn from_code(code: u8, version: u8) -> Option<Self> {
        match code {
            0 => Some(Self::Messages(Class::Control)),
            1 => Some(Self::Messages(Class::Append)),
            2 => Some(Self::Forward),
            3 if version >= BULK_SINCE => Some(Self::Bulk),
            4 if version >= CALLS_SINCE => Some(Self::Calls),
            5 if version >= ANSWERS_SINCE => Some(Self::Answer),
            _ => None,
        }
    }
}

/// Why what a peer sends can't be taken: no correct node of a known version sends it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Violation {
    #[error("a stream begins with {found:02x?}, not with {MAGIC:02x?}")]
    Magic { found: [u8; 4] },
    #[error("a stream of transport version {found} on a connection of version {agreed}")]
    Version { found: u8, agreed: u8 },
    #[error("a stream of an unknown or misplaced kind {found}")]
    Kind { found: u8 },
    #[error("a frame of {len} bytes is announced; from {GROUP} to {max} are allowed")]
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
    /// How it is told to the peer.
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

/// The first bytes of a stream on a connection of that version.
pub(crate) fn hello(version: u8, kind: Kind) -> [u8; HELLO] {
    let [a, b, c, d] = MAGIC;
    [a, b, c, d, version, kind.code()]
}

/// What precedes a frame's body of `len` bytes; `None` if no length can say it.
pub(crate) fn envelope(group: GroupId, len: usize) -> Option<[u8; ENVELOPE]> {
    let mut envelope = [0; ENVELOPE];
    let (length, id) = envelope.split_at_mut(4);
    length.copy_from_slice(&u32::try_from(len.checked_add(GROUP)?).ok()?.to_le_bytes());
    id.copy_from_slice(&group.0.to_le_bytes());
    Some(envelope)
}

/// Frames as few pieces of bytes: what is small is put together, what is big is passed on as it is.
#[derive(Debug, Default)]
pub(crate) struct Packer {
    small: BytesMut,
    pieces: Vec<Bytes>,
    bytes: usize,
}

impl Packer {
    /// Adds a message; false if it is longer than any peer would take, and left out.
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

    /// Adds a frame of `head` and `body`; false if no length can say it, and left out.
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

    /// How many bytes are packed.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// What has been packed, in order. Call [`Packer::clear`] when it is written.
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

/// Finds the frames in what arrives. Grows with what has come, never by what was announced.
#[derive(Debug)]
pub(crate) struct Parser {
    buffer: Vec<u8>,
    /// How far `buffer` has been taken.
    at: usize,
    /// The longest body, without the group.
    max: usize,
    /// What has come is the beginning of a hello.
    in_hello: bool,
    /// How much is still to come of a frame that is left out.
    unwanted: usize,
}

impl Parser {
    /// For bodies of up to `max` bytes.
    pub(crate) const fn new(max: usize) -> Self {
        Self { buffer: Vec::new(), at: 0, max, in_hello: false, unwanted: 0 }
    }

    /// From now on bodies may have up to `max` bytes.
    pub(crate) const fn allow(&mut self, max: usize) {
        self.max = max;
    }

    /// Takes in what has come.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        let unwanted = self.unwanted.min(bytes.len());
        self.unwanted -= unwanted;
        if self.at == self.buffer.len() {
            self.buffer.clear();
            self.buffer.shrink_to(KEEP);
        } else if self.at > 0 {
            self.buffer.drain(..self.at);
        }
        self.at = 0;
        self.buffer.extend_from_slice(&bytes[unwanted..]);
    }

    /// The hello, once it is there, on a connection of that version. Each field is looked at as soon as it has come.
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
        Kind::from_code(code, agreed).map(Some).ok_or(Violation::Kind { found: code })
    }

    /// The next whole frame, if it has come.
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

    /// Leaves out the frame that is coming if its body is longer than `longest`, and says which group it names. What has come of it
    /// is let go of, and so is the rest as it comes.
    pub(crate) fn leave_out(&mut self, longest: usize) -> Result<Option<GroupId>, Violation> {
        let frame = self.announced()?.map_or(0, |len| len + 4);
        let rest = self.rest();
        let Some(group) = rest.get(4..ENVELOPE).filter(|_| frame > ENVELOPE + longest) else {
            return Ok(None);
        };
        let group = group.try_into().map_or(0, u64::from_le_bytes);
        let come = rest.len().min(frame);
        self.at += come;
        self.unwanted = frame - come;
        Ok(Some(GroupId(group)))
    }

    /// The stream has ended: was that between two frames?
    pub(crate) fn end(&self) -> Result<(), Violation> {
        let rest = self.rest().len();
        if self.unwanted > 0 {
            return Err(Violation::Truncated { missing: self.unwanted });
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

    /// Is the frame that is coming of a length that may be, and nothing behind it? For streams of one frame.
    pub(crate) fn check_only(&self) -> Result<(), Violation> {
        let end = self.announced()?.map_or(usize::MAX, |len| len + 4);
        match self.pending().saturating_sub(end) {
            0 => Ok(()),
            extra => Err(Violation::Trailing { extra }),
        }
    }

    /// How many bytes have come and are not taken.
    fn pending(&self) -> usize {
        self.rest().len()
    }

    /// The length of the frame that is coming, looked at as soon as it is there.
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
    fn whatever_the_cuts_the_same_frames_come_out() {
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
    fn a_message_that_no_peer_would_take_is_left_out() {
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
        assert_eq!(parse(b"qrte\x01\x03"), Err(Violation::Kind { found: 3 }), "not in version 1");
        assert_eq!(parse_as(2, b"qrte\x02\x03"), Ok(Some(Kind::Bulk)));
        assert_eq!(parse_as(2, b"qrte\x01\x00"), Err(Violation::Version { found: 1, agreed: 2 }));
    }

    #[test]
    fn an_end_inside_a_frame_is_told() {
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
    fn an_end_inside_a_hello_is_told() {
        let bytes = hello(1, Kind::Forward);
        for cut in 1..HELLO {
            let mut parser = Parser::new(100);
            parser.push(&bytes[..cut]);
            assert_eq!(parser.hello(1), Ok(None));
            assert_eq!(parser.end(), Err(Violation::Hello { missing: HELLO - cut }));
        }
    }

    #[test]
    fn of_a_frame_that_is_left_out_nothing_is_held() {
        const LONG: usize = 100 << 20;
        let mut parser = Parser::new(1 << 30);
        let head = envelope(GroupId(5), LONG).unwrap();
        parser.push(&head[..ENVELOPE - 1]);
        assert_eq!(parser.leave_out(1000), Ok(None), "whose it is has not come yet");
        parser.push(&head[ENVELOPE - 1..]);
        assert_eq!(parser.leave_out(LONG), Ok(None), "it is not too long");
        assert_eq!(parser.leave_out(LONG - 1), Ok(Some(GroupId(5))));
        let piece = vec![7; 1 << 20];
        for come in 0..LONG / piece.len() {
            assert_eq!(parser.end(), Err(Violation::Truncated { missing: LONG - come * piece.len() }));
            parser.push(&piece);
            assert_eq!((parser.leave_out(1000), parser.next()), (Ok(None), Ok(None)));
            assert!(parser.buffer.capacity() <= KEEP);
        }
        parser.end().unwrap();
        // What follows is found, also if both come at once.
        let [long, short] = [(6, 4), (7, 2)].map(|(group, len)| envelope(GroupId(group), len).unwrap());
        parser.push(&[&long[..], b"long", &short[..], b"ok"].concat());
        assert_eq!(parser.leave_out(3), Ok(Some(GroupId(6))));
        assert_eq!(parser.leave_out(3), Ok(None));
        assert_eq!(parser.next(), Ok(Some((GroupId(7), &b"ok"[..]))));
    }

    #[test]
    fn a_buffer_that_a_big_frame_has_grown_is_given_back() {
        let mut parser = Parser::new(wire::MAX_FRAME);
        parser.push(&packed(&[append(8 << 20)]));
        assert!(parser.next().unwrap().is_some());
        parser.push(&[]);
        assert!(parser.buffer.capacity() <= KEEP);
    }
}
