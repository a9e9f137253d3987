//! [`Scan`]: the rows of a range of keys.

use std::{fmt, marker::PhantomData};

use quorate_core::StateError;
use serde::de::DeserializeOwned;

use super::{
    Key, View, index, key,
    merge::{Direction, Merge},
    row,
};

/// A scan that passes this many removed rows at once tells its view, so that the next one can skip them.
const LONG_GAP: usize = 32;

/// The rows of a range, in the order of their keys or of an index. It reads them as it goes, from either end.
#[must_use = "a scan reads nothing unless it is iterated"]
pub struct Scan<'a, K, V> {
    keys: Keys<'a, K>,
    read: row::Read<V>,
}

impl<'a, K: Key, V: DeserializeOwned> Scan<'a, K, V> {
    /// If `rows` are the entries of an index, `indexed` is the encoded name of its table.
    pub(super) const fn new(rows: RawScan<'a>, indexed: Option<Vec<u8>>, read: row::Read<V>) -> Self {
        Self { keys: Keys { rows, indexed, key: PhantomData }, read }
    }

    /// Returns the keys alone, without decoding any value.
    pub fn keys(self) -> Keys<'a, K> {
        self.keys
    }

    fn step(&mut self, direction: Direction) -> Result<Option<(K, V)>, StateError> {
        let Keys { rows, indexed, .. } = &mut self.keys;
        let view = rows.view;
        let Some((key, row)) = rows.step(direction)? else { return Ok(None) };

        let decode = |key: &[u8], row: &[u8]| {
            let typed = decode_key(view, key, key::split(key).1)?;
            let value = (self.read)(key, row).map_err(|why| view.misfit_row(key, &why))?;
            Ok(Some((typed, value)))
        };
        let Some(table) = indexed else { return decode(key, row) };

        // The scan has found an entry of an index, which points to the row.
        let key = [table, index::target_of(key, row)].concat();
        let row = view.row(&key)?.ok_or_else(|| view.misfit_row(&key, "it is only in an index"))?;
        decode(&key, &row)
    }
}

impl<K: Key, V: DeserializeOwned> Iterator for Scan<'_, K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        self.keys.rows.view.check(self.step(Direction::Forward))?
    }

    fn last(mut self) -> Option<(K, V)> {
        self.next_back()
    }
}

impl<K: Key, V: DeserializeOwned> DoubleEndedIterator for Scan<'_, K, V> {
    fn next_back(&mut self) -> Option<(K, V)> {
        self.keys.rows.view.check(self.step(Direction::Backward))?
    }
}

impl<K, V> fmt::Debug for Scan<'_, K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").finish_non_exhaustive()
    }
}

/// The keys of a [`Scan`].
#[must_use = "a scan reads nothing unless it is iterated"]
pub struct Keys<'a, K> {
    rows: RawScan<'a>,
    indexed: Option<Vec<u8>>,
    key: PhantomData<fn() -> K>,
}

impl<K: Key> Keys<'_, K> {
    fn step(&mut self, direction: Direction) -> Result<Option<K>, StateError> {
        let view = self.rows.view;
        let Some((key, row)) = self.rows.step(direction)? else { return Ok(None) };

        let own = if self.indexed.is_some() { index::target_of(key, row) } else { key::split(key).1 };
        decode_key(view, key, own).map(Some)
    }
}

impl<K: Key> Iterator for Keys<'_, K> {
    type Item = K;

    fn next(&mut self) -> Option<K> {
        self.rows.view.check(self.step(Direction::Forward))?
    }

    fn last(mut self) -> Option<K> {
        self.next_back()
    }
}

impl<K: Key> DoubleEndedIterator for Keys<'_, K> {
    fn next_back(&mut self) -> Option<K> {
        self.rows.view.check(self.step(Direction::Backward))?
    }
}

impl<K> fmt::Debug for Keys<'_, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}

/// Decodes `own`, which is the end of the stored `key`.
fn decode_key<K: Key>(view: &View, key: &[u8], own: &[u8]) -> Result<K, StateError> {
    key::decode(own).ok_or_else(|| view.misfit_row(key, "its key cannot be decoded"))
}

/// A stored key and its row.
type Row<'a> = (&'a [u8], &'a [u8]);

/// A scan without types.
pub(super) struct RawScan<'a> {
    view: &'a View,
    /// The keys that remain are from `start` to just before `end`.
    start: Vec<u8>,
    end: Vec<u8>,
    /// One for each direction, from its first use on.
    merges: [Option<Merge<'a>>; 2],
}

impl<'a> RawScan<'a> {
    pub(super) const fn new(view: &'a View, start: Vec<u8>, end: Vec<u8>) -> Self {
        Self { view, start, end, merges: [None, None] }
    }

    pub(super) fn of_prefix(view: &'a View, prefix: Vec<u8>) -> Self {
        let end = key::successor(&prefix);
        Self::new(view, prefix, end)
    }

    /// Scans all tables and indexes. No name starts with 0xff.
    pub(super) fn of_all(view: &'a View) -> Self {
        Self::new(view, Vec::new(), vec![0xff])
    }

    pub(super) fn next(&mut self) -> Result<Option<Row<'_>>, StateError> {
        self.step(Direction::Forward)
    }

    pub(super) fn step(&mut self, direction: Direction) -> Result<Option<Row<'_>>, StateError> {
        let Self { view, start, end, merges } = self;
        if start >= end {
            return Ok(None);
        }
        view.check_not_cancelled()?;

        // The scan moves the bound `near` towards `far`.
        let (near, far) = if direction == Direction::Forward { (start, &*end) } else { (end, &*start) };
        let merge = match &mut merges[direction as usize] {
            Some(merge) => merge,
            unopened => {
                let merge = view.guard_file(|| Merge::new(view.sources(), near, direction))?;
                unopened.insert(merge)
            }
        };

        // Skip the removed rows, and count them.
        let mut passed = 0;
        let is_found = view.guard_file(|| {
            while merge.advance(far)? {
                let (_, row) = merge.entry();
                if row.is_some() {
                    return Ok(true);
                }
                passed += 1;
            }
            Ok(false)
        })?;

        let found = if is_found && let (key, Some(row)) = merge.entry() { Some((key, row)) } else { None };
        let gap_from = (passed >= LONG_GAP).then(|| near.clone());

        // Move the bound to just before the row, or to the end of the range.
        let reached = found.map_or(&far[..], |(key, _)| key);
        reached.clone_into(near);

        if let Some(from) = gap_from {
            match direction {
                Direction::Forward => view.note_gap(from, near.clone()),
                // The row lies between the bound and the gap, and must not become part of it.
                Direction::Backward if is_found => view.note_gap([&near[..], &[0]].concat(), from),
                Direction::Backward => view.note_gap(near.clone(), from),
            }
        }

        // A range includes its start, so that must move on to the first key after the row.
        if is_found && direction == Direction::Forward {
            near.push(0);
        }
        Ok(found)
    }
}
