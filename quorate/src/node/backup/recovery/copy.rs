//! [`Copy`]: the files of a directory from before a recovery.
//!
//! A marker file exists while a recovery or its undoing changes the directory. No node starts meanwhile, and after a crash
//! the copy is put back.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use crate::{
    env::state_dir::{self, Contents, STATE, TABLES},
    formation::system::{BEFORE_RECOVERY, NODE_FILE, RECOVERING},
};

/// A subdirectory with what a recovery changes. It is a complete data directory.
#[derive(Debug)]
pub(super) struct Copy {
    dir: PathBuf,
    pub(super) path: PathBuf,
}

impl Copy {
    /// Copies the node's files in `dir`, and sets the marker.
    pub(super) fn make(dir: &Path) -> io::Result<Self> {
        let number = newest_number(dir)?.unwrap_or(0) + 1;
        let path = dir.join(format!("{BEFORE_RECOVERY}{number}"));

        // A copy gets its name once it is complete.
        let partial = path.with_extension("partial");
        let _absent = fs::remove_dir_all(&partial);
        let copied = DirBuilder::new().mode(0o700).create(&partial).and_then(|()| copy_files(dir, &partial));
        if let Err(error) = copied {
            let _remains = fs::remove_dir_all(&partial);
            return Err(error);
        }
        fs::rename(&partial, &path)?;

        let copy = Self { dir: dir.to_owned(), path };
        copy.begin()?;
        Ok(copy)
    }

    /// Returns the copy that the last recovery has made.
    pub(super) fn newest(dir: &Path) -> io::Result<Option<Self>> {
        let path = newest_number(dir)?.map(|number| dir.join(format!("{BEFORE_RECOVERY}{number}")));
        Ok(path.map(|path| Self { dir: dir.to_owned(), path }))
    }

    fn begin(&self) -> io::Result<()> {
        sync(&self.dir)?;
        File::create(self.dir.join(RECOVERING))?;
        sync(&self.dir)
    }

    /// Removes the marker, once all changes are durable.
    pub(super) fn finish(&self) -> io::Result<()> {
        sync(&self.dir)?;
        fs::remove_file(self.dir.join(RECOVERING))?;
        sync(&self.dir)
    }

    /// Deletes the store and the snapshots from the directory.
    pub(super) fn remove_store(&self) -> io::Result<()> {
        names(&self.dir)?
            .iter()
            .filter(|name| *name != NODE_FILE)
            .try_for_each(|name| fs::remove_file(self.dir.join(name)))
    }

    pub(super) fn remove_state(&self) -> io::Result<()> {
        state_dir::remove_state(&self.dir, contents(&self.path))
    }

    /// Makes the directory what it was, and deletes the copy.
    pub(super) fn put_back(self) -> io::Result<()> {
        self.begin()?;
        names(&self.dir)?.iter().try_for_each(|name| fs::remove_file(self.dir.join(name)))?;
        self.remove_state()?;
        copy_files(&self.path, &self.dir)?;
        self.finish()?;

        // A part of a copy must not be taken for a whole one.
        let partial = self.path.with_extension("partial");
        fs::rename(&self.path, &partial)?;
        sync(&self.dir)?;
        fs::remove_dir_all(partial)
    }
}

pub(super) fn is_interrupted(dir: &Path) -> bool {
    dir.join(RECOVERING).exists()
}

fn newest_number(dir: &Path) -> io::Result<Option<u64>> {
    let mut newest = None;
    for entry in fs::read_dir(dir)? {
        let number =
            entry?.file_name().to_str().and_then(|name| name.strip_prefix(BEFORE_RECOVERY)?.parse().ok());
        newest = newest.max(number);
    }
    Ok(newest)
}

/// Returns the names of the node file, the store and its snapshots.
fn names(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name == NODE_FILE || name.starts_with("quorate.store") || name.contains(".snapshot") {
            names.push(name);
        }
    }
    Ok(names)
}

/// The volume of tables may have other files too.
fn contents(dir: &Path) -> Contents {
    if dir.join(STATE).join(TABLES).exists() { Contents::Tables } else { Contents::Database }
}

fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    for name in names(from)? {
        let (source, target) = (from.join(&name), to.join(&name));

        // A snapshot never changes, so it need not take its space twice.
        if name.contains(".snapshot") {
            fs::hard_link(source, target)?;
        } else {
            fs::copy(source, &target)?;
            sync(&target)?;
        }
    }

    if from.join(STATE).exists() {
        state_dir::copy_state(from, to, contents(from))?;
        sync_all(&to.join(STATE))?;
    }
    sync(to)
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn sync_all(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;

        // Only the owner of a volume may read its `lost+found`.
        let synced = if entry.file_type()?.is_dir() { sync_all(&entry.path()) } else { sync(&entry.path()) };
        synced.or_else(
            |error| if error.kind() == io::ErrorKind::PermissionDenied { Ok(()) } else { Err(error) },
        )?;
    }
    sync(dir)
}
