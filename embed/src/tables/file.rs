//! The redb database that holds the tables.
//!
//! One redb table has all rows. Another has a single value: [`FORMAT`], the state's hash as 8 little-endian bytes, and
//! the data of the checkpoint.

use std::{io::ErrorKind, sync::Arc};

use quorate_core::StateError;
use redb::{Database, ReadOnlyTable, ReadableDatabase as _, TableDefinition, TableError, WriteTransaction};

use super::{
    checked::{CheckedFile, as_writer},
    view::Layer,
};
use crate::{
    env::StateDir,
    state::{Damaged, disk::Rejected},
};

pub(super) const FILE: &str = "tables";

const FORMAT: u8 = 1;

const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");
const CHECKPOINT: TableDefinition<'_, (), &[u8]> = TableDefinition::new("checkpoint");

/// The rows as of one commit.
pub(super) type StoredRows = ReadOnlyTable<&'static [u8], &'static [u8]>;

pub(super) struct TableFile(Database);

impl TableFile {
    pub(super) fn open(dir: &dyn StateDir, cache_bytes: usize) -> Result<Self, StateError> {
        let backend = CheckedFile::new(dir.open(FILE)?);
        Database::builder()
            .set_cache_size(cache_bytes)
            .create_with_backend(backend)
            .map(Self)
            .map_err(failure)
    }

    /// Returns `None` before the first commit.
    pub(super) fn rows(&self) -> Result<Option<Arc<StoredRows>>, StateError> {
        Ok(self.table(ROWS)?.map(Arc::new))
    }

    /// Returns the hash and the data of the last checkpoint.
    pub(super) fn checkpoint(&self) -> Result<Option<(u64, Vec<u8>)>, StateError> {
        let Some(table) = self.table(CHECKPOINT)? else { return Ok(None) };
        let Some(value) = table.get(()).map_err(failure)? else { return Ok(None) };
        let known = value.value().strip_prefix(&[FORMAT]).and_then(<[u8]>::split_first_chunk);
        let (hash, data) =
            known.ok_or("the tables have an unknown format; run a newer release of quorate")?;
        Ok(Some((u64::from_le_bytes(*hash), data.to_vec())))
    }

    /// Durably commits `layers` as a checkpoint with this hash and data.
    pub(super) fn commit(&self, layers: &[Arc<Layer>], hash: u64, data: &[u8]) -> Result<(), StateError> {
        self.write(|transaction| {
            // Otherwise the start after a crash would read the whole file.
            transaction.set_quick_repair(true);
            write_rows(transaction, layers)?;
            let value = [&[FORMAT][..], &hash.to_le_bytes(), data].concat();
            transaction.open_table(CHECKPOINT)?.insert((), &*value)?;
            Ok(())
        })
    }

    /// Commits a part of a snapshot.
    pub(super) fn load(&self, layer: Layer) -> Result<(), StateError> {
        self.write(|transaction| write_rows(transaction, &[Arc::new(layer)]))
    }

    fn write(
        &self,
        change: impl FnOnce(&mut WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<(), StateError> {
        as_writer(|| {
            let mut transaction = self.0.begin_write().map_err(failure)?;
            change(&mut transaction).map_err(failure)?;
            transaction.commit().map_err(failure)
        })
    }

    fn table<K: redb::Key>(
        &self,
        table: TableDefinition<'_, K, &'static [u8]>,
    ) -> Result<Option<ReadOnlyTable<K, &'static [u8]>>, StateError> {
        match self.0.begin_read().map_err(failure)?.open_table(table) {
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            opened => opened.map(Some).map_err(failure),
        }
    }
}

fn write_rows(transaction: &WriteTransaction, layers: &[Arc<Layer>]) -> Result<(), redb::Error> {
    let mut rows = transaction.open_table(ROWS)?;
    for (key, row) in layers.iter().flat_map(|layer| layer.iter()) {
        match row {
            Some(row) => rows.insert(&**key, &**row)?,
            None => rows.remove(&**key)?,
        };
    }
    Ok(())
}

/// Tells damage from other errors.
pub(super) fn failure(error: impl Into<redb::Error>) -> StateError {
    match error.into() {
        redb::Error::Corrupted(what) => Damaged(what).into(),
        redb::Error::Io(error) if error.kind() == ErrorKind::InvalidData => Damaged(error.to_string()).into(),
        redb::Error::DatabaseClosed => Rejected::Closed.into(),
        error => error.into(),
    }
}
