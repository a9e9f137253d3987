//! The wire format of snapshot streams. Numbers are little-endian, and sizes are in bytes.
//!
//! The side that opens a stream first sends `QSNP` and a version byte, `1`. Then both sides send frames:
//!
//! | size | field |
//! | --- | --- |
//! | 1 | kind |
//! | 4 | length of the body, at most 1 MiB + 64 |
//! | … | body |
//! | 4 | CRC-32C of the preceding fields |
//!
//! | kind | from | body | meaning |
//! | --- | --- | --- | --- |
//! | `1` install | sender | header | the leader offers its snapshot; the receiver's core gets the message once the bytes have arrived |
//! | `2` stage | sender | header | another node offers its snapshot for the leader; it is only staged |
//! | `3` relay | leader, or a node without an intact snapshot | target 8, minimum index 8, term 8 | send your newest snapshot to the target, if it reaches that index |
//! | `4` chunk | sender | offset 8, data | |
//! | `5` end | sender | | all chunks were sent |
//! | `6` adopt | sender | header | pass this message to your core, since you have the snapshot |
//! | `7` prepare | a node without an intact snapshot | base index 8, base term 8, term 8 | my base is committed: take a snapshot that includes it and send it to me |
//! | `16` accept | receiver | offset 8 | send the bytes from this offset |
//! | `17` holds | receiver | header | it already has this snapshot, which is the offered one or newer |
//! | `18` alive | receiver | byte count 8 | keepalive, with the bytes received so far |
//! | `19` done | receiver | header | the snapshot is durable and the core was notified |
//! | `20` refused | receiver | reason 1, text | the same in every version |
//!
//! A header holds the snapshot's length (8), its CRC-32C (4), and an InstallSnapshot message in the core's
//! encoding, with the leader's term, the last included entry and the membership at that entry.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_core::{Body, Index, LogId, Message, NodeId, SnapshotInfo, Term, wire};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::{
    snapshot::error::{FrameError, TransferError},
    types::config::MAX_CHUNK,
};

const MAGIC: &[u8; 4] = b"QSNP";
const VERSION: u8 = 1;

/// The first byte of each frame.
mod kind {
    pub(super) const INSTALL: u8 = 1;
    pub(super) const STAGE: u8 = 2;
    pub(super) const RELAY: u8 = 3;
    pub(super) const CHUNK: u8 = 4;
    pub(super) const END: u8 = 5;
    pub(super) const ADOPT: u8 = 6;
    pub(super) const PREPARE: u8 = 7;
    pub(super) const ACCEPT: u8 = 16;
    pub(super) const HOLDS: u8 = 17;
    pub(super) const ALIVE: u8 = 18;
    pub(super) const DONE: u8 = 19;
    pub(super) const REFUSED: u8 = 20;
}

const MAX_BODY: usize = MAX_CHUNK + 64;
/// A frame's kind and the length of its body.
const HEAD_LEN: usize = 5;
const CHECKSUM_LEN: usize = 4;

/// The term of a transfer that is made for no leader, and accepts a snapshot of any term. It never reaches
/// a core.
pub(crate) const ANY_TERM: Term = Term(Term::LIMIT.0 - 1);

/// Error texts are only for display, and are truncated to this length.
const MAX_TEXT: usize = 1024;

/// A snapshot, and the term of the leader for whom it is sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SnapshotHeader {
    pub(crate) term: Term,
    pub(crate) info: SnapshotInfo,
}

impl SnapshotHeader {
    /// Returns the message for the receiver's core.
    pub(crate) fn message(&self) -> Message {
        let snapshot = Box::new(self.info.snapshot.clone());
        Message { term: self.term, body: Body::InstallSnapshot { snapshot } }
    }
}

/// A frame of a snapshot stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Frame {
    Install(SnapshotHeader),
    Stage(SnapshotHeader),
    Relay { target: NodeId, least: Index, term: Term },
    Chunk { offset: u64, bytes: Bytes },
    End,
    Adopt(SnapshotHeader),
    Prepare { base: LogId, term: Term },
    Accept { offset: u64 },
    Holds(SnapshotHeader),
    Alive { bytes: u64 },
    Done(SnapshotHeader),
    Refused { reason: Reason, text: String },
}

/// Why an offer or a delegation request was refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reason {
    /// Too many transfers are in progress.
    Busy,
    /// A transfer for the leader of a later term is in progress.
    Stale,
    /// The node has no suitable snapshot.
    None,
    /// The node's store refused or failed.
    Store,
    /// The node can't decode what it received.
    Unreadable,
    /// The snapshot could not be delivered to the target.
    Failed,
    /// Another transfer superseded this one.
    Superseded,
    /// The node is stopping, or has no such group.
    Stopping,
    /// A reason that this release doesn't know.
    Other(u8),
}

