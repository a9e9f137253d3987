//! The backups that a node names itself: before a switch, of a state that it gives up, and for `quorate cluster`.

use std::{
    fs,
    path::{Path, PathBuf},
    time::SystemTime,
};

use quorate_core::Frozen;
use quorate_runtime_tokio::FreezeError;
use quorate_storage_redb::{ArchiveHeader, Identity};
use quorate_transport_quic::ClusterId;
use tokio::time::{Instant, timeout_at};
use tracing::info;

use super::directory::time_in_name;
use crate::{
    cluster::Operations,
    env::backup_file::{self, Source},
    error::{Error, Result},
};

pub(crate) const BEFORE_SWITCH: &str = "before-version-";
pub(crate) const DIVERGED: &str = "diverged-at-";
const REQUESTED: &str = "requested-";
const EXTENSION: &str = ".backup";

/// A backup waits this many ticks for a moment at which no failed step awaits its verdict.
const VERDICT_TICKS: u32 = 10;

/// The files `PREFIXNUMBER.backup` in a directory, of which the newest are kept.
#[derive(Clone, Debug)]
pub(crate) struct Series {
    pub(crate) dir: PathBuf,
    pub(crate) prefix: String,
    /// At least 1.
    pub(crate) keep: usize,
}

impl Operations {
    /// Writes a backup that nothing ever deletes: to the directory of the scheduled ones, or else to the node's own.
    pub(in crate::cluster) async fn back_up_on_request(&self, source: Source) -> Result<PathBuf> {
        let dir = self.backup_dir().or_else(|| self.dir.clone());
        let dir = dir.ok_or_else(|| Error::Backup("this node has no directory".into()))?;
        let Ok(running) = self.requested_backup.clone().try_lock_owned() else {
            return Err(Error::Backup("this node is still writing another backup".into()));
        };

        self.claim_backup_dir().await?;

        let prefix = format!("{REQUESTED}{}-{}-", ClusterId(self.members.cluster), self.raft.id());
        let kind = if source == Source::Own { "unconfirmed-" } else { "" };
        let time = time_in_name(SystemTime::now());
        let (header, state) = self.freeze(source).await?;

        let space = self.space.clone();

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
            let written = backup_file::write_verified(&file, &header, &*space.leave_room(&dir, state))?;
            written.publish_new(&file)?;
            Ok(file)
        })
        .await
    }

    /// Removes what an earlier run has left unfinished.
    pub(in crate::cluster) async fn remove_partial_backups(&self) {
        let Some(dir) = self.dir.clone() else { return };
        let _remain = backup_file::blocking(move || {
            for prefix in [BEFORE_SWITCH, DIVERGED, REQUESTED] {
                remove_all(&dir, prefix, is_partial);
            }
            Ok(())
        })
        .await;
    }

    /// Returns a state with every write that any node has acknowledged. Every kind of backup begins here.
    pub(crate) async fn freeze(&self, source: Source) -> Result<(ArchiveHeader, Box<dyn Frozen>)> {
        let deadline = Instant::now() + self.tick * VERDICT_TICKS;
        let Some(application) = self.application() else { return self.try_freeze(source, || true).await };
        loop {
            let before = application.spoiled_copies();
            let is_usable = || application.spoiled_copies() == before;

            let result = self.try_freeze(source, is_usable).await;
            let may_work_later = result.is_err() && !is_usable() && Instant::now() < deadline;
            if !may_work_later || timeout_at(deadline, application.until_copyable()).await.is_err() {
                return result;
            }
        }
    }

    async fn try_freeze(
        &self,
        source: Source,
        is_usable: impl Fn() -> bool,
    ) -> Result<(ArchiveHeader, Box<dyn Frozen>)> {
        let (snapshot, state) = self.raft.freeze().await.map_err(|error| match error {
            FreezeError::Read(error) => error.into(),
            FreezeError::Unsupported => Error::Refused(error.to_string()),
        })?;

        let refused = |why: &str| Error::Unavailable(format!("no backup was written: {why}"));
        if !is_usable() {
            return Err(refused("a failed step awaits its verdict"));
        }
        if source == Source::Confirmed {
            self.raft.approve_backup(snapshot.last.index).await.map_err(|why| refused(&why))?;
        }

        let identity = Identity { cluster: self.members.cluster.into(), node: self.raft.id() };
        Ok((ArchiveHeader { identity, group: self.raft.group(), snapshot }, state))
    }

    /// Writes a state to the file of `series` with this `number`, and then removes the oldest. Returns that file.
    pub(crate) async fn save_in(
        &self,
        series: Series,
        number: u64,
        (header, state): (ArchiveHeader, Box<dyn Frozen>),
    ) -> Result<PathBuf> {
        let Series { dir, prefix, keep } = series;
        let file = dir.join(format!("{prefix}{number}{EXTENSION}"));

        let space = self.space.clone();
        let written = backup_file::blocking(move || {
            remove_all(&dir, &prefix, is_partial);
            space.check_backup(&dir)?;
            let written = backup_file::write_verified(&file, &header, &*space.leave_room(&dir, state))?;

            // An earlier attempt may have left an older state under this name.
            written.publish(&file)?;

            let mut earlier: Vec<(u64, PathBuf)> =
                numbered(&dir, &prefix).filter(|(_, path)| *path != file).collect();
            earlier.sort_unstable();
            for (_, path) in earlier.iter().rev().skip(keep - 1) {
                let _remains = fs::remove_file(path);
            }
            Ok(file)
        });

        let file = written.await?;
        info!(node = %self.raft.id(), file = %file.display(), "wrote a backup");
        Ok(file)
    }

    /// Waits briefly until the archive, if there is one, has the committed entries. The state must be confirmed.
    pub(crate) async fn flush_archive(&self) {
        let commit = self.raft.progress().borrow().commit.0;
        if let Some(uploader) = &self.uploader {
            uploader.begin();
            uploader.flush_through(commit).await;
        }
    }

    /// Has the archive, if there is one, take the backup in `file` as a full backup.
    pub(crate) fn add_to_archive(&self, file: PathBuf) {
        if let Some(uploader) = &self.uploader {
            uploader.add_file(file);
        }
    }
}

/// Returns the files of a [`Series`], with their numbers.
fn numbered(dir: &Path, prefix: &str) -> impl Iterator<Item = (u64, PathBuf)> {
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(move |entry| {
        let number =
            entry.file_name().to_str()?.strip_prefix(prefix)?.strip_suffix(EXTENSION)?.parse().ok()?;
        Some((number, entry.path()))
    })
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
