//! The backups that a node names itself: before a switch, of a state that it gives up, and for `quorate cluster`.

use std::{
    fs,
    path::{Path, PathBuf},
    time::SystemTime,
};

use quorate_transport_quic::ClusterId;
use tracing::{info, warn};

use super::{directory::time_in_name, room::LeavingRoom};
use crate::{
    env::backup_file::{self, Source},
    error::{Error, Result},
    node::shared::NodeShared,
};

const BEFORE_SWITCH: &str = "before-version-";
const DIVERGED: &str = "diverged-at-";
const REQUESTED: &str = "requested-";
const EXTENSION: &str = ".backup";

/// A backup's name. It replaces the earlier ones with the same prefix.
#[derive(Clone)]
struct Name {
    prefix: String,
    number: u64,
}

impl NodeShared {
    /// Saves the confirmed state, from which a new cluster can run the previous release.
    pub(in crate::node) async fn back_up_before_switch(&self, version: u32) -> Result<()> {
        let name = Name { prefix: BEFORE_SWITCH.to_owned(), number: version.into() };

        let saved = self.save_in(self.dir.clone(), name.clone(), Source::Confirmed).await;
        let Err(Error::Backup(why)) = &saved else { return saved };
        let Some(dir) = &self.backup_dir else { return saved };
        warn!(node = %self.raft.id(), why, "using the backup directory for the backup before the switch");

        // Other clusters may share that directory.
        let prefix = format!("{}-{BEFORE_SWITCH}", ClusterId(self.cluster));
        self.save_in(Some(dir.clone()), Name { prefix, ..name }, Source::Confirmed).await
    }

    /// Saves a state that is about to be replaced, for the operator to examine.
    pub(in crate::node) async fn set_state_aside(&self, index: u64) {
        // Saving a state on disk would need a checkpoint of it, and take as long as the repair.
        if self.kind.is_on_disk() {
            return;
        }

        let name = Name { prefix: DIVERGED.to_owned(), number: index };
        if let Err(error) = self.save_in(self.dir.clone(), name, Source::Own).await {
            warn!(node = %self.raft.id(), %error, "cannot save this node's state before it is replaced");
        }
    }

    /// Writes a backup that nothing ever deletes: to the directory of the scheduled ones, or else to the node's own.
    pub(in crate::node) async fn back_up_on_request(&self, source: Source) -> Result<PathBuf> {
        let dir = self.backup_dir.clone().or_else(|| self.dir.clone());
        let dir = dir.ok_or_else(|| Error::Backup("this node has no directory".into()))?;
        let Ok(running) = self.requested_backup.clone().try_lock_owned() else {
            return Err(Error::Backup("this node is still writing another backup".into()));
        };

        let prefix = format!("{REQUESTED}{}-{}-", ClusterId(self.cluster), self.raft.id());
        let kind = if source == Source::Own { "unconfirmed-" } else { "" };
        let time = time_in_name(SystemTime::now());
        let (header, state) = backup_file::freeze(&self.raft, self.cluster, source).await?;

        // The job holds the lock, because it goes on if its caller is cancelled.
        backup_file::blocking(move || {
            let _running = running;
            remove_all(&dir, &prefix, is_partial);

            // Requests in the same second get a number.
            let mut file = dir.join(format!("{prefix}{kind}{time}{EXTENSION}"));
            let mut number = 1;
            while file.exists() {
                number += 1;
                file = dir.join(format!("{prefix}{kind}{time}-{number}{EXTENSION}"));
            }

            let file = std::path::absolute(&file).unwrap_or(file);
            let state = LeavingRoom::in_dir(&dir, state);
            let written = backup_file::write_verified(&file, &header, &state)?;
            written.publish_new(&file)?;
            Ok(file)
        })
        .await
    }

    /// Removes what an earlier run has left unfinished.
    pub(in crate::node) async fn remove_partial_backups(&self) {
        let Some(dir) = self.dir.clone() else { return };
        let _remain = backup_file::blocking(move || {
            for prefix in [BEFORE_SWITCH, DIVERGED, REQUESTED] {
                remove_all(&dir, prefix, is_partial);
            }
            Ok(())
        })
        .await;
    }

    /// Writes a backup, and then removes those that it replaces. A simulated node has no `dir`.
    async fn save_in(&self, dir: Option<PathBuf>, name: Name, source: Source) -> Result<()> {
        let Some(dir) = dir else { return Ok(()) };
        let Name { prefix, number } = name;
        let file = dir.join(format!("{prefix}{number}{EXTENSION}"));
        let (header, state) = backup_file::freeze(&self.raft, self.cluster, source).await?;

        let written = backup_file::blocking(move || {
            remove_all(&dir, &prefix, is_partial);
            let written = backup_file::write_verified(&file, &header, &LeavingRoom::in_dir(&dir, state))?;

            // An earlier attempt may have left an older state under this name.
            remove_all(&dir, &prefix, |path| path == file);
            written.publish_new(&file)?;
            remove_all(&dir, &prefix, |path| path != file);
            Ok(file)
        });

        let file = written.await?;
        info!(node = %self.raft.id(), file = %file.display(), "wrote a backup");
        Ok(())
    }
}

fn is_partial(path: &Path) -> bool {
    path.extension().is_some_and(|last| last == "partial")
}

/// Removes the chosen files of `dir` whose names this module has made. One that remains only takes space.
fn remove_all(dir: &Path, prefix: &str, is_chosen: impl Fn(&Path) -> bool) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_own = name.starts_with(prefix) && name.contains(EXTENSION);
        if is_own && is_chosen(&entry.path()) {
            let _remains = fs::remove_file(entry.path());
        }
    }
}
