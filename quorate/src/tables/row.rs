//! A row as it is stored: its hash as 8 little-endian bytes, and its encoded value.

use serde::{Serialize, de::DeserializeOwned};

use super::layer::Raw;
use crate::codec::{self, CodecError, hash::mix_bytes, row::RowHasher, values::lost_value, weight};

const HASH_BYTES: usize = size_of::<u64>();

/// Reads the value in the row of a key, or says why it does not fit.
pub(super) type Read<V> = fn(&[u8], &[u8]) -> Result<V, String>;

/// Estimates the size of the value in a row.
pub(super) type Weigh = fn(&[u8]) -> u64;

/// Returns the row of `key`, whose value has this hash and this encoding.
pub(super) fn new(key: &[u8], value_hash: u64, encoded: &[u8]) -> Raw {
    [&hash_with_key(key, value_hash).to_le_bytes()[..], encoded].concat().into()
}

/// Returns the hash that is stored with a row, or 0 if there is no row.
pub(super) fn hash_of(row: Option<&[u8]>) -> u64 {
    row.and_then(<[u8]>::first_chunk).map_or(0, |hash| u64::from_le_bytes(*hash))
}

pub(super) fn encoded_value(row: &[u8]) -> &[u8] {
    row.get(HASH_BYTES..).unwrap_or_default()
}

/// The [`Read`] of `V`. serde skips the fields that it does not know, so it checks that the value has lost nothing.
pub(super) fn read<V: Serialize + DeserializeOwned>(key: &[u8], row: &[u8]) -> Result<V, String> {
    let stored = encoded_value(row);
    let value =
        codec::decode(stored).map_err(|error| undecodable(&codec::path_of_error::<V>(stored), &error))?;

    if !codec::encodes_as(&value, stored) {
        check_nothing_lost(&value, key, row)?;
    }
    Ok(value)
}

/// Like [`read`], without the value.
pub(super) fn check<V: Serialize + DeserializeOwned>(key: &[u8], row: &[u8]) -> Result<(), String> {
    read::<V>(key, row).map(drop)
}

/// The [`Weigh`] of `V`. A row of another type can still be removed, and counts with its length.
pub(super) fn weigh<V: Serialize + DeserializeOwned>(row: &[u8]) -> u64 {
    let value = codec::decode::<V>(encoded_value(row)).ok();
    value.as_ref().and_then(weight::of).unwrap_or_else(|| encoded_len(row))
}

/// The [`Weigh`] of the rows that every release encodes alike.
pub(super) fn encoded_len(row: &[u8]) -> u64 {
    encoded_value(row).len() as u64
}

/// Checks a value that does not encode as its row does. The row has another order of a hash map, or comes from a release
/// with other fields.
fn check_nothing_lost<V: Serialize + DeserializeOwned>(
    value: &V,
    key: &[u8],
    row: &[u8],
) -> Result<(), String> {
    let has_hash = |value_hash| hash_with_key(key, value_hash) == hash_of(Some(row));
    if crate::codec::hash::of(value).is_some_and(has_hash) {
        return Ok(());
    }

    let again = codec::encode(value).map_err(|error| error.to_string())?;
    let Some(path) = lost_value(encoded_value(row), &again) else { return Ok(()) };

    // The hash leaves out the fields that are empty or have their default variant. Those may come and go.
    if has_hash(RowHasher::default().hash(value, &again, true)) {
        return Ok(());
    }

    Err(format!(
        "{} would be lost or altered. Keep its type, and its stored name with `#[serde(rename)]`",
        codec::subject(&path)
    ))
}

#[cold]
fn undecodable(path: &str, error: &CodecError) -> String {
    let subject = codec::subject(path);
    format!(
        "{subject} cannot be decoded ({error}). A field must keep its type, and a new one needs `#[serde(default)]`"
    )
}

fn hash_with_key(key: &[u8], value_hash: u64) -> u64 {
    mix_bytes(value_hash.wrapping_add(key.len() as u64), key)
}
