//! The multi-version (MVCC) key store.

mod compaction;
#[cfg(feature = "server")]
mod import;

use bytes::Bytes;

use super::{
    cow::CowMap,
    error::KvError,
    hash::Hasher,
    history::History,
    range::Keys,
    recent::{ChangeRef, Recent},
};
use crate::pb::mvccpb::{Event, KeyValue, event::EventType};
use compaction::superseded;

/// Approximate memory overhead per version, in addition to the key and value. Used by [`Store::bytes`].
const VERSION_BYTES: u64 = 64;

/// All keys, with their versions since the last compaction.
///
/// A revision is a state of the whole store. A transaction creates one revision however much it changes. A
/// key can have several versions within a revision, of which the last is visible.
#[derive(Clone, Debug)]
pub(super) struct Store {
    keys: CowMap<History<Version>>,
    revision: i64,
    compacted: i64,
    /// The sweep cursor: from this key on, compacted versions may still be in memory.
    unswept: Option<Bytes>,
    bytes: u64,
    /// The sum of the fingerprints of all versions. See [`Store::sum`].
    sum: u64,
    /// Number of changes so far in the pending revision.
    next_order: u32,
    recent: Recent,
}

impl PartialEq for Store {
    /// Compares the logical state between commands, ignoring the log of recent changes and sweep progress.
    fn eq(&self, other: &Self) -> bool {
        let state = |store: &Self| {
            let mut store = store.clone();
            store.sweep_all();
            (store.revision, store.compacted, store.bytes, store.sum, store.keys)
        };
        state(self) == state(other)
    }
}

impl Eq for Store {}

/// One version of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Version {
    /// The revision that created this version.
    pub(super) modified: i64,
    /// Number of earlier changes in that revision.
    pub(super) order: u32,
    /// The contents, or `None` for a tombstone.
    pub(super) stored: Option<Stored>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Stored {
    pub(super) created: i64,
    pub(super) version: i64,
    pub(super) value: Bytes,
    pub(super) lease: i64,
}

impl Store {
    /// Creates an empty store at revision 1, as in etcd.
    pub(super) fn new() -> Self {
        Self::at_revision(1, -1)
    }

    /// Creates an empty store with the given revisions, to be filled with [`Store::append`].
    pub(super) fn at_revision(revision: i64, compacted: i64) -> Self {
        let recent = Recent::after(revision);
        Self {
            keys: CowMap::new(),
            revision,
            compacted,
            unswept: None,
            bytes: 0,
            sum: 0,
            next_order: 0,
            recent,
        }
    }

    /// Adds a key and its versions. The key must sort after all existing keys.
    pub(super) fn append(&mut self, key: Bytes, versions: Vec<Version>) {
        for version in &versions {
            self.bytes = self.bytes.saturating_add(cost(&key, version));
            self.sum = self.sum.wrapping_add(version.fingerprint(&key));
        }
        let at = key.clone();
        self.keys.update(
            &at,
            versions.into(),
            |_, there, versions| *there = versions,
            |versions| (key, versions),
        );
    }

    /// Returns whether a clone of the store exists.
    pub(super) fn is_held(&self) -> bool {
        self.keys.is_cloned()
    }

    /// Returns whether writing `key` would copy its chunk, with the newest versions of every key in it,
    /// because a clone shares it.
    pub(super) fn is_shared(&self, key: &[u8]) -> bool {
        self.keys.is_shared(key)
    }

    /// Returns the number of keys, including deleted keys that still have history.
    pub(super) fn len(&self) -> usize {
        if self.is_swept() { self.keys.len() } else { self.iter().count() }
    }

