//! Key ranges.

use std::ops::Bound;

use bytes::Bytes;

/// The keys selected by a request's `key` and `range_end`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Keys {
    /// `range_end` is empty: one key.
    One(Bytes),
    /// A half-open range, possibly empty.
    Between(Bytes, Bytes),
    /// `range_end` is a single zero byte: all keys from this one on.
    From(Bytes),
}

/// An inclusive start key and an end bound.
pub(super) type Bounds<'a> = (&'a [u8], Bound<&'a [u8]>);

impl Keys {
    pub(super) fn of(key: &Bytes, range_end: &Bytes) -> Self {
        match range_end.as_ref() {
            [] => Self::One(key.clone()),
            [0] => Self::From(key.clone()),
            _ => Self::Between(key.clone(), range_end.clone()),
        }
    }

    /// Returns the bounds for an ordered scan, or `None` if the range is empty.
    pub(super) fn bounds(&self) -> Option<Bounds<'_>> {
        match self {
            Self::One(key) => Some((key, Bound::Included(key))),
            Self::From(key) => Some((key, Bound::Unbounded)),
            Self::Between(begin, end) => (begin < end).then_some((begin, Bound::Excluded(end))),
        }
    }
}
