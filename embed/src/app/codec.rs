//! The format of commands, replies and snapshots: a version byte, then the value with field and variant names.
//!
//! Version 1 is MessagePack. Version 2 is the [tagged](super::tagged) format, used only for a value that version 1
//! would change.
//!
//! Types that have two representations, such as `IpAddr`, use the human-readable one. serde expects that one
//! when it decodes flattened fields and tagged enums, whatever the format says.

use std::{
    borrow::Cow,
    fmt::Display,
    io::{ErrorKind, Read, Write},
    mem::discriminant,
};

use bytes::Bytes;
use rmp_serde::decode::Error as DecodeError;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    fingerprint::{Fingerprint, difference},
    tagged,
    walk::type_path,
};

const MESSAGE_PACK: u8 = 1;
const TAGGED: u8 = 2;

/// Starts the text that takes the place of a reply that could not be encoded.
const FAILURE: u8 = 0xfc;

/// An error message is cut to this many characters, because it can quote the data.
const MESSAGE_CHARS: usize = 500;

/// An error from encoding or decoding a command, a reply or a state.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The value cannot be serialized, or would be decoded as another value.
    #[error("cannot encode the value: {0}")]
    Encode(String),
    /// The data starts with this unknown version.
    #[error("unknown format version {0} (known versions: {MESSAGE_PACK} and {TAGGED})")]
    UnknownVersion(u8),
    /// The data is not a value of the expected type.
    #[error("invalid data: {0}")]
    Decode(String),
}

/// Encodes a command or reply of an [`App`](crate::App).
///
/// # Errors
/// If the value's `Serialize` implementation fails, or the value is [too deep](crate::App#encoding).
pub fn encode<T: Serialize>(value: &T) -> Result<Bytes, CodecError> {
    let mut bytes = Vec::with_capacity(64);
    write(value, Formats::All, &mut bytes)?;
    Ok(bytes.into())
}

/// Decodes a command or reply of an [`App`](crate::App).
///
/// # Errors
/// If the format version is unknown, `bytes` is not exactly one value of type `T`, or it stands for a reply that
/// could not be encoded.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    match bytes.split_first() {
        Some((&FAILURE, why)) => Err(CodecError::Encode(printable(String::from_utf8_lossy(why)))),
        _ => read(bytes),
    }
}

/// The formats that every member of the cluster can read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Formats {
    /// A member runs the first release of this crate.
    First,
    All,
}

/// A value's encoding, which decodes as an equal value.
pub(crate) struct RoundTrip<T> {
    pub(crate) bytes: Bytes,
    pub(super) copy: T,
    /// A list of the copy has another order. So does a `HashMap` that is converted to a `Vec` for serialization.
    pub(super) is_reordered: bool,
}

/// Encodes `value`, and checks that it decodes as an equal value.
pub(crate) fn round_trip<T: Serialize + DeserializeOwned>(
    value: &T,
    formats: Formats,
) -> Result<RoundTrip<T>, CodecError> {
    let (fingerprint, version) = inspect(value, formats)?;
    let attempt = |version| round_trip_as(version, value, fingerprint);
    // A field with its own `deserialize_with` can expect `Some(None)` as MessagePack writes it.
    attempt(version)
        .or_else(|error| if version == TAGGED { attempt(MESSAGE_PACK).or(Err(error)) } else { Err(error) })
}

fn round_trip_as<T: Serialize + DeserializeOwned>(
    version: u8,
    value: &T,
    fingerprint: Fingerprint,
) -> Result<RoundTrip<T>, CodecError> {
    let mut bytes = Vec::with_capacity(64);
    write_as(version, value, &mut bytes)?;
    let copy: T = decode(&bytes).map_err(|error| locate::<T>(&bytes, error))?;
    let is_reordered = Fingerprint::of(&copy).ok() != Some(fingerprint);
    let has_same_items =
        || Fingerprint::ignoring_order(value).ok() == Fingerprint::ignoring_order(&copy).ok();
    if is_same_variant(value, &copy) && (!is_reordered || has_same_items()) {
        return Ok(RoundTrip { bytes: bytes.into(), copy, is_reordered });
    }
    Err(altered(value, &copy))
}

/// Returns the error for a `value` that was decoded as `copy`.
pub(super) fn altered<T: Serialize>(value: &T, copy: &T) -> CodecError {
    unencodable(format!(
        "{} would be decoded as another value; check its serde attributes, such as `untagged`, `default` and \
         `skip_deserializing`",
        subject(&difference(value, copy))
    ))
}