    /// Iterates over all keys in order, with the number of versions and the versions of each.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Bytes, usize, impl Iterator<Item = &Version>)> {
        self.keys.iter().filter_map(|(key, versions)| {
            let gone = if self.is_swept() { 0 } else { superseded(versions, self.compacted) };
            (gone < versions.len()).then(|| (key, versions.len() - gone, versions.iter().skip(gone)))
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
        self.bytes
    }

    /// Returns an incrementally maintained hash of all versions, or `None` during a sweep. It covers only the
    /// length of each value: the contents come from the log, which is the same on all replicas.
    pub(super) fn sum(&self) -> Option<u64> {
        self.is_swept().then_some(self.sum)
    }

    /// Completes the pending revision and makes `revision` current.
    pub(super) fn commit(&mut self, revision: i64) {
        self.revision = self.revision.max(revision);
        self.next_order = 0;
    }

    /// Checks that `revision` is neither compacted nor in the future.
    pub(super) const fn readable(&self, revision: i64) -> Result<(), KvError> {
        if revision > self.revision {
            Err(KvError::FutureRevision)
        } else if revision < self.compacted {
            Err(KvError::Compacted)
        } else {
            Ok(())
        }
    }

    /// Iterates over the keys that exist at `revision`, in order.
    pub(super) fn at<'a>(&'a self, keys: &'a Keys, revision: i64) -> impl Iterator<Item = Found<'a>> {
        // Most reads are for the current value of one key, which takes one lookup and no history search.
        let (one, many) = match keys {
            Keys::One(key) => (self.keys.get(key), None),
            Keys::Between(..) | Keys::From(_) => (None, keys.bounds().map(|bounds| self.keys.range(bounds))),
        };
        one.into_iter().chain(many.into_iter().flatten()).filter_map(move |(key, versions)| {
            let by_then = |version: &Version| version.modified <= revision;
            let version = match versions.last()? {
                newest if by_then(newest) => newest,
                _ => versions.get(versions.partition_point(by_then).checked_sub(1)?)?,
            };
            let stored = version.stored.as_ref()?;
            Some(Found { key, modified: version.modified, stored })
        })
    }

    /// Returns an upper bound on the keys that [`Store::at`] scans, including those not yet swept.
    pub(super) fn span(&self, keys: &Keys) -> usize {
        keys.bounds().map_or(0, |bounds| self.keys.span(bounds))
    }

    /// Returns the current version of `key`.
    pub(super) fn get(&self, key: &[u8]) -> Option<Found<'_>> {
        let (key, versions) = self.keys.get(key)?;
        newest(key, versions)
    }

    /// Writes a key in the pending `revision`. `what` computes the value and lease from the current version.
    pub(super) fn put(
        &mut self,
        key: &Bytes,
        revision: i64,
        what: impl FnOnce(Option<Found<'_>>) -> (Bytes, i64),
    ) {
        self.push(key, revision, |was| {
            let (created, version) =
                was.map_or((revision, 1), |was| (was.stored.created, was.stored.version.saturating_add(1)));
            let (value, lease) = what(was);
            Some(Stored { created, version, value, lease })
        });
    }

    /// Deletes an existing key in the pending `revision`.
    pub(super) fn delete(&mut self, key: &Bytes, revision: i64) {
        self.push(key, revision, |_| None);
    }

    /// Appends a version of `key`, which `stored` computes from the current one.
    fn push(&mut self, key: &Bytes, revision: i64, stored: impl FnOnce(Option<Found<'_>>) -> Option<Stored>) {
        let order = self.next_order;
        self.next_order = self.next_order.saturating_add(1);
        let (bytes, sum) = (&mut self.bytes, &mut self.sum);
        let make = |was: Option<Found<'_>>| {
            let version = Version { modified: revision, order, stored: stored(was) };
            *bytes = bytes.saturating_add(cost(key, &version));
            *sum = sum.wrapping_add(version.fingerprint(key));
            version
        };
        let key = self.keys.update(
            key,
            make,
            |key, versions, make| {
                let version = make(newest(key, versions));
                versions.push(version);
            },
            |make| (Bytes::copy_from_slice(key), vec![make(None)].into()),
        );
        self.recent.push(ChangeRef { revision, order, key, kept: None });
    }

    /// Returns the oldest revision that [`Store::recent`] accepts.
    pub(super) const fn recent_from(&self) -> i64 {
        self.recent.first()
    }

    /// Returns all events from `revision` on, in order, or `None` if that would need a scan of the keys.
    pub(super) fn recent(&self, revision: i64) -> Option<impl Iterator<Item = Event>> {
        let change = self.recent.since(revision)?;
        Some(change.filter_map(|change| match &change.kept {
            Some(event) => Some(Event::clone(event)),
            None => changed(&self.keys, change),
        }))
    }

    /// Returns the events for `keys` from `revision` on, in order. Scans the whole range first.
    pub(super) fn history<'a>(&'a self, keys: &Keys, revision: i64) -> impl Iterator<Item = Event> + use<'a> {
        let in_range = keys.bounds().map(|bounds| self.keys.range(bounds)).into_iter().flatten();
        let mut places = Vec::new();
        for (key, versions) in in_range {
            let first = versions.partition_point(|version| version.modified < revision);
            let changes = (first..).map_while(|at| Some((at, versions.get(at)?)));
            places.extend(changes.map(|(at, version)| (version.place(), key, versions, at)));
        }
        places.sort_unstable_by_key(|(place, ..)| *place);
        places.into_iter().filter_map(|((modified, _), key, versions, at)| {
            let mut event = event(key, versions, at)?;
            // A value from before the compaction is hidden even if it has not been swept yet.
            event.prev_kv.take_if(|_| modified == self.compacted);
            Some(event)
        })
    }

    /// Hashes all versions up to `revision`.
    pub(super) fn hash(&self, revision: i64, hasher: &mut Hasher) {
        for (key, _, versions) in self.iter() {
            for version in versions.filter(|version| version.modified <= revision) {
                version.hash(key, hasher);
                hasher.number(version.order.into());
            }
        }
    }
}

