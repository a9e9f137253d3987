//! Takes damaged snapshots out of service.
//!
//! Quarantine is at first only a mark in memory, so a node that cannot be repaired keeps its files as they
//! were. Once a replacement exists, the damaged file is renamed. Each group has a single name for this, which
//! bounds disk use.

use quorate_core::{GroupId, Index, LogId};

use super::{Catalog, Name, Stage};
use crate::{Error, error::is_unreadable};

/// The name of the group's most recently replaced damaged snapshot.
pub(super) fn file_name(group: GroupId) -> String {
    format!("{:x}-snapshot.damaged", group.0)
}

/// Describes the damage that `error` reports. Errors that may be transient, such as running out of file
/// descriptors, are returned unchanged.
pub(super) fn damage_of(error: Error) -> Result<String, Error> {
    use rustix::io::Errno;
    let is_permanent = |source| matches!(Errno::from_io_error(source), Some(Errno::ACCESS | Errno::BADMSG));
    match &error {
        Error::Damaged(damage) => Ok(damage.what.clone()),
        // The version is read before the checksum, so a flipped bit looks like an unknown version.
        Error::UnknownVersion { .. } => Ok(error.to_string()),
        Error::SnapshotIo { source, .. } if is_unreadable(&error) || is_permanent(source) => {
            Ok(error.to_string())
        }
        _ => Err(error),
    }
}

impl Catalog {
    /// Implements [`Snapshots::quarantine_damaged`](quorate_core::Snapshots::quarantine_damaged).
    pub(crate) fn quarantine_damaged(
        &self,
        id: GroupId,
        suspect: Option<LogId>,
    ) -> Result<Vec<(LogId, String)>, Error> {
        let file_lock = self.file_lock(id);
        let _files = file_lock.lock();
        let failed = match suspect {
            Some(last) => self.verify(id, last)?.map(|what| (last, what)),
            None => None,
        };
        let _open = self.open()?;
        let mut groups = self.lock();
        let group = groups.get_mut(&id).ok_or(Error::UnknownGroup(id))?;
        if let Some((last, what)) = failed
            && let Some(found) = group.published.get_mut(&(last.index, last.term))
            && found.info.is_ok()
        {
            found.info = Err(what);
            group.compactable = group.compactable.max(last.index);
        }
        let mut damaged = Vec::new();
        group.published.retain(|(index, term), found| {
            let Err(what) = &found.info else { return true };
            let last = LogId::new(*term, *index);
            let file = self.directory.describe(&Name { group: id, last, stage: Stage::Published }.text());
            damaged.push((last, format!("{file}: {what}")));
            false
        });
        group.quarantined.extend(damaged.iter().map(|(last, _)| *last));
        // The newest snapshot counts as a replacement only if it is later and known to belong to this log.
        let replaced = group.published.iter().any(|((index, _), found)| {
            let in_log = found.origin == super::Origin::Taken || *index <= group.base.index;
            in_log && group.quarantined.iter().all(|last| last.index < *index)
        });
        drop(groups);
        if replaced {
            self.move_quarantined(id);
        }
        Ok(damaged)
    }

    /// Reads a whole snapshot and describes its damage, if any.
    fn verify(&self, id: GroupId, last: LogId) -> Result<Option<String>, Error> {
        // The guard is released before the long read, which must not delay closing the store.
        let reader = self.open().and_then(|_open| self.reader(id, last));
        let verified = reader.and_then(|reader| reader.map(|mut reader| reader.verify()).transpose());
        verified.err().map(damage_of).transpose()
    }

    /// Renames the group's quarantined files, keeping only the newest. A replacement must exist, and the caller
    /// must hold the [file lock](Self::file_lock).
    pub(crate) fn move_quarantined(&self, id: GroupId) {
        let quarantined = self.lock().get_mut(&id).map(|group| std::mem::take(&mut group.quarantined));
        for last in quarantined.into_iter().flatten() {
            let name = Name { group: id, last, stage: Stage::Published };
            // The file may be missing. One that cannot be renamed is found again at the next start.
            let _best_effort = self.directory.rename(&name.text(), &file_name(id));
        }
    }

    /// Whether a snapshot that covered `index` was quarantined while the store was open. A compaction may
    /// have been queued before that, and refusing it would stop the group and lose the state in memory.
    pub(crate) fn was_compactable(&self, id: GroupId, index: Index) -> bool {
        self.lock().get(&id).is_some_and(|group| index <= group.compactable)
    }
}
