//! [`Index`]: finds the rows of a table by a part of their values.
//!
//! An index is stored as a table with one *entry* for each row, so it is complete if both have the same length. Its name
//! is that of the table, [`SEPARATOR`] and its own. The key of an entry is the indexed value and the row's key. Its value
//! is the length of the latter, as 4 little-endian bytes.

use std::{fmt, panic::RefUnwindSafe};

use quorate_core::StateError;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    Key, Tx, View,
    catalog::{Describe, Types},
    key::{self, encoding::Encode as _},
    layer::Raw,
    row,
    scan::RawScan,
    table::Schema,
    view::misfit,
};
use crate::{
    codec::{Declined, printable},
    machine::Rejected,
};

/// It is not UTF-8, so no table has it in its name.
const SEPARATOR: u8 = 0xfd;

/// A function that returns the same this often counts as deterministic.
const REPETITIONS: usize = 48;

/// A secondary index: it finds the rows of a table whose values are `V` by a key `I` that follows from each value.
///
/// ```
/// use quorate::tables::{Index, Table, Tx};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct User {
///     email: String,
///     age: u8,
/// }
///
/// const BY_EMAIL: Index<String, User> = Index::unique("email", |user| user.email.clone());
/// const BY_AGE: Index<u8, User> = Index::new("age", |user| user.age);
/// const USERS: Table<u64, User> = Table::new("users").indexed_by(&BY_EMAIL).indexed_by(&BY_AGE);
///
/// let mut tx = Tx::default();
/// tx.insert(USERS, 1, User { email: "ada@example.com".into(), age: 36 });
/// tx.insert(USERS, 2, User { email: "bob@example.com".into(), age: 17 });
///
/// assert_eq!(tx.find(USERS, BY_EMAIL, "bob@example.com").keys().next(), Some(2));
/// assert_eq!(tx.find_range(USERS, BY_AGE, 18..).count(), 1);
/// ```
///
/// Its function must be deterministic, and must never change. To change it, [add](Index::since) an index with another
/// name, and [drop](Index::until) this one.
pub struct Index<I, V> {
    definition: Definition,
    key_of: fn(&V) -> I,
}

#[derive(Clone, Copy)]
pub(super) struct Definition {
    pub(super) name: &'static str,
    describe: Describe,
    is_unique: bool,
    since: u32,
    until: Option<u32>,
}

impl<I: Key, V> Index<I, V> {
    /// Defines an index in which several rows may have the same key. The name is stored with every entry.
    #[must_use]
    pub const fn new(name: &'static str, key_of: fn(&V) -> I) -> Self {
        let definition =
            Definition { name, describe: Types::of::<I, ()>, is_unique: false, since: 1, until: None };
        Self { definition, key_of }
    }

    /// Defines an index in which no two rows have the same key, unless that is `None`. A command that inserts a second
    /// one is undone, and its proposer gets [`Error::Conflict`](crate::Error::Conflict). To return an error of your own,
    /// call [`View::find`] first.
    #[must_use]
    pub const fn unique(name: &'static str, key_of: fn(&V) -> I) -> Self {
        let mut index = Self::new(name, key_of);
        index.definition.is_unique = true;
        index.definition.describe = Types::of_unique_index::<I>;
        index
    }

    /// Adds the index in a later release. It is built in the switch to `version`, after `migrate`, and cannot be used
    /// before. The table must be [declared](super::TableApp::TABLES).
    ///
    /// The build holds all entries in memory, about 200 bytes for each row, and commands wait for it.
    #[must_use]
    pub const fn since(mut self, version: u32) -> Self {
        self.definition.since = version;
        self
    }

    /// Drops the index in the switch to `version`. The table must be [declared](super::TableApp::TABLES). Releases after
    /// that switch can omit the index.
    #[must_use]
    pub const fn until(mut self, version: u32) -> Self {
        self.definition.until = Some(version);
        self
    }
}

impl<I, V> Clone for Index<I, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<I, V> Copy for Index<I, V> {}

impl<I, V> fmt::Debug for Index<I, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Index").field(&self.definition.name).finish()
    }
}

/// An index of any types.
pub(super) trait AnyIndex: Sync + RefUnwindSafe {
    fn definition(&self) -> &Definition;

    /// Appends the indexed value of a row to `out`. Returns whether it is `None`, or why the row does not fit.
    fn append_value(&self, key: &[u8], row: &[u8], out: &mut Vec<u8>) -> Result<bool, String>;
}

impl<I: Key, V: Serialize + DeserializeOwned> AnyIndex for Index<I, V> {
    fn definition(&self) -> &Definition {
        &self.definition
    }

    fn append_value(&self, key: &[u8], row: &[u8], out: &mut Vec<u8>) -> Result<bool, String> {
        let value = (self.key_of)(&row::read(key, row)?);
        value.encode(out);
        Ok(value.is_absent_key())
    }
}

