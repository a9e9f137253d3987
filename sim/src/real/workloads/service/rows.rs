//! The rows of the built-in service, and what each operation on them must return.

use std::{
    collections::BTreeMap,
    ops::{Bound, RangeBounds as _},
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A group and a name.
pub(super) type Key = (i8, String);
pub(super) type Tag = (u8, u8);
pub(super) type Bounds<K> = (Bound<K>, Bound<K>);

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) tag: Tag,
    /// On tables, no two rows have the same.
    pub(super) label: Option<u8>,
    /// Differs for each write, and gives the file several pages.
    pub(super) filler: Bytes,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) enum Query {
    Get(Key),
    Contains(Key),
    Len,
    /// Each bit of `turns` says from which end to take the next row.
    Scan {
        source: Source,
        turns: u32,
        keys_only: bool,
    },
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) enum Source {
    All,
    Range(Bounds<Key>),
    Group(i8),
    Tag(Tag),
    Tags(Bounds<Tag>),
    TagGroup(u8),
    Label(u8),
    /// The index of version 2.
    ShorterThan(u64),
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) enum Change {
    Insert { key: Key, tag: Tag, label: Option<u8>, size: u16 },
    Remove(Key),
    PopFirst,
    PopLast,
    RemoveRange(Bounds<Key>),
    RemoveGroup(i8),
    Clear,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    Flag(bool),
    Number(u64),
    /// With each row's checksum, unless only the keys were read.
    Rows(Vec<(Key, Option<u32>)>),
}

impl Query {
    pub(super) const ALL: Self = Self::Scan { source: Source::All, turns: 0, keys_only: false };

    pub(super) const fn required_version(&self) -> u32 {
        if matches!(self, Self::Scan { source: Source::ShorterThan(_), .. }) { 2 } else { 1 }
    }
}

impl Row {
    pub(super) fn new(tag: Tag, label: Option<u8>, size: u16, step: u64) -> Self {
        let filler = step.to_le_bytes().into_iter().cycle().take(usize::from(size) + 2).collect();
        Self { tag, label, filler }
    }

    pub(super) fn checksum(&self) -> u32 {
        let fields = [self.tag.0, self.tag.1, self.label.unwrap_or(u8::MAX)];
        crc32c::crc32c_append(crc32c::crc32c(&fields), &self.filler)
    }
}

impl Answer {
    pub(super) fn of_row(row: Option<(Key, Row)>) -> Self {
        Self::Rows(Vec::from_iter(row.map(|(key, row)| (key, Some(row.checksum())))))
    }

    /// Takes all items, each from the end that `turns` chooses.
    pub(super) fn of_scan(
        mut items: impl DoubleEndedIterator<Item = (Key, Option<u32>)>,
        turns: u32,
    ) -> Self {
        let take = |turn: u32| if turns >> (turn % 32) & 1 == 1 { items.next_back() } else { items.next() };
        Self::Rows((0..).map_while(take).collect())
    }
}

/// The state in memory holds these, and the model too.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Rows(BTreeMap<Key, Row>);

impl Rows {
    pub(super) fn query(&self, query: &Query) -> Answer {
        match query {
            Query::Get(key) => Answer::of_row(self.0.get(key).map(|row| (key.clone(), row.clone()))),
            Query::Contains(key) => Answer::Flag(self.0.contains_key(key)),
            Query::Len => Answer::Number(self.0.len() as u64),
            Query::Scan { source, turns, keys_only } => {
                let found = self.scan(source).into_iter();
                Answer::of_scan(
                    found.map(|(key, row)| (key.clone(), (!keys_only).then(|| row.checksum()))),
                    *turns,
                )
            }
        }
    }

    fn scan(&self, source: &Source) -> Vec<(&Key, &Row)> {
        let is_chosen = |(key, row): &(&Key, &Row)| match source {
            Source::All => true,
            Source::Range(bounds) => bounds.contains(*key),
            Source::Group(group) => key.0 == *group,
            Source::Tag(tag) => row.tag == *tag,
            Source::Tags(bounds) => bounds.contains(&row.tag),
            Source::TagGroup(first) => row.tag.0 == *first,
            Source::Label(label) => row.label == Some(*label),
            Source::ShorterThan(length) => (row.filler.len() as u64) < *length,
        };
        let mut found: Vec<_> = self.0.iter().filter(is_chosen).collect();

        // An index orders its rows by their values, and then by their keys.
        match source {
            Source::Tags(_) | Source::TagGroup(_) => found.sort_by_key(|(_, row)| row.tag),
            Source::ShorterThan(_) => found.sort_by_key(|(_, row)| row.filler.len()),
            Source::All | Source::Range(_) | Source::Group(_) | Source::Tag(_) | Source::Label(_) => {}
        }
        found
    }

    pub(super) fn change(&mut self, change: &Change, step: u64) -> Answer {
        match change {
            Change::Insert { key, tag, label, size } => {
                self.0.insert(key.clone(), Row::new(*tag, *label, *size, step));
                Answer::Flag(true)
            }
            Change::Remove(key) => Answer::Flag(self.0.remove(key).is_some()),
            Change::PopFirst => Answer::of_row(self.0.pop_first()),
            Change::PopLast => Answer::of_row(self.0.pop_last()),
            Change::RemoveRange(bounds) => self.remove_where(|key| bounds.contains(key)),
            Change::RemoveGroup(group) => self.remove_where(|key| key.0 == *group),
            Change::Clear => self.remove_where(|_| true),
        }
    }

    fn remove_where(&mut self, is_removed: impl Fn(&Key) -> bool) -> Answer {
        let before = self.0.len();
        self.0.retain(|key, _| !is_removed(key));
        Answer::Number((before - self.0.len()) as u64)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether `change` would give a second row the same label.
    pub(super) fn would_conflict(&self, change: &Change) -> bool {
        let Change::Insert { key, label: label @ Some(_), .. } = change else { return false };
        self.0.iter().any(|(other, row)| other != key && row.label == *label)
    }
}
