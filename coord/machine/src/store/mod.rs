//! The multi-version (MVCC) key store.

mod compaction;
mod events;
mod history;
mod import;
mod jumps;
mod record;
mod separator;
mod versions;

use std::iter;

use quorate_coord_api::pb::command::RevisionJump;

use super::{
    error::KvError,
    hash::{Hasher, Sum},
    range::{Bounds, Keys},
    recent::Recent,
    tree::{BTree, Item as _, Total, is_within},
};
use compaction::superseded;
pub(super) use record::{Found, Record, Stored, Version};
use separator::Separator;
use versions::Presence;
pub(super) use versions::Versions;

/// What each version counts towards [`Store::bytes`], in addition to the key and value. Quota decisions
/// depend on it, so it must be the same in every release.
const VERSION_BYTES: u64 = 64;

type KeyTree = BTree<Versions, Separator, Presence>;

/// All keys, with their versions since the last compaction.
///
/// A revision is a state of the whole store. A transaction creates one revision however much it changes. A
/// key can have several versions within a revision, of which the last is visible.
#[derive(Clone, Debug)]
pub(super) struct Store {
    keys: KeyTree,
    revision: i64,
    compacted: i64,
    /// The revisions that restores have skipped, oldest first.
    jumps: Vec<RevisionJump>,
    /// The sweep cursor: from this key on, compacted versions may still be in memory.
    unswept: Option<Separator>,
    usage: Usage,
    /// Number of changes so far in the pending revision.
    next_order: u32,
    recent: Recent,
}

/// Running totals over all versions in memory.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
struct Usage {
    bytes: u64,
    /// The sum of the fingerprints. See [`Store::sum`].
    sum: Sum,
}

impl PartialEq for Store {
    /// Compares the logical state between commands, ignoring the log of recent changes and sweep progress.
    fn eq(&self, other: &Self) -> bool {
        let state = |store: &Self| {
            let mut store = store.clone();
            store.sweep_all();
            (store.revision, store.compacted, store.jumps, store.usage, store.keys)
        };
        state(self) == state(other)
    }
}

impl Eq for Store {}

impl Store {
    /// Creates an empty store at revision 1, as in etcd.
    pub(super) fn new() -> Self {
        Self::at_revision(1, -1)
    }

    /// Creates an empty store with the given revisions, to be filled with [`Store::append`].
    pub(super) fn at_revision(revision: i64, compacted: i64) -> Self {
        let recent = Recent::after(revision);
        let (keys, usage) = (BTree::default(), Usage::default());
        Self { keys, revision, compacted, jumps: Vec::new(), unswept: None, usage, next_order: 0, recent }
    }

    /// Adds a key that the store does not have.
    pub(super) fn append(&mut self, key: &[u8], versions: Versions) {
        versions.iter().for_each(|record| self.usage.add(&record.unpack()));
        self.keys.upsert(key, |_, _| Some(versions));
    }

    /// Returns the number of keys, including deleted keys that still have history.
    pub(super) fn len(&self) -> usize {
        if self.is_swept() { self.keys.len() } else { self.iter().count() }
    }

