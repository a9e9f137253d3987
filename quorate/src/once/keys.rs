//! The idempotency keys that a replica remembers (decision 60).

#![allow(
    unreachable_pub,
    missing_debug_implementations,
    reason = "`Replicate` needs these items, but does not export them"
)]

use std::collections::{BTreeMap, HashMap, VecDeque, btree_map::Entry};

use quorate_core::StateError;
use smallvec::SmallVec;

use super::header::KeyId;
use crate::codec::hash::mix_bytes;

/// What a replica knows about a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Remembered {
    pub(crate) command_hash: u64,
    /// The second of the clock's elapsed time from which the key counts as new.
    pub(crate) expiry: u64,
    pub(crate) reply: SmallVec<[u8; 16]>,
}

impl Remembered {
    /// The reply is left out, because equal ones can have different encodings.
    pub(crate) fn hash(&self, key: &KeyId) -> u64 {
        mix_bytes(mix_bytes(self.command_hash, &self.expiry.to_le_bytes()), key)
    }
}

/// Holds the keys: in memory, or in tables.
pub trait KeyStore {
    /// Includes the keys that have expired, until they are removed.
    fn count(&self) -> u64;

    fn get(&self, key: &KeyId) -> Result<Option<Remembered>, StateError>;

    /// Tells whether the commands that run from now on will add a key.
    fn set_adding(&mut self, _is_adding: bool) {}

    /// Adds a key that is absent.
    fn insert(&mut self, key: KeyId, remembered: Remembered) -> Result<(), StateError>;

    fn remove(&mut self, key: &KeyId, expiry: u64) -> Result<(), StateError>;

    /// Removes the first `limit` keys that have expired at the second `now`.
    fn remove_expired(&mut self, now: u64, limit: usize) -> Result<(), StateError>;
}

/// The keys in memory. It is `None` while there are none, so that it needs no memory then.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Keys(Option<Box<Maps>>);

#[derive(Clone, Default, PartialEq, Eq, Debug)]
struct Maps {
    by_key: HashMap<KeyId, Remembered>,
    /// The keys of each second, in the order in which they were added. That is cheaper than sorting them.
    /// A snapshot keeps the order, because it decides which keys an entry removes. No queue is empty.
    by_expiry: BTreeMap<u64, VecDeque<KeyId>>,
    /// The sum of the keys' hashes.
    hash: u64,
}

impl Maps {
    /// Returns the key that expires first, with its expiry.
    fn first(&self) -> Option<(u64, KeyId)> {
        let (expiry, queue) = self.by_expiry.first_key_value()?;
        Some((*expiry, *queue.front()?))
    }

    /// The search is short: the key is the first of its queue, unless it is used again before its removal.
    fn dequeue(&mut self, key: &KeyId, expiry: u64) {
        let Entry::Occupied(mut entry) = self.by_expiry.entry(expiry) else { return };
        let queue = entry.get_mut();

        if let Some(position) = queue.iter().position(|queued| queued == key) {
            queue.remove(position);
        }
        if queue.is_empty() {
            entry.remove();
        }
    }
}

impl Keys {
    pub(crate) const NONE: Self = Self(None);

    /// Returns 0 if there are no keys.
    pub(crate) fn hash(&self) -> u64 {
        self.0.as_ref().map_or(0, |maps| maps.hash)
    }

    /// Returns the keys in the order of their expiry.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&KeyId, &Remembered)> {
        self.0.iter().flat_map(|maps| maps.by_expiry.values().flatten().map(|key| (key, &maps.by_key[key])))
    }

    pub(crate) fn add(&mut self, key: KeyId, remembered: Remembered) {
        let maps = self.0.get_or_insert_default();
        maps.hash = maps.hash.wrapping_add(remembered.hash(&key));
        maps.by_expiry.entry(remembered.expiry).or_default().push_back(key);
        maps.by_key.insert(key, remembered);
    }
}

impl KeyStore for Keys {
    fn count(&self) -> u64 {
        self.0.as_ref().map_or(0, |maps| maps.by_key.len() as u64)
    }

    fn get(&self, key: &KeyId) -> Result<Option<Remembered>, StateError> {
        Ok(self.0.as_ref().and_then(|maps| maps.by_key.get(key)).cloned())
    }

    fn insert(&mut self, key: KeyId, remembered: Remembered) -> Result<(), StateError> {
        self.add(key, remembered);
        Ok(())
    }

    fn remove(&mut self, key: &KeyId, expiry: u64) -> Result<(), StateError> {
        let Some(maps) = &mut self.0 else { return Ok(()) };

        if let Some(removed) = maps.by_key.remove(key) {
            maps.dequeue(key, expiry);
            maps.hash = maps.hash.wrapping_sub(removed.hash(key));
        }
        if maps.by_key.is_empty() {
            self.0 = None;
        }
        Ok(())
    }

    fn remove_expired(&mut self, now: u64, limit: usize) -> Result<(), StateError> {
        for _ in 0..limit {
            let Some((expiry, key)) = self.0.as_ref().and_then(|maps| maps.first()) else { break };
            if expiry > now {
                break;
            }
            self.remove(&key, expiry)?;
        }
        Ok(())
    }
}
