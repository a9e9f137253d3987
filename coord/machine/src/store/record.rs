//! One version of a key, packed into a single allocation.

use std::{ops::Range, sync::Arc};

use bytes::{Buf as _, Bytes};
use quorate_coord_api::pb::mvccpb::KeyValue;

use crate::hash::{Hasher, Sum};

/// One version of a key, borrowed from a [`Record`] or from a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Version<'a> {
    pub(crate) key: &'a [u8],
    /// The revision that created this version.
    pub(crate) modified: i64,
    /// Number of earlier changes in that revision.
    pub(crate) order: u32,
    /// The contents, or `None` for a tombstone.
    pub(crate) stored: Option<Stored<'a>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Stored<'a> {
    pub(crate) created: i64,
    pub(crate) version: i64,
    pub(crate) value: &'a [u8],
    pub(crate) lease: i64,
}

/// An immutable, shared [`Version`]. Equal versions have equal bytes. The layout exists only in memory:
///
/// ```text
/// key length, key, flags, modified, [order], [modified - created, version], [lease], value
/// ```
///
/// Numbers are LEB128 varints, and the flags say which of the optional ones are present.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Record(Arc<[u8]>);

/// The version is not a tombstone.
const STORED: u8 = 1;
/// `order` is not 0.
const ORDERED: u8 = 2;
/// The version did not create the key.
const REWRITTEN: u8 = 4;
/// `lease` is not 0.
const LEASED: u8 = 8;

/// The most bytes that the flags and the six numbers take.
const MAX_OVERHEAD: usize = 61;

impl Record {
    pub(crate) fn new(&Version { key, modified, order, stored }: &Version<'_>) -> Self {
        let contents = key.len() + stored.map_or(0, |stored| stored.value.len());
        let mut out = Vec::with_capacity(MAX_OVERHEAD + contents);
        push_number(&mut out, key.len() as u64);
        out.extend_from_slice(key);
        let (flags_at, mut flags) = (out.len(), 0);
        out.push(0);
        push_number(&mut out, modified as u64);
        if order != 0 {
            flags |= ORDERED;
            push_number(&mut out, order.into());
        }
        if let Some(Stored { created, version, value, lease }) = stored {
            flags |= STORED;
            if (created, version) != (modified, 1) {
                flags |= REWRITTEN;
                push_number(&mut out, modified.wrapping_sub(created) as u64);
                push_number(&mut out, version as u64);
            }
            if lease != 0 {
                flags |= LEASED;
                push_number(&mut out, lease as u64);
            }
            out.extend_from_slice(value);
        }
        out[flags_at] = flags;
        Self(out.into())
    }

    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        &self.0[self.key_range()]
    }

    #[inline]
    fn key_range(&self) -> Range<usize> {
        let mut at = 0;
        let len = self.number(&mut at) as usize;
        at..at + len
    }

    /// Returns the revision that created this version.
    pub(crate) fn modified(&self) -> i64 {
        self.number(&mut (self.key_range().end + 1)) as i64
    }

    pub(crate) fn is_tombstone(&self) -> bool {
        self.0[self.key_range().end] & STORED == 0
    }

    pub(crate) fn unpack(&self) -> Version<'_> {
        let key = self.key_range();
        let (flags, mut at) = (self.0[key.end], key.end + 1);
        let mut number = |flag: u8| (flags & flag == flag).then(|| self.number(&mut at) as i64);
        let modified = number(0).unwrap_or(0);
        let order = number(ORDERED).unwrap_or(0) as u32;
        let created = modified.wrapping_sub(number(REWRITTEN).unwrap_or(0));
        let (version, lease) = (number(REWRITTEN).unwrap_or(1), number(LEASED).unwrap_or(0));
        let stored = (flags & STORED != 0).then(|| Stored { created, version, value: &self.0[at..], lease });
        Version { key: &self.0[key], modified, order, stored }
    }

    /// Returns a view of the version, unless it is a tombstone.
    pub(crate) fn found(&self) -> Option<Found<'_>> {
        let Version { modified, stored, .. } = self.unpack();
        Some(Found { record: self, modified, stored: stored? })
    }

    /// Returns the key. It shares the record, so holding it keeps the value in memory too.
    pub(crate) fn shared_key(&self) -> Bytes {
        Bytes::from_owner(self.0.clone()).slice(self.key_range())
    }

    /// Reads the number at `at` and advances past it.
    #[inline]
    fn number(&self, at: &mut usize) -> u64 {
        let (mut number, mut shift) = (0, 0);
        loop {
            let byte = self.0[*at];
            *at += 1;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return number;
            }
            shift += 7;
        }
    }
}

