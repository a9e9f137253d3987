//! Staging and publishing a snapshot file.

use std::{io::ErrorKind, sync::Arc};

use quorate_core::{GroupId, Snapshot, SnapshotInfo, SnapshotWriter};
use redb::StorageBackend;

use super::{Catalog, Name, Origin, Stage, catalog::resumable};
use crate::{
    ArchiveHeader, Error,
    archive::{Blocks, Prefix, block_at, header_checksum},
    error::{io_damage, is_unreadable},
};

/// The file is synced after this many bytes, because a log commit that coincides with a sync waits for all of
/// that sync's data (`docs/decisions/0033-incremental-compaction.md`).
const SYNC_EVERY: u64 = 1 << 20;

/// The free space that a snapshot leaves for the log on a nearly full disk.
pub(crate) const SPARE: u64 = 8 << 20;

/// Stages a snapshot in the directory of a [`RedbStore`](crate::RedbStore).
#[derive(Debug)]
pub struct RedbSnapshotWriter {
    catalog: Arc<Catalog>,
    name: Name,
    origin: Origin,
    snapshot: Snapshot,
    announced: Option<(u64, u32)>,
    /// The open file; `None` after an error or after publishing.
    file: Option<Box<dyn StorageBackend>>,
    /// The offset of the next block.
    end: u64,
    blocks: Blocks,
    published: bool,
    /// The offset up to which the file is durable.
    synced: u64,
    /// Whether the file's directory entry is durable.
    named: bool,
}

impl RedbSnapshotWriter {
    pub(super) fn take(catalog: &Arc<Catalog>, group: GroupId, snapshot: &Snapshot) -> Result<Self, Error> {
        Self::begin(catalog, group, snapshot, None)
    }

    pub(super) fn receive(
        catalog: &Arc<Catalog>,
        group: GroupId,
        info: &SnapshotInfo,
    ) -> Result<Self, Error> {
        Self::begin(catalog, group, &info.snapshot, Some((info.bytes, info.checksum)))
    }

    fn begin(
        catalog: &Arc<Catalog>,
        group: GroupId,
        snapshot: &Snapshot,
        announced: Option<(u64, u32)>,
    ) -> Result<Self, Error> {
        let open = catalog.open()?;
        catalog.poison.check()?;
        let (origin, stage) = match announced {
            None => (Origin::Taken, Stage::Taking),
            Some(_) => (Origin::Received, Stage::Receiving),
        };
        let header = ArchiveHeader { identity: catalog.identity, group, snapshot: snapshot.clone() };
        let prefix = Prefix { header, announced };
        let name = Name { group, last: snapshot.last, stage };
        if !prefix.fits() {
            return Err(Error::BadSnapshot {
                file: catalog.directory.describe(&name.text()),
                offset: None,
                what: "its membership is too large",
            });
        }
        catalog.begin(group, snapshot.last, origin)?;
        // From here on, dropping the writer ends the staging.
        let mut writer = Self {
            catalog: Arc::clone(catalog),
            name,
            origin,
            snapshot: snapshot.clone(),
            announced,
            file: None,
            end: 0,
            blocks: Blocks::new(0),
            published: false,
            synced: 0,
            named: false,
        };
        let begun = writer.resume_or_create(&prefix);
        // Release the guard first. On an error the writer is dropped, which takes the lock again, and would
        // deadlock with a thread that is waiting to close the store.
        drop(open);
        begun.map(|()| writer)
    }

    fn resume_or_create(&mut self, prefix: &Prefix) -> Result<(), Error> {
        let resumed = match self.resume(prefix) {
            Err(error) if is_unreadable(&error) => false,
            resumed => resumed?,
        };
        if !resumed {
            self.create(prefix)?;
        }
        if self.announced.is_some() { self.check_room(self.remaining()) } else { Ok(()) }
    }

