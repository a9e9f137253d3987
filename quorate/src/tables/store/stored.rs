//! [`Stored`]: the file as of one commit.

use std::{sync::Arc, time::Duration};

use quorate_core::StateError;
use redb::{
    Database, Key, ReadOnlyTable, ReadTransaction, ReadableDatabase as _, ReadableTable as _,
    TableDefinition, TableError,
};

use super::{
    BASE, ByteTable, RECENT, Result,
    checked::{CheckedFile, as_reader},
    guard,
    layout::Layout,
    run::{KeyHash, Run},
};
use crate::{
    env::space::Usage,
    tables::{
        catalog::Summary,
        layer::Raw,
        merge::{Direction, Source},
    },
};

/// It keeps the pages of its commit from being reused.
pub(in crate::tables) struct Stored {
    pub(in crate::tables) summary: Summary,
    /// The number of the last checkpoint since the file was opened, and how long that took to write.
    pub(in crate::tables) checkpoint: u64,
    pub(in crate::tables) took: Duration,
    /// The number of commits since then.
    pub(super) commits: u64,
    pub(super) layout: Layout,

    /// Oldest first.
    pub(super) runs: Vec<Run>,
    pub(super) base: Option<ByteTable>,
    recent: Option<ReadOnlyTable<u64, &'static [u8]>>,
    file: Arc<CheckedFile>,
}

impl Stored {
    /// Opens the last commit, which has this layout and this summary. It follows the commit `earlier`, if given.
    pub(super) fn open(
        database: &Database,
        file: Arc<CheckedFile>,
        layout: Layout,
        summary: Summary,
        earlier: Option<&Self>,
    ) -> Result<Self> {
        let transaction = database.begin_read()?;
        let earlier_runs = earlier.map_or(&[][..], |earlier| &earlier.runs);
        let runs = layout.runs.iter().map(|info| Run::open(&transaction, *info, earlier_runs));

        Ok(Self {
            summary,
            checkpoint: earlier.map_or(0, |earlier| earlier.checkpoint),
            took: earlier.map_or(Duration::ZERO, |earlier| earlier.took),
            commits: earlier.map_or(0, |earlier| earlier.commits + 1),
            runs: runs.collect::<Result<_>>()?,
            base: table_if_exists(&transaction, BASE)?,
            recent: table_if_exists(&transaction, RECENT)?,
            layout,
            file,
        })
    }

    pub(in crate::tables) fn row(&self, key: &[u8]) -> Result<Option<Raw>, StateError> {
        self.guard(|| {
            let hash = KeyHash::of(key);
            for run in self.runs.iter().rev() {
                if run.may_contain(hash)
                    && let Some((found, row)) = run.cursor(key, Direction::Forward)?.entry()
                    && found == key
                {
                    return Ok(row.map(Raw::from));
                }

                // A run's ranges hide the older rows, but not its own.
                if run.cleared().covering(key).is_some() {
                    return Ok(None);
                }
            }

            let Some(base) = &self.base else { return Ok(None) };
            Ok(base.get(key)?.map(|row| row.value().into()))
        })
    }

    /// Returns all that holds rows, newest first.
    pub(in crate::tables) fn sources(&self) -> impl Iterator<Item = Source<'_>> {
        self.runs.iter().rev().map(Source::Run).chain(self.base.iter().map(Source::Base))
    }

    /// Returns the steps that have led to this state, in order.
    pub(in crate::tables) fn recent(&self) -> Result<Vec<Vec<u8>>, StateError> {
        let Some(table) = &self.recent else { return Ok(Vec::new()) };

        let leads_to_this_state = self.layout.recent_bytes > 0;
        if !leads_to_this_state {
            return Ok(Vec::new());
        }

        self.guard(|| table.iter()?.map(|step| Ok(step?.1.value().to_vec())).collect())
    }

    /// Returns the usage if the rows, with their changes in memory, have `bytes`.
    pub(in crate::tables) fn usage(&self, bytes: u64) -> Usage {
        Usage {
            bytes,
            // A new row may be in a run and in the base at once.
            needed: 2 * bytes.saturating_sub(self.layout.base_bytes),
            // Scattered removals leave pages that are not entirely free.
            reusable: self.layout.peak_bytes.saturating_sub(self.layout.bytes()) / 2,
        }
    }

    /// Runs code that reads the file.
    #[inline]
    pub(in crate::tables) fn guard<T>(&self, read: impl FnOnce() -> Result<T>) -> Result<T, StateError> {
        // A damaged page unwinds past redb, so it is returned apart from redb's own errors.
        let read = || match as_reader(read) {
            Ok(result) => result.map(Ok),
            Err(page) => Ok(Err(page)),
        };
        Ok(guard(&self.file, read)??)
    }
}

pub(super) fn table_if_exists<K: Key>(
    transaction: &ReadTransaction,
    table: TableDefinition<'_, K, &'static [u8]>,
) -> Result<Option<ReadOnlyTable<K, &'static [u8]>>> {
    match transaction.open_table(table) {
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        opened => Ok(Some(opened?)),
    }
}
