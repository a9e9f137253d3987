//! The log entries that give a cluster its first state, and each later version. The tags are part of the log format.

use bytes::Bytes;

use crate::codec::message::control_entry;

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Control {
    #[prost(message, tag = "2")]
    Initial(InitialPiece),
    #[prost(message, tag = "19")]
    Migrate(Migrate),
}

/// A piece of the initial state. A piece at offset 0 discards those before it.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct InitialPiece {
    /// The piece is valid only in an entry of this term, so that the pieces of two leaders cannot mix.
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) offset: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) bytes: Bytes,
    /// The length of the whole state, or 0 if it cannot be encoded. Every replica then keeps its own.
    #[prost(uint64, tag = "4")]
    pub(crate) total: u64,
}

/// Takes the state to a version.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Migrate {
    #[prost(uint32, tag = "1")]
    pub(crate) version: u32,
    /// The pause in which that had its dry run, and which it ends. With 0, it follows the initial state, and goes to the
    /// version of the founders, even if that is 1.
    #[prost(uint64, tag = "2")]
    pub(crate) pause: u64,
}

#[derive(prost::Message)]
struct Frame {
    #[prost(oneof = "Control", tags = "2, 19")]
    control: Option<Control>,
}

impl Control {
    /// Decodes what follows the marker. Returns `None` if it is another kind of entry.
    pub(crate) fn read(message: &[u8]) -> Option<Self> {
        <Frame as prost::Message>::decode(message).ok()?.control
    }
}

impl From<Control> for Bytes {
    fn from(control: Control) -> Self {
        control_entry(&Frame { control: Some(control) })
    }
}
