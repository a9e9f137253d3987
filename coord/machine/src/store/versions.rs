//! The versions of one key, which are an item of the store's tree.

use std::sync::Arc;

use super::{
    history::History,
    record::{Found, Record},
    separator::Separator,
};
use crate::tree::{Item, Summary};

/// The versions of a key, oldest first. There is at least one.
#[derive(Clone, Debug)]
pub(crate) struct Versions {
    pub(super) newest: Record,
    older: Option<Arc<Older>>,
    /// The revision from which the key has existed, or, negated, from which it has been deleted. It lets a
    /// count pass over a leaf without following pointers.
    since: i64,
}

#[derive(Clone, Debug)]
enum Older {
    /// Common enough to be worth saving the list's allocation.
    One(Record),
    Many(History<Record>),
}

/// Which keys of a subtree exist.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Presence {
    /// The number of keys that exist now.
    live: usize,
    /// No key was created or deleted after this revision.
    changed: i64,
}

impl Presence {
    /// Returns the number of keys that exist at `revision`, if the summary is enough to tell.
    pub(super) fn live_at(&self, revision: i64) -> Option<usize> {
        (self.changed <= revision).then_some(self.live)
    }
}

impl Summary for Presence {
    fn add(&mut self, other: Self) {
        self.live += other.live;
        self.changed = self.changed.max(other.changed);
    }

    fn subtract(&mut self, other: Self) {
        self.live -= other.live;
    }
}

impl Item for Versions {
    type Key = [u8];
    type Separator = Separator;
    type Summary = Presence;

    #[inline]
    fn key(&self) -> &[u8] {
        self.newest.key()
    }

    fn separator(&self) -> Separator {
        Separator::new(self.key())
    }

    fn summary(&self) -> Presence {
        Presence { live: self.is_live().into(), changed: self.since.abs() }
    }
}

impl Versions {
    pub(crate) fn new(first: Record) -> Self {
        Self { since: since(&first), newest: first, older: None }
    }

    pub(crate) fn push(&mut self, record: Record) {
        if record.is_tombstone() == self.is_live() {
            self.since = since(&record);
        }
        let previous = std::mem::replace(&mut self.newest, record);
        let Some(older) = self.older.as_mut().map(Arc::make_mut) else {
            self.older = Some(Arc::new(Older::One(previous)));
            return;
        };
        match older {
            Older::One(first) => *older = Older::Many(vec![first.clone(), previous].into()),
            Older::Many(history) => history.push(previous),
        }
    }

    /// Drops the oldest `count` versions, but never the newest.
    pub(super) fn forget(&mut self, count: usize) {
        match self.len().saturating_sub(count) {
            _ if count == 0 => {}
            0 | 1 => self.older = None,
            2 => self.older = self.get(count).map(|record| Arc::new(Older::One(record.clone()))),
            _ => {
                if let Some(Older::Many(history)) = self.older.as_mut().map(Arc::make_mut) {
                    history.forget(count);
                }
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        match self.older.as_deref() {
            None => 1,
            Some(Older::One(_)) => 2,
            Some(Older::Many(history)) => history.len() + 1,
        }
    }

    pub(super) fn get(&self, at: usize) -> Option<&Record> {
        match self.older.as_deref() {
            _ if at == self.len() - 1 => Some(&self.newest),
            None => None,
            Some(Older::One(first)) => (at == 0).then_some(first),
            Some(Older::Many(history)) => history.get(at),
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Record> {
        let (one, many) = match self.older.as_deref() {
            None => (None, None),
            Some(Older::One(first)) => (Some(first), None),
            Some(Older::Many(history)) => (None, Some(history)),
        };
        one.into_iter().chain(many.into_iter().flat_map(History::iter)).chain([&self.newest])
    }

    /// Returns the length of the prefix for which `before` holds, like the slice method.
    pub(super) fn partition_point(&self, before: impl Fn(&Record) -> bool) -> usize {
        match self.older.as_deref() {
            _ if before(&self.newest) => self.len(),
            None => 0,
            Some(Older::One(first)) => before(first).into(),
            Some(Older::Many(history)) => history.partition_point(before),
        }
    }

    /// Returns whether the key exists now.
    pub(super) const fn is_live(&self) -> bool {
        self.since > 0
    }

    /// Returns whether the key exists and has no history, so that no compaction affects it.
    pub(super) const fn is_minimal(&self) -> bool {
        self.is_live() && self.older.is_none()
    }

    /// Returns the current version, unless the key is deleted.
    pub(crate) fn current(&self) -> Option<Found<'_>> {
        self.newest.found()
    }

    /// Returns the version at `revision`, if the key existed then.
    pub(super) fn at(&self, revision: i64) -> Option<Found<'_>> {
        if self.newest.modified() <= revision {
            return self.current();
        }
        self.get(self.partition_point(|record| record.modified() <= revision).checked_sub(1)?)?.found()
    }

    #[inline]
    pub(super) fn exists_at(&self, revision: i64) -> bool {
        if self.since.abs() <= revision {
            return self.is_live();
        }
        self.older.is_some() && self.at(revision).is_some()
    }
}

impl PartialEq for Versions {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

/// Returns [`Versions::since`] for a key that `record` creates or deletes.
fn since(record: &Record) -> i64 {
    if record.is_tombstone() { -record.modified() } else { record.modified() }
}
