//! The entries of a stream, and their ids.

use std::{fmt, str::FromStr};

use bytes::Bytes;
use quorate_coord_api::pb::messaging as pb;

/// An entry of a stream.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Entry {
    /// The entry's id.
    pub id: EntryId,
    /// The fields' names and values, in order. Empty for a pending entry that has been deleted.
    pub fields: Vec<(Bytes, Bytes)>,
}

impl Entry {
    /// Returns the value of the first field with this name.
    #[must_use]
    pub fn get(&self, name: impl AsRef<[u8]>) -> Option<&Bytes> {
        self.fields.iter().find(|(field, _)| field == name.as_ref()).map(|(_, value)| value)
    }

    pub(super) fn new(entry: pb::StreamEntry) -> Self {
        let fields = entry.fields.into_iter().map(|field| (field.name, field.value)).collect();
        Self { id: EntryId::decode(entry.id), fields }
    }
}

/// The id of a stream entry, written as `MILLISECONDS-SEQUENCE`. Ids increase within a stream.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct EntryId(u128);

impl EntryId {
    /// `0-0`, which precedes every entry.
    pub const ZERO: Self = Self(0);

    /// Creates an id from its parts.
    #[must_use]
    pub const fn new(milliseconds: u64, sequence: u64) -> Self {
        Self(((milliseconds as u128) << 64) | sequence as u128)
    }

    /// Returns the first part, which is normally the Unix time of the append.
    #[must_use]
    pub const fn milliseconds(self) -> u64 {
        (self.0 >> 64) as u64
    }

    /// Returns the second part, which orders entries with the same first part.
    #[must_use]
    pub const fn sequence(self) -> u64 {
        self.0 as u64
    }

    /// Returns the id that is `steps` higher, if there is one.
    pub(super) fn offset(self, steps: i128) -> Option<Self> {
        self.0.checked_add_signed(steps).map(Self)
    }

    pub(super) fn decode(id: Option<pb::EntryId>) -> Self {
        id.map_or(Self::ZERO, |id| Self::new(id.ms, id.sequence))
    }

    pub(super) const fn encode(self) -> pb::EntryId {
        pb::EntryId { ms: self.milliseconds(), sequence: self.sequence() }
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.milliseconds(), self.sequence())
    }
}

impl fmt::Debug for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Parses `MILLISECONDS-SEQUENCE`, or `MILLISECONDS` alone for the sequence 0.
impl FromStr for EntryId {
    type Err = ParseEntryIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (milliseconds, sequence) = text.split_once('-').unwrap_or((text, "0"));
        let number = |part: &str| part.parse().map_err(|_| ParseEntryIdError);
        Ok(Self::new(number(milliseconds)?, number(sequence)?))
    }
}

/// The text is not an [`EntryId`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("an entry id is MILLISECONDS-SEQUENCE or MILLISECONDS, such as 1700000000000-0")]
#[non_exhaustive]
pub struct ParseEntryIdError;
