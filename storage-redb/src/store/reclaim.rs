//! Releasing unused space to the file system.

use quorate_core::Reclaimed;
use redb::CompactionError;

use crate::{Error, RedbStore, error::from_redb};

impl RedbStore {
    /// Shrinks the file as far as possible. Pages freed by compaction are reused anyway, so this is needed
    /// only if a log was once much longer than it is now.
    ///
    /// This moves pages from the end of the file into its gaps, and blocks commits and loads until it is
    /// done. An interruption loses no committed data.
    ///
    /// # Errors
    /// As [`Store::commit`](quorate_core::Store::commit).
    #[doc(alias = "defragment")]
    pub fn reclaim(&mut self) -> Result<Reclaimed, Error> {
        self.poison.check()?;
        self.poison_on_error(|store| {
            let io = |source| Error::Io { doing: "reading the length of the store's file", source };
            let before = store.medium.len().map_err(io)?;
            {
                let mut db = store.db.shared().write();
                db.as_mut().ok_or(Error::Closed)?.compact().map_err(|error| match error {
                    CompactionError::Storage(error) => from_redb(&store.file, "reclaiming space", error),
                    error => Error::Database {
                        doing: "reclaiming space",
                        source: Box::new(redb::Error::from(error)),
                    },
                })?;
            }
            Ok(Reclaimed { before, after: store.medium.len().map_err(io)? })
        })
    }
}
