//! Frames a protobuf message: with its length as 4 little-endian bytes in a snapshot, and with a marker in the log.

use bytes::Bytes;
use prost::Message;
use quorate_core::{Sink, Source, StateError};

use super::markers::CONTROL;

/// Bounds the allocation for a message of a damaged snapshot.
const MAX_BYTES: u32 = 16 << 20;

/// Reads a message. An error calls it `what`.
pub(crate) fn read<T: Message + Default>(state: &mut dyn Source, what: &str) -> Result<T, StateError> {
    let damaged = || StateError::from(format!("{what} cannot be read"));

    let mut length = [0; 4];
    if state.read(&mut length)? < length.len() {
        return Err(damaged());
    }

    let length = u32::from_le_bytes(length);
    let mut bytes = vec![0; length.min(MAX_BYTES) as usize];
    let is_complete = state.read(&mut bytes)? == length as usize;
    if !is_complete {
        return Err(damaged());
    }
    T::decode(&*bytes).map_err(|_| damaged())
}

pub(crate) fn write(message: &impl Message, out: &mut dyn Sink) -> Result<(), StateError> {
    let bytes = message.encode_to_vec();
    out.put(&u32::try_from(bytes.len())?.to_le_bytes())?;
    out.put(&bytes)
}

/// Returns a control entry: [`CONTROL`], followed by `message`.
pub(crate) fn control_entry(message: &impl prost::Message) -> Bytes {
    [&[CONTROL][..], &message.encode_to_vec()].concat().into()
}
