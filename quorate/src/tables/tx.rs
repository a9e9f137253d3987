//! [`Tx`]: collects changes in memory until a checkpoint writes them to the file.

use std::{
    borrow::Borrow,
    fmt, mem,
    ops::{Deref, RangeBounds},
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{Arc, PoisonError},
};

use quorate_core::StateError;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    AsKey, Key, Prefix, Table, View,
    catalog::Describe,
    declared,
    growth::Growth,
    key,
    layer::{Added, Change, Layer, Raw},
    recent::Replaced,
    row::{self, Weigh},
    scan::RawScan,
    store::Stored,
    table::Schema,
    view::{self, Bounds},
};
use crate::{
    codec::{CodecError, Declined, printable, row::RowHasher, write_command},
    machine::Rejected,
};

/// The memory that a change takes besides its key and row.
const OVERHEAD: usize = 96;

/// The tables as one command reads and changes them. It has all methods of a [`View`], and sees its own writes.
///
/// To call `apply` in a unit test, pass `&mut Tx::default()`. Those tables are in memory, and undo nothing. A call that
/// would [fail](super#failures) the command panics there.
#[derive(Default)]
pub struct Tx {
    pub(super) view: View,
    pub(super) rules: Rules,
    /// How many layers a checkpoint has taken. They no longer change.
    sealed: usize,
    /// The memory of the other layers.
    pub(super) unsealed_bytes: usize,

    /// How to undo the current command in the top layer.
    undo: Vec<Undo>,
    /// The rows that it has replaced, wherever they were.
    pub(super) replaced: Replaced,
    /// Their sizes, while growth is refused.
    growth: Growth,
    /// How many of its calls have begun to write and have not returned.
    open_writes: usize,

    /// No idempotency key expires before this second, so that most entries need not look for one.
    pub(super) first_expiry: u64,

    /// Reused for encoding values.
    buffer: Vec<u8>,
    hasher: RowHasher,
}

/// What a command's results depend on, besides the rows and the version. All replicas have the same at each entry.
#[derive(Clone, Copy, Default)]
pub(super) struct Rules {
    /// Rows get their [`legacy`](crate::legacy) hashes.
    pub(super) is_legacy: bool,
    /// A voter's disk is nearly full.
    pub(super) refuses_growth: bool,
    /// The command has an idempotency key, whose rows will follow its own.
    pub(super) adds_key: bool,
}

impl Rules {
    /// Commands that change nothing would otherwise use up a full disk's reserve with their keys.
    pub(super) const fn must_free_space(self) -> bool {
        self.refuses_growth && self.adds_key
    }
}

/// What takes back one change of the top layer.
enum Undo {
    Remove(Raw),
    Insert(Change),
    Uncover(Added),
}

impl Tx {
    /// Sets the value of `key`.
    pub fn insert<K, V: Serialize + DeserializeOwned>(
        &mut self,
        table: Table<K, V>,
        key: impl AsKey<K>,
        value: impl Borrow<V>,
    ) {
        let key = key::encode(table.schema.name, &key);
        let row = self.encode_row(&table.schema, &key, value.borrow());
        self.write_whole(|tx| tx.change(&table.schema, &key, Some(row?)));
    }

    /// Removes `key`, and returns whether the table had it.
    pub fn remove<K, V>(&mut self, table: Table<K, V>, key: impl AsKey<K>) -> bool {
        let key = key::encode(table.schema.name, &key);
        self.write_whole(|tx| tx.change(&table.schema, &key, None)).unwrap_or(false)
    }

    /// Removes the row with the lowest key, and returns it.
    pub fn pop_first<K: Key, V: DeserializeOwned>(&mut self, table: Table<K, V>) -> Option<(K, V)> {
        let first = self.iter(table).next();
        self.pop(&table.schema, first)
    }

    /// Removes the row with the highest key, and returns it.
    pub fn pop_last<K: Key, V: DeserializeOwned>(&mut self, table: Table<K, V>) -> Option<(K, V)> {
        let last = self.iter(table).next_back();
        self.pop(&table.schema, last)
    }

