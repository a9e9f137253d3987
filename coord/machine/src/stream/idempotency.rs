//! Remembers the keys of recent appends, so that a producer can safely repeat one.
//!
//! Every key is kept for the stream's whole period. Redis keeps only a producer's last `settings.keys`, so a longer
//! pipeline that is sent again evicts each key just before it is needed. Here the quota bounds their memory instead.

use std::ops::Bound::Included;

use bytes::Bytes;
use quorate_coord_api::pb::messaging::{
    Append, Failure, IdempotencyInfo, IdempotencyRecord, IdempotencySettings, StreamResult, failure::Code,
};

use super::{Id, Name, Plan, check_name, pack, unpack};
use crate::{
    messaging::Moment,
    tree::{Garbage, Tree},
};

const DEFAULT: IdempotencySettings = IdempotencySettings { seconds: 100, keys: 100 };
const MAX: IdempotencySettings = IdempotencySettings { seconds: 86_400, keys: 10_000 };

/// What a key counts against the quota besides its text and its producer's name.
const KEY_BYTES: u64 = 256;

/// How long an expired key waits at least for an append to delete it, before the leader spends a command on that.
const SWEEP_DELAY_MS: u64 = 10_000;

/// The keys of one stream. Expired keys are ignored, and the next appends and trims delete them, or else the leader.
///
/// # Invariants
/// - `by_key` and `by_producer` index exactly the keys in `by_age`, `producers` counts their distinct producers, and
///   `bytes` is their size. Only [`Keys::insert`] and [`Keys::forget`] change these.
/// - Serial numbers are in `1..=added`.
/// - A producer has each key once.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Keys {
    settings: IdempotencySettings,
    /// By serial number, which is the order of appending.
    by_age: Tree<u64, Remembered>,
    /// Serial numbers by producer and key.
    by_key: Tree<(Name, Name), u64>,
    /// The producer and serial number of each key, so a producer's oldest key comes first.
    by_producer: Tree<(Name, u64), ()>,
    producers: u64,
    /// The last serial number.
    added: u64,
    /// How many appends were recognized as repetitions.
    duplicates: u64,
    bytes: u64,
}

/// An idempotency key, and the entry that its first append added.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Remembered {
    pub(super) producer: Name,
    pub(super) key: Name,
    pub(super) id: Id,
    pub(super) added_ms: u64,
}

impl Remembered {
    /// Returns the key of an append, if it has one. The id is still to be set.
    pub(super) fn requested(append: &Append, added_ms: u64) -> Result<Option<Self>, Failure> {
        Self::new(&append.producer, &append.idempotency_key, added_ms)
    }

    fn new(producer: &[u8], key: &[u8], added_ms: u64) -> Result<Option<Self>, Failure> {
        check_name("a producer's name", producer)?;
        check_name("an idempotency key", key)?;
        let is_set = !producer.is_empty() && !key.is_empty();
        Ok(is_set.then(|| Self { producer: producer.into(), key: key.into(), id: 0, added_ms }))
    }

    pub(super) fn bytes(&self) -> u64 {
        KEY_BYTES + (self.producer.len() + self.key.len()) as u64
    }

    fn name(&self) -> (Name, Name) {
        (self.producer.clone(), self.key.clone())
    }
}

impl Default for Keys {
    fn default() -> Self {
        Self::empty(DEFAULT, 0, 0)
    }
}

