//! The real [`StateDir`]: a subdirectory of the data directory.
//!
//! It may be a link or a mount point, which puts the state on another volume. Such a directory is never renamed. Its files
//! move into a subdirectory instead.

use std::{
    any::Any,
    fs::{self, DirBuilder, File, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use quorate_storage_redb::RedbStore;
use redb::{StorageBackend, backends::FileBackend};
use tokio::runtime::Handle;

use super::{environment::StateDir, space::Space};

pub(crate) const STATE: &str = "state";

/// On another volume, the names of the subdirectories with former files start with this.
const KEPT: &str = "quorate.kept.";

/// A file system keeps this in its root.
const LOST_AND_FOUND: &str = "lost+found";

/// While this file exists, the others are known to be corrupt.
pub(crate) const DAMAGED: &str = "quorate.damaged";

/// This file exists from the creation of the database, or from an import, until the next checkpoint is durable.
pub(crate) const UNFINISHED: &str = "quorate.unfinished";

/// The one file that tables have.
pub(crate) const TABLES: &str = "tables";

/// Returns where the data directory `dir` may keep a damaged state: beside the state, or within its volume.
pub(crate) fn kept_paths(dir: &Path) -> [PathBuf; 2] {
    let state = dir.join(STATE);
    [state.with_extension("damaged"), state.join(format!("{KEPT}damaged"))]
}

/// What a node keeps in the subdirectory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Contents {
    /// The subdirectory may be the application's.
    Nothing,
    /// Any files.
    Database,
    Tables,
}

#[derive(Debug)]
pub(crate) struct Subdirectory {
    contents: Contents,
    parent: PathBuf,
    path: PathBuf,
    /// Without one, a job runs on the thread that spawns it.
    runtime: Option<Handle>,
}

impl Subdirectory {
    pub(crate) fn of(dir: &Path, contents: Contents) -> Self {
        Self { contents, parent: dir.to_owned(), path: dir.join(STATE), runtime: Some(Handle::current()) }
    }

    /// Like [`Subdirectory::of`], for a state that belongs to no node.
    pub(crate) fn offline(dir: &Path, contents: Contents) -> Self {
        Self { contents, parent: dir.to_owned(), path: dir.join(STATE), runtime: None }
    }

    /// Returns where the files go that are discarded for `reason`.
    fn aside(&self, reason: &str, is_other_volume: bool) -> PathBuf {
        if is_other_volume {
            self.path.join(format!("{KEPT}{reason}"))
        } else {
            self.path.with_extension(reason)
        }
    }
}

/// Returns whether the data directory `dir` has a state that is not known to be unusable.
pub(crate) fn has_state(dir: &Path, contents: Contents) -> bool {
    let state = dir.join(STATE);
    let has_files = list(dir, contents).is_ok_and(|names| !names.is_empty());
    has_files && !state.join(DAMAGED).exists() && !state.join(UNFINISHED).exists()
}

/// Copies the state of the data directory `from` into the empty one `to`.
pub(crate) fn copy_state(from: &Path, to: &Path, contents: Contents) -> io::Result<()> {
    let source = from.join(STATE);
    let target = to.join(STATE);

    create(&target)?;
    for name in list(from, contents)? {
        copy(&source.join(&name), &target.join(&name))?;
    }
    Ok(())
}

/// Deletes the files of the state in the data directory `dir`, if it has one.
pub(crate) fn remove_state(dir: &Path, contents: Contents) -> io::Result<()> {
    let state = dir.join(STATE);
    if !state.try_exists()? {
        return Ok(());
    }

    for path in list(dir, contents)?.into_iter().map(|name| state.join(name)) {
        if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?;
    }
    sync(&state)
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        fs::copy(from, to)?;
        // The copy has the permissions of the source, which may be read-only.
        return fs::set_permissions(to, fs::Permissions::from_mode(0o600));
    }

    create(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        copy(&entry.path(), &to.join(entry.file_name()))?;
    }
    Ok(())
}

/// Moves the state in `dir` into the directory `to`, and returns whether there was one. An unfinished one stays, to
/// be deleted.
pub(crate) fn set_aside(dir: &Path, contents: Contents, to: &Path) -> io::Result<bool> {
    let state = dir.join(STATE);
    let has_state = state.try_exists()? && !state.join(UNFINISHED).try_exists()?;
    if !has_state {
        return Ok(false);
    }

    // A link or a mount point is never renamed, so its files move into a subdirectory that is named after `to`.
    if is_other_volume(dir)? {
        let name = to.file_name().unwrap_or_default().to_string_lossy();
        let has_files = !list(dir, contents)?.is_empty();
        if has_files {
            move_files(dir, contents, &state.join(format!("{KEPT}{name}")))?;
        }
        return Ok(has_files);
    }

    create(to)?;
    fs::rename(&state, to.join(STATE))?;
    sync(to)?;
    sync(dir)?;
    Ok(true)
}