/// Returns the current version of a key, unless it is deleted.
fn newest<'a>(key: &'a Bytes, versions: &'a History<Version>) -> Option<Found<'a>> {
    let version = versions.last()?;
    Some(Found { key, modified: version.modified, stored: version.stored.as_ref()? })
}

/// Reconstructs the event for a change from the key's history.
fn changed(keys: &CowMap<History<Version>>, change: &ChangeRef) -> Option<Event> {
    let (key, versions) = keys.get(&change.key)?;
    let place = (change.revision, change.order);
    let at = versions.partition_point(|version| version.place() < place);
    versions.get(at).filter(|version| version.place() == place)?;
    event(key, versions, at)
}

/// Builds the event for the version at index `at`.
fn event(key: &Bytes, versions: &History<Version>, at: usize) -> Option<Event> {
    let version = versions.get(at)?;
    let whole = |version: &Version| {
        let stored = version.stored.as_ref()?;
        Some(Found { key, modified: version.modified, stored }.to_key_value())
    };
    let kv = whole(version);
    let r#type = if kv.is_some() { EventType::Put } else { EventType::Delete };
    let deletion = || KeyValue { key: key.clone(), mod_revision: version.modified, ..KeyValue::default() };
    // The previous value is the one before the transaction, ignoring its earlier writes to the key.
    let before = (0..at).filter_map(|at| versions.get(at)).rfind(|before| before.modified < version.modified);
    // A key that the transaction deleted and put again is new, as in etcd.
    let created = version.stored.as_ref().is_some_and(|stored| stored.created == version.modified);
    Some(Event {
        r#type: r#type.into(),
        kv: Some(kv.unwrap_or_else(deletion)),
        prev_kv: before.filter(|_| !created).and_then(whole),
    })
}

impl Version {
    /// Returns this version's position in the global order of changes.
    pub(super) const fn place(&self) -> (i64, u32) {
        (self.modified, self.order)
    }

    /// Hashes this version of `key`, omitting the contents of the value.
    fn fingerprint(&self, key: &[u8]) -> u64 {
        let mut hasher = Hasher::new();
        hasher.bytes(key);
        hasher.number(self.modified);
        hasher.number(self.order.into());
        if let Some(Stored { created, version, value, lease }) = &self.stored {
            for number in [*created, *version, *lease, value.len() as i64] {
                hasher.number(number);
            }
        }
        hasher.finish()
    }

    /// Hashes this version of `key`, omitting its order within the revision.
    pub(super) fn hash(&self, key: &[u8], hasher: &mut Hasher) {
        hasher.bytes(key);
        hasher.number(self.modified);
        match &self.stored {
            None => hasher.number(0),
            Some(stored) => {
                hasher.number(stored.version);
                hasher.number(stored.created);
                hasher.number(stored.lease);
                hasher.bytes(&stored.value);
            }
        }
    }
}

fn cost(key: &[u8], version: &Version) -> u64 {
    let value = version.stored.as_ref().map_or(0, |stored| stored.value.len());
    VERSION_BYTES.saturating_add((key.len() as u64).saturating_add(value as u64))
}

/// A view of a key that exists.
#[derive(Clone, Copy, Debug)]
pub(super) struct Found<'a> {
    key: &'a Bytes,
    modified: i64,
    stored: &'a Stored,
}

impl Found<'_> {
    pub(super) const fn mod_revision(&self) -> i64 {
        self.modified
    }

    pub(super) const fn create_revision(&self) -> i64 {
        self.stored.created
    }

    pub(super) const fn version(&self) -> i64 {
        self.stored.version
    }

    pub(super) const fn lease(&self) -> i64 {
        self.stored.lease
    }

    pub(super) const fn key(&self) -> &Bytes {
        self.key
    }

    pub(super) const fn value(&self) -> &Bytes {
        &self.stored.value
    }

    /// Converts to the response form. The key and value are shared, not copied.
    pub(super) fn to_key_value(self) -> KeyValue {
        KeyValue {
            key: self.key.clone(),
            create_revision: self.stored.created,
            mod_revision: self.modified,
            version: self.stored.version,
            value: self.stored.value.clone(),
            lease: self.stored.lease,
        }
    }
}
