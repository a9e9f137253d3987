//! Snapshot files, each renamed into place once it is complete and durable.
//!
//! Snapshots are files rather than database records because they are large: the database would keep their
//! pages, and staging one would block log commits. The database refers to them only through each log's base,
//! which must be covered by a snapshot at that entry or later.
//!
//! | Name | Contents |
//! | --- | --- |
//! | `GROUP-INDEX-TERM.snapshot` | a published snapshot |
//! | `GROUP-INDEX-TERM.taking` | being taken locally; deleted when the store is opened |
//! | `GROUP-INDEX-TERM.receiving` | being received, or left by an interrupted transfer that can resume |
//! | `GROUP-snapshot.damaged` | the latest damaged snapshot that was replaced; never read |

mod catalog;
mod files;
mod names;
mod writer;

use std::sync::Arc;

use quorate_core::{GroupId, LogId, Snapshot, SnapshotInfo, SnapshotReader, Snapshots};

use crate::{ArchiveReader, Damage, Error};

pub(crate) use catalog::{Catalog, Origin, foreign};
pub use files::SnapshotFiles;
pub(crate) use names::{Name, Stage};
pub use writer::RedbSnapshotWriter;
pub(crate) use writer::SPARE;

/// The snapshots of a [`RedbStore`](crate::RedbStore). This handle is cheap to clone and does not keep the
/// store open.
#[derive(Clone, Debug)]
pub struct RedbSnapshots {
    catalog: Arc<Catalog>,
}

impl RedbSnapshots {
    pub(crate) const fn new(catalog: Arc<Catalog>) -> Self {
        Self { catalog }
    }
}

impl Snapshots for RedbSnapshots {
    type Error = Error;
    type Writer = RedbSnapshotWriter;
    type Reader = RedbSnapshotReader;

    fn list(&self, group: GroupId) -> Result<Vec<SnapshotInfo>, Error> {
        let _open = self.catalog.open()?;
        self.catalog.list(group)
    }

    fn take(&self, group: GroupId, snapshot: &Snapshot) -> Result<RedbSnapshotWriter, Error> {
        RedbSnapshotWriter::take(&self.catalog, group, snapshot)
    }

    fn receive(&self, group: GroupId, info: &SnapshotInfo) -> Result<RedbSnapshotWriter, Error> {
        RedbSnapshotWriter::receive(&self.catalog, group, info)
    }

    fn open(&self, group: GroupId, last: LogId) -> Result<Option<RedbSnapshotReader>, Error> {
        let _open = self.catalog.open()?;
        self.catalog.reader(group, last)
    }

    fn open_uncached(&self, group: GroupId, last: LogId) -> Result<Option<RedbSnapshotReader>, Error> {
        let _open = self.catalog.open()?;
        self.catalog.directory.evict(&Name { group, last, stage: Stage::Published }.text());
        self.catalog.reader(group, last)
    }

    fn quarantine_damaged(
        &self,
        group: GroupId,
        suspect: Option<LogId>,
    ) -> Result<Vec<(LogId, String)>, Error> {
        self.catalog.quarantine_damaged(group, suspect)
    }
}

/// Reads a published snapshot.
#[derive(Debug)]
pub struct RedbSnapshotReader {
    archive: ArchiveReader,
    file: String,
    group: GroupId,
}

impl RedbSnapshotReader {
    /// Reads the whole snapshot and verifies its checksums.
    ///
    /// # Errors
    /// If any part is damaged or unreadable.
    pub fn verify(&mut self) -> Result<SnapshotInfo, Error> {
        let result = self.archive.verify();
        result.map_err(|error| self.in_store(error))
    }

    /// Adds the group, index and next step to an error that reports damage.
    fn in_store(&self, error: Error) -> Error {
        in_store(error, &self.file, self.group, self.archive.header().snapshot.last)
    }
}

impl SnapshotReader for RedbSnapshotReader {
    type Error = Error;

    fn info(&self) -> &SnapshotInfo {
        self.archive.info()
    }

    fn read_at(&mut self, offset: u64, out: &mut [u8]) -> Result<usize, Error> {
        let result = self.archive.read_at(offset, out);
        result.map_err(|error| self.in_store(error))
    }
}

fn in_store(error: Error, file: &str, group: GroupId, last: LogId) -> Error {
    match error {
        Error::BadSnapshot { offset, what, .. } => {
            let at = offset.map_or_else(String::new, |offset| format!(" at byte {offset} of its data"));
            let what = format!("the snapshot is corrupt: {what}{at}");
            let (group, index) = (Some(group), Some(last.index));
            Box::new(Damage { file: file.to_owned(), group, index, what }).into()
        }
        error => error,
    }
}
