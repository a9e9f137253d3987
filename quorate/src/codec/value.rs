//! The format of commands, replies and snapshots: a version byte, then the value with field and variant names.
//!
//! Version 1 is MessagePack. Version 2 is the [tagged] format, used only for a value that version 1
//! would change.
//!
//! Types that have two representations, such as `IpAddr`, use the human-readable one. serde expects that one
//! when it decodes flattened fields and tagged enums, whatever the format says.

use std::{
    borrow::Cow,
    fmt::Display,
    io::{BufReader, ErrorKind, Read, Write},
    mem::discriminant,
};

use bytes::Bytes;
use rmp_serde::decode::Error as DecodeError;
use serde::{Deserialize as _, Serialize, de::DeserializeOwned};
use serde_path_to_error::{Deserializer as Tracked, Track};

use super::{
    fingerprint::{Fingerprint, difference},
    markers::{CONFLICT, FAILED_STEP, FAILURE, NO_SPACE, REFUSAL},
    tagged,
    walk::type_path,
};

const MESSAGE_PACK: u8 = 1;
const TAGGED: u8 = 2;

/// Most commands fit into this many bytes without a reallocation.
const COMMAND_CAPACITY: usize = 512;

const EXTRA_BYTES: &str = "there are extra bytes after the value";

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
    write(value, &mut bytes)?;
    Ok(bytes.into())
}

/// Like [`encode`], but gives up after about `limit` bytes, however large the value is.
pub(crate) fn encode_up_to<T: Serialize>(value: &T, limit: usize) -> Option<Bytes> {
    struct Limited(usize);

    impl Write for Limited {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0 = self.0.checked_sub(bytes.len()).ok_or(ErrorKind::FileTooLarge)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    // This format checks the depth as it goes, which MessagePack does not.
    write_as(TAGGED, value, Limited(limit)).ok()?;
    encode(value).ok()
}

/// Decodes a command or reply of an [`App`](crate::App).
///
/// # Errors
/// If the format version is unknown, `bytes` is not exactly one value of type `T`, or it stands for a reply that
/// could not be encoded.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    match bytes.split_first() {
        Some((&FAILURE, why)) => Err(CodecError::Encode(printable(String::from_utf8_lossy(why)))),
        Some((&MESSAGE_PACK, body)) => decode_message_pack(body),
        _ => decode_tagged(bytes),
    }
}

fn decode_tagged<T: DeserializeOwned>(mut input: &[u8]) -> Result<T, CodecError> {
    read_version(&mut input)?;
    let value = T::deserialize(&mut tagged::Reader::new(&mut input)).map_err(invalid)?;
    expect_end(&mut input)?;
    Ok(value)
}

/// Decodes from a slice, which unlike a reader needs no buffer for each string.
fn decode_message_pack<T: DeserializeOwned>(body: &[u8]) -> Result<T, CodecError> {
    let mut deserializer = rmp_serde::Deserializer::from_read_ref(body).with_human_readable();
    let value = T::deserialize(&mut deserializer).map_err(invalid_message_pack)?;

    // The deserializer does not expose its position, but it fails to read a marker only at the end of the input.
    match bool::deserialize(&mut deserializer) {
        Err(DecodeError::InvalidMarkerRead(_)) => Ok(value),
        _ => Err(invalid(EXTRA_BYTES)),
    }
}

/// The value that an encoding decodes as, which is equal to the original.
pub(crate) struct Decoded<T> {
    pub(crate) copy: T,
    /// A list of the copy has another order. So does a `HashMap` that is converted to a `Vec` for serialization.
    pub(crate) is_reordered: bool,
}

/// Encodes a command, and checks that it decodes as an equal value.
pub(crate) fn encode_command<T: Serialize + DeserializeOwned>(command: &T) -> Result<Bytes, CodecError> {
    let mut bytes = Vec::with_capacity(COMMAND_CAPACITY);
    write_command(command, &mut bytes)?;
    Ok(bytes.into())
}

/// Like [`encode_command`], but replaces what `out` holds.
pub(crate) fn write_command<T: Serialize + DeserializeOwned>(
    command: &T,
    out: &mut Vec<u8>,
) -> Result<(), CodecError> {
    out.clear();
    round_trip(command, out, decode)?;
    Ok(())
}

/// Appends the encoding of `value` to `out`, and checks that `decode` gives an equal value. It must take the same
/// input as the later decoding: a `Deserialize` that borrows works with [`decode`] and fails with [`read`].
pub(crate) fn round_trip<T: Serialize + DeserializeOwned>(
    value: &T,
    out: &mut Vec<u8>,
    decode: impl Fn(&[u8]) -> Result<T, CodecError>,
) -> Result<Decoded<T>, CodecError> {
    let (fingerprint, version) = inspect(value)?;
    let start = out.len();

    let mut attempt = |version| {
        out.truncate(start);
        write_as(version, value, &mut *out)?;

        let bytes = &out[start..];
        let copy = decode(bytes).map_err(|error| locate::<T>(bytes, error))?;
        compare(value, fingerprint, copy)
    };

    match attempt(version) {
        // A field with its own `deserialize_with` can expect `Some(None)` as MessagePack writes it.
        Err(error) if version == TAGGED => attempt(MESSAGE_PACK).or(Err(error)),
        result => result,
    }
}

