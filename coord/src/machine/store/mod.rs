//! Keys and their history.

mod compaction;

use bytes::Bytes;

use super::{
    cow::CowMap,
    error::KvError,
    hash::Hasher,
    history::History,
    range::Keys,
    recent::{Made, Recent},
};
use crate::pb::mvccpb::{Event, KeyValue, event::EventType};
use compaction::superseded;

/// What a version of a key costs in memory beside key and value, roughly: for [`Store::bytes`].
const VERSION_BYTES: u64 = 64;

/// Every key that ever was, with all its versions since the last compaction.
///
/// A revision is a state of the whole store. A transaction makes one, whatever it changes; within it a key can have
/// several versions, of which the last one counts.
#[derive(Clone, Debug)]
pub(super) struct Store {
    keys: CowMap<History<Version>>,
    revision: i64,
    compacted: i64,
    /// From this key on, what that compaction has forgotten may still be in memory.
    unswept: Option<Bytes>,
    bytes: u64,
    /// The marks of all versions, added up: see [`Store::sum`].
    sum: u64,
    /// How many changes the revision under way has so far.
    made: u32,
    recent: Recent,
}

impl PartialEq for Store {
    /// Between two commands: what only helps to find things quickly doesn't count, nor how far they are swept.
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

/// A key between two changes of it; oldest first in the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Version {
    /// The revision that made it.
    pub(super) modified: i64,
    /// How many changes there were in that revision before this one.
    pub(super) order: u32,
    /// What was stored; `None`: deleted.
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
    /// An empty store, at revision 1 as etcd's.
    pub(super) fn new() -> Self {
        Self::at_revision(1, -1)
    }

    /// Without keys, at this revision and with the last compaction at that one: to be filled with [`Store::append`].
    pub(super) fn at_revision(revision: i64, compacted: i64) -> Self {
        let recent = Recent::after(revision);
        Self { keys: CowMap::new(), revision, compacted, unswept: None, bytes: 0, sum: 0, made: 0, recent }
    }

    /// Puts a key there with its versions; it is to come after all others.
    pub(super) fn append(&mut self, key: Bytes, versions: Vec<Version>) {
        for version in &versions {
            self.bytes = self.bytes.saturating_add(cost(&key, version));
            self.sum = self.sum.wrapping_add(version.mark(&key));
        }
        let at = key.clone();
        self.keys.update(
            &at,
            versions.into(),
            |_, there, versions| *there = versions,
            |versions| (key, versions),
        );
    }

    /// Does somebody hold a copy of all this?
    pub(super) fn is_held(&self) -> bool {
        self.keys.is_cloned()
    }

    /// Does somebody hold a copy, such that a change of this key has to copy it and its neighbours, with their newest versions?
    pub(super) fn is_shared(&self, key: &[u8]) -> bool {
        self.keys.is_shared(key)
    }

    /// How many keys there are, those included that only have a history.
    pub(super) fn len(&self) -> usize {
        if self.is_swept() { self.keys.len() } else { self.iter().count() }
    }