impl Reason {
    const fn code(self) -> u8 {
        match self {
            Self::Busy => 1,
            Self::Stale => 2,
            Self::None => 3,
            Self::Store => 4,
            Self::Unreadable => 5,
            Self::Failed => 6,
            Self::Superseded => 7,
            Self::Stopping => 8,
            Self::Other(code) => code,
        }
    }

    const fn from_code(code: u8) -> Self {
        match code {
            1 => Self::Busy,
            2 => Self::Stale,
            3 => Self::None,
            4 => Self::Store,
            5 => Self::Unreadable,
            6 => Self::Failed,
            7 => Self::Superseded,
            8 => Self::Stopping,
            code => Self::Other(code),
        }
    }

    /// Returns whether a prompt retry could succeed.
    pub(crate) const fn is_passing(self) -> bool {
        match self {
            Self::Busy | Self::Unreadable | Self::Stopping => true,
            Self::Stale | Self::None | Self::Store | Self::Failed | Self::Superseded | Self::Other(_) => {
                false
            }
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Busy => "busy",
            Self::Stale => "stale",
            Self::None => "none",
            Self::Store => "store",
            Self::Unreadable => "unreadable",
            Self::Failed => "failed",
            Self::Superseded => "superseded",
            Self::Stopping => "stopping",
            Self::Other(code) => return write!(f, "unknown reason {code}"),
        })
    }
}

impl Frame {
    const fn kind(&self) -> u8 {
        match self {
            Self::Install(_) => kind::INSTALL,
            Self::Stage(_) => kind::STAGE,
            Self::Relay { .. } => kind::RELAY,
            Self::Chunk { .. } => kind::CHUNK,
            Self::End => kind::END,
            Self::Adopt(_) => kind::ADOPT,
            Self::Prepare { .. } => kind::PREPARE,
            Self::Accept { .. } => kind::ACCEPT,
            Self::Holds(_) => kind::HOLDS,
            Self::Alive { .. } => kind::ALIVE,
            Self::Done(_) => kind::DONE,
            Self::Refused { .. } => kind::REFUSED,
        }
    }

