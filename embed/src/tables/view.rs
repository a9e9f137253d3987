//! [`View`]: the rows in the file, and the layers of newer changes above them.

use std::{
    collections::BTreeMap,
    fmt,
    ops::{Bound, RangeBounds},
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{Arc, Mutex, PoisonError},
};

use quorate_core::StateError;
use serde::de::DeserializeOwned;

use super::{
    AsKey, Key, Prefix, Scan, Table,
    file::{StoredRows, failure},
    key::{self, sealed::Decode as _},
    scan::RawScan,
};
use crate::{format::printable, state::disk::Rejected};

/// A stored key, or a row: its hash as 8 little-endian bytes, and its encoded value.
pub(super) type Raw = Arc<[u8]>;

/// Changed rows. `None` marks a removed one.
pub(super) type Layer = BTreeMap<Raw, Option<Raw>>;

/// The tables at one moment. See [failures](super#failures) for why no call returns an error.
#[derive(Default)]
pub struct View {
    /// `None` for tables that are only in memory.
    pub(super) stored: Option<Arc<StoredRows>>,
    /// Oldest first.
    pub(super) layers: Vec<Arc<Layer>>,
    /// The sum of the rows' hashes.
    pub(super) hash: u64,
    /// Why a call has failed.
    failure: Mutex<Option<StateError>>,
}

impl View {
    /// Returns the value of `key`.
    pub fn get<K, V: DeserializeOwned>(&self, table: Table<K, V>, key: impl AsKey<K>) -> Option<V> {
        let key = key::encode(table.name, &key);
        self.decode(&key, &self.row(&key)?)
    }

    /// Returns whether the table has `key`.
    pub fn contains_key<K, V>(&self, table: Table<K, V>, key: impl AsKey<K>) -> bool {
        self.row(&key::encode(table.name, &key)).is_some()
    }

    /// Returns all rows of a table.
    pub fn iter<K: Key, V: DeserializeOwned>(&self, table: Table<K, V>) -> Scan<'_, K, V> {
        Scan::new(self.starting_with(key::encode(table.name, &())))
    }

    /// Returns the rows whose keys are in `range`. There are none if it starts after its end.
    pub fn range<K: Key, V: DeserializeOwned, Q: AsKey<K>>(
        &self,
        table: Table<K, V>,
        range: impl RangeBounds<Q>,
    ) -> Scan<'_, K, V> {
        let at = |key: &Q| key::encode(table.name, key);
        let after = |key: &Q| [at(key), vec![0]].concat();
        let all = key::encode(table.name, &());
        let end = match range.end_bound() {
            Bound::Included(key) => after(key),
            Bound::Excluded(key) => at(key),
            Bound::Unbounded => successor(&all),
        };
        let start = match range.start_bound() {
            Bound::Included(key) => at(key),
            Bound::Excluded(key) => after(key),
            Bound::Unbounded => all,
        };
        Scan::new(RawScan::new(self, start, end))
    }

    /// Returns the rows whose keys start with `prefix`.
    pub fn prefix<K: Key, V: DeserializeOwned, P: Prefix<K>>(
        &self,
        table: Table<K, V>,
        prefix: P,
    ) -> Scan<'_, K, V> {
        let mut start = key::encode(table.name, &prefix);
        start.truncate(start.len() - P::TERMINATOR);
        Scan::new(self.starting_with(start))
    }

    fn starting_with(&self, prefix: Vec<u8>) -> RawScan<'_> {
        let end = successor(&prefix);
        RawScan::new(self, prefix, end)
    }

    /// Returns the rows of all tables. No name starts with 0xff, because names are UTF-8.
    pub(super) fn all(&self) -> RawScan<'_> {
        RawScan::new(self, Vec::new(), vec![0xff])
    }

    pub(super) fn row(&self, key: &[u8]) -> Option<Raw> {
        if let Some(changed) = self.layers.iter().rev().find_map(|layer| layer.get(key)) {
            return changed.clone();
        }
        let found = self.check(self.stored.as_ref()?.get(key).map_err(failure))?;
        found.map(|row| row.value().into())
    }

    pub(super) fn decode<V: DeserializeOwned>(&self, key: &[u8], row: &[u8]) -> Option<V> {
        let decoded = crate::format::decode(row.get(size_of::<u64>()..).unwrap_or_default());
        self.check(decoded.map_err(|error| undecodable(key, &error)))
    }

    /// Returns a view of the same rows. Later changes leave it as it is.
    pub(super) fn copy(&self) -> Self {
        Self {
            stored: self.stored.clone(),
            layers: self.layers.clone(),
            hash: self.hash,
            failure: Mutex::default(),
        }
    }

    /// Records an error and leaves the user's code, which must not mistake it for a missing row.
    pub(super) fn check<T>(&self, result: Result<T, StateError>) -> Option<T> {
        let error = match result {
            Ok(value) => return Some(value),
            Err(error) => error,
        };
        let text = error.to_string();
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(error);
        if cfg!(panic = "unwind") {
            // Unlike `panic!`, this prints nothing.
            resume_unwind(Box::new(text));
        }
        None
    }

    /// Runs the user's code, and returns the error of any call that has failed in it.
    pub(super) fn guard<R>(&self, run: impl FnOnce(&Self) -> R) -> Result<R, StateError> {
        self.outcome(catch_unwind(AssertUnwindSafe(|| run(self))))
    }

    pub(super) fn outcome<R>(&self, caught: std::thread::Result<R>) -> Result<R, StateError> {
        let failure = self.failure.lock().unwrap_or_else(PoisonError::into_inner).take();
        failure.map_or_else(|| Ok(caught.unwrap_or_else(|panic| resume_unwind(panic))), Err)
    }
}

/// Returns the first key after all those that start with `prefix`, which includes a table's name.
fn successor(prefix: &[u8]) -> Vec<u8> {
    let last = prefix.iter().rposition(|byte| *byte < 0xff).unwrap_or_default();
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end
}

/// Names the table and the key of a row.
pub(super) fn describe(mut key: &[u8]) -> String {
    let table = String::decode(&mut key).unwrap_or_default();
    printable(format_args!("{table}[{}]", key.escape_ascii()))
}

pub(super) fn undecodable(key: &[u8], why: &dyn fmt::Display) -> StateError {
    let text = format!(
        "the row {} does not have the table's type ({why}); check that no two tables have the same name, and that new \
         fields have `#[serde(default)]`",
        describe(key)
    );
    Rejected::Decode(text).into()
}

/// Lists every row without its types, so it suits small tables.
impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut map = f.debug_map();
        for (key, row) in self.all() {
            let value = row.get(size_of::<u64>() + 1..).unwrap_or_default();
            map.entry(&format_args!("{}", describe(&key)), &format_args!("{}", value.escape_ascii()));
        }
        map.finish()
    }
}