    /// Removes the rows whose keys are in `range`, and returns their number. It reads each row, but needs memory only for
    /// their entries in indexes.
    pub fn remove_range<K, V, Q: AsKey<K>>(&mut self, table: Table<K, V>, range: impl RangeBounds<Q>) -> u64 {
        let bounds = view::bounds(&table.schema.prefix(), &range);
        self.write_whole(|tx| tx.remove_between(&table.schema, bounds)).unwrap_or(0)
    }

    /// Like [`Tx::remove_range`], for the keys that start with `prefix`.
    pub fn remove_prefix<K, V, P: Prefix<K>>(&mut self, table: Table<K, V>, prefix: P) -> u64 {
        let bounds = view::starting_with(view::start_of(table.schema.prefix(), &prefix));
        self.write_whole(|tx| tx.remove_between(&table.schema, bounds)).unwrap_or(0)
    }

    /// Removes all rows of a table, whatever their types, and returns their number. It reads each row, but needs no memory
    /// for them. The table can then get other types.
    pub fn clear<K, V>(&mut self, table: Table<K, V>) -> u64 {
        let name = table.schema.prefix();
        let removed = self.write_whole(|tx| {
            tx.drop_indexes(&name, &[])?;
            tx.remove_rows(view::starting_with(name), table.schema.weigh)
        });
        removed.unwrap_or(0)
    }

    fn pop<K: Key, V>(&mut self, table: &Schema, row: Option<(K, V)>) -> Option<(K, V)> {
        let key = key::encode(table.name, &row.as_ref()?.0);
        self.write_whole(|tx| tx.change(table, &key, None))?;
        row
    }

    /// Runs a write that may change several rows. The user's code in it may panic, and the command may catch that.
    fn write_whole<T>(&mut self, write: impl FnOnce(&mut Self) -> Result<T, StateError>) -> Option<T> {
        self.open_writes += 1;
        let result = write(self);
        self.open_writes -= 1;
        self.check(result)
    }

    fn encode_row<V: Serialize + DeserializeOwned>(
        &mut self,
        table: &Schema,
        key: &[u8],
        value: &V,
    ) -> Result<Raw, StateError> {
        write_command(value, &mut self.buffer).map_err(|error| unencodable(table, key, error))?;

        // The value is hashed and not its encoding, in which the order of a `HashMap` is arbitrary.
        let hash = self.hasher.hash(value, &self.buffer, !self.rules.is_legacy);
        Ok(row::new(key, hash, &self.buffer))
    }

    // ---- the rows of a table ----

    /// Sets or removes a row, with its entries in indexes. Returns whether the key had one.
    fn change(&mut self, table: &Schema, key: &[u8], new: Option<Raw>) -> Result<bool, StateError> {
        let name = key::split(key).0;
        self.check_table(table, name)?;
        self.check_indexes(table, name)?;

        // A row that this release would misread must not be replaced unnoticed either.
        let old = self.row(key)?;
        let must_fit = new.is_some() && !self.is_migrating;
        if must_fit && let Some(old) = &old {
            (table.check_row)(key, old).map_err(|why| self.misfit_row(key, &why))?;
        }

        self.update_indexes(table, key, old.as_deref(), new.as_deref())?;
        let existed = old.is_some();
        self.change_row(key.into(), old, new.clone(), table.weigh);

        if let Some(new) = new {
            self.note_types(name, table.describe);
            declared::check_written(self, table, key, &new)?;
        }
        Ok(existed)
    }

    fn remove_between(&mut self, table: &Schema, (start, end): Bounds) -> Result<u64, StateError> {
        let name = table.prefix();
        self.check_table(table, &name)?;
        self.check_indexes(table, &name)?;

        let has_indexes = table.indexes().next().is_some();
        if has_indexes {
            // A scan cannot stay open across a write.
            let mut from = start.clone();
            while let Some((key, row)) = self.first_row(from, end.clone())? {
                self.update_indexes(table, &key, Some(&row), None)?;
                from = [&key[..], &[0]].concat();
            }
        }

        self.remove_rows((start, end), table.weigh)
    }