    /// All keys in order, with how many versions each has, and those.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Bytes, usize, impl Iterator<Item = &Version>)> {
        self.keys.iter().filter_map(|(key, versions)| {
            let gone = if self.is_swept() { 0 } else { superseded(versions, self.compacted) };
            (gone < versions.len()).then(|| (key, versions.len() - gone, versions.iter().skip(gone)))
        })
    }

    /// The newest revision.
    pub(super) const fn revision(&self) -> i64 {
        self.revision
    }

    /// The revision of the last compaction, the oldest that can be read; -1 before the first.
    pub(super) const fn compacted(&self) -> i64 {
        self.compacted
    }

    /// About how much memory is used.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// A hash of all keys and their versions, kept up to date and so at hand whenever the store is swept. Of a value only the length is in it: what was
    /// written is in the log, and the same for all.
    pub(super) fn sum(&self) -> Option<u64> {
        self.is_swept().then_some(self.sum)
    }

    /// The newest revision has this number from now on.
    pub(super) fn commit(&mut self, revision: i64) {
        self.revision = self.revision.max(revision);
        self.made = 0;
    }

    /// Can `revision` still, or already, be read?
    pub(super) const fn readable(&self, revision: i64) -> Result<(), KvError> {
        if revision > self.revision {
            Err(KvError::FutureRevision)
        } else if revision < self.compacted {
            Err(KvError::Compacted)
        } else {
            Ok(())
        }
    }

    /// What exists at `revision`, in the order of keys.
    pub(super) fn at<'a>(&'a self, keys: &'a Keys, revision: i64) -> impl Iterator<Item = Found<'a>> {
        // Most reads are of one key, as it is now: that takes one search among the keys, and none in its history.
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

    /// About how many keys are looked at for [`Store::at`], at most: also those that are yet to be swept.
    pub(super) fn span(&self, keys: &Keys) -> usize {
        keys.bounds().map_or(0, |bounds| self.keys.span(bounds))
    }

    /// What `key` is now.
    pub(super) fn get(&self, key: &[u8]) -> Option<Found<'_>> {
        let (key, versions) = self.keys.get(key)?;
        newest(key, versions)
    }

    /// Writes a key, in the revision that is to be `revision`. Its value and its lease are what `what` makes of what it is now.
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

    /// Deletes a key that there is, in the revision that is to be `revision`.
    pub(super) fn delete(&mut self, key: &Bytes, revision: i64) {
        self.push(key, revision, |_| None);
    }

    /// Adds a version of `key`: what `stored` makes of what the key is now.
    fn push(&mut self, key: &Bytes, revision: i64, stored: impl FnOnce(Option<Found<'_>>) -> Option<Stored>) {
        let order = self.made;
        self.made = self.made.saturating_add(1);
        let (bytes, sum) = (&mut self.bytes, &mut self.sum);
        let make = |was: Option<Found<'_>>| {
            let version = Version { modified: revision, order, stored: stored(was) };
            *bytes = bytes.saturating_add(cost(key, &version));
            *sum = sum.wrapping_add(version.mark(key));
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
        self.recent.push(Made { revision, order, key, kept: None });
    }

    /// The first revision from which on [`Store::recent`] knows.
    pub(super) const fn recent_from(&self) -> i64 {
        self.recent.first()
    }

    /// What was changed from `revision` on, in order, with the revision of each change; `None` if only all keys tell.
    pub(super) fn recent(&self, revision: i64) -> Option<impl Iterator<Item = Event>> {
        let made = self.recent.since(revision)?;
        Some(made.filter_map(|made| match &made.kept {
            Some(event) => Some(Event::clone(event)),
            None => changed(&self.keys, made),
        }))
    }

    /// What was changed of `keys` from `revision` on, in order. Looks at each of them first.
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
            // What was before a compaction is forgotten, swept or not.
            event.prev_kv.take_if(|_| modified == self.compacted);
            Some(event)
        })
    }

    /// All versions up to `revision`.
    pub(super) fn hash(&self, revision: i64, hasher: &mut Hasher) {
        for (key, _, versions) in self.iter() {
            for version in versions.filter(|version| version.modified <= revision) {
                version.hash(key, hasher);
                hasher.number(version.order.into());
            }
        }
    }
}

/// What a key with these versions is now.
fn newest<'a>(key: &'a Bytes, versions: &'a History<Version>) -> Option<Found<'a>> {
    let version = versions.last()?;
    Some(Found { key, modified: version.modified, stored: version.stored.as_ref()? })
}

/// What this change was, as its key's versions say.
fn changed(keys: &CowMap<History<Version>>, made: &Made) -> Option<Event> {
    let (key, versions) = keys.get(&made.key)?;
    let place = (made.revision, made.order);
    let at = versions.partition_point(|version| version.place() < place);
    versions.get(at).filter(|version| version.place() == place)?;
    event(key, versions, at)
}

/// What the version at `at` changed.
fn event(key: &Bytes, versions: &History<Version>, at: usize) -> Option<Event> {
    let version = versions.get(at)?;
    let whole = |version: &Version| {
        let stored = version.stored.as_ref()?;
        Some(Found { key, modified: version.modified, stored }.to_key_value())
    };
    let kv = whole(version);
    let r#type = if kv.is_some() { EventType::Put } else { EventType::Delete };
    let deletion = || KeyValue { key: key.clone(), mod_revision: version.modified, ..KeyValue::default() };
    // As it was before the transaction, whatever that did to it first.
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
    /// Where it comes among all changes.
    pub(super) const fn place(&self) -> (i64, u32) {
        (self.modified, self.order)
    }

    /// A hash of this version of `key`, but for what its value is.
    fn mark(&self, key: &[u8]) -> u64 {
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

    /// This version of `key`, but for its place among others of the same revision.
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

/// A key that exists.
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

    /// As it is answered; key and value are shared, not copied.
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