impl Keys {
    fn empty(settings: IdempotencySettings, added: u64, duplicates: u64) -> Self {
        let (by_age, by_key, by_producer) = Default::default();
        Self { settings, by_age, by_key, by_producer, producers: 0, added, duplicates, bytes: 0 }
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Prepares for the keys to be dropped.
    pub(super) fn discard(&self, garbage: &mut Garbage) {
        garbage.keep(&self.by_age);
        garbage.keep(&self.by_key);
        garbage.keep(&self.by_producer);
    }

    pub(super) const fn info(&self) -> IdempotencyInfo {
        let Self { settings, producers, added, duplicates, .. } = *self;
        let keys = self.by_age.len() as u64;
        IdempotencyInfo { settings: Some(settings), producers, keys, added, duplicates }
    }

    pub(super) fn configure(&self, change: IdempotencySettings, at: Moment) -> Result<Plan, Failure> {
        let or = |new, old| if new == 0 { old } else { new };
        let seconds = or(change.seconds, self.settings.seconds);
        let keys = or(change.keys, self.settings.keys);
        let settings = IdempotencySettings { seconds, keys };
        let empty = Self::restored(settings, self.added, self.duplicates).ok_or_else(|| {
            let IdempotencySettings { seconds, keys } = MAX;
            Code::InvalidSetting.with(format!("the limits are {seconds} seconds and {keys} keys"))
        })?;
        let plan = Plan::edit(StreamResult::default(), move |stream| {
            if at.rules.keeps_idempotency_keys() {
                stream.keys.settings = settings;
            } else {
                stream.keys = empty;
            }
        });
        Ok(plan.only_if(settings != self.settings))
    }

    /// Returns the entry that an earlier append with the same key added.
    pub(super) fn find(&self, new: &Remembered) -> Option<Id> {
        let serial = self.by_key.get(&new.name())?;
        let old = self.by_age.get(serial)?;
        (!self.is_expired(old, new.added_ms)).then_some(old.id)
    }

    /// Iterates over the oldest keys for as long as they have expired.
    pub(super) fn expired(&self, now_ms: u64) -> impl Iterator<Item = &Remembered> {
        self.by_age.iter().map(|(_, key)| key).take_while(move |key| self.is_expired(key, now_ms))
    }

    /// Returns when the leader deletes the oldest key, or 0 if there is none. The time is rounded up, so that appends
    /// seldom change it.
    pub(super) fn sweep_ms(&self) -> u64 {
        let Some((_, oldest)) = self.by_age.first() else { return 0 };
        let expires_ms = oldest.added_ms.saturating_add(u64::from(self.settings.seconds) * 1000);
        (expires_ms / SWEEP_DELAY_MS + 2).saturating_mul(SWEEP_DELAY_MS)
    }

    fn is_expired(&self, key: &Remembered, now_ms: u64) -> bool {
        now_ms.saturating_sub(key.added_ms) > u64::from(self.settings.seconds) * 1000
    }

    pub(super) const fn count_duplicate(&mut self) {
        self.duplicates = self.duplicates.saturating_add(1);
    }

    /// Remembers a key that [`Keys::find`] did not find.
    pub(super) fn add(&mut self, key: Remembered, at: Moment) {
        if let Some(&expired) = self.by_key.get(&key.name()) {
            self.forget(expired);
        }
        if !at.rules.keeps_idempotency_keys()
            && self.count(&key.producer) >= self.settings.keys as usize
            && let Some(&((_, oldest), ())) =
                self.by_producer.ascending(Included(&(key.producer.clone(), 0))).next()
        {
            self.forget(oldest);
        }
        self.added += 1;
        self.insert(self.added, key);
    }

    pub(super) fn forget_oldest(&mut self, count: usize) {
        for _ in 0..count {
            if let Some(&(serial, _)) = self.by_age.first() {
                self.forget(serial);
            }
        }
    }

    fn insert(&mut self, serial: u64, key: Remembered) {
        self.producers += u64::from(self.count(&key.producer) == 0);
        self.bytes += key.bytes();
        self.by_key.insert(key.name(), serial);
        self.by_producer.insert((key.producer.clone(), serial), ());
        self.by_age.insert(serial, key);
    }

    fn forget(&mut self, serial: u64) {
        let Some(key) = self.by_age.remove(&serial) else { return };
        self.by_key.remove(&key.name());
        self.by_producer.remove(&(key.producer.clone(), serial));
        self.bytes -= key.bytes();
        self.producers -= u64::from(self.count(&key.producer) == 0);
    }

    /// Returns how many keys a producer has.
    fn count(&self, producer: &Name) -> usize {
        let rank = |serial: u64| self.by_producer.rank(&(producer.clone(), serial));
        rank(u64::MAX) - rank(0)
    }

    pub(super) fn records(&self) -> impl Iterator<Item = IdempotencyRecord> {
        self.by_age.iter().map(|(serial, key)| IdempotencyRecord {
            serial: *serial,
            producer: Bytes::copy_from_slice(&key.producer),
            key: Bytes::copy_from_slice(&key.key),
            id: Some(unpack(key.id)),
            added_ms: key.added_ms,
        })
    }

    /// Returns a state without keys, if the arguments are valid.
    pub(super) fn restored(settings: IdempotencySettings, added: u64, duplicates: u64) -> Option<Self> {
        let is_valid = (1..=MAX.seconds).contains(&settings.seconds)
            && (1..=MAX.keys).contains(&settings.keys)
            && added <= u64::MAX / 2;
        is_valid.then(|| Self::empty(settings, added, duplicates))
    }

    pub(super) fn restore(&mut self, record: &IdempotencyRecord) -> Option<()> {
        let key = Remembered::new(&record.producer, &record.key, record.added_ms).ok()??;
        let key = Remembered { id: pack(record.id?), ..key };
        let is_valid = (1..=self.added).contains(&record.serial)
            && self.by_age.rank(&record.serial) == self.by_age.len()
            && self.by_key.get(&key.name()).is_none();
        is_valid.then(|| self.insert(record.serial, key))
    }
}
