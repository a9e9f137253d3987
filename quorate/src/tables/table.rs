//! [`Table`]: the definition of a table.

use std::{fmt, marker::PhantomData, panic::RefUnwindSafe, ptr::fn_addr_eq};

use serde::{Serialize, de::DeserializeOwned};

use super::{
    Index, Key,
    catalog::{Describe, Types},
    index::AnyIndex,
    key, row,
};

const MAX_INDEXES: usize = 8;

/// The name, the types and the indexes of a table. It exists from its first row on.
pub struct Table<K, V> {
    pub(super) schema: Schema,
    pub(super) read: row::Read<V>,
    key: PhantomData<fn() -> K>,
}

impl<K: Key, V: Serialize + DeserializeOwned> Table<K, V> {
    /// Defines a table. The name is stored with every row, so keep it short, and never change it.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        let schema = Schema {
            name,
            describe: Types::of::<K, V>,
            is_own_key: key::is_of_type::<K>,
            check_row: row::check::<V>,
            weigh: row::weigh::<V>,
            indexes: [None; MAX_INDEXES],
        };
        Self { schema, read: row::read::<V>, key: PhantomData }
    }

    /// Adds an [`Index`], which every write to the table then maintains.
    ///
    /// # Panics
    /// If the table has eight already. In a `const`, that is a compile error.
    #[must_use]
    pub const fn indexed_by<I: Key>(mut self, index: &'static Index<I, V>) -> Self {
        let mut free = 0;
        while self.schema.indexes[free].is_some() {
            free += 1;
            assert!(free < MAX_INDEXES, "a table can have at most eight indexes");
        }
        self.schema.indexes[free] = Some(index);
        self
    }
}

impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K, V> Copy for Table<K, V> {}

impl<K, V> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Table").field(&self.schema.name).finish()
    }
}

/// A [`Table`] of any types, for [`TableApp::TABLES`](super::TableApp::TABLES). This trait is sealed.
pub trait AnyTable: sealed::HasSchema + Sync + RefUnwindSafe {}

impl<K, V> AnyTable for Table<K, V> {}

impl<K, V> sealed::HasSchema for Table<K, V> {
    fn schema(&self) -> &Schema {
        &self.schema
    }
}

pub(super) mod sealed {
    #[allow(unreachable_pub, reason = "`AnyTable` needs it, but it is not exported")]
    pub trait HasSchema {
        fn schema(&self) -> &super::Schema;
    }
}

/// The part of a table's definition that does not name its types.
#[derive(Clone, Copy)]
#[allow(
    unreachable_pub,
    missing_debug_implementations,
    reason = "`AnyTable` needs it, but it is not exported"
)]
pub struct Schema {
    pub(super) name: &'static str,
    pub(super) describe: Describe,
    pub(super) is_own_key: fn(&[u8]) -> bool,
    pub(super) check_row: row::Read<()>,
    pub(super) weigh: row::Weigh,
    indexes: [Option<&'static dyn AnyIndex>; MAX_INDEXES],
}

impl Schema {
    /// Returns what all its stored keys start with.
    pub(super) fn prefix(&self) -> Vec<u8> {
        key::encode(self.name, &())
    }

    /// Returns `true` only if both have the same types and the same indexes. Equal functions may have two addresses, so it
    /// can return `false` for equal definitions.
    pub(super) fn is_known_to_equal(&self, other: &Self) -> bool {
        let index_names = |table: &Self| table.indexes().map(|index| index.definition().name);

        fn_addr_eq(self.describe, other.describe)
            && fn_addr_eq(self.check_row, other.check_row)
            && index_names(self).eq(index_names(other))
    }

    pub(super) fn indexes(&self) -> impl Iterator<Item = &'static dyn AnyIndex> + use<> {
        self.indexes.into_iter().map_while(|index| index)
    }
}
