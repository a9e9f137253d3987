//! [`Tx`]: collects changes in memory until a checkpoint writes them to the file.

use std::{
    borrow::Borrow,
    fmt,
    ops::Deref,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Arc,
};

use quorate_core::StateError;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    AsKey, Table, View,
    file::StoredRows,
    key,
    view::{Layer, Raw, describe},
};
use crate::{
    format::{
        CodecError,
        hash::{self, mix_bytes},
        write_command,
    },
    state::disk::Rejected,
};

/// The memory that a change takes besides its key and row.
pub(super) const OVERHEAD: usize = 96;

/// The tables as one command reads and changes them. It has all methods of a [`View`], and sees its own writes.
///
/// To call `apply` in a unit test, pass `&mut Tx::default()`. Those tables are in memory, and undo nothing.
#[derive(Default)]
pub struct Tx {
    view: View,
    /// How many layers a checkpoint has taken. They no longer change.
    sealed: usize,
    /// The memory of the other layers.
    pub(super) unsealed_bytes: usize,
    /// The rows that the current command has replaced.
    undo: Vec<(Raw, Option<Raw>)>,
    /// Reused for encoding values.
    buffer: Vec<u8>,
}

impl Tx {
    /// Sets the value of `key`.
    pub fn insert<K, V: Serialize + DeserializeOwned>(
        &mut self,
        table: Table<K, V>,
        key: impl AsKey<K>,
        value: impl Borrow<V>,
    ) {
        let (key, value) = (key::encode(table.name, &key), value.borrow());
        let encoded = write_command(value, &mut self.buffer).map_err(|error| {
            let (CodecError::Encode(why) | CodecError::Decode(why)) = error else { return error.into() };
            Rejected::Encode(format!("in the row {}, {why}", describe(&key))).into()
        });
        if self.check(encoded).is_some() {
            // The value is hashed and not its encoding, in which the order of a `HashMap` is arbitrary.
            let hash = mix_bytes(hash::of(value).unwrap_or_default().wrapping_add(key.len() as u64), &key);
            let row = [&hash.to_le_bytes()[..], &self.buffer].concat();
            self.write(key.into(), Some(row.into()));
        }
    }

    /// Removes `key`, and returns whether the table had it.
    pub fn remove<K, V>(&mut self, table: Table<K, V>, key: impl AsKey<K>) -> bool {
        self.write(key::encode(table.name, &key).into(), None)
    }

    pub(super) fn on(stored: Option<Arc<StoredRows>>, hash: u64) -> Self {
        let mut tx = Self::default();
        tx.view.stored = stored;
        tx.view.hash = hash;
        tx
    }

    /// Returns a transaction on the same rows, whose changes this one does not see.
    pub(super) fn scratch(&self) -> Self {
        Self { view: self.view.copy(), sealed: self.view.layers.len(), ..Self::default() }
    }

    /// Runs a command, and undoes its writes unless it returns `Ok`.
    pub(super) fn run<T, E>(
        &mut self,
        command: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<Result<T, E>, StateError> {
        let caught = catch_unwind(AssertUnwindSafe(|| command(self)));
        // A storage error unwinds too. This lets only the command's own panic through.
        let result = catch_unwind(AssertUnwindSafe(|| self.outcome(caught)));

        if !matches!(result, Ok(Ok(Ok(_)))) {
            while let Some((key, row)) = self.undo.pop() {
                let written = self.row(&key);
                self.replace(&key, written.as_deref(), row);
            }
        }
        self.undo.clear();
        result.unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Returns all changes that the file lacks.
    pub(super) fn seal(&mut self) -> Vec<Arc<Layer>> {
        self.sealed = self.view.layers.len();
        self.unsealed_bytes = 0;
        self.view.layers.clone()
    }

    /// Replaces the sealed layers with rows that include them.
    pub(super) fn rebase(&mut self, stored: Arc<StoredRows>) {
        self.view.stored = Some(stored);
        self.view.layers.drain(..std::mem::take(&mut self.sealed));
    }

    /// Returns whether the key had a row.
    fn write(&mut self, key: Raw, row: Option<Raw>) -> bool {
        let old = self.row(&key);
        let existed = old.is_some();
        if existed || row.is_some() {
            self.replace(&key, old.as_deref(), row);
            self.undo.push((key, old));
        }
        existed
    }

    fn replace(&mut self, key: &Raw, old: Option<&[u8]>, new: Option<Raw>) {
        self.view.hash = self.view.hash.wrapping_sub(hash_of(old)).wrapping_add(hash_of(new.as_deref()));
        let size = |row: &Option<Raw>| OVERHEAD + key.len() + row.as_ref().map_or(0, |row| row.len());
        self.unsealed_bytes += size(&new);
        if let Some(replaced) = self.top().insert(key.clone(), new) {
            self.unsealed_bytes -= size(&replaced);
        }
    }

    /// Returns the layer to write to. If a reader shares the top one, another is added, so that nothing large is copied.
    fn top(&mut self) -> &mut Layer {
        let layers = &mut self.view.layers;
        if layers[self.sealed..].last().is_none_or(|top| Arc::strong_count(top) > 1) {
            // Each layer stays less than half as large as the one below, so there are few.
            while let [.., below, top] = &mut layers[self.sealed..]
                && below.len() <= top.len() * 2
            {
                Arc::make_mut(below).extend(top.iter().map(|(key, row)| (key.clone(), row.clone())));
                layers.pop();
            }
            layers.push(Arc::default());
        }
        let top = layers.len() - 1;
        Arc::make_mut(&mut layers[top])
    }
}

/// Returns the hash that is stored with a row, or 0 if there is no row.
pub(super) fn hash_of(row: Option<&[u8]>) -> u64 {
    row.and_then(<[u8]>::first_chunk).map_or(0, |hash| u64::from_le_bytes(*hash))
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