    fn first_row(&self, start: Vec<u8>, end: Vec<u8>) -> Result<Option<(Raw, Raw)>, StateError> {
        let mut rows = RawScan::new(self, start, end);
        Ok(rows.next()?.map(|(key, row)| (key.into(), row.into())))
    }

    // ---- rows without types ----

    /// Sets or removes a row.
    pub(super) fn write(&mut self, key: Raw, new: Option<Raw>) -> Result<(), StateError> {
        let old = self.row(&key)?;
        self.change_row(key, old, new, row::encoded_len);
        Ok(())
    }

    /// Replaces the row `old`.
    pub(super) fn change_row(&mut self, key: Raw, old: Option<Raw>, new: Option<Raw>, weigh: Weigh) {
        if old.is_none() && new.is_none() {
            return;
        }

        if self.rules.refuses_growth {
            self.growth.count(&key, old.as_deref(), new.as_deref(), weigh);
        }

        self.close_gap();
        self.view.summary.replace(&key, old.as_deref(), new.as_deref());
        self.replaced.push(|| (key.clone(), old));

        self.unsealed_bytes += memory_of(&key, new.as_ref());
        let earlier = self.top().rows.insert(key.clone(), new);
        let undo = match earlier {
            Some(earlier) => {
                self.unsealed_bytes -= memory_of(&key, earlier.as_ref());
                Undo::Insert((key, earlier))
            }
            None => Undo::Remove(key),
        };
        self.undo.push(undo);
    }

    pub(super) fn note_types(&mut self, name: &[u8], describe: Describe) {
        self.view.summary.note_types(name, describe);
    }

    /// Removes the rows in a range, and returns their number.
    pub(super) fn remove_rows(&mut self, (start, end): Bounds, weigh: Weigh) -> Result<u64, StateError> {
        let mut summary = self.view.summary.clone();
        let mut count = 0;

        let mut rows = RawScan::new(&self.view, start.clone(), end.clone());
        while let Some((key, row)) = rows.next()? {
            summary.replace(key, Some(row), None);
            self.replaced.push(|| (key.into(), Some(row.into())));
            if self.rules.refuses_growth {
                self.growth.count(key, Some(row), None, weigh);
            }
            count += 1;
        }

        if count > 0 {
            self.close_gap();
            self.cover((start, end));
            self.view.summary = summary;
        }
        Ok(count)
    }

    /// Replaces the removed rows that a scan has passed by one range. Otherwise a loop that removes the first row would
    /// pass all earlier ones each time. A gap is known to be empty only until the next change.
    fn close_gap(&mut self) {
        if let Some(gap) = self.take_gap() {
            self.cover(gap);
        }
    }

