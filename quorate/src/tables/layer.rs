//! [`Layer`]: changes in memory, above the rows in the file.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

/// A stored key, or a row: its hash as 8 little-endian bytes, and its encoded value.
pub(super) type Raw = Arc<[u8]>;

/// A key and its row, or `None` for a removed one.
pub(super) type Change = (Raw, Option<Raw>);

#[derive(Clone, Default)]
pub(super) struct Layer {
    pub(super) rows: BTreeMap<Raw, Option<Raw>>,
    /// These hide the rows below this layer, but not its own.
    pub(super) cleared: Ranges,
}

impl Layer {
    /// Returns `None` if this layer has not changed the row of `key`.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<&Raw>> {
        match self.rows.get(key) {
            Some(row) => Some(row.as_ref()),
            None if self.cleared.covering(key).is_some() => Some(None),
            None => None,
        }
    }

    /// Adds the changes of the layer above this one.
    pub(super) fn absorb(&mut self, newer: &Self) {
        for (start, end) in newer.cleared.iter() {
            self.take_rows(start, end);
            self.cleared.add(start.clone(), end.clone());
        }

        self.rows.extend(newer.rows.iter().map(|(key, row)| (key.clone(), row.clone())));
    }

    /// Removes this layer's own changes from `start` to just before `end`, and returns them.
    pub(super) fn take_rows(&mut self, start: &[u8], end: &[u8]) -> Vec<Change> {
        let range = self.rows.range::<[u8], _>((Bound::Included(start), Bound::Excluded(end)));
        let taken: Vec<Change> = range.map(|(key, row)| (key.clone(), row.clone())).collect();

        for (key, _) in &taken {
            self.rows.remove(key);
        }
        taken
    }
}

/// Ranges of keys that neither overlap nor touch. Each includes its start and excludes its end.
#[derive(Clone, Default)]
pub(super) struct Ranges(BTreeMap<Raw, Raw>);

/// What [`Ranges::add`] has done, so that it can be undone.
pub(super) struct Added {
    /// The start of the new range.
    start: Raw,
    /// The earlier ranges that it includes.
    joined: Vec<(Raw, Raw)>,
}

impl Ranges {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Raw, &Raw)> {
        self.0.iter()
    }

    pub(super) fn covering(&self, key: &[u8]) -> Option<(&Raw, &Raw)> {
        self.last_from(key).filter(|(_, end)| key < &end[..])
    }

    /// Adds a range, and joins it with all that it overlaps or touches.
    pub(super) fn add(&mut self, mut start: Raw, mut end: Raw) -> Added {
        let mut joined = Vec::new();
        while let Some((other_start, other_end)) = self.last_from(&end)
            && *other_end >= start
        {
            start = start.min(other_start.clone());
            end = end.max(other_end.clone());

            let other_start = other_start.clone();
            let other = self.0.remove_entry(&other_start);
            joined.extend(other);
        }

        self.0.insert(start.clone(), end);
        Added { start, joined }
    }

    pub(super) fn add_all(&mut self, other: &Self) {
        for (start, end) in other.iter() {
            self.add(start.clone(), end.clone());
        }
    }

    pub(super) fn undo(&mut self, Added { start, joined }: Added) {
        self.0.remove(&start);
        self.0.extend(joined);
    }

    /// Returns the last range that starts at or before `key`.
    fn last_from(&self, key: &[u8]) -> Option<(&Raw, &Raw)> {
        self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
    }
}
