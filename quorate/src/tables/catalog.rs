//! [`Summary`]: what is known about the rows without reading them: their hash and size, and each table's length and types.
//!
//! The types are not part of the hash, because replicas with different releases record different ones.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use serde::de::DeserializeOwned;

use super::{
    Key, index,
    key::{
        self,
        parts::{self, Part},
    },
    layer::Raw,
    row::hash_of,
};
use crate::codec::outline::outline_of;

/// What the file needs for a row besides its key and its value.
const ROW_OVERHEAD: usize = 8;

/// Returns the [`Types`] of a table as this release defines it.
pub(super) type Describe = fn() -> Types;

#[derive(Clone, Default)]
pub(super) struct Summary {
    /// The sum of the rows' hashes.
    pub(super) hash: u64,
    /// The sum of the rows' [sizes](size_of_row).
    pub(super) bytes: u64,
    /// The tables that have rows, by their encoded names.
    tables: Arc<BTreeMap<Raw, Entry>>,
}

#[derive(Clone)]
struct Entry {
    len: u64,
    recorded: Arc<Recorded>,
}

/// A table in the file.
#[derive(Clone, prost::Message)]
pub(super) struct StoredTable {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) name: Vec<u8>,
    #[prost(uint64, tag = "2")]
    len: u64,
    #[prost(message, required, tag = "3")]
    pub(super) types: Types,
}

pub(super) const fn size_of_row(key: &[u8], row: &[u8]) -> u64 {
    (key.len() + row.len() + ROW_OVERHEAD) as u64
}

impl Summary {
    pub(super) fn from_stored(hash: u64, bytes: u64, tables: &[StoredTable]) -> Self {
        let from_stored = |table: &StoredTable| {
            let entry = Entry { len: table.len, recorded: Recorded::new(table.types.clone()) };
            (table.name[..].into(), entry)
        };
        Self { hash, bytes, tables: Arc::new(tables.iter().map(from_stored).collect()) }
    }

    pub(super) fn to_stored(&self) -> Vec<StoredTable> {
        let stored = |(name, entry): (&Raw, &Entry)| StoredTable {
            name: name.to_vec(),
            len: entry.len,
            types: entry.recorded.types.clone(),
        };
        self.tables.iter().map(stored).collect()
    }

    pub(super) fn len(&self, table: &[u8]) -> u64 {
        self.tables.get(table).map_or(0, |entry| entry.len)
    }

    /// Returns the encoded names that start with `prefix`.
    pub(super) fn names_from<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a Raw> {
        let later = self.tables.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        later.map(|(name, _)| name).take_while(move |name| name.starts_with(prefix))
    }

    /// Accounts for the change of one row.
    pub(super) fn replace(&mut self, key: &[u8], old: Option<&[u8]>, new: Option<&[u8]>) {
        let size = |row: Option<&[u8]>| row.map_or(0, |row| size_of_row(key, row));
        self.hash = self.hash.wrapping_sub(hash_of(old)).wrapping_add(hash_of(new));
        self.bytes = (self.bytes + size(new)).saturating_sub(size(old));

        if old.is_some() == new.is_some() {
            return;
        }

        if new.is_some() {
            self.count_added_row(key);
        } else {
            self.count_removed_row(key);
        }
    }

    fn count_added_row(&mut self, key: &[u8]) {
        let (table, rest) = key::split(key);
        let tables = Arc::make_mut(&mut self.tables);
        if let Some(entry) = tables.get_mut(table) {
            entry.len += 1;
            return;
        }

        // Until the table's types are recorded, this key is all that a definition can be checked against.
        let sample = (!index::is_index(table)).then(|| rest.to_vec());
        let recorded = Recorded::new(Types { sample, ..Types::default() });
        tables.insert(table.into(), Entry { len: 1, recorded });
    }

    fn count_removed_row(&mut self, key: &[u8]) {
        let (table, _) = key::split(key);
        let tables = Arc::make_mut(&mut self.tables);
        if let Some(entry) = tables.get_mut(table)
            && entry.len > 1
        {
            entry.len -= 1;
            return;
        }

        // An empty table may get other types.
        tables.remove(table);
    }

    /// Checks that the table's rows can have the types of `describe`. With `keys_only`, their values do not matter.
    pub(super) fn check_types(
        &self,
        table: &[u8],
        describe: Describe,
        keys_only: bool,
    ) -> Result<(), String> {
        let Some(Entry { recorded, .. }) = self.tables.get(table) else { return Ok(()) };
        if recorded.fitting.contains(describe) {
            return Ok(());
        }

        let own = describe();
        recorded.types.check_keys(&own)?;
        match recorded.types.check_values(&own) {
            Ok(()) => recorded.fitting.insert(describe),
            Err(_) if keys_only => {}
            Err(why) => return Err(why),
        }
        Ok(())
    }

