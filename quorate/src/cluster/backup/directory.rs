//! Names, lists and deletes the files of scheduled backups.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use quorate_core::{Frozen, NodeId};
use quorate_storage_redb::ArchiveHeader;
use tracing::warn;

use crate::{
    env::{
        backup_file::write_verified,
        partial::{self, failed},
    },
    error::Result,
};

pub(super) fn create(dir: &Path) -> Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|error| failed("can't create the backup directory", dir, error))
}

/// Some file systems do not allow colons.
pub(super) fn time_in_name(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string().replace(':', ".")
}

/// One node's backups in a directory that may hold other files. Each is named `STEM-TIME.backup`.
#[derive(Debug, Clone)]
pub(super) struct Files {
    dir: PathBuf,
    /// Contains the cluster and node ids, so that a node never deletes the backups of another, or of a
    /// cluster that it replaced.
    stem: String,
    keep: usize,
}

impl Files {
    pub(super) fn new(dir: PathBuf, cluster: u64, node: NodeId, keep: usize) -> Self {
        Self { dir, stem: format!("quorate-{cluster:016x}-{node}"), keep }
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// An empty file that keeps the directory this node's if its backups are moved away or deleted.
    fn marker(&self) -> PathBuf {
        self.dir.join(format!(".{}.marker", self.stem))
    }

    pub(super) fn is_marked(&self) -> Result<bool> {
        self.unless_absent(self.marker().try_exists())
    }

    /// Returns whether this node has used the directory.
    pub(super) fn is_own(&self) -> Result<bool> {
        Ok(self.is_marked()? || self.unless_absent(self.list_all().map(|all| !all.is_empty()))?)
    }

    fn unless_absent(&self, found: io::Result<bool>) -> Result<bool> {
        match found {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(false),
            found => found.map_err(|error| failed("can't read the backup directory", &self.dir, error)),
        }
    }

    /// Creates the directory, and marks it as this node's.
    pub(super) fn mark(&self) -> Result<()> {
        create(&self.dir)?;
        File::create(self.marker()).map(drop).map_err(|error| failed("can't write", &self.marker(), error))
    }

    /// Checks that the directory can take a backup.
    pub(super) fn probe(&self) -> Result<()> {
        self.remove_leftovers();
        partial::probe(&self.dir.join(&self.stem))
    }

    /// Deletes this node's temporary files. It writes one backup at a time, so none is in use.
    pub(super) fn remove_leftovers(&self) {
        partial::remove_leftovers(&self.dir.join(&self.stem), Duration::ZERO);
    }

    fn name(&self, time: SystemTime) -> String {
        format!("{}-{}.backup", self.stem, time_in_name(time))
    }

    /// Returns the times of the backups up to `now`, oldest first. Later ones come from a wrong clock, and
    /// must neither delay the next backup nor displace it.
    pub(super) fn list(&self, now: SystemTime) -> io::Result<Vec<SystemTime>> {
        let mut times = self.list_all()?;
        times.retain(|time| *time <= now);
        Ok(times)
    }

    fn list_all(&self) -> io::Result<Vec<SystemTime>> {
        let time_of = |name: &str| {
            let time = name.strip_prefix(&self.stem)?.strip_prefix('-')?.strip_suffix(".backup")?;
            let time = humantime::parse_rfc3339(&time.replace('.', ":")).ok()?;
            (self.name(time) == name).then_some(time)
        };

        let mut times = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            times.extend(entry?.file_name().to_str().and_then(time_of));
        }

        times.sort();
        Ok(times)
    }

    /// Writes, verifies and publishes a backup, and only then deletes the oldest.
    pub(super) fn write(
        &self,
        header: &ArchiveHeader,
        state: &dyn Frozen,
        time: SystemTime,
    ) -> Result<PathBuf> {
        // Its volume may have gone while the state was confirmed.
        if !self.is_own()? {
            return Err(failed(
                "can't write to",
                &self.dir,
                "it has been emptied; check that its volume is mounted",
            ));
        }

        // The temporary name has no time, so that the next attempt finds what a crash has left.
        let written = write_verified(&self.dir.join(&self.stem), header, state)?;
        let file = self.dir.join(self.name(time));
        written.publish(&file)?;

        match self.list(time) {
            Ok(times) => {
                for old in times.into_iter().rev().skip(self.keep) {
                    partial::remove(&self.dir.join(self.name(old)));
                }
            }
            Err(error) => warn!(dir = %self.dir.display(), %error, "can't list the old backups"),
        }
        Ok(file)
    }
}