fn push_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

impl Version<'_> {
    /// Returns this version's position in the global order of changes.
    pub(crate) const fn place(&self) -> (i64, u32) {
        (self.modified, self.order)
    }

    /// Hashes this version with the contents of its value.
    pub(super) fn fingerprint(&self) -> Sum {
        let mut hasher = Hasher::new();
        hasher.bytes(self.key);
        hasher.number(self.modified);
        hasher.number(self.order.into());
        if let Some(Stored { created, version, value, lease }) = self.stored {
            for number in [created, version, lease, value.len() as i64] {
                hasher.number(number);
            }
        }
        let value = self.stored.map_or(&[][..], |stored| stored.value);
        Sum::of([hasher.finish()], value)
    }

    /// Hashes this version, omitting its order within the revision.
    pub(crate) fn hash(&self, hasher: &mut Hasher) {
        hasher.bytes(self.key);
        hasher.number(self.modified);
        match &self.stored {
            None => hasher.number(0),
            Some(stored) => {
                hasher.number(stored.version);
                hasher.number(stored.created);
                hasher.number(stored.lease);
                hasher.bytes(stored.value);
            }
        }
    }
}

/// A view of a key that exists.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Found<'a> {
    record: &'a Record,
    modified: i64,
    stored: Stored<'a>,
}

impl<'a> Found<'a> {
    pub(crate) const fn mod_revision(&self) -> i64 {
        self.modified
    }

    pub(crate) const fn create_revision(&self) -> i64 {
        self.stored.created
    }

    pub(crate) const fn version(&self) -> i64 {
        self.stored.version
    }

    pub(crate) const fn lease(&self) -> i64 {
        self.stored.lease
    }

    pub(crate) fn key(&self) -> &'a [u8] {
        self.record.key()
    }

    pub(crate) const fn value(&self) -> &'a [u8] {
        self.stored.value
    }

    /// Converts to the response form. The key and value are shared, not copied.
    pub(crate) fn to_key_value(self) -> KeyValue {
        let mut value = Bytes::from_owner(self.record.0.clone());
        let key = value.slice(self.record.key_range());
        value.advance(self.record.0.len() - self.stored.value.len());
        KeyValue {
            key,
            create_revision: self.stored.created,
            mod_revision: self.modified,
            version: self.stored.version,
            value,
            lease: self.stored.lease,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_field_survives_packing() {
        let numbers = [0, 1, 127, 128, i64::MAX, -1, i64::MIN];
        let bytes = [0xff; 20_000];
        let lengths = [0, 1, 127, 128, bytes.len()];
        for (a, b, key, value) in itertools::iproduct!(numbers, numbers, lengths, lengths) {
            let (key, value) = (&bytes[..key], &bytes[..value]);
            let rewritten = Stored { created: b, version: a, value, lease: b };
            for stored in [None, Some(rewritten), Some(Stored { created: a, version: 1, ..rewritten })] {
                let version = Version { key, modified: a, order: b as u32, stored };
                let record = Record::new(&version);
                assert_eq!(record.unpack(), version);
                assert_eq!(
                    (record.key(), record.modified(), record.is_tombstone()),
                    (key, a, stored.is_none())
                );
                let shared = record.found().map(Found::to_key_value);
                assert_eq!(
                    shared.as_ref().map(|kv| (&kv.key[..], &kv.value[..])),
                    stored.map(|_| (key, value))
                );
            }
        }
    }

    #[test]
    fn a_new_key_needs_few_bytes_besides_its_contents() {
        let stored = Some(Stored { created: 200_000_000, version: 1, value: b"value", lease: 0 });
        let record = Record::new(&Version { key: b"key", modified: 200_000_000, order: 0, stored });
        assert_eq!(record.0.len(), 3 + 5 + 6);
    }
}
