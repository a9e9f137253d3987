//! Reads a new full backup back, and adds it to the inventory. Only then does it count as restorable.

use tokio::time::sleep;

use super::{Uploader, full::ATTEMPTS};
use crate::archive::{
    inventory::{Backup, Inventory, Position},
    names::{BackupId, Name},
    objects::ReadError,
};

/// A full backup that this node has uploaded, and that the inventory lacks.
#[derive(Clone, Copy)]
pub(super) struct Uploaded {
    pub(super) backup: Backup,
    pub(super) is_read_back: bool,
}

impl Uploader {
    /// Adds the backups up to which the log has been uploaded.
    pub(super) async fn enroll_backups(&self) -> Result<(), String> {
        loop {
            let Some(Uploaded { backup, is_read_back }) = self.state().uploaded.front().copied() else {
                return Ok(());
            };
            if !is_read_back {
                self.check_first(backup).await?;
            }

            let (end, needed_at) = {
                let state = self.state();
                (state.end.index, state.backup_needed_at)
            };
            if end < backup.id.index {
                return Ok(());
            }

            // The log after a backup must be known to be whole. Only the leader knows that of the first one.
            let may_be_first = self.may_write() && backup.id.index >= needed_at;
            let location = self.objects.location();
            self.update(&|inventory: &mut Inventory| {
                let is_in_order = inventory.oldest().map_or(may_be_first, |oldest| backup.id.index >= oldest);

                // That gap may be a fork, from which no backup is restored.
                let is_in_gap =
                    inventory.reach(backup.id.index, Position::at(backup.id.index)).index < backup.id.index;
                if is_in_order && !is_in_gap {
                    inventory.add_backup(backup);
                    inventory.location.clone_from(&location);
                }
            })
            .await?;
            self.state().uploaded.pop_front();

            // After a reset, the folder may be created again.
            if !self.inventory.known().location.is_empty() {
                self.state().prepared_in = None;
            }
        }
    }

    /// Reads back the first that waits, which is `backup`. If it is damaged, deletes it, so that another one is due.
    async fn check_first(&self, backup: Backup) -> Result<(), String> {
        let Backup { id, parts, .. } = backup;
        let why = match self.read_back(id, parts).await {
            Ok(()) => {
                self.state().uploaded[0].is_read_back = true;
                return Ok(());
            }
            Err(ReadError::Unavailable(why)) => why,
            Err(ReadError::Unusable(why)) => {
                self.state().uploaded.pop_front();

                // What cannot be deleted now is pruned later.
                if self.objects.delete(self.cluster, &[Name::Manifest(id, parts)]).await.is_ok() {
                    self.delete_parts(id, parts).await;
                }
                why
            }
        };
        Err(format!("a new full backup cannot be read back: {why}"))
    }

    pub(super) async fn read_back(&self, id: BackupId, parts: u64) -> Result<(), ReadError> {
        for name in (0..parts).map(|number| Name::Part(id, number)).chain([Name::Manifest(id, parts)]) {
            let mut failures = 0;
            while let Err(error) = self.objects.get(self.cluster, name).await {
                failures += 1;
                if failures == ATTEMPTS || matches!(error, ReadError::Unusable(_)) {
                    return Err(error);
                }
                sleep(self.interval * failures / 10).await;
            }
        }
        Ok(())
    }
}
