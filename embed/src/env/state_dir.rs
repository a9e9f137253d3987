//! The real [`StateDir`]: a subdirectory of the data directory.

use std::{
    any::Any,
    fs::{self, DirBuilder, File, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use quorate_storage_redb::RedbStore;
use redb::{StorageBackend, backends::FileBackend};
use tokio::runtime::Handle;

use super::environment::StateDir;

const STATE: &str = "state";

/// While this file exists, the others are known to be corrupt.
pub(crate) const DAMAGED: &str = "quorate.damaged";

/// This file exists from the creation of the database, or from an import, until the next checkpoint is durable.
pub(crate) const UNFINISHED: &str = "quorate.unfinished";

#[derive(Debug)]
pub(crate) struct Subdirectory {
    parent: PathBuf,
    path: PathBuf,
    runtime: Handle,
}

impl Subdirectory {
    pub(crate) fn of(dir: &Path) -> Self {
        Self { parent: dir.to_owned(), path: dir.join(STATE), runtime: Handle::current() }
    }
}

/// Returns whether the data directory `dir` has a state that is not known to be unusable.
pub(crate) fn has_state(dir: &Path) -> bool {
    let state = dir.join(STATE);
    let has_files = fs::read_dir(&state).is_ok_and(|mut files| files.next().is_some());
    has_files && !state.join(DAMAGED).exists() && !state.join(UNFINISHED).exists()
}

/// Moves the state in `dir` into the directory `to`, and returns whether there was one. An unfinished one stays, to
/// be deleted.
pub(crate) fn set_aside(dir: &Path, to: &Path) -> io::Result<bool> {
    let has_state = dir.join(STATE).try_exists()? && !dir.join(STATE).join(UNFINISHED).try_exists()?;
    if has_state {
        create(to)?;
        fs::rename(dir.join(STATE), to.join(STATE))?;
        sync(to)?;
        sync(dir)?;
    }
    Ok(has_state)
}

fn create(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

impl StateDir for Subdirectory {
    fn path(&self) -> &Path {
        &self.path
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        create(&self.path)?;
        sync(&self.parent)?;
        Ok(Box::new(RedbStore::lock_directory(&self.path).map_err(io::Error::other)?))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        fs::read_dir(&self.path)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn StorageBackend>> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).mode(0o600).open(self.path.join(name))?;
        sync(&self.path)?;
        Ok(Box::new(FileBackend::new(file).map_err(io::Error::other)?))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))?;
        sync(&self.path)
    }

    fn discard(&self, keep: bool) -> io::Result<()> {
        let aside = self.path.with_extension(if keep { "damaged" } else { "unfinished" });
        if aside.try_exists()? {
            fs::remove_dir_all(&aside)?;
        }
        fs::rename(&self.path, &aside)?;
        sync(&self.parent)?;
        // Without its mark, the directory can be moved back.
        let _absent = fs::remove_file(aside.join(DAMAGED));
        if keep { Ok(()) } else { fs::remove_dir_all(&aside) }
    }

    fn spawn(&self, job: Box<dyn FnOnce() + Send>) {
        drop(self.runtime.spawn_blocking(job));
    }
}