    /// Returns the frame's name for error messages.
    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Self::Install(_) => "an offer",
            Self::Stage(_) => "a delegated offer",
            Self::Relay { .. } => "a delegation request",
            Self::Chunk { .. } => "a chunk",
            Self::End => "an end",
            Self::Adopt(_) => "an adoption",
            Self::Prepare { .. } => "a request for a new snapshot",
            Self::Accept { .. } => "an acceptance",
            Self::Holds(_) => "a reference to another snapshot",
            Self::Alive { .. } => "a keepalive",
            Self::Done(_) => "a completion notice",
            Self::Refused { .. } => "a refusal",
        }
    }

    /// Returns the error for receiving this frame unexpectedly.
    pub(crate) const fn unexpected(&self) -> FrameError {
        FrameError::Unexpected { what: self.name() }
    }

    pub(crate) fn encode(&self) -> BytesMut {
        let room = match self {
            Self::Chunk { bytes, .. } => bytes.len(),
            _ => 256,
        };
        let mut out = BytesMut::with_capacity(HEAD_LEN + 64 + room);

        out.put_u8(self.kind());
        // The length is filled in once it is known.
        out.put_u32_le(0);
        self.encode_body(&mut out);
        let len = u32::try_from(out.len() - HEAD_LEN).unwrap_or(u32::MAX);
        out[1..HEAD_LEN].copy_from_slice(&len.to_le_bytes());

        let checksum = crc32c::crc32c(&out);
        out.put_u32_le(checksum);
        out
    }

    fn encode_body(&self, out: &mut BytesMut) {
        match self {
            Self::Install(header)
            | Self::Stage(header)
            | Self::Adopt(header)
            | Self::Holds(header)
            | Self::Done(header) => {
                out.put_u64_le(header.info.bytes);
                out.put_u32_le(header.info.checksum);
                out.put_slice(&wire::encode(&header.message()).into_bytes());
            }
            Self::Relay { target, least, term } => {
                out.put_u64_le(target.0);
                out.put_u64_le(least.0);
                out.put_u64_le(term.0);
            }
            Self::Chunk { offset, bytes } => {
                out.put_u64_le(*offset);
                out.put_slice(bytes);
            }
            Self::End => {}
            Self::Prepare { base, term } => {
                out.put_u64_le(base.index.0);
                out.put_u64_le(base.term.0);
                out.put_u64_le(term.0);
            }
            Self::Accept { offset: number } | Self::Alive { bytes: number } => out.put_u64_le(*number),
            Self::Refused { reason, text } => {
                out.put_u8(reason.code());
                out.put_slice(&text.as_bytes()[..text.len().min(MAX_TEXT)]);
            }
        }
    }

    pub(crate) fn decode(kind: u8, mut body: Bytes) -> Result<Self, FrameError> {
        let check_size = |is_valid: bool| if is_valid { Ok(()) } else { Err(FrameError::Size(kind)) };

        let frame = match kind {
            kind::INSTALL => Self::Install(decode_header(kind, body)?),
            kind::STAGE => Self::Stage(decode_header(kind, body)?),
            kind::RELAY => {
                check_size(body.len() == 24)?;
                let target = NodeId(body.get_u64_le());
                let least = Index(body.get_u64_le());
                let term = Term(body.get_u64_le());
                Self::Relay { target, least, term }
            }
            kind::CHUNK => {
                check_size(body.len() > 8 && body.len() <= 8 + MAX_CHUNK)?;
                let offset = body.get_u64_le();
                Self::Chunk { offset, bytes: body }
            }
            kind::END => {
                check_size(body.is_empty())?;
                Self::End
            }
            kind::ADOPT => Self::Adopt(decode_header(kind, body)?),
            kind::PREPARE => {
                check_size(body.len() == 24)?;
                let base_index = Index(body.get_u64_le());
                let base_term = Term(body.get_u64_le());
                let term = Term(body.get_u64_le());
                Self::Prepare { base: LogId::new(base_term, base_index), term }
            }
            kind::ACCEPT => {
                check_size(body.len() == 8)?;
                Self::Accept { offset: body.get_u64_le() }
            }
            kind::HOLDS => Self::Holds(decode_header(kind, body)?),
            kind::ALIVE => {
                check_size(body.len() == 8)?;
                Self::Alive { bytes: body.get_u64_le() }
            }
            kind::DONE => Self::Done(decode_header(kind, body)?),
            kind::REFUSED => {
                check_size(!body.is_empty())?;
                let reason = Reason::from_code(body.get_u8());
                let text = String::from_utf8_lossy(&body[..body.len().min(MAX_TEXT)]).into_owned();
                Self::Refused { reason, text }
            }
            unknown => return Err(FrameError::Kind(unknown)),
        };
        Ok(frame)
    }
}

fn decode_header(kind: u8, mut body: Bytes) -> Result<SnapshotHeader, FrameError> {
    if body.len() < 12 {
        return Err(FrameError::Size(kind));
    }
    let bytes = body.get_u64_le();
    let checksum = body.get_u32_le();

    let message = wire::decode(&body)?;
    let Body::InstallSnapshot { snapshot } = message.body else { return Err(FrameError::NotInstall) };
    Ok(SnapshotHeader { term: message.term, info: SnapshotInfo { snapshot: *snapshot, bytes, checksum } })
}

/// Writes the stream's preamble and first frame.
pub(crate) async fn open<W: AsyncWrite + Unpin>(stream: &mut W, first: &Frame) -> Result<(), TransferError> {
    let mut out = BytesMut::new();
    out.put_slice(MAGIC);
    out.put_u8(VERSION);
    out.put_slice(&first.encode());

    stream.write_all(&out).await?;
    Ok(stream.flush().await?)
}

/// Reads the opening of a stream.
pub(crate) async fn read_opening<R: AsyncRead + Unpin>(stream: &mut R) -> Result<Frame, TransferError> {
    let mut opening = [0; 5];
    stream.read_exact(&mut opening).await?;

    let [magic @ .., version] = opening;
    if magic != *MAGIC {
        return Err(FrameError::Magic.into());
    }
    if version != VERSION {
        return Err(FrameError::Version { found: version }.into());
    }

    read(stream).await
}

/// Writes one frame.
pub(crate) async fn write<W: AsyncWrite + Unpin>(stream: &mut W, frame: &Frame) -> Result<(), TransferError> {
    stream.write_all(&frame.encode()).await?;
    Ok(stream.flush().await?)
}