impl Definition {
    /// Without a version, the tables belong to a unit test, which has the release's.
    fn exists_at(&self, version: Option<u32>) -> bool {
        let version = version.unwrap_or(u32::MAX);
        self.since <= version && self.until.is_none_or(|until| version < until)
    }

    /// Returns what the keys of its entries start with.
    fn prefix(&self, table: &Schema) -> Vec<u8> {
        let mut prefix = prefix_of_indexes(&table.prefix()).to_vec();
        self.name.encode(&mut prefix);
        prefix
    }
}

/// Returns what the names of a table's indexes start with.
fn prefix_of_indexes(table: &[u8]) -> smallvec::SmallVec<[u8; 64]> {
    let mut prefix = smallvec::SmallVec::from_slice(&table[..table.len() - <str>::TERMINATOR]);
    prefix.push(SEPARATOR);
    prefix
}

pub(super) fn is_index(name: &[u8]) -> bool {
    name.contains(&SEPARATOR)
}

/// Returns the name of a table, or `table.index`.
pub(super) fn readable_name(encoded: &[u8]) -> String {
    let name: Vec<u8> = key::decode(encoded).unwrap_or_default();
    let parts: Vec<_> = name.split(|byte| *byte == SEPARATOR).map(String::from_utf8_lossy).collect();
    parts.join(".")
}

/// Returns the key of the row to which an entry points, without the table's name.
pub(super) fn target_of<'a>(key: &'a [u8], entry: &[u8]) -> &'a [u8] {
    let len = row::encoded_value(entry).first_chunk().map_or(0, |len| u32::from_le_bytes(*len) as usize);
    &key[key.len().saturating_sub(len)..]
}

/// The entry that an index has for a row.
#[derive(PartialEq)]
struct Entry {
    key: Vec<u8>,
    /// Where the row's key begins in `key`.
    value_end: usize,
    is_absent: bool,
}

impl View {
    /// Returns the prefix of the entries of `index`, if it can be used.
    pub(super) fn open_index<I, V>(
        &self,
        table: &Schema,
        index: &Index<I, V>,
    ) -> Result<Vec<u8>, StateError> {
        let Definition { name, describe, .. } = index.definition;
        let prefix = index.definition.prefix(table);
        let unusable =
            |why: &str| misfit(format_args!("the index `{name}` of the table `{}` {why}", table.name));

        self.check_table(table, &table.prefix())?;

        let listed = table.indexes().find(|listed| listed.definition().name == name);
        let listed = listed.ok_or_else(|| unusable("is not in its definition. Add it with `indexed_by`"))?;
        if !listed.definition().exists_at(self.version) {
            return Err(unusable(&format!("does not exist at version {}", self.version.unwrap_or_default())));
        }

        self.check_indexes(table, &table.prefix())?;
        self.summary
            .check_types(&prefix, describe, true)
            .map_err(|why| unusable(&format!("differs: {why}")))?;
        Ok(prefix)
    }

    /// Checks that the table has exactly the indexes of this definition, and that they are complete.
    pub(super) fn check_indexes(&self, table: &Schema, name: &[u8]) -> Result<(), StateError> {
        let mut expected = Vec::new();
        for index in table.indexes().map(AnyIndex::definition) {
            let wrong = |why: &str| {
                misfit(format_args!("the index `{}` of the table `{}` {why}", index.name, table.name))
            };

            // A migration builds and drops only the indexes of declared tables.
            let depends_on_version = index.since > 1 || index.until.is_some();
            let is_declared = || self.declared.is_none_or(|declared| declared.find(table.name).is_some());
            if depends_on_version && !is_declared() {
                return Err(wrong("has `since` or `until`, so the table must be listed in `TABLES`"));
            }
            if !index.exists_at(self.version) {
                continue;
            }

            let prefix = index.prefix(table);
            if expected.contains(&prefix) {
                return Err(wrong("is defined twice"));
            }

            let is_complete = self.summary.len(&prefix) == self.summary.len(name);
            if !is_complete {
                return Err(wrong("has not been built. Raise `VERSION`, and give that to `Index::since`"));
            }

            let fits = self.summary.check_types(&prefix, index.describe, true);
            fits.map_err(|why| wrong(&format!("differs: {why}. Add an index with another name")))?;
            expected.push(prefix);
        }

        // A write with this definition would not update any other index.
        let of_indexes = prefix_of_indexes(name);
        for stored in self.summary.names_from(&of_indexes) {
            let is_expected = expected.iter().any(|prefix| **prefix == stored[..]);
            if !is_expected {
                return Err(misfit(format_args!(
                    "the definition of the table `{}` lacks its index `{}` at this version. Drop an index with \
                     `Index::until`, and keep its `since`",
                    table.name,
                    readable_name(stored)
                )));
            }
        }
        Ok(())
    }

