//! Reads a range of any size in parts, from one version of a stream.

use std::ops::Bound::Included;

use quorate_coord_api::pb::messaging::{Failure, ReadRange, StoredEntry, StreamEntry};

use super::{Id, Streams, at_most, check_name, entries::cost, pack, unpack};
use crate::{
    auth::Access,
    messaging::{Kind, Payload, Scope},
    tree::Tree,
};

/// The entries of a range that have not been taken yet. It keeps them in memory even if they are deleted.
#[derive(Debug)]
pub struct EntryCursor {
    /// A copy-on-write clone of all the stream's entries.
    entries: Tree<Id, Payload>,
    /// The inclusive bound at which the remaining entries start, if there are any.
    next: Id,
    reverse: bool,
    /// How many entries remain. This alone marks the end of the range.
    left: usize,
}

impl Streams {
    pub(crate) fn cursor(
        &self,
        name: &[u8],
        range: &ReadRange,
        scope: &Scope<'_>,
    ) -> Result<EntryCursor, Failure> {
        check_name("a stream's name", name)?;
        scope.authorize(Access::Read, Kind::Stream, name)?;
        let entries = self.streams.get(name).map(|stream| stream.entries.clone()).unwrap_or_default();
        let first = range.first.map_or(0, pack);
        let last = range.last.map_or(Id::MAX, pack);
        let count = if first <= last { entries.count(Some(&first), Included(&last)) } else { 0 };
        let next = if range.reverse { last } else { first };
        Ok(EntryCursor { entries, next, reverse: range.reverse, left: count.min(at_most(range.limit)) })
    }
}

impl EntryCursor {
    /// Returns the number of entries.
    #[must_use]
    pub const fn left(&self) -> usize {
        self.left
    }

    /// Returns the memory that the entries take, or something above `most` if that is more.
    #[must_use]
    pub fn bytes(&self, most: u64) -> u64 {
        let mut total = 0;
        let _fits = self.iter().all(|(_, payload)| {
            total += cost(payload);
            total <= most
        });
        total
    }

    /// Takes entries until they have `bytes`, which must not be 0.
    pub fn take(&mut self, bytes: u64) -> Vec<StreamEntry> {
        let mut taken = Vec::new();
        let mut total = 0;
        let mut next = self.next;
        for (id, payload) in self.iter() {
            next = *id;
            if total >= bytes {
                break;
            }
            total += cost(payload);
            taken.push(StreamEntry { id: Some(unpack(*id)), fields: payload.load::<StoredEntry>().fields });
        }
        self.next = next;
        self.left -= taken.len();
        taken
    }

    fn iter(&self) -> impl Iterator<Item = &(Id, Payload)> {
        let from = Included(&self.next);
        let entries = if self.reverse { self.entries.descending(from) } else { self.entries.ascending(from) };
        entries.take(self.left)
    }
}
