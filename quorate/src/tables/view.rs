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
    AsKey, Index, Key, Prefix, Scan, Table,
    catalog::Summary,
    declared::Declared,
    index::{is_index, readable_name},
    key::{self, encoding::Encode},
    layer::{Layer, Raw},
    merge::Source,
    remembered, row,
    scan::RawScan,
    store::{self, Stored},
    table::Schema,
};
use crate::{
    codec::{print::Value, printable},
    env::Flag,
    machine::Rejected,
};

/// The first key of a range, and the first one after it.
pub(super) type Bounds = (Vec<u8>, Vec<u8>);

/// The tables at one moment. See [failures](super#failures) for why no call returns an error.
#[derive(Default)]
pub struct View {
    /// `None` for tables that are only in memory.
    pub(super) stored: Option<Arc<Stored>>,
    /// Oldest first.
    pub(super) layers: Vec<Arc<Layer>>,
    pub(super) summary: Summary,
    /// The version of the state, and what the release declares. `None` in a unit test.
    pub(super) version: Option<u32>,
    pub(super) declared: Option<Declared>,
    /// A migration may give rows another type, so a table may hold both meanwhile.
    pub(super) is_migrating: bool,
    /// Set once nobody waits for the read that uses this view.
    pub(super) is_cancelled: Option<Arc<Flag>>,
    /// A range in which a scan has found many removed rows, and no other.
    pub(super) gap: Mutex<Option<Bounds>>,
    /// Why a call has failed.
    failure: Mutex<Option<StateError>>,
}

impl View {
    /// Returns the value of `key`.
    pub fn get<K, V: DeserializeOwned>(&self, table: Table<K, V>, key: impl AsKey<K>) -> Option<V> {
        let key = key::encode(table.schema.name, &key);
        let row = self.check(self.checked_row(&table.schema, &key))??;

        let value = (table.read)(&key, &row).map_err(|why| self.misfit_row(&key, &why));
        self.check(value)
    }

    /// Returns whether the table has `key`.
    pub fn contains_key<K, V>(&self, table: Table<K, V>, key: impl AsKey<K>) -> bool {
        let key = key::encode(table.schema.name, &key);
        self.check(self.checked_row(&table.schema, &key)).flatten().is_some()
    }

    /// Returns the number of rows in a table, without reading them.
    #[must_use]
    pub fn len<K, V>(&self, table: Table<K, V>) -> u64 {
        self.summary.len(&table.schema.prefix())
    }

    /// Returns whether a table has no rows.
    #[must_use]
    pub fn is_empty<K, V>(&self, table: Table<K, V>) -> bool {
        self.len(table) == 0
    }

