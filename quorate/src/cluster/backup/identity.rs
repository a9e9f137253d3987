//! Tells a node's backup directory from a mount point without its volume, and from any other (decision 63).

use super::directory::Files;
use crate::{
    archive::Inventory,
    cluster::Operations,
    env::backup_file::blocking,
    error::{Error, Result},
    problem::{Problem, ProblemKind},
};

impl Operations {
    pub(crate) async fn reset_backups(&self) -> Result<()> {
        self.inventory.update(&Inventory::reset).await
    }

    /// Backups must not end unnoticed because a node has lost its settings.
    pub(in crate::cluster) fn lost_setting_problem(&self) -> Option<Problem> {
        let inventory = self.inventory.known();
        let what = if self.uploader.is_none() && !inventory.location.is_empty() {
            format!(
                "this node has no archive in its settings, but the cluster has one in {}",
                inventory.location
            )
        } else if self.schedule.is_none() && inventory.directories.contains(&self.raft.id().0) {
            "this node has no backup directory in its settings, but has had one".to_owned()
        } else {
            return None;
        };

        let advice = "Restart it with that setting. To do without, run `quorate cluster reset-backups`";
        Some(Problem::new(ProblemKind::Backup, what, advice))
    }

    /// Returns the files of the scheduled backups, if there is a schedule.
    pub(super) fn scheduled_files(&self) -> Option<Files> {
        let schedule = self.schedule.as_ref()?;
        Some(Files::new(schedule.dir.clone(), self.cluster(), self.raft.id(), schedule.keep))
    }

    /// Fails unless the backup directory, if there is one, is this node's. The first one that it uses is created.
    pub(crate) async fn claim_backup_dir(&self) -> Result<()> {
        let Some(files) = self.scheduled_files() else { return Ok(()) };
        let node = self.raft.id().0;

        let checked = files.clone();
        let (is_marked, is_own) = blocking(move || Ok((checked.is_marked()?, checked.is_own()?))).await?;
        if !is_own && self.inventory.read().await?.directories.contains(&node) {
            return Err(Error::Backup(format!(
                "{} is not the directory in which this node has its backups, or has been emptied. Mount its volume, or \
                 correct the setting. To use it anyway, run `quorate cluster reset-backups`",
                files.dir().display()
            )));
        }

        if !is_marked {
            blocking(move || files.mark()).await?;
        }
        if self.inventory.known().directories.contains(&node) {
            return Ok(());
        }

        // Removed members are dropped. A higher id than any is of a member that has joined since this read.
        let members =
            self.members.read(|it| Vec::from_iter(it.member_list().members.iter().map(|it| it.id))).await?;
        let last_member = members.last().copied().unwrap_or_default();
        let add = |inventory: &mut Inventory| {
            inventory.directories.retain(|id| *id != node && (members.contains(id) || *id > last_member));
            inventory.directories.push(node);
        };
        self.inventory.update(&add).await
    }
}
