//! [`Packet`]: what one [`Driver`](super::Driver) sends to another, and its encoding.
//!
//! | Field | Type | Meaning |
//! | --- | --- | --- |
//! | version | `u8` | 1 |
//! | kind | `u8` | 0 for a Raft message, 1 for anything else |
//! | sender | `u64`, little-endian | Its node id |
//! | link | `u64`, little-endian | The sum of the sender's run id and the receiver's, modulo 2⁶⁴; 0 in a greeting |
//! | body | the rest | A frame of [`wire`], or a `quorate.v1.Control` of `proto/quorate.proto` |

use alloc::{boxed::Box, string::String, vec::Vec};

use bytes::{Buf as _, Bytes};
use prost::Message as _;

use super::{History, fitness::Report, options::MAX_CLUSTER_NAME};
use crate::{
    Body, Index, Message, NodeId, SnapshotInfo, Term,
    wire::{self, DecodeError},
};

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 18;

const MESSAGE: u8 = 0;
const CONTROL: u8 = 1;

/// What one [`Driver`](super::Driver) sends to another: a Raft message, a greeting or a part of a snapshot.
///
/// A packet may be lost, delayed, reordered or duplicated. It names its sender and the two nodes' runs, so a
/// connection needs no handshake, and a packet that reaches the wrong node is ignored. It has no checksum and is not
/// authenticated; that is the transport's job.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Packet {
    pub(super) from: NodeId,
    pub(super) link: LinkId,
    pub(super) payload: Payload,
}

/// Names a pair of runs. Their ids are random, so their sum differs from that of any other pair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LinkId(u64);

impl LinkId {
    /// A greeting belongs to no link.
    pub(super) const NONE: Self = Self(0);

    pub(super) const fn between(run: u64, other: u64) -> Self {
        Self(run.wrapping_add(other))
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Payload {
    Message(Message),
    Control(Box<Control>),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Control {
    Greeting(Greeting),
    Chunk(Chunk),
    Wanted(Wanted),
    Report(Report),
}

/// Returns whether `packet` introduces its sender's run.
#[must_use]
pub fn is_greeting(packet: &Packet) -> bool {
    match &packet.payload {
        Payload::Control(control) => matches!(**control, Control::Greeting(_)),
        Payload::Message(_) => false,
    }
}

/// Introduces a run to a peer.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Greeting {
    #[prost(string, tag = "1")]
    pub(super) cluster: String,
    #[prost(uint64, tag = "2")]
    pub(super) group: u64,
    #[prost(uint64, tag = "3")]
    pub(super) to: u64,
    /// The sender needs a greeting in return, because its link is down or it has a new run position.
    #[prost(bool, tag = "4")]
    pub(super) needs_reply: bool,
    /// What is durable of the sender's history.
    #[prost(message, required, tag = "5")]
    pub(super) history: History,
}

/// A part of a leader's snapshot. Without data, it offers the snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Chunk {
    pub(super) term: Term,
    pub(super) info: SnapshotInfo,
    pub(super) offset: u64,
    pub(super) data: Bytes,
}

/// Asks for the part at `offset` of the snapshot that ends at `index`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Wanted {
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    #[prost(uint64, tag = "2")]
    pub(super) offset: u64,
}

impl Packet {
    /// The size of the largest encoded packet. A transport should refuse a longer one before it buffers it.
    pub const MAX_BYTES: usize = wire::MAX_FRAME + HEADER_BYTES;

    /// Returns the node that claims to have sent this packet. If your transport authenticates its peers, drop a packet
    /// whose sender is not the authenticated one.
    #[must_use]
    pub const fn sender(&self) -> NodeId {
        self.from
    }

