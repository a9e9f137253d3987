//! Fills a store with versions that already have revisions.

use bytes::Bytes;

use super::{Store, Version, cost};

impl Store {
    /// Adds a version that is newer than all others of `key`. Call [`Store::set_revisions`] after the last.
    pub(in crate::machine) fn insert(&mut self, key: &[u8], version: Version) {
        self.bytes = self.bytes.saturating_add(cost(key, &version));
        self.sum = self.sum.wrapping_add(version.fingerprint(key));
        self.keys.update(
            key,
            version,
            |_, versions, version| versions.push(version),
            |version| (Bytes::copy_from_slice(key), vec![version].into()),
        );
    }

    /// Removes the lease from the current version of `key`, without creating a revision.
    pub(in crate::machine) fn clear_lease(&mut self, key: &[u8]) {
        let Some((key, versions)) = self.keys.get(key) else { return };
        let (key, mut versions) = (key.clone(), Vec::from_iter(versions.iter().cloned()));
        for version in &versions {
            self.bytes = self.bytes.saturating_sub(cost(&key, version));
            self.sum = self.sum.wrapping_sub(version.fingerprint(&key));
        }
        if let Some(stored) = versions.last_mut().and_then(|version| version.stored.as_mut()) {
            stored.lease = 0;
        }
        self.append(key, versions);
    }
}
