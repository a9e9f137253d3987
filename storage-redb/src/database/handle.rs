//! Shared ownership of the database between the store and its readers.

use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use redb::Database;

use crate::Error;

/// A shared handle to the database, which is empty once the store is closed.
#[derive(Clone, Debug)]
pub(crate) struct SharedDb(Arc<RwLock<Option<Database>>>);

/// The store's own handle. Dropping it closes the database, after waiting for reads in progress, because
/// another process may own the directory afterwards.
#[derive(Debug)]
pub(crate) struct OwnedDb(SharedDb);

/// A guard that keeps the database open.
pub(crate) struct DbGuard<'a>(RwLockReadGuard<'a, Option<Database>>);

impl SharedDb {
    /// Takes shared access, for committing or reading.
    pub(crate) fn read(&self) -> DbGuard<'_> {
        DbGuard(self.0.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Takes exclusive access.
    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Option<Database>> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl OwnedDb {
    pub(crate) fn new(db: Database) -> Self {
        Self(SharedDb(Arc::new(RwLock::new(Some(db)))))
    }

    pub(crate) const fn shared(&self) -> &SharedDb {
        &self.0
    }

    /// Takes the database away from all handles.
    pub(crate) fn take(&self) -> Option<Database> {
        self.0.write().take()
    }
}

impl Drop for OwnedDb {
    fn drop(&mut self) {
        drop(self.take());
    }
}

impl DbGuard<'_> {
    pub(crate) fn db(&self) -> Result<&Database, Error> {
        self.0.as_ref().ok_or(Error::Closed)
    }
}