/// Checks that `copy` equals `value`, which has this fingerprint.
fn compare<T: Serialize>(value: &T, fingerprint: Fingerprint, copy: T) -> Result<Decoded<T>, CodecError> {
    let is_reordered = Fingerprint::of(&copy).ok() != Some(fingerprint);
    if !is_same_variant(value, &copy) {
        return Err(altered(value, &copy));
    }

    // The fingerprints may differ, but only because of the order of lists.
    if is_reordered {
        let has_same_items =
            Fingerprint::ignoring_order(value).ok() == Fingerprint::ignoring_order(&copy).ok();
        if !has_same_items {
            return Err(altered(value, &copy));
        }
    }

    Ok(Decoded { copy, is_reordered })
}

/// Returns the error for a `value` that was decoded as `copy`.
pub(crate) fn altered<T: Serialize>(value: &T, copy: &T) -> CodecError {
    unencodable(format!(
        "{} would be decoded as another value; check its serde attributes, such as `untagged`, `default` and \
         `skip_deserializing`",
        subject(&difference(value, copy))
    ))
}

/// Appends a reply to `out`, or else the reason why it would not reach the caller unchanged.
pub(crate) fn write_reply<T: Serialize + DeserializeOwned>(reply: &T, out: &mut Vec<u8>) {
    let start = out.len();
    let why = match round_trip(reply, out, decode) {
        Ok(_) => return,
        Err(CodecError::Encode(why) | CodecError::Decode(why)) => why,
        Err(error) => error.to_string(),
    };

    out.truncate(start);
    write_failure(&why, out);
}

/// Appends what takes the place of a reply.
pub(crate) fn write_failure(why: &str, out: &mut Vec<u8>) {
    out.push(FAILURE);
    out.extend_from_slice(why.as_bytes());
}

/// Appends the reply to a command that had no effect, because it wrote a value that cannot be encoded.
pub(crate) fn write_refusal(why: &str, out: &mut Vec<u8>) {
    out.push(REFUSAL);
    out.extend_from_slice(why.as_bytes());
}

/// Appends the reply to a command that has failed. Replicas cache it, so it has no text, which differs between builds.
pub(crate) fn write_failed_step(index: u64, position: u32, out: &mut Vec<u8>) {
    out.push(FAILED_STEP);
    out.extend_from_slice(&index.to_le_bytes());
    out.extend_from_slice(&position.to_le_bytes());
}

/// Returns the index and the position, if `reply` is from [`write_failed_step`].
pub(crate) fn failed_step_in(reply: &[u8]) -> Option<(u64, u32)> {
    let (index, position) = reply.strip_prefix(&[FAILED_STEP])?.split_first_chunk()?;
    let index = u64::from_le_bytes(*index);
    let position = u32::from_le_bytes(position.try_into().ok()?);
    Some((index, position))
}

/// Why tables have undone a command that is otherwise correct.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(unreachable_pub, reason = "`Replicate` needs it, which Rust overlooks before 1.95")]
pub enum Declined {
    /// It violates the unique index that the text names.
    #[error("{0}")]
    Conflict(String),
    /// It would grow the tables while a voter's disk is nearly full.
    #[error("a voter's disk is full")]
    NoSpace,
}

impl Declined {
    /// Appends it as a reply.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Conflict(what) => out.extend([&[CONFLICT], what.as_bytes()].concat()),
            Self::NoSpace => out.push(NO_SPACE),
        }
    }

    pub(crate) fn in_reply(reply: &[u8]) -> Option<Self> {
        match reply {
            [CONFLICT, what @ ..] => Some(Self::Conflict(printable(String::from_utf8_lossy(what)))),
            [NO_SPACE] => Some(Self::NoSpace),
            _ => None,
        }
    }
}

/// Returns the reason, if `reply` is from [`write_refusal`].
pub(crate) fn refusal_in(reply: &[u8]) -> Option<CodecError> {
    reply.strip_prefix(&[REFUSAL]).map(|why| unencodable(String::from_utf8_lossy(why)))
}

/// Returns whether `reply` is that of a command whose rows could not be encoded or did not fit on the disk.
pub(crate) const fn was_not_stored(reply: &[u8]) -> bool {
    matches!(reply, [REFUSAL | NO_SPACE, ..])
}

/// serde does not show which variant of an untagged enum it serializes, but the outermost one can be seen.
pub(super) fn is_same_variant<T>(a: &T, b: &T) -> bool {
    // A borrowed `Cow` is decoded as an owned one.
    discriminant(a) == discriminant(b) || type_path::<T>() == type_path::<Cow<'_, str>>()
}

