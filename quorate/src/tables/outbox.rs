//! [`OutboxTable`]: the items that a state in tables has yet to deliver.

use std::fmt;

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    AnyTable, Table, Tx, View,
    table::{Schema, sealed::HasSchema},
};
use crate::{
    env::next_id,
    feed::{Extent, Outbox, Pending},
};

/// The key of the row that holds the last id. It stays when the outbox is empty, so that no id is used twice.
const LAST_ID: u64 = 0;

/// The names are stored.
#[derive(Serialize, Deserialize)]
enum Row<T> {
    LastId(u64),
    Item(T),
}

/// The items that await their [delivery](crate::outbox), as a table. List it in [`TABLES`](super::TableApp::TABLES) like
/// any other.
///
/// ```
/// use quorate::{outbox::OutboxTable, tables::Tx};
///
/// const RECEIPTS: OutboxTable<String> = OutboxTable::new("receipts");
///
/// let mut tx = Tx::default();
/// let id = RECEIPTS.push(&mut tx, "ada".into());
/// assert_eq!(Vec::from_iter(RECEIPTS.pending(&tx)), [(id, "ada".into())]);
///
/// RECEIPTS.remove(&mut tx, [id]);
/// assert!(RECEIPTS.is_empty(&tx));
///
/// RECEIPTS.push(&mut tx, "bob".into());
/// RECEIPTS.clear(&mut tx);
/// assert_eq!((RECEIPTS.len(&tx), RECEIPTS.push(&mut tx, "eve".into())), (0, 3));
/// ```
///
/// Deliver it with `node.deliver(|view| RECEIPTS.pending(view), Command::Delivered, send)`.
pub struct OutboxTable<T>(Table<u64, Row<T>>);

impl<T: Serialize + DeserializeOwned> OutboxTable<T> {
    /// Defines an outbox. No other table may have its name.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self(Table::new(name))
    }

    /// Adds an item, and returns its id.
    pub fn push(self, tx: &mut Tx, item: T) -> u64 {
        let id = next_id(self.last_id(tx));
        tx.insert(self.0, LAST_ID, Row::LastId(id));
        tx.insert(self.0, id, Row::Item(item));
        id
    }

    /// Replaces the items with those of an outbox in memory, for a [conversion](crate::history::Replay::to_tables). They
    /// keep their ids, and no earlier id is used again.
    pub fn copy_from(self, tx: &mut Tx, outbox: &Outbox<T>)
    where
        T: Clone,
    {
        let pending = outbox.pending();
        self.clear(tx);
        tx.insert(self.0, LAST_ID, Row::LastId(pending.extent.last_id));
        for (id, item) in pending {
            tx.insert(self.0, id, Row::Item(item));
        }
    }

    /// Removes the items with these ids, and ignores those that it does not have.
    pub fn remove(self, tx: &mut Tx, ids: impl IntoIterator<Item = u64>) {
        for id in ids.into_iter().filter(|id| *id != LAST_ID) {
            tx.remove(self.0, id);
        }
    }

    /// Removes all items. Their ids are not used again.
    pub fn clear(self, tx: &mut Tx) {
        tx.remove_range(self.0, LAST_ID + 1..);
    }

    /// Returns the number of items.
    #[must_use]
    pub fn len(self, view: &View) -> u64 {
        view.len(self.0).saturating_sub(1)
    }

    /// Returns whether there are no items.
    #[must_use]
    pub fn is_empty(self, view: &View) -> bool {
        self.len(view) == 0
    }

    /// Returns the items, oldest first.
    pub fn pending<'a>(self, view: &'a View) -> Pending<'a, T>
    where
        T: 'a,
    {
        Pending::new(Extent { len: self.len(view), last_id: self.last_id(view) }, move |ids| {
            view.range(self.0, ids).filter_map(|(id, row)| match row {
                Row::Item(item) => Some((id, item)),
                Row::LastId(_) => None,
            })
        })
    }

    fn last_id(self, view: &View) -> u64 {
        match view.get(self.0, LAST_ID) {
            Some(Row::LastId(last)) => last,
            Some(Row::Item(_)) | None => 0,
        }
    }
}

impl<T> AnyTable for OutboxTable<T> {}

impl<T> HasSchema for OutboxTable<T> {
    fn schema(&self) -> &Schema {
        &self.0.schema
    }
}

impl<T> Clone for OutboxTable<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for OutboxTable<T> {}

impl<T> fmt::Debug for OutboxTable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("OutboxTable").field(&self.0.schema.name).finish()
    }
}