    /// Appends the encoding to `out`. It does not include its own length.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let kind = match self.payload {
            Payload::Message(_) => MESSAGE,
            Payload::Control(_) => CONTROL,
        };
        out.extend_from_slice(&[VERSION, kind]);
        let numbers = [self.from.0, self.link.0];
        out.extend_from_slice(numbers.map(u64::to_le_bytes).as_flattened());

        match &self.payload {
            Payload::Message(message) => wire::encode(message).write_to(out),
            Payload::Control(control) => {
                // A `Vec` grows as needed, so encoding cannot fail.
                let _infallible = ControlRecord::of(control).encode(out);
            }
        }
    }

    /// Decodes what [`Packet::encode`] has written.
    ///
    /// # Errors
    /// If `bytes` is not exactly one packet of a known version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let len = bytes.len();
        if len > Self::MAX_BYTES {
            return Err(DecodeError::TooLong { len });
        }
        if let Some(&found) = bytes.first()
            && found != VERSION
        {
            return Err(DecodeError::Version { found });
        }

        let truncated = DecodeError::Truncated { len, wanted: HEADER_BYTES };
        let (header, body) = bytes.split_first_chunk::<HEADER_BYTES>().ok_or(truncated)?;
        let [_version, kind, numbers @ ..] = header;

        // The header is complete, so neither read can fail.
        let mut numbers = numbers.as_slice();
        let from = NodeId(numbers.try_get_u64_le().unwrap_or_default());
        let link = LinkId(numbers.try_get_u64_le().unwrap_or_default());

        let payload = match *kind {
            MESSAGE => Payload::Message(decode_message(body)?),
            CONTROL => Payload::Control(Box::new(ControlRecord::read(body)?)),
            _ => return Err(DecodeError::Header("unknown packet kind")),
        };
        Ok(Self { from, link, payload })
    }

    /// Returns the Raft message that this packet carries.
    #[doc(hidden)]
    #[must_use]
    pub const fn message(&self) -> Option<&Message> {
        match &self.payload {
            Payload::Message(message) => Some(message),
            Payload::Control(_) => None,
        }
    }

    /// Returns a packet between the same runs that carries `message`.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_message(&self, message: Message) -> Self {
        Self { from: self.from, link: self.link, payload: Payload::Message(message) }
    }
}

fn decode_message(frame: &[u8]) -> Result<Message, DecodeError> {
    let message = wire::decode(frame)?;

    // The core would install a snapshot that the store does not have.
    if matches!(message.body, Body::InstallSnapshot { .. }) {
        return Err(DecodeError::Header("a snapshot without its data"));
    }
    Ok(message)
}

impl Chunk {
    /// Returns the last index that the snapshot includes.
    pub(super) const fn index(&self) -> Index {
        self.info.snapshot.last.index
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct ControlRecord {
    #[prost(oneof = "Kind", tags = "1, 2, 3, 4")]
    kind: Option<Kind>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum Kind {
    #[prost(message, tag = "1")]
    Greeting(Greeting),
    #[prost(message, tag = "2")]
    Chunk(ChunkRecord),
    #[prost(message, tag = "3")]
    Wanted(Wanted),
    #[prost(message, tag = "4")]
    Report(Report),
}

#[derive(Clone, PartialEq, prost::Message)]
struct ChunkRecord {
    /// The frame of the `InstallSnapshot` message.
    #[prost(bytes = "bytes", tag = "1")]
    message: Bytes,
    #[prost(uint64, tag = "2")]
    bytes: u64,
    #[prost(fixed32, tag = "3")]
    checksum: u32,
    #[prost(uint64, tag = "4")]
    offset: u64,
    #[prost(bytes = "bytes", tag = "5")]
    data: Bytes,
}

impl ControlRecord {
    fn of(control: &Control) -> Self {
        let kind = match control {
            Control::Greeting(greeting) => Kind::Greeting(greeting.clone()),
            Control::Chunk(Chunk { term, info, offset, data }) => {
                let body = Body::InstallSnapshot { snapshot: Box::new(info.snapshot.clone()) };
                Kind::Chunk(ChunkRecord {
                    message: wire::encode(&Message { term: *term, body }).into_bytes(),
                    bytes: info.bytes,
                    checksum: info.checksum,
                    offset: *offset,
                    data: data.clone(),
                })
            }
            Control::Wanted(wanted) => Kind::Wanted(*wanted),
            Control::Report(report) => Kind::Report(*report),
        };
        Self { kind: Some(kind) }
    }

    fn read(bytes: &[u8]) -> Result<Control, DecodeError> {
        let record = Self::decode(bytes).map_err(|_| DecodeError::Header("not a protobuf message"))?;
        let kind = record.kind.ok_or(DecodeError::Header("unknown packet kind"))?;

        match kind {
            Kind::Greeting(greeting) if greeting.cluster.len() > MAX_CLUSTER_NAME => {
                Err(DecodeError::Header("the cluster's name is too long"))
            }
            Kind::Greeting(greeting) => Ok(Control::Greeting(greeting)),
            Kind::Chunk(ChunkRecord { message, bytes, checksum, offset, data }) => {
                let Message { term, body } = wire::decode(&message)?;
                let Body::InstallSnapshot { snapshot } = body else {
                    return Err(DecodeError::Header("a chunk that names no snapshot"));
                };

                let info = SnapshotInfo { snapshot: *snapshot, bytes, checksum };
                Ok(Control::Chunk(Chunk { term, info, offset, data }))
            }
            Kind::Wanted(wanted) => Ok(Control::Wanted(wanted)),
            Kind::Report(report) => Ok(Control::Report(report)),
        }
    }
}