    /// Returns a table whose types in `other` do not fit those recorded here, and why.
    pub(super) fn first_misfit(&self, other: &Self) -> Option<(&Raw, String)> {
        self.tables.iter().find_map(|(name, entry)| {
            let recorded = &entry.recorded.types;
            let theirs = &other.tables.get(name)?.recorded.types;
            if !theirs.are_known {
                return None;
            }

            let why = recorded.check_keys(theirs).and_then(|()| recorded.check_values(theirs)).err()?;
            Some((name, why))
        })
    }

    /// Records the types with which a row was written.
    pub(super) fn note_types(&mut self, table: &[u8], describe: Describe) {
        let Some(Entry { recorded, .. }) = self.tables.get(table) else { return };
        if recorded.equal.contains(describe) {
            return;
        }

        let own = describe();
        if own == recorded.types {
            recorded.equal.insert(describe);
        } else {
            self.set_types(table, own);
        }
    }

    pub(super) fn set_types(&mut self, table: &[u8], types: Types) {
        if let Some(entry) = Arc::make_mut(&mut self.tables).get_mut(table) {
            entry.recorded = Recorded::new(types);
        }
    }

    /// Names the table and the key of a row.
    pub(super) fn describe_row(&self, key: &[u8]) -> String {
        let recorded = self.tables.get(key::split(key).0).map(|entry| &entry.recorded.types);
        recorded.unwrap_or(&Types::default()).describe_row(key)
    }
}

/// The types with which a table was last written.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Types {
    /// `false` for a table that no command has written since its [`legacy`](crate::legacy) rows were counted.
    #[prost(bool, tag = "1")]
    pub(super) are_known: bool,
    /// One of the keys of such a table.
    #[prost(bytes = "vec", optional, tag = "2")]
    sample: Option<Vec<u8>>,
    #[prost(message, repeated, tag = "3")]
    key: Vec<Part>,
    /// The [outline](outline_of) of the values. Their details are checked in each row.
    #[prost(string, tag = "4")]
    kind: String,
    #[prost(string, repeated, tag = "5")]
    names: Vec<String>,
    /// The table is an index that refuses a second row with the same value.
    #[prost(bool, tag = "6")]
    is_unique: bool,
}

impl Types {
    pub(super) fn of<K: Key, V: DeserializeOwned>() -> Self {
        let outline = outline_of::<V>();
        Self {
            are_known: true,
            sample: None,
            key: parts::parts_of::<K>(),
            kind: outline.kind.to_owned(),
            names: outline.names.iter().map(ToString::to_string).collect(),
            is_unique: false,
        }
    }

    pub(super) fn of_unique_index<I: Key>() -> Self {
        Self { is_unique: true, ..Self::of::<I, ()>() }
    }

    /// Names the table and the key of a row.
    pub(super) fn describe_row(&self, key: &[u8]) -> String {
        let (table, rest) = key::split(key);
        let printed = parts::print(&self.key, rest).unwrap_or_else(|| rest.escape_ascii().to_string());
        format!("{}[{printed}]", index::readable_name(table))
    }

    /// Prints a key without its table's name.
    pub(super) fn print_key(&self, key: &[u8]) -> String {
        parts::print(&self.key, key).unwrap_or_default()
    }

    fn check_keys(&self, own: &Self) -> Result<(), String> {
        if self.are_known {
            if self.is_unique != own.is_unique {
                return Err(format!("it was created as {}unique", if self.is_unique { "" } else { "not " }));
            }
            return parts::check_fit(&self.key, &own.key);
        }

        // Without recorded types, only one key can be checked.
        if let Some(key) = &self.sample
            && parts::print(&own.key, key).is_none()
        {
            return Err(format!("its keys are not {}", parts::type_name(&own.key)));
        }
        Ok(())
    }

    fn check_values(&self, own: &Self) -> Result<(), String> {
        if self.kind.is_empty() || own.kind.is_empty() {
            return Ok(());
        }
        if self.kind != own.kind {
            return Err(format!("each of its values is {}, not {}", self.kind, own.kind));
        }

        // A release may add fields and variants, and a rollback takes them away again.
        let is_foreign = !self.names.is_empty() && !self.names.iter().any(|name| own.names.contains(name));
        if is_foreign {
            return Err(format!("its values have `{}`, which this type lacks", self.names.join("`, `")));
        }
        Ok(())
    }
}

/// A table's types, and the definitions that are known to fit or to equal them.
struct Recorded {
    types: Types,
    fitting: Memo,
    equal: Memo,
}

impl Recorded {
    fn new(types: Types) -> Arc<Self> {
        Arc::new(Self { types, fitting: Memo::default(), equal: Memo::default() })
    }
}

/// A few functions, by their addresses. Two that share an address have the same code, and so the same result.
#[derive(Default)]
struct Memo([AtomicUsize; 8]);

impl Memo {
    fn contains(&self, describe: Describe) -> bool {
        self.0.iter().any(|slot| slot.load(Relaxed) == describe as usize)
    }

    fn insert(&self, describe: Describe) {
        if let Some(free) = self.0.iter().find(|slot| slot.load(Relaxed) == 0) {
            free.store(describe as usize, Relaxed);
        }
    }
}