/// Fails if `state` is a link to nothing.
pub(crate) fn check_link(state: &Path) -> io::Result<()> {
    let Ok(target) = fs::read_link(state) else { return Ok(()) };
    if state.try_exists()? {
        return Ok(());
    }

    let why = format!(
        "it is a link to {}, which does not exist; mount that volume, or create the directory",
        target.display()
    );
    Err(io::Error::new(io::ErrorKind::NotFound, why))
}

/// Returns whether the state of the data directory `dir` is a link or a mount point.
fn is_other_volume(dir: &Path) -> io::Result<bool> {
    let state = fs::symlink_metadata(dir.join(STATE))?;
    Ok(state.is_symlink() || state.dev() != fs::metadata(dir)?.dev())
}

/// Returns the names of the current state's files in the data directory `dir`.
fn list(dir: &Path, contents: Contents) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir.join(STATE))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !name.starts_with(KEPT) && name != LOST_AND_FOUND {
            names.push(name);
        }
    }

    // Another volume may hold other files too, which must be neither moved nor deleted.
    if contents == Contents::Tables && is_other_volume(dir)? {
        names.retain(|name| name == TABLES || is_mark(name));
    }
    Ok(names)
}

/// Moves the state's files to `to`. Its marks go last, so that a crash leaves no part that looks usable.
fn move_files(dir: &Path, contents: Contents, to: &Path) -> io::Result<()> {
    let state = &dir.join(STATE);
    create(to)?;
    let (marks, files): (Vec<_>, Vec<_>) = list(dir, contents)?.into_iter().partition(|name| is_mark(name));

    for names in [files, marks] {
        for name in &names {
            fs::rename(state.join(name), to.join(name))?;
        }
        sync(to)?;
        sync(state)?;
    }
    Ok(())
}

/// Returns whether a file of this name marks the state as unusable.
fn is_mark(name: &str) -> bool {
    [DAMAGED, UNFINISHED].contains(&name)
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
        check_link(&self.path)?;
        create(&self.path)?;
        sync(&self.parent)?;

        let lock = RedbStore::lock_directory(&self.path).map_err(io::Error::other)?;
        Ok(Box::new(lock))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        list(&self.parent, self.contents)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn StorageBackend>> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).mode(0o600).open(self.path.join(name))?;
        sync(&self.path)?;

        let backend = FileBackend::new(file).map_err(io::Error::other)?;
        Ok(Box::new(backend))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))?;
        sync(&self.path)
    }

    fn discard(&self, keep: bool) -> io::Result<()> {
        let is_other_volume = is_other_volume(&self.parent)?;
        let reason = if keep { "damaged" } else { "unfinished" };
        let aside = self.aside(reason, is_other_volume);

        // If only marks remain, a crash has interrupted the move, and `aside` has the files of this very state.
        let has_files = self.list()?.iter().any(|name| !is_mark(name));
        let was_interrupted = is_other_volume && !has_files;
        if aside.try_exists()? && !was_interrupted {
            fs::remove_dir_all(&aside)?;
        }

        if is_other_volume {
            move_files(&self.parent, self.contents, &aside)?;
        } else {
            fs::rename(&self.path, &aside)?;
            sync(&self.parent)?;
        }

        // Without its mark, the directory can be moved back.
        let _absent = fs::remove_file(aside.join(DAMAGED));

        if !keep {
            fs::remove_dir_all(&aside)?;
        }
        Ok(())
    }

    fn kept_path(&self) -> PathBuf {
        self.aside("damaged", is_other_volume(&self.parent).unwrap_or(false))
    }

    #[cfg(target_os = "linux")]
    fn evict(&self, name: &str, bytes: std::ops::Range<u64>) {
        use nix::fcntl::{PosixFadviseAdvice::POSIX_FADV_DONTNEED, posix_fadvise};

        // A length of 0 would mean all of the file.
        if bytes.is_empty() {
            return;
        }

        let Ok(file) = File::open(self.path.join(name)) else { return };
        let Ok(start) = bytes.start.try_into() else { return };
        let Ok(len) = (bytes.end - bytes.start).try_into() else { return };
        let _only_advice = posix_fadvise(file, start, len, POSIX_FADV_DONTNEED);
    }

    fn space(&self) -> Option<Space> {
        Space::of(&self.path)
    }

    fn spawn(&self, job: Box<dyn FnOnce() + Send>) {
        match &self.runtime {
            Some(runtime) => {
                runtime.spawn_blocking(job);
            }
            None => job(),
        }
    }
}