/// Adds the path of the field at fault to the error from decoding `bytes`. Tracking it every time would be slow.
#[cold]
fn locate<T: DeserializeOwned>(bytes: &[u8], error: CodecError) -> CodecError {
    let CodecError::Decode(why) = &error else { return error };

    let subject = subject(&path_of_error::<T>(bytes));
    CodecError::Decode(printable(format!(
        "{subject} cannot be decoded again: {why}; check its serde attributes: a skipped field needs `default`"
    )))
}

pub(crate) fn subject(path: &str) -> String {
    if path.is_empty() { "it".to_owned() } else { format!("`{path}`") }
}

pub(crate) fn write<T: Serialize>(value: &T, out: impl Write) -> Result<(), CodecError> {
    let (_, version) = inspect(value)?;
    write_as(version, value, out)
}

/// Returns the fingerprint of `value` and the version that it needs. Checks its depth, which MessagePack does not.
pub(super) fn inspect<T: Serialize>(value: &T) -> Result<(Fingerprint, u8), CodecError> {
    let fingerprint = Fingerprint::of(value).map_err(unencodable)?;

    // MessagePack would turn such a `Some` into `None`.
    Ok((fingerprint, if fingerprint.has_empty_some { TAGGED } else { MESSAGE_PACK }))
}

pub(super) fn write_as<T: Serialize>(version: u8, value: &T, mut out: impl Write) -> Result<(), CodecError> {
    out.write_all(&[version]).map_err(unencodable)?;

    if version == TAGGED {
        tagged::write(value, &mut out).map_err(unencodable)
    } else {
        let mut serializer = rmp_serde::Serializer::new(out).with_struct_map().with_human_readable();
        value.serialize(&mut serializer).map_err(unencodable)
    }
}

/// Returns whether `bytes` are exactly the encoding of `value`.
pub(crate) fn encodes_as<T: Serialize>(value: &T, bytes: &[u8]) -> bool {
    struct Expected<'a>(&'a [u8]);

    impl Write for Expected<'_> {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0 = self.0.strip_prefix(bytes).ok_or(ErrorKind::InvalidData)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    let mut expected = Expected(bytes);
    let version = bytes.first().copied().unwrap_or(MESSAGE_PACK);
    let is_prefix = write_as(version, value, &mut expected).is_ok();
    is_prefix && expected.0.is_empty()
}

/// Returns the path of the field at which `bytes` fail to decode, or an empty one if that is the whole value.
#[cold]
pub(crate) fn path_of_error<T: DeserializeOwned>(bytes: &[u8]) -> String {
    let mut track = Track::new();
    let _failed_before = read_tracked::<T>(bytes, &mut track);
    track.path().to_string().trim_start_matches('.').to_owned()
}

/// Decodes a value that may be too large to hold in memory twice.
///
/// Each type of input would compile the deserializers for `T` again, so every caller passes this one.
pub(crate) fn read<T: DeserializeOwned>(input: &mut BufReader<&mut dyn Read>) -> Result<T, CodecError> {
    let version = read_version(input)?;
    let value = if version == TAGGED {
        T::deserialize(&mut tagged::Reader::new(input)).map_err(invalid)?
    } else {
        let mut deserializer = rmp_serde::Deserializer::new(&mut *input).with_human_readable();
        T::deserialize(&mut deserializer).map_err(invalid_message_pack)?
    };

    expect_end(input)?;
    Ok(value)
}

/// Like [`read`], but slower. After an error, `track` has the path of the field at fault.
fn read_tracked<T: DeserializeOwned>(mut input: &[u8], track: &mut Track) -> Result<T, CodecError> {
    let version = read_version(&mut input)?;
    let value = if version == TAGGED {
        T::deserialize(Tracked::new(&mut tagged::Reader::new(&mut input), track)).map_err(invalid)?
    } else {
        let mut deserializer = rmp_serde::Deserializer::new(&mut input).with_human_readable();
        T::deserialize(Tracked::new(&mut deserializer, track)).map_err(invalid_message_pack)?
    };

    expect_end(&mut input)?;
    Ok(value)
}

fn read_version(input: &mut dyn Read) -> Result<u8, CodecError> {
    match next_byte(input)? {
        Some(version @ (MESSAGE_PACK | TAGGED)) => Ok(version),
        Some(version) => Err(CodecError::UnknownVersion(version)),
        None => Err(invalid("it is empty")),
    }
}

fn expect_end(input: &mut dyn Read) -> Result<(), CodecError> {
    match next_byte(input)? {
        None => Ok(()),
        Some(_) => Err(invalid(EXTRA_BYTES)),
    }
}

fn next_byte(input: &mut dyn Read) -> Result<Option<u8>, CodecError> {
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

/// Cuts a message to [`MESSAGE_CHARS`] and replaces its control characters.
pub(crate) fn printable(message: impl Display) -> String {
    let replace = |c: char| if c.is_control() { '\u{fffd}' } else { c };
    message.to_string().chars().take(MESSAGE_CHARS).map(replace).collect()
}