    /// Resumes an interrupted transfer of exactly this snapshot, and deletes any others. Returns whether it
    /// resumed.
    fn resume(&mut self, prefix: &Prefix) -> Result<bool, Error> {
        if self.origin != Origin::Received {
            return Ok(false);
        }
        let directory = &*self.catalog.directory;
        for last in self.catalog.other_transfers(self.name.group, self.name.last) {
            if directory.remove(&Name { last, ..self.name }.text()).is_ok() {
                self.catalog.forget_transfer(self.name.group, last);
            }
        }
        let Some(mut body) = resumable(directory, &self.name.text(), prefix)? else { return Ok(false) };
        let (blocks, checksum) = body.full_blocks()?;
        self.blocks = Blocks::after(body.header_sum, blocks, checksum);
        self.end = block_at(body.header_len, blocks);
        self.synced = self.end;
        self.file = Some(body.into_backend());
        Ok(true)
    }

    fn create(&mut self, prefix: &Prefix) -> Result<(), Error> {
        let bytes = prefix.encode();
        self.blocks = Blocks::new(header_checksum(&bytes));
        let name = self.name.text();
        let file = self
            .catalog
            .directory
            .create(&name)
            .map_err(|source| self.io("creating a snapshot file", source))?;
        self.file = Some(file);
        self.put(&bytes)
    }

    /// Appends to the file.
    fn put(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let Some(file) = &self.file else { return Err(Error::SnapshotAbandoned(self.name.group)) };
        if let Err(source) = file.write(self.end, bytes) {
            self.file = None;
            if matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
                // Free the space for the log and other snapshots.
                self.remove();
            }
            return Err(self.io("writing a snapshot", source));
        }
        self.end = self.end.saturating_add(bytes.len() as u64);
        Ok(())
    }

    /// Returns the bytes still expected. The size of a local snapshot is unknown, so this counts up to the
    /// next check.
    fn remaining(&self) -> u64 {
        self.announced.map_or(SYNC_EVERY, |(bytes, _)| bytes.saturating_sub(self.staged()))
    }

    /// Abandons the snapshot if `more` bytes would fill the disk. A full disk would fail the next commit and
    /// stop every group.
    fn check_room(&mut self, more: u64) -> Result<(), Error> {
        // A small snapshot needs less headroom, so that it can fit on a small disk.
        let spare = self.announced.map_or(self.staged().saturating_add(more), |(bytes, _)| bytes).min(SPARE);
        let wanted = more.saturating_add(spare);
        if self.catalog.directory.free().is_none_or(|free| free >= wanted) {
            return Ok(());
        }
        self.remove();
        Err(self.io("checking free space for a snapshot", ErrorKind::StorageFull.into()))
    }

    /// Syncs the file. A failure leaves the contents of any file unknown, so it poisons the store.
    fn sync_file(&mut self) -> Result<(), Error> {
        let Some(file) = &self.file else { return Err(Error::SnapshotAbandoned(self.name.group)) };
        if let Err(source) = file.sync_data() {
            self.file = None;
            let error = self.io("syncing a snapshot", source);
            self.catalog.poison.set(&error);
            return Err(error);
        }
        self.synced = self.end;
        Ok(())
    }

    fn sync_names(&mut self, doing: &'static str) -> Result<(), Error> {
        self.catalog.directory.sync().map_err(|source| {
            self.file = None;
            let error = self.io(doing, source);
            self.catalog.poison.set(&error);
            error
        })?;
        self.named = true;
        Ok(())
    }

    fn io(&self, doing: &'static str, source: std::io::Error) -> Error {
        io_damage(&self.catalog.directory.describe(&self.name.text()), doing, source)
    }

    fn mismatch(&self, found: u64) -> Error {
        Error::SnapshotMismatch {
            group: self.name.group,
            last: self.snapshot.last,
            expected: self.announced.map_or(0, |(bytes, _)| bytes),
            found,
        }
    }

    fn remove(&mut self) {
        self.file = None;
        let _still_there = self.catalog.directory.remove(&self.name.text());
    }
}

impl SnapshotWriter for RedbSnapshotWriter {
    type Error = Error;

    fn staged(&self) -> u64 {
        self.blocks.bytes()
    }

