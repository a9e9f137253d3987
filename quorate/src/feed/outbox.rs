//! [`Outbox`]: the items that a state in memory has yet to deliver.

use std::{collections::BTreeMap, fmt, ops::RangeInclusive};

use serde::{Deserialize, Serialize};

use crate::env::next_id;

/// The items that await their [delivery](crate::outbox), as a field of a state in memory.
///
/// To add one to a state that exists, give the field `#[serde(default)]`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Outbox<T> {
    last_id: u64,
    items: BTreeMap<u64, T>,
}

impl<T> Outbox<T> {
    /// Adds an item, and returns its id.
    pub fn push(&mut self, item: T) -> u64 {
        self.last_id = next_id(self.last_id);
        self.items.insert(self.last_id, item);
        self.last_id
    }

    /// Removes the items with these ids, and ignores those that it does not have.
    pub fn remove(&mut self, ids: impl IntoIterator<Item = u64>) {
        for id in ids {
            self.items.remove(&id);
        }
    }

    /// Removes all items. Use it instead of a new outbox, which would give the same ids to other items.
    pub fn clear(&mut self) {
        self.items.clear();
    }

    /// Returns the number of items.
    #[must_use]
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns whether there are no items.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns the items, oldest first.
    pub fn pending(&self) -> Pending<'_, T>
    where
        T: Clone,
    {
        let extent = Extent { len: self.len() as u64, last_id: self.last_id };
        Pending::new(extent, |ids| self.items.range(ids).map(|(id, item)| (*id, item.clone())))
    }
}

impl<T> Default for Outbox<T> {
    fn default() -> Self {
        Self { last_id: 0, items: BTreeMap::new() }
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) len: u64,
    /// The id of the newest item that the outbox has ever had, or 0.
    pub(crate) last_id: u64,
}

type Items<'a, T> = Box<dyn Iterator<Item = (u64, T)> + 'a>;

/// The items of an outbox, for [`Node::deliver`](crate::Node::deliver). You can also iterate over it, which yields each
/// item with its id.
#[must_use = "it reads nothing unless it is iterated"]
pub struct Pending<'a, T> {
    pub(crate) extent: Extent,
    read: Box<dyn FnOnce(RangeInclusive<u64>) -> Items<'a, T> + 'a>,
}

impl<'a, T> Pending<'a, T> {
    pub(crate) fn new<I>(extent: Extent, read: impl FnOnce(RangeInclusive<u64>) -> I + 'a) -> Self
    where
        I: Iterator<Item = (u64, T)> + 'a,
    {
        Self { extent, read: Box::new(|ids| Box::new(read(ids))) }
    }

    pub(crate) fn range(self, ids: RangeInclusive<u64>) -> Items<'a, T> {
        (self.read)(ids)
    }
}

impl<'a, T> IntoIterator for Pending<'a, T> {
    type Item = (u64, T);
    type IntoIter = Box<dyn Iterator<Item = (u64, T)> + 'a>;

    fn into_iter(self) -> Self::IntoIter {
        self.range(1..=u64::MAX)
    }
}

impl<T> fmt::Debug for Pending<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pending").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applications store it, so its field names are a format.
    #[test]
    fn the_encoding_is_stable() {
        let mut outbox = Outbox::default();
        assert_eq!([outbox.push('a'), outbox.push('b')], [1, 2]);
        outbox.remove([1, 7]);
        assert_eq!(serde_json::to_string(&outbox).unwrap(), r#"{"last_id":2,"items":{"2":"b"}}"#);
    }
}
