//! Writes a backup under a temporary name, so that its final name never refers to an incomplete file.

use std::{
    ffi::OsString,
    fmt::Display,
    fs::{self, File, Metadata, OpenOptions, Permissions, TryLockError},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use crate::{Error, Result};

/// An incomplete backup file. It is removed on drop unless it was published.
#[derive(Debug)]
pub struct Partial {
    path: PathBuf,
    file: File,
    published: bool,
}

impl Partial {
    /// Creates the partial file next to `file`. Overwrites one left by an earlier attempt, unless that
    /// attempt is still running.
    pub fn create(file: &Path) -> Result<Self> {
        let mut name = file
            .file_name()
            .map(OsString::from)
            .ok_or_else(|| Error::Backup(format!("{} is not a valid file name", file.display())))?;
        name.push(".partial");
        let path = file.with_file_name(name);
        let unwritable = |error| failed("can't write", &path, error);
        if path.is_symlink() {
            return Err(failed("can't write", &path, "it is a symbolic link; remove it"));
        }
        let opened = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
        let file = opened.map_err(unwritable)?;
        // On a file system without locks, the user must avoid concurrent backups.
        let is_written = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        // Another process may have published the file since we opened it.
        if is_written || !is_at(&file, &path) {
            let path = path.display();
            return Err(Error::Backup(format!("another backup is being written to {path}; try again later")));
        }
        file.set_len(0).map_err(unwritable)?;
        // A file that was left behind keeps its mode. Some file systems have none.
        let _unsupported = file.set_permissions(Permissions::from_mode(0o600));
        Ok(Self { path, file, published: false })
    }

    /// Returns the temporary name.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(super) const fn file(&self) -> &File {
        &self.file
    }

    /// Appends to the file.
    pub fn write(&self, bytes: &[u8]) -> Result<()> {
        (&self.file).write_all(bytes).map_err(|error| failed("can't write", &self.path, error))
    }

    /// Makes the file's contents durable.
    pub fn sync(&self) -> Result<()> {
        self.file.sync_all().map_err(|error| failed("can't write", &self.path, error))
    }

    /// Renames the complete, synced file to `file`, and syncs the directory.
    pub fn publish(mut self, file: &Path) -> Result<()> {
        fs::rename(&self.path, file).map_err(|error| failed("can't rename to", file, error))?;
        self.published = true;
        let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty());
        let folder = folder.unwrap_or(Path::new("."));
        let synced = File::open(folder).and_then(|folder| folder.sync_all());
        synced.map_err(|error| {
            Error::Backup(format!("{} was written, but may not be durable: {error}", file.display()))
        })
    }
}

/// Fails if there is anything at `file`, so that no backup replaces another.
pub fn refuse_existing(file: &Path) -> Result<()> {
    match fs::symlink_metadata(file) {
        Ok(_) => Err(Error::Backup(format!("{} already exists: choose another file", file.display()))),
        Err(_) => Ok(()),
    }
}

pub(super) fn failed(what: &str, path: &Path, error: impl Display) -> Error {
    Error::Backup(format!("{what} {}: {error}", path.display()))
}

/// Returns whether `path` still refers to `file`.
fn is_at(file: &File, path: &Path) -> bool {
    let id = |metadata: io::Result<Metadata>| metadata.ok().map(|metadata| (metadata.dev(), metadata.ino()));
    id(fs::metadata(path)).is_some_and(|there| Some(there) == id(file.metadata()))
}

impl Drop for Partial {
    fn drop(&mut self) {
        if !self.published {
            let _gone = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_concurrent_backup_is_refused_and_a_published_one_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let [file, partial] = ["a", "a.partial"].map(|name| dir.path().join(name));
        fs::write(&partial, "left by one that was killed").unwrap();
        let first = Partial::create(&file).unwrap();
        first.write(b"first").unwrap();
        let refused = Partial::create(&file).map(drop).unwrap_err().to_string();
        assert!(refused.starts_with("another backup is being written to "), "{refused}");
        // Simulate another process opening the file just before the rename.
        let late = File::open(&partial).unwrap();
        assert!(is_at(&late, &partial));
        first.publish(&file).unwrap();
        assert!(!is_at(&late, &partial));
        let second = Partial::create(&file).unwrap();
        assert!(!is_at(&late, &partial));
        second.write(b"second").unwrap();
        drop(second);
        assert!(!partial.exists());
        std::os::unix::fs::symlink(&file, &partial).unwrap();
        assert!(Partial::create(&file).unwrap_err().to_string().contains("symbolic link"));
        assert_eq!(fs::read(&file).unwrap(), b"first");
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
    }
}