    /// Returns all rows of a table.
    pub fn iter<K: Key, V: DeserializeOwned>(&self, table: Table<K, V>) -> Scan<'_, K, V> {
        self.scan(table, RawScan::of_prefix(self, table.schema.prefix()))
    }

    /// Returns the rows whose keys are in `range`. There are none if it starts after its end.
    pub fn range<K: Key, V: DeserializeOwned, Q: AsKey<K>>(
        &self,
        table: Table<K, V>,
        range: impl RangeBounds<Q>,
    ) -> Scan<'_, K, V> {
        let (start, end) = bounds(&table.schema.prefix(), &range);
        self.scan(table, RawScan::new(self, start, end))
    }

    /// Returns the rows whose keys start with `prefix`.
    pub fn prefix<K: Key, V: DeserializeOwned, P: Prefix<K>>(
        &self,
        table: Table<K, V>,
        prefix: P,
    ) -> Scan<'_, K, V> {
        self.scan(table, RawScan::of_prefix(self, start_of(table.schema.prefix(), &prefix)))
    }

    /// Returns the rows that have `value` in an index of the table, in the order of their keys.
    pub fn find<K: Key, V: DeserializeOwned, I>(
        &self,
        table: Table<K, V>,
        index: Index<I, V>,
        value: impl AsKey<I>,
    ) -> Scan<'_, K, V> {
        self.scan_index(table, index, |mut name| {
            value.encode(&mut name);
            starting_with(name)
        })
    }

    /// Returns the rows whose values in an index are in `range`, in the order of those values and then of their keys.
    pub fn find_range<K: Key, V: DeserializeOwned, I, Q: AsKey<I>>(
        &self,
        table: Table<K, V>,
        index: Index<I, V>,
        range: impl RangeBounds<Q>,
    ) -> Scan<'_, K, V> {
        self.scan_index(table, index, |name| bounds(&name, &range))
    }

    /// Like [`View::find_range`], for the values that start with `prefix`.
    pub fn find_prefix<K: Key, V: DeserializeOwned, I, P: Prefix<I>>(
        &self,
        table: Table<K, V>,
        index: Index<I, V>,
        prefix: P,
    ) -> Scan<'_, K, V> {
        self.scan_index(table, index, |name| starting_with(start_of(name, &prefix)))
    }

    fn scan<'a, K: Key, V: DeserializeOwned>(&self, table: Table<K, V>, rows: RawScan<'a>) -> Scan<'a, K, V> {
        self.check(self.check_table(&table.schema, &table.schema.prefix()));
        Scan::new(rows, None, table.read)
    }

    fn scan_index<K: Key, V: DeserializeOwned, I>(
        &self,
        table: Table<K, V>,
        index: Index<I, V>,
        bounds: impl FnOnce(Vec<u8>) -> Bounds,
    ) -> Scan<'_, K, V> {
        let prefix = self.check(self.open_index(&table.schema, &index));
        let (start, end) = prefix.map(bounds).unwrap_or_default();
        Scan::new(RawScan::new(self, start, end), Some(table.schema.prefix()), table.read)
    }

    // ---- rows without types ----

    /// Checks a definition against what the table with the encoded `name` has recorded.
    pub(super) fn check_table(&self, table: &Schema, name: &[u8]) -> Result<(), StateError> {
        self.summary.check_types(name, table.describe, self.is_migrating).map_err(|why| {
            misfit(format_args!(
                "the table `{}` has other types: {why}. No two tables may have the same name, and other types need a \
                 new table",
                readable_name(name)
            ))
        })
    }

    fn checked_row(&self, table: &Schema, key: &[u8]) -> Result<Option<Raw>, StateError> {
        self.check_table(table, key::split(key).0)?;
        self.row(key)
    }

    pub(super) fn row(&self, key: &[u8]) -> Result<Option<Raw>, StateError> {
        self.check_not_cancelled()?;

        if let Some(changed) = self.layers.iter().rev().find_map(|layer| layer.get(key)) {
            return Ok(changed.cloned());
        }

        match &self.stored {
            Some(stored) => stored.row(key),
            None => Ok(None),
        }
    }

    /// Returns all that holds rows, newest first.
    pub(super) fn sources(&self) -> impl Iterator<Item = Source<'_>> {
        let layers = self.layers.iter().rev().map(|layer| Source::Layer(layer));
        layers.chain(self.stored.iter().flat_map(|stored| stored.sources()))
    }

    /// Runs code that may read the file.
    pub(super) fn guard_file<T>(&self, read: impl FnOnce() -> store::Result<T>) -> Result<T, StateError> {
        match &self.stored {
            Some(stored) => stored.guard(read),
            None => Ok(read()?),
        }
    }

    pub(super) fn note_gap(&self, start: Vec<u8>, end: Vec<u8>) {
        *self.gap.lock().unwrap_or_else(PoisonError::into_inner) = Some((start, end));
    }

    pub(super) fn on(stored: Arc<Stored>) -> Self {
        Self { summary: stored.summary.clone(), stored: Some(stored), ..Self::default() }
    }

    /// Returns a view of the same rows. Later changes leave it as it is.
    pub(super) fn copy(&self) -> Self {
        Self {
            stored: self.stored.clone(),
            layers: self.layers.clone(),
            summary: self.summary.clone(),
            version: self.version,
            declared: self.declared,
            ..Self::default()
        }
    }

    // ---- failures ----

    pub(super) fn check_not_cancelled(&self) -> Result<(), StateError> {
        let is_cancelled = self.is_cancelled.as_ref().is_some_and(|flag| flag.get());
        if is_cancelled {
            return Err(Rejected::Closed.into());
        }
        Ok(())
    }

    #[cold]
    pub(super) fn misfit_row(&self, key: &[u8], why: &str) -> StateError {
        misfit(format_args!(
            "the row {} does not fit this release's type: {why}",
            self.summary.describe_row(key)
        ))
    }

    /// Records an error and leaves the user's code, which must not mistake it for a missing row.
    pub(super) fn check<T>(&self, result: Result<T, StateError>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.fail(error);
                None
            }
        }
    }

    #[cold]
    fn fail(&self, error: StateError) {
        let text = error.to_string();
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(error);

        // In a unit test, nothing else would show the text.
        assert!(self.declared.is_some() || self.stored.is_some(), "{text}");

        if cfg!(panic = "unwind") {
            // Unlike `panic!`, this prints nothing.
            resume_unwind(Box::new(text));
        }
    }

    /// Runs the user's code, and returns the error of any call that has failed in it.
    pub(super) fn guard<R>(&self, run: impl FnOnce(&Self) -> R) -> Result<R, StateError> {
        let caught = catch_unwind(AssertUnwindSafe(|| run(self)));
        self.outcome(caught)
    }

    /// Returns the first failure of a call, even if the user's code has caught its unwinding. Resumes any other panic.
    pub(super) fn outcome<R>(&self, caught: std::thread::Result<R>) -> Result<R, StateError> {
        let failure = self.failure.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(error) = failure {
            return Err(error);
        }

        match caught {
            Ok(result) => Ok(result),
            Err(panic) => resume_unwind(panic),
        }
    }
}