    /// Iterates over all keys in order, with the number of versions and the versions of each.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], usize, impl Iterator<Item = Version<'_>>)> {
        self.keys.iter().filter_map(|versions| {
            let gone = if self.is_swept() { 0 } else { superseded(versions, self.compacted) };
            let kept = versions.iter().skip(gone).map(Record::unpack);
            (gone < versions.len()).then(|| (versions.key(), versions.len() - gone, kept))
        })
    }

    /// Returns the current revision.
    pub(super) const fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the revision of the last compaction, which is the oldest readable one, or -1 if there was
    /// none.
    pub(super) const fn compacted(&self) -> i64 {
        self.compacted
    }

    /// Returns the approximate memory use in bytes.
    pub(super) const fn bytes(&self) -> u64 {
        self.usage.bytes
    }

    /// Returns an incrementally maintained hash of all versions, or `None` during a sweep.
    pub(super) fn sum(&self) -> Option<u64> {
        self.is_swept().then_some(self.usage.sum.0)
    }

    /// Completes the pending revision and makes `revision` current.
    pub(super) fn commit(&mut self, revision: i64) {
        self.revision = self.revision.max(revision);
        self.next_order = 0;
    }

    /// Checks that `revision` is neither compacted, skipped nor in the future.
    pub(super) fn readable(&self, revision: i64) -> Result<(), KvError> {
        if revision > self.revision {
            Err(KvError::FutureRevision)
        } else if revision < self.compacted || self.jump_over(revision).is_some() {
            Err(KvError::Compacted)
        } else {
            Ok(())
        }
    }

    /// Iterates over the keys that exist at `revision`, in ascending order.
    pub(super) fn at<'a>(&'a self, keys: &'a Keys, revision: i64) -> impl Iterator<Item = Found<'a>> {
        self.scan(keys, revision, false)
    }

    /// Like [`Store::at`], in descending order if `reverse` is set.
    pub(super) fn scan<'a>(
        &'a self,
        keys: &'a Keys,
        revision: i64,
        reverse: bool,
    ) -> impl Iterator<Item = Found<'a>> {
        // Most reads are for one key, which needs no cursor.
        let (mut one, mut many) = match keys {
            Keys::One(key) => (self.keys.item(&key[..]), None),
            Keys::Between(..) | Keys::From(_) => {
                (None, keys.bounds().map(|bounds| self.existing(bounds, revision, reverse)))
            }
        };
        iter::from_fn(move || match &mut many {
            Some(many) => many.next(),
            None => one.take()?.at(revision),
        })
    }

    fn existing<'a>(
        &'a self,
        (begin, end): Bounds<'a>,
        revision: i64,
        reverse: bool,
    ) -> impl Iterator<Item = Found<'a>> {
        let mut cursor =
            self.keys.seek(reverse, |key| if reverse { is_within(key, end) } else { key < begin });
        iter::from_fn(move || cursor.next_skipping(|presence| presence.live_at(revision) == Some(0)))
            .take_while(move |it| if reverse { it.key() >= begin } else { is_within(it.key(), end) })
            .filter_map(move |versions| versions.at(revision))
    }

    /// Returns the number of keys that exist at `revision`. Takes logarithmic time, plus a step for each leaf
    /// in which a key has been created or deleted since.
    pub(super) fn count(&self, keys: &Keys, revision: i64) -> usize {
        let Some((begin, end)) = keys.bounds() else { return 0 };
        let of_subtree = |total: &Total<Presence>| total.summary.live_at(revision);
        let of_leaf = |leaf: &[Versions]| leaf.iter().filter(|versions| versions.exists_at(revision)).count();
        self.keys.measure(Some(begin), end, &of_subtree, &of_leaf)
    }

    /// Returns the number of keys in a range, including deleted keys that are still in memory.
    pub(super) fn span(&self, keys: &Keys) -> usize {
        keys.bounds().map_or(0, |(begin, end)| self.keys.count(Some(begin), end))
    }

    /// Returns the current version of `key`.
    pub(super) fn get(&self, key: &[u8]) -> Option<Found<'_>> {
        self.keys.item(key)?.current()
    }

    /// Writes a key in the pending `revision`. A `value` or `lease` of `None` keeps the current one. If the
    /// key exists, `replaced` is called with its current version.
    pub(super) fn put(
        &mut self,
        key: &[u8],
        revision: i64,
        (value, lease): (Option<&[u8]>, Option<i64>),
        replaced: impl FnOnce(Found<'_>),
    ) {
        let order = next(&mut self.next_order);
        self.keys.upsert(key, |versions, key| {
            let was = versions.as_deref().and_then(Versions::current);
            let stored = Stored {
                created: was.map_or(revision, |was| was.create_revision()),
                version: was.map_or(1, |was| was.version().saturating_add(1)),
                value: value.or(was.map(|was| was.value())).unwrap_or_default(),
                lease: lease.or(was.map(|was| was.lease())).unwrap_or(0),
            };
            let version = Version { key, modified: revision, order, stored: Some(stored) };
            let record = log(&version, &mut self.usage, &mut self.recent);
            if let Some(was) = was {
                replaced(was);
            }
            push(versions, record)
        });
    }

    /// Deletes the existing keys of a range in the pending `revision`, and calls `deleted` with the last
    /// version of each, in order.
    pub(super) fn delete(&mut self, keys: &Keys, revision: i64, mut deleted: impl FnMut(Found<'_>)) {
        let mut delete = |versions: &mut Versions| {
            let Some(was) = versions.current() else { return };
            let order = next(&mut self.next_order);
            let tombstone = Version { key: was.key(), modified: revision, order, stored: None };
            let record = log(&tombstone, &mut self.usage, &mut self.recent);
            deleted(was);
            versions.push(record);
        };
        if let Keys::One(key) = keys {
            self.keys.upsert(&key[..], |versions, _| {
                delete(versions?);
                None
            });
            return;
        }
        let Some((begin, end)) = keys.bounds() else { return };
        let mut from = Separator::new(begin);
        // Each round finds the next existing key and deletes the rest of its leaf.
        loop {
            let mut cursor = self.keys.seek(false, |key| key < &*from);
            let first =
                iter::from_fn(|| cursor.next_skipping(|presence| presence.live_at(i64::MAX) == Some(0)))
                    .take_while(|versions| is_within(versions.key(), end))
                    .find(|versions| versions.is_live());
            let Some(first) = first else { return };
            from = first.separator();
            let following = self.keys.leaf(&*from).1.cloned();
            self.keys.edit_leaf(&*from, |leaf| {
                let start = leaf.partition_point(|versions| versions.key() < &*from);
                let stop = leaf.partition_point(|versions| is_within(versions.key(), end));
                leaf[start..stop].iter_mut().for_each(&mut delete);
            });
            let Some(following) = following else { return };
            from = following;
        }
    }

    /// Hashes all versions up to `revision`.
    pub(super) fn hash(&self, revision: i64, hasher: &mut Hasher) {
        for (_, _, versions) in self.iter() {
            for version in versions.filter(|version| version.modified <= revision) {
                version.hash(hasher);
                hasher.number(version.order.into());
            }
        }
    }
}

/// Returns the counter's value and increments it.
const fn next(counter: &mut u32) -> u32 {
    let value = *counter;
    *counter = value.saturating_add(1);
    value
}

/// Packs a new version, and accounts for it in the totals and the recent changes.
fn log(version: &Version<'_>, usage: &mut Usage, recent: &mut Recent) -> Record {
    let record = Record::new(version);
    usage.add(version);
    recent.push(version.modified, record.clone());
    record
}

/// Appends `record` to a key's versions, or returns the versions of a new key.
fn push(versions: Option<&mut Versions>, record: Record) -> Option<Versions> {
    let Some(versions) = versions else { return Some(Versions::new(record)) };
    versions.push(record);
    None
}

impl Usage {
    fn add(&mut self, version: &Version<'_>) {
        self.bytes = self.bytes.saturating_add(cost(version));
        self.sum.add(version.fingerprint());
    }

    fn subtract(&mut self, version: &Version<'_>) {
        self.bytes = self.bytes.saturating_sub(cost(version));
        self.sum.subtract(version.fingerprint());
    }
}

fn cost(version: &Version<'_>) -> u64 {
    let value = version.stored.map_or(0, |stored| stored.value.len());
    VERSION_BYTES.saturating_add((version.key.len() as u64).saturating_add(value as u64))
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, ops::Bound::Unbounded};

    use super::*;

    fn put(store: &mut Store, key: u32) {
        let revision = store.revision() + 1;
        store.put(&key.to_be_bytes(), revision, (Some(b"value"), None), |_| ());
        store.commit(revision);
    }

    /// Returns how many keys a count of all keys at `revision` inspects one by one.
    fn inspected(store: &Store, revision: i64) -> usize {
        let keys = Cell::new(0);
        let of_subtree = |total: &Total<Presence>| total.summary.live_at(revision);
        store
            .keys
            .measure(Some(&[0][..]), Unbounded, &of_subtree, &|leaf| keys.replace(keys.get() + leaf.len()));
        keys.get()
    }

    #[test]
    fn a_count_inspects_only_its_first_leaf_and_those_with_later_creations() {
        let mut store = Store::new();
        (0..10_000).for_each(|n| put(&mut store, 2 * n));
        let listed = store.revision();
        // Overwrites do not change which keys exist.
        (0..10_000).step_by(10).for_each(|n| put(&mut store, 2 * n));
        assert_eq!(inspected(&store, listed), 64);
        put(&mut store, 9_999);
        assert!((65..=128).contains(&inspected(&store, listed)));
        assert_eq!(inspected(&store, store.revision()), 64);
        let all = Keys::From(vec![0].into());
        assert_eq!((store.count(&all, listed), store.count(&all, store.revision())), (10_000, 10_001));
    }

    #[test]
    fn a_key_takes_at_most_32_bytes_of_its_leaf() {
        assert!(size_of::<Versions>() <= 32);
    }
}
