//! The format of commands, replies and snapshots: a version byte, then MessagePack with field and variant
//! names.
//!
//! Types that have two representations, such as `IpAddr`, use the human-readable one. serde expects that one
//! when it decodes flattened fields and tagged enums, whatever the format says.

use std::io::{ErrorKind, Read, Write};

use bytes::Bytes;
use rmp_serde::{Deserializer, Serializer, decode::Error as DecodeError};
use serde::{Serialize, de::DeserializeOwned};

use super::hash;

const VERSION: u8 = 1;

/// An error from encoding or decoding a command, a reply or a state.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The value cannot be serialized.
    #[error("cannot encode the value: {0}")]
    Encode(String),
    /// The data starts with this unknown version.
    #[error("unknown format version {0} (known versions: {VERSION})")]
    UnknownVersion(u8),
    /// The data is not a value of the expected type.
    #[error("invalid data: {0}")]
    Decode(String),
}

/// Encodes a command or reply of an [`App`](crate::App).
///
/// # Errors
/// If the value's `Serialize` implementation fails, or it contains `Some(None)` or `Some(())`.
pub fn encode<T: Serialize>(value: &T) -> Result<Bytes, CodecError> {
    let mut bytes = Vec::with_capacity(64);
    write(value, &mut bytes)?;
    Ok(bytes.into())
}

/// Decodes a command or reply of an [`App`](crate::App).
///
/// # Errors
/// If the format version is unknown, or `bytes` is not exactly one value of type `T`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    read(bytes)
}

pub(super) fn write<T: Serialize>(value: &T, mut out: impl Write) -> Result<(), CodecError> {
    // Hashing rejects the values that MessagePack would silently change.
    hash::of(value)?;
    out.write_all(&[VERSION]).map_err(|error| CodecError::Encode(error.to_string()))?;
    let mut serializer = Serializer::new(out).with_struct_map().with_human_readable();
    value.serialize(&mut serializer).map_err(|error| CodecError::Encode(error.to_string()))
}

pub(super) fn read<T: DeserializeOwned>(mut input: impl Read) -> Result<T, CodecError> {
    match next_byte(&mut input)? {
        Some(VERSION) => {}
        Some(version) => return Err(CodecError::UnknownVersion(version)),
        None => return Err(CodecError::Decode("it is empty".into())),
    }
    let value = T::deserialize(&mut Deserializer::new(&mut input).with_human_readable()).map_err(invalid)?;
    match next_byte(&mut input)? {
        None => Ok(value),
        Some(_) => Err(CodecError::Decode("there are extra bytes after the value".into())),
    }
}

fn next_byte(input: &mut impl Read) -> Result<Option<u8>, CodecError> {
    let mut byte = [0];
    let read = input.read(&mut byte).map_err(|error| CodecError::Decode(error.to_string()))?;
    Ok((read == 1).then_some(byte[0]))
}

fn invalid(error: DecodeError) -> CodecError {
    CodecError::Decode(match error {
        DecodeError::InvalidMarkerRead(error) | DecodeError::InvalidDataRead(error)
            if error.kind() == ErrorKind::UnexpectedEof =>
        {
            "it is truncated".into()
        }
        // The message can quote the data, such as the name of an unknown variant.
        error => error.to_string().replace(char::is_control, "\u{fffd}"),
    })
}
