//! [`SnapshotFiles`]: the snapshot files, for a store that keeps its log elsewhere.

use std::{collections::BTreeSet, path::Path, sync::Arc};

use quorate_core::{GroupId, LogId, Rebase, Snapshot};

use super::{Catalog, RedbSnapshots};
use crate::{
    Error, Identity, Options,
    file::header::Owner,
    poison::Poison,
    store::{CloseGuard, open},
};

/// The [`Snapshots`](quorate_core::Snapshots) of a [`RedbStore`](crate::RedbStore), for your own
/// [`Store`](quorate_core::Store): checksummed files, resumable transfers, retention and quarantine. The store tells it
/// about its groups and their logs. `storage-conformance/examples/fjall` in the repository shows how.
///
/// Dropping it unlocks the directory, and makes its handles fail.
#[derive(Debug)]
pub struct SnapshotFiles {
    catalog: Arc<Catalog>,
    _lock: CloseGuard,
}

impl SnapshotFiles {
    /// Opens or creates the directory `dir`. `bases` has the base of each group's log. The files of the `removed` groups
    /// are deleted.
    ///
    /// # Errors
    /// If the directory is in use or cannot be read.
    pub fn open(
        dir: impl AsRef<Path>,
        identity: Identity,
        bases: impl IntoIterator<Item = (GroupId, LogId)>,
        removed: &BTreeSet<GroupId>,
    ) -> Result<Self, Error> {
        let (directory, owner) = (open::create_directory(dir.as_ref())?, Owner::new(identity));
        let io = |source| Error::Io { doing: "opening the snapshots' directory", source };
        let lock = directory.lock().map_err(io)?.ok_or(Error::InUse)?;
        directory.sync().map_err(io)?;
        open::make_room(&*directory, owner)?;
        let keep = Options::default().keep_snapshots;
        let catalog = Catalog::load(directory, Poison::default(), owner, keep, bases.into_iter(), removed)?;
        Ok(Self { _lock: CloseGuard::new(&catalog, lock), catalog })
    }

    /// Returns the handle for [`Store::snapshots`](quorate_core::Store::snapshots).
    #[must_use]
    pub fn snapshots(&self) -> RedbSnapshots {
        RedbSnapshots::new(self.catalog.clone())
    }

    /// Runs a write of the store. After it or a snapshot's sync has failed, neither can write again.
    ///
    /// # Errors
    /// The error of `write`, or [`Error::Stopped`] after an earlier one.
    pub fn guard<T>(&self, write: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        self.catalog.poison.check()?;
        write().inspect_err(|error| self.catalog.poison.set(error))
    }

    /// Notes that `group` was durably created.
    pub fn created(&self, group: GroupId) {
        self.catalog.add_group(group);
    }

    /// Notes that `group` was durably removed, and deletes its files.
    pub fn removed(&self, group: GroupId) {
        self.catalog.remove_group(group);
    }

    /// Notes that the log of `group` durably starts after `base`, and deletes obsolete snapshots.
    pub fn rebased(&self, group: GroupId, base: LogId) {
        self.catalog.rebase(group, base);
    }

    /// Returns whether a snapshot replaces the entries that `rebase` discards. `is_in_log` tells whether an entry is
    /// in the log or is its base.
    pub fn covers(&self, group: GroupId, rebase: &Rebase, is_in_log: impl Fn(LogId) -> bool) -> bool {
        match rebase {
            Rebase::Install(snapshot) => self.catalog.holds(group, snapshot.last),
            Rebase::Compact(base) => {
                let newest = self.catalog.newest(group, true, is_in_log).unwrap_or_default();
                newest.is_some_and(|newest| newest.last.index >= base.last.index)
                    || self.catalog.was_compactable(group, base.last.index)
            }
        }
    }

    /// Returns the snapshot for [`Recovered::snapshot`](quorate_core::Recovered::snapshot), if there is one. With
    /// `for_repair`, damaged ones are skipped.
    ///
    /// # Errors
    /// If it is damaged.
    pub fn newest(
        &self,
        group: GroupId,
        for_repair: bool,
        is_in_log: impl Fn(LogId) -> bool,
    ) -> Result<Option<Snapshot>, Error> {
        self.catalog.newest(group, for_repair, is_in_log)
    }
}