/// Reads one frame.
pub(crate) async fn read<R: AsyncRead + Unpin>(stream: &mut R) -> Result<Frame, TransferError> {
    let mut head = [0; HEAD_LEN];
    stream.read_exact(&mut head).await?;

    let [kind, length @ ..] = head;
    let len = usize::try_from(u32::from_le_bytes(length)).unwrap_or(usize::MAX);
    if len > MAX_BODY {
        return Err(FrameError::Long { len, most: MAX_BODY }.into());
    }

    let mut body = vec![0; len + CHECKSUM_LEN];
    stream.read_exact(&mut body).await?;
    let checksum: [u8; CHECKSUM_LEN] = body.last_chunk().copied().unwrap_or_default();
    body.truncate(len);

    let expected = u32::from_le_bytes(checksum);
    let found = crc32c::crc32c_append(crc32c::crc32c(&head), &body);
    if expected != found {
        return Err(FrameError::Checksum { expected, found }.into());
    }
    Ok(Frame::decode(kind, body.into())?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::{LogId, Membership, Snapshot};

    fn header() -> SnapshotHeader {
        let membership = Membership::of_voters([NodeId(1), NodeId(2)]);
        let snapshot = Snapshot { last: LogId::new(Term(3), Index(70)), membership };
        SnapshotHeader {
            term: Term(4),
            info: SnapshotInfo { snapshot, bytes: 1 << 40, checksum: 0xdead_beef },
        }
    }

    fn all() -> Vec<Frame> {
        vec![
            Frame::Install(header()),
            Frame::Stage(header()),
            Frame::Relay { target: NodeId(3), least: Index(5), term: Term(4) },
            Frame::Prepare { base: LogId::new(Term(3), Index(5)), term: Term(4) },
            Frame::Chunk { offset: 1 << 33, bytes: Bytes::from(vec![7; MAX_CHUNK]) },
            Frame::Chunk { offset: 0, bytes: Bytes::from_static(b"x") },
            Frame::End,
            Frame::Adopt(header()),
            Frame::Accept { offset: 9 },
            Frame::Holds(header()),
            Frame::Alive { bytes: 10 },
            Frame::Done(header()),
            Frame::Refused { reason: Reason::Busy, text: "two already".into() },
            Frame::Refused { reason: Reason::Other(99), text: String::new() },
        ]
    }

    #[tokio::test]
    async fn round_trips() {
        for frame in all() {
            let mut bytes = Vec::new();
            open(&mut bytes, &frame).await.unwrap();
            assert_eq!(read_opening(&mut bytes.as_slice()).await.unwrap(), frame);
        }
        for code in 0..=255 {
            assert_eq!(Reason::from_code(code).code(), code);
        }
    }

    #[tokio::test]
    async fn detects_bit_flips_and_truncation() {
        for frame in all().into_iter().filter(|frame| frame.encode().len() < 1_000) {
            let whole = frame.encode();
            for len in 0..whole.len() {
                assert!(read(&mut &whole[..len]).await.is_err(), "{len} bytes of {frame:?}");
            }
            for bit in 0..whole.len() * 8 {
                let mut bad = whole.clone();
                bad[bit / 8] ^= 1 << (bit % 8);
                assert!(read(&mut bad.as_ref()).await.is_err(), "bit {bit} of {frame:?}");
            }
        }
    }

    /// A frame with a right checksum, whatever is in it.
    fn forged(kind: u8, body: &[u8]) -> Vec<u8> {
        let mut bytes = vec![kind];
        bytes.extend(u32::try_from(body.len()).unwrap().to_le_bytes());
        bytes.extend(body);
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    #[tokio::test]
    async fn rejects_malformed_frames() {
        let other_kind =
            Message { term: Term(1), body: Body::ReadIndex { id: quorate_core::RequestId::default() } };
        let mut other = vec![0; 12];
        other.extend_from_slice(&wire::encode(&other_kind).into_bytes());
        for (kind, body) in [
            (1, &[][..]),
            (1, &[0; 12]),
            (1, &[1; 40]),
            (2, &other),
            (3, &[0; 23]),
            (3, &[0; 25]),
            (4, &[0; 8]),
            (4, &[0; MAX_CHUNK + 9]),
            (5, &[0]),
            (16, &[0; 7]),
            (18, &[0; 9]),
            (20, &[]),
            (0, &[]),
            (7, &[]),
            (255, &[]),
        ] {
            let found = read(&mut forged(kind, body).as_slice()).await;
            assert!(matches!(found, Err(TransferError::Frame(_))), "kind {kind}: {found:?}");
        }
        // Nothing is set aside for a length that is too long.
        let long = [4, 255, 255, 255, 255];
        let found = read(&mut &long[..]).await;
        assert!(matches!(found, Err(TransferError::Frame(FrameError::Long { .. }))), "{found:?}");
        for (opening, what) in [(b"QSNQ\x01", "not a snapshot stream"), (b"QSNP\x02", "version 2")] {
            let error = read_opening(&mut &opening[..]).await.unwrap_err().to_string();
            assert!(error.contains(what), "{error}");
        }
    }
}