/// Returns the stored keys of a range in the table or index `name`. In an index, a row's key follows each value.
pub(super) fn bounds<Q: Encode>(name: &[u8], range: &impl RangeBounds<Q>) -> Bounds {
    let before = |key: &Q| {
        let mut stored = name.to_vec();
        key.encode(&mut stored);
        stored
    };
    let after = |key: &Q| key::successor(&before(key));

    let start = match range.start_bound() {
        Bound::Included(key) => before(key),
        Bound::Excluded(key) => after(key),
        Bound::Unbounded => name.to_vec(),
    };
    let end = match range.end_bound() {
        Bound::Included(key) => after(key),
        Bound::Excluded(key) => before(key),
        Bound::Unbounded => key::successor(name),
    };
    (start, end)
}

pub(super) fn starting_with(prefix: Vec<u8>) -> Bounds {
    let end = key::successor(&prefix);
    (prefix, end)
}

/// Appends to `name` what all keys with `prefix` start with.
pub(super) fn start_of<P: Encode>(mut name: Vec<u8>, prefix: &P) -> Vec<u8> {
    prefix.encode(&mut name);
    name.truncate(name.len() - P::TERMINATOR);
    name
}

/// Returns the error for a definition that does not fit the stored rows.
#[cold]
pub(super) fn misfit(what: fmt::Arguments<'_>) -> StateError {
    Rejected::Misfit(printable(what)).into()
}

/// Prints every row with its encoded value, and the size of each index, so it suits small tables.
impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut map = f.debug_map();
        let mut indexes = BTreeMap::<String, u64>::new();

        let mut rows = RawScan::of_all(self);
        while let Some((key, row)) = self.check(rows.next()).flatten() {
            let (table, _) = key::split(key);
            if is_index(table) {
                *indexes.entry(printable(readable_name(table))).or_default() += 1;
            } else if !remembered::is_own(key) {
                let name = printable(self.summary.describe_row(key));
                map.entry(&format_args!("{name}"), &Value::of(row::encoded_value(row)));
            }
        }

        for (name, entries) in indexes {
            map.entry(&format_args!("{name}"), &format_args!("{entries} indexed"));
        }
        map.finish()
    }
}