/// Encodes a reply, or the reason why it would not reach the caller unchanged.
pub(super) fn encode_reply<T: Serialize + DeserializeOwned>(reply: &T) -> Bytes {
    let why = match round_trip(reply, Formats::All) {
        Ok(encoded) => return encoded.bytes,
        Err(CodecError::Encode(why) | CodecError::Decode(why)) => why,
        Err(error) => error.to_string(),
    };
    [&[FAILURE], why.as_bytes()].concat().into()
}

/// serde does not show which variant of an untagged enum it serializes, but the outermost one can be seen.
fn is_same_variant<T>(a: &T, b: &T) -> bool {
    discriminant(a) == discriminant(b) || type_path::<T>() == type_path::<Cow<'_, str>>()
}

/// Adds the path of the field at fault to the error from decoding `bytes`. Tracking it every time would be slow.
#[cold]
fn locate<T: DeserializeOwned>(bytes: &[u8], error: CodecError) -> CodecError {
    let (CodecError::Decode(why), Some((&version, mut body))) = (&error, bytes.split_first()) else {
        return error;
    };
    let path = if version == TAGGED {
        let tracked = serde_path_to_error::deserialize::<_, T>(&mut tagged::Reader::new(&mut body));
        tracked.err().map(|error| error.path().to_string())
    } else {
        let mut deserializer = rmp_serde::Deserializer::new(body).with_human_readable();
        let tracked = serde_path_to_error::deserialize::<_, T>(&mut deserializer);
        tracked.err().map(|error| error.path().to_string())
    };
    let subject = subject(path.as_deref().unwrap_or_default().trim_start_matches('.'));
    CodecError::Decode(printable(format!(
        "{subject} cannot be decoded again: {why}; check its serde attributes"
    )))
}

fn subject(path: &str) -> String {
    if path.is_empty() { "it".to_owned() } else { format!("`{path}`") }
}

pub(super) fn write<T: Serialize>(value: &T, formats: Formats, out: impl Write) -> Result<(), CodecError> {
    write_as(inspect(value, formats)?.1, value, out)
}

/// Returns the fingerprint of `value` and the version that it needs. Checks its depth, which MessagePack does not.
fn inspect<T: Serialize>(value: &T, formats: Formats) -> Result<(Fingerprint, u8), CodecError> {
    let fingerprint = Fingerprint::of(value).map_err(unencodable)?;
    match (fingerprint.has_empty_some, formats) {
        (false, _) => Ok((fingerprint, MESSAGE_PACK)),
        (true, Formats::All) => Ok((fingerprint, TAGGED)),
        (true, Formats::First) => Err(unencodable(
            "it contains `Some(None)`, `Some(())` or an optional JSON `null`, which a member with an older \
             release of quorate cannot read; upgrade every member first",
        )),
    }
}

fn write_as<T: Serialize>(version: u8, value: &T, mut out: impl Write) -> Result<(), CodecError> {
    out.write_all(&[version]).map_err(unencodable)?;
    if version == TAGGED {
        return tagged::write(value, &mut out).map_err(unencodable);
    }
    let mut serializer = rmp_serde::Serializer::new(out).with_struct_map().with_human_readable();
    value.serialize(&mut serializer).map_err(unencodable)
}

pub(super) fn read<T: DeserializeOwned>(mut input: impl Read) -> Result<T, CodecError> {
    let value = match next_byte(&mut input)? {
        Some(MESSAGE_PACK) => {
            let mut deserializer = rmp_serde::Deserializer::new(&mut input).with_human_readable();
            T::deserialize(&mut deserializer).map_err(invalid_message_pack)?
        }
        Some(TAGGED) => T::deserialize(&mut tagged::Reader::new(&mut input)).map_err(invalid)?,
        Some(version) => return Err(CodecError::UnknownVersion(version)),
        None => return Err(invalid("it is empty")),
    };
    match next_byte(&mut input)? {
        None => Ok(value),
        Some(_) => Err(invalid("there are extra bytes after the value")),
    }
}

fn next_byte(input: &mut impl Read) -> Result<Option<u8>, CodecError> {
    let mut byte = [0];
    let read = input.read(&mut byte).map_err(invalid)?;
    Ok((read == 1).then_some(byte[0]))
}

fn invalid_message_pack(error: DecodeError) -> CodecError {
    match error {
        DecodeError::InvalidMarkerRead(error) | DecodeError::InvalidDataRead(error)
            if error.kind() == ErrorKind::UnexpectedEof =>
        {
            invalid("it is truncated")
        }
        error => invalid(error),
    }
}

fn invalid(why: impl Display) -> CodecError {
    CodecError::Decode(printable(why))
}

fn unencodable(why: impl Display) -> CodecError {
    CodecError::Encode(printable(why))
}

fn printable(message: impl Display) -> String {
    let replace = |c: char| if c.is_control() { '\u{fffd}' } else { c };
    message.to_string().chars().take(MESSAGE_CHARS).map(replace).collect()
}
