//! [`Scan`]: merges the stored rows of a range with the layers above them.

use std::{fmt, marker::PhantomData, ops::Bound};

use serde::de::DeserializeOwned;

use super::{
    Key, View,
    file::failure,
    key::sealed::Decode,
    view::{Raw, undecodable},
};

/// The rows of a range, in the order of their keys. It reads them as it goes, from either end.
#[must_use = "a scan reads nothing unless it is iterated"]
pub struct Scan<'a, K, V> {
    rows: RawScan<'a>,
    types: PhantomData<fn() -> (K, V)>,
}

impl<'a, K: Key, V: DeserializeOwned> Scan<'a, K, V> {
    pub(super) const fn new(rows: RawScan<'a>) -> Self {
        Self { rows, types: PhantomData }
    }

    fn step(&mut self, is_back: bool) -> Option<(K, V)> {
        let (key, row) = self.rows.step(is_back)?;
        let mut rest = &key[..];
        let typed = <(Vec<u8>, K)>::decode(&mut rest).filter(|_| rest.is_empty());
        let (_table, typed) =
            self.rows.view.check(typed.ok_or_else(|| undecodable(&key, &"its key differs")))?;
        Some((typed, self.rows.view.decode(&key, &row)?))
    }
}

impl<K: Key, V: DeserializeOwned> Iterator for Scan<'_, K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        self.step(false)
    }

    fn last(mut self) -> Option<(K, V)> {
        self.next_back()
    }
}

impl<K: Key, V: DeserializeOwned> DoubleEndedIterator for Scan<'_, K, V> {
    fn next_back(&mut self) -> Option<(K, V)> {
        self.step(true)
    }
}

impl<K, V> fmt::Debug for Scan<'_, K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").finish_non_exhaustive()
    }
}

pub(super) struct RawScan<'a> {
    view: &'a View,
    /// The keys that remain are from `start` to just before `end`.
    start: Vec<u8>,
    end: Vec<u8>,
    stored: Option<redb::Range<'a, &'static [u8], &'static [u8]>>,
    /// The next stored row at the front and at the back.
    peeked: [Option<(Raw, Raw)>; 2],
}

impl<'a> RawScan<'a> {
    pub(super) fn new(view: &'a View, start: Vec<u8>, end: Vec<u8>) -> Self {
        let stored = view.stored.as_deref().filter(|_| start < end);
        let stored = stored.and_then(|rows| view.check(rows.range::<&[u8]>(&*start..&*end).map_err(failure)));
        Self { view, start, end, stored, peeked: [None, None] }
    }

    fn step(&mut self, is_back: bool) -> Option<(Raw, Raw)> {
        let (near, far) = (usize::from(is_back), usize::from(!is_back));
        while self.start < self.end {
            if self.peeked[near].is_none() {
                self.peeked[near] = self.read_stored(is_back).or_else(|| self.peeked[far].take());
            }
            let mut next = self.peeked[near].as_ref().map(|(key, row)| (key, Some(row)));
            // Of equal keys, the later layer's wins.
            for layer in &self.view.layers {
                let mut rows =
                    layer.range::<[u8], _>((Bound::Included(&*self.start), Bound::Excluded(&*self.end)));
                let Some((key, row)) = (if is_back { rows.next_back() } else { rows.next() }) else {
                    continue;
                };
                if next.is_none_or(|(next, _)| if is_back { key >= next } else { key <= next }) {
                    next = Some((key, row.as_ref()));
                }
            }
            let (key, row) = next.map(|(key, row)| (key.clone(), row.cloned()))?;
            self.peeked[near].take_if(|(peeked, _)| *peeked == key);
            if is_back {
                key[..].clone_into(&mut self.end);
            } else {
                key[..].clone_into(&mut self.start);
                self.start.push(0);
            }
            if let Some(row) = row {
                return Some((key, row));
            }
        }
        None
    }

    fn read_stored(&mut self, is_back: bool) -> Option<(Raw, Raw)> {
        let stored = self.stored.as_mut()?;
        let next = if is_back { stored.next_back() } else { stored.next() };
        let (key, row) = self.view.check(next?.map_err(failure))?;
        Some((key.value().into(), row.value().into()))
    }
}

impl Iterator for RawScan<'_> {
    type Item = (Raw, Raw);

    fn next(&mut self) -> Option<(Raw, Raw)> {
        self.step(false)
    }
}