    /// Checks that the indexes have the entries of this row.
    pub(super) fn check_entries(&self, table: &Schema, key: &[u8], row: &[u8]) -> Result<(), StateError> {
        for index in self.indexes_of(table) {
            let entry = self.entry(table, index, key, row)?;
            if self.row(&entry.key)?.is_some() {
                continue;
            }

            // A function that is not deterministic would otherwise keep every node from starting its own release.
            let is_same = |_| self.entry(table, index, key, row).is_ok_and(|again| again == entry);
            if (0..REPETITIONS).all(is_same) {
                return Err(self.changed_function(index, key));
            }
        }
        Ok(())
    }

    fn indexes_of(&self, table: &Schema) -> impl Iterator<Item = &'static dyn AnyIndex> + use<> {
        let version = self.version;
        table.indexes().filter(move |index| index.definition().exists_at(version))
    }

    fn entry(
        &self,
        table: &Schema,
        index: &dyn AnyIndex,
        key: &[u8],
        row: &[u8],
    ) -> Result<Entry, StateError> {
        let mut entry_key = index.definition().prefix(table);
        let is_absent =
            index.append_value(key, row, &mut entry_key).map_err(|why| self.misfit_row(key, &why))?;

        let value_end = entry_key.len();
        entry_key.extend_from_slice(key::split(key).1);
        Ok(Entry { key: entry_key, value_end, is_absent })
    }

    fn changed_function(&self, index: &dyn AnyIndex, key: &[u8]) -> StateError {
        misfit(format_args!(
            "the index `{}` has the row {} under another key, so its function has changed or is not deterministic. Add \
             an index with another name instead",
            index.definition().name,
            self.summary.describe_row(key)
        ))
    }
}

impl Tx {
    /// Changes the entries of a row that is about to change.
    pub(super) fn update_indexes(
        &mut self,
        table: &Schema,
        key: &[u8],
        old: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<(), StateError> {
        for index in self.indexes_of(table) {
            let entry = |row: Option<&[u8]>| row.map(|row| self.entry(table, index, key, row)).transpose();
            let old = entry(old)?;
            let new = entry(new)?;
            if old == new {
                continue;
            }

            if let Some(old) = old {
                let stored = self.row(&old.key)?.ok_or_else(|| self.changed_function(index, key))?;
                self.change_row(old.key.into(), Some(stored), None, row::encoded_len);
            }
            if let Some(new) = new {
                self.add_entry(table, index.definition(), &new)?;
            }
        }
        Ok(())
    }

    /// Drops the table's indexes that do not exist at the current version, and builds those that are incomplete.
    pub(super) fn rebuild_indexes(&mut self, table: &Schema) -> Result<(), StateError> {
        let name = table.prefix();
        let is_complete = |index: &&dyn AnyIndex| {
            self.summary.len(&index.definition().prefix(table)) == self.summary.len(&name)
        };
        let (complete, missing): (Vec<_>, Vec<_>) = self.indexes_of(table).partition(is_complete);

        let kept: Vec<_> = complete.iter().map(|index| index.definition().prefix(table)).collect();
        self.drop_indexes(&name, &kept)?;

        for index in missing {
            // A scan cannot stay open across a write, so the entries are collected first.
            let mut entries = Vec::new();
            let mut rows = RawScan::of_prefix(self, name.clone());
            while let Some((key, row)) = rows.next()? {
                entries.push(self.entry(table, index, key, row)?);
            }

            for entry in entries {
                self.add_entry(table, index.definition(), &entry)?;
            }
        }
        Ok(())
    }

    /// Removes the entries of all indexes of the table `name`, except of the `kept` ones.
    pub(super) fn drop_indexes(&mut self, name: &[u8], kept: &[Vec<u8>]) -> Result<(), StateError> {
        let stored: Vec<Raw> = self.summary.names_from(&prefix_of_indexes(name)).cloned().collect();
        for index in &stored {
            let is_kept = kept.iter().any(|prefix| **prefix == index[..]);
            if !is_kept {
                self.remove_rows((index.to_vec(), key::successor(index)), row::encoded_len)?;
            }
        }
        Ok(())
    }

    fn add_entry(&mut self, table: &Schema, index: &Definition, entry: &Entry) -> Result<(), StateError> {
        let (with_value, row_key) = entry.key.split_at(entry.value_end);
        let (name, value) = key::split(with_value);

        // Any number of rows may have `None` in a unique index.
        let must_be_unique = index.is_unique && !entry.is_absent;
        if must_be_unique && RawScan::of_prefix(self, with_value.to_vec()).next()?.is_some() {
            let what = printable(format_args!(
                "the table `{}` already has a row whose `{}` is {}",
                table.name,
                index.name,
                (index.describe)().print_key(value)
            ));
            return Err(Rejected::Declined(Declined::Conflict(what)).into());
        }

        let row = row::new(&entry.key, 0, &(row_key.len() as u32).to_le_bytes());
        self.change_row(entry.key[..].into(), None, Some(row), row::encoded_len);
        self.note_types(name, index.describe);
        Ok(())
    }
}
