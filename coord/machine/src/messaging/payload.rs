//! The contents of queue messages and stream entries. They are kept in memory, and only this module knows
//! that.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use crate::hash::Sum;

/// An immutable protobuf message. Clones share it.
///
/// # Invariants
/// The bytes are always the output of the encoder, so equal messages have equal sizes and hashes on all replicas.
/// [`Payload::store`] encodes them, and [`Payload::restore`] rejects any other encoding.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Payload(Arc<[u8]>);

impl Payload {
    /// Stores a copy, which does not keep the log entry that it came from in memory.
    pub(crate) fn store(message: &impl Message) -> Self {
        Self(message.encode_to_vec().into())
    }

    /// Stores what [`Payload::encoded`] returned, if it is the canonical encoding of an `M`.
    pub(crate) fn restore<M: Message + Default>(encoded: &Bytes) -> Option<Self> {
        let payload = Self::store(&M::decode(encoded.clone()).ok()?);
        (*payload.0 == **encoded).then_some(payload)
    }

    /// Loads the message. `M` must be the type that was stored, or have a subset of its fields.
    pub(crate) fn load<M: Message + Default>(&self) -> M {
        M::decode(self.encoded()).unwrap_or_default()
    }

    pub(crate) fn encoded(&self) -> Bytes {
        Bytes::from_owner(self.0.clone())
    }

    /// Hashes the payload together with what identifies it.
    pub(crate) fn hash(&self, numbers: impl IntoIterator<Item = u64>) -> Sum {
        Sum::of(numbers, &self.0)
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.len() as u64
    }
}