    fn take_gap(&mut self) -> Option<Bounds> {
        self.view.gap.get_mut().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Hides all rows in a range.
    fn cover(&mut self, (start, end): Bounds) {
        self.unsealed_bytes += OVERHEAD + start.len() + end.len();

        // A cleared range hides only the rows below its layer, so the layer's own must go.
        let taken = self.top().take_rows(&start, &end);
        for (key, row) in taken {
            self.unsealed_bytes -= memory_of(&key, row.as_ref());
            self.undo.push(Undo::Insert((key, row)));
        }

        let added = self.top().cleared.add(start.into(), end.into());
        self.undo.push(Undo::Uncover(added));
    }

    /// Returns the layer to write to. If a reader shares the top one, another is added, so that nothing large is copied.
    fn top(&mut self) -> &mut Layer {
        let layers = &mut self.view.layers;

        let needs_new_layer = layers[self.sealed..].last().is_none_or(|top| Arc::strong_count(top) > 1);
        if needs_new_layer {
            // Each layer stays less than half as large as the one below, so there are few.
            while let [.., below, top] = &mut layers[self.sealed..]
                && below.rows.len() <= top.rows.len() * 2
            {
                Arc::make_mut(below).absorb(top);
                layers.pop();
            }
            layers.push(Arc::default());
        }

        let top = layers.len() - 1;
        Arc::make_mut(&mut layers[top])
    }

    // ---- commands and checkpoints ----

    /// Begins to change `view`, whose layers stay as they are.
    pub(super) fn over(view: View, rules: Rules) -> Self {
        Self { sealed: view.layers.len(), view, rules, ..Self::default() }
    }

    /// Runs a command, and undoes its writes unless it returns `Ok`.
    pub(super) fn run<T, E>(
        &mut self,
        command: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<Result<T, E>, StateError> {
        let summary = self.view.summary.clone();
        let unsealed_bytes = self.unsealed_bytes;

        self.undo.clear();
        self.replaced = Replaced::default();
        self.growth = Growth::default();
        self.open_writes = 0;

        let caught = catch_unwind(AssertUnwindSafe(|| command(self)));
        // A storage error unwinds too. This lets only the command's own panic through.
        let mut result = catch_unwind(AssertUnwindSafe(|| self.outcome(caught)));

        // From the outside in, the errors of `result` are a panic, a failed call, and the command's own refusal.
        let has_succeeded = matches!(result, Ok(Ok(Ok(_))));
        if has_succeeded && let Err(error) = self.check_changes() {
            result = Ok(Err(error));
        }

        let keeps_changes = matches!(result, Ok(Ok(Ok(_))));
        if keeps_changes {
            self.close_gap();
        } else {
            self.roll_back();
            self.view.summary = summary;
            self.unsealed_bytes = unsealed_bytes;
        }

        // A large command must not keep its memory.
        self.undo.clear();
        self.undo.shrink_to(1024);

        result.unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Checks that a command which has succeeded may keep its changes.
    fn check_changes(&self) -> Result<(), StateError> {
        if self.open_writes > 0 {
            return Err(view::misfit(format_args!(
                "it has caught a panic in the middle of a write to a table"
            )));
        }

        let has_grown = self.rules.refuses_growth && !self.growth.is_allowed();
        let fails_to_free_space = self.rules.must_free_space() && !self.growth.has_dropped();
        if has_grown || fails_to_free_space {
            return Err(Rejected::Declined(Declined::NoSpace).into());
        }
        Ok(())
    }

    fn roll_back(&mut self) {
        self.take_gap();
        self.replaced = Replaced::default();

        while let Some(undo) = self.undo.pop() {
            let top = self.top();
            match undo {
                Undo::Remove(key) => {
                    top.rows.remove(&key);
                }
                Undo::Insert((key, row)) => {
                    top.rows.insert(key, row);
                }
                Undo::Uncover(added) => top.cleared.undo(added),
            }
        }
    }

    /// Returns all changes that the file lacks.
    pub(super) fn seal(&mut self) -> Vec<Arc<Layer>> {
        self.sealed = self.view.layers.len();
        self.unsealed_bytes = 0;
        self.view.layers.clone()
    }

    /// Moves on to a newer commit of the file. If it `has_sealed` layers, they are freed.
    pub(super) fn rebase(&mut self, stored: Arc<Stored>, has_sealed: bool) {
        self.view.stored = Some(stored);
        if has_sealed {
            let sealed = mem::take(&mut self.sealed);
            self.view.layers.drain(..sealed);
        }
    }
}

fn memory_of(key: &[u8], row: Option<&Raw>) -> usize {
    OVERHEAD + key.len() + row.map_or(0, |row| row.len())
}

#[cold]
fn unencodable(table: &Schema, key: &[u8], error: CodecError) -> StateError {
    let (CodecError::Encode(why) | CodecError::Decode(why)) = error else { return error.into() };
    let row = printable((table.describe)().describe_row(key));
    Rejected::Encode(format!("in the row {row}, {why}")).into()
}

impl Deref for Tx {
    type Target = View;

    fn deref(&self) -> &View {
        &self.view
    }
}

impl fmt::Debug for Tx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.view.fmt(f)
    }
}
