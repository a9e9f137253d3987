//! Fills a store with versions that already have revisions.

use super::{Record, Store, Version, Versions, push};

impl Store {
    /// Adds a version that is newer than all others of its key. Call [`Store::set_revisions`] after the last.
    pub(crate) fn insert(&mut self, version: &Version<'_>) {
        self.usage.add(version);
        self.keys.upsert(version.key, |versions, _| push(versions, Record::new(version)));
    }

    /// Removes the lease from the current version of `key`, without creating a revision.
    pub(crate) fn clear_lease(&mut self, key: &[u8]) {
        self.keys.upsert(key, |versions, _| {
            let versions: &mut Versions = versions?;
            let mut version = versions.newest.unpack();
            self.usage.subtract(&version);
            if let Some(stored) = &mut version.stored {
                stored.lease = 0;
            }
            self.usage.add(&version);
            versions.newest = Record::new(&version);
            None
        });
    }
}