    fn write(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        let catalog = Arc::clone(&self.catalog);
        let _open = catalog.open()?;
        catalog.poison.check()?;
        catalog.check_group_exists(self.name.group)?;
        if self.file.is_none() {
            return Err(Error::SnapshotAbandoned(self.name.group));
        }
        let found = self.staged().saturating_add(bytes.len() as u64);
        if self.announced.is_some_and(|(announced, _)| found > announced) {
            self.remove();
            return Err(self.mismatch(found));
        }
        while !bytes.is_empty() {
            let Some(block) = self.blocks.fill(&mut bytes) else { continue };
            self.put(&block)?;
            if self.end.saturating_sub(self.synced) >= SYNC_EVERY {
                self.sync_file()?;
                // The log and other snapshots may have grown meanwhile.
                self.check_room(self.remaining())?;
            }
        }
        Ok(())
    }

    /// A transfer resumes after its last full 64 KiB block; any later bytes are staged again.
    fn sync(&mut self) -> Result<(), Error> {
        let catalog = Arc::clone(&self.catalog);
        let _open = catalog.open()?;
        catalog.poison.check()?;
        catalog.check_group_exists(self.name.group)?;
        // A local snapshot is never resumed.
        if self.announced.is_none() {
            return Ok(());
        }
        self.sync_file()?;
        if !self.named {
            self.sync_names("syncing a snapshot")?;
        }
        // This sync resets the interval after which `write` checks, so check here too.
        self.check_room(self.remaining())
    }

    fn publish(mut self) -> Result<SnapshotInfo, Error> {
        let catalog = Arc::clone(&self.catalog);
        let file_lock = catalog.file_lock(self.name.group);
        let _files = file_lock.lock();
        let _open = catalog.open()?;
        catalog.poison.check()?;
        catalog.check_group_exists(self.name.group)?;
        if let Some(block) = self.blocks.take() {
            self.put(&block)?;
        }
        let (bytes, checksum) = (self.blocks.bytes(), self.blocks.checksum());
        if self.announced.is_some_and(|announced| announced != (bytes, checksum)) {
            self.remove();
            return Err(self.mismatch(bytes));
        }
        self.put(&self.blocks.end())?;
        // An interrupted attempt may have left a longer file.
        if let Some(file) = &self.file
            && let Err(source) = file.set_len(self.end)
        {
            self.file = None;
            return Err(self.io("writing a snapshot", source));
        }
        self.sync_file()?;
        // The file is complete and durable, so rename it into place.
        let name = Name { stage: Stage::Published, ..self.name };
        catalog.move_quarantined(self.name.group);
        let directory = &*catalog.directory;
        directory.rename(&self.name.text(), &name.text()).map_err(|source| {
            // Removing the group also deletes the file.
            catalog
                .check_group_exists(self.name.group)
                .err()
                .unwrap_or_else(|| self.io("publishing a snapshot", source))
        })?;
        self.file = None;
        self.published = true;
        self.sync_names("publishing a snapshot")?;
        let info = SnapshotInfo { snapshot: self.snapshot.clone(), bytes, checksum };
        catalog.publish(self.name.group, info.clone(), self.origin).inspect_err(|_| {
            let _still_there = directory.remove(&name.text());
        })?;
        Ok(info)
    }
}

impl Drop for RedbSnapshotWriter {
    fn drop(&mut self) {
        let catalog = Arc::clone(&self.catalog);
        self.file = None;
        // Only a transfer is kept for resuming, and only if its group still exists.
        let open = catalog.open();
        let stays = self.published || self.origin == Origin::Received || open.is_err();
        if !stays {
            let _gone = catalog.directory.remove(&self.name.text());
        }
        let here = catalog.end(self.name.group, self.origin);
        if here && open.is_ok() {
            // A later snapshot may have made this transfer obsolete.
            catalog.prune(self.name.group);
        } else if !self.published && open.is_ok() {
            let _gone = catalog.directory.remove(&self.name.text());
        }
    }
}
