//! The directory that holds a store's files, abstracted so that tests can inject faults.

use std::{
    any::Any,
    fmt,
    fs::{self, DirBuilder, File, OpenOptions, TryLockError},
    io,
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use redb::{StorageBackend, backends::FileBackend};

use crate::Error;

/// The directory of one store.
///
/// Tests implement this to inject faults and to control what survives a crash. A file grows when it is
/// written beyond its end. Creating, renaming or removing a file is durable after [`Directory::sync`], and a
/// file's contents are durable after its own `sync_data`.
pub trait Directory: fmt::Debug + Send + Sync + 'static {
    /// Locks the directory until the returned guard is dropped; `None` if it is already locked.
    ///
    /// # Errors
    /// If locking fails for another reason.
    fn lock(&self) -> io::Result<Option<Box<dyn Any + Send>>>;

    /// Opens a file for reading and writing; `None` if it does not exist.
    ///
    /// # Errors
    /// If the file exists but cannot be opened.
    fn open(&self, name: &str) -> io::Result<Option<Box<dyn StorageBackend>>>;

    /// Creates an empty file, replacing any existing one.
    ///
    /// # Errors
    /// If the file cannot be created.
    fn create(&self, name: &str) -> io::Result<Box<dyn StorageBackend>>;

    /// Renames a file atomically, replacing any existing one. Open handles stay valid.
    ///
    /// # Errors
    /// If the file cannot be renamed.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Open handles stay valid.
    ///
    /// # Errors
    /// If the file does not exist or cannot be removed.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Returns the names of all files, in any order.
    ///
    /// # Errors
    /// If the directory cannot be read.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Makes the directory's entries durable.
    ///
    /// # Errors
    /// If they may not be durable.
    fn sync(&self) -> io::Result<()>;

    /// Returns the available space in bytes; `None` if it is unknown.
    fn free(&self) -> Option<u64> {
        None
    }

    /// Drops a file from the operating system's cache, as a best effort. Does nothing by default.
    fn evict(&self, _name: &str) {}

    /// Returns a file's name for error messages.
    fn describe(&self, name: &str) -> String {
        name.to_owned()
    }
}

/// The file that is locked while a store is open.
const LOCK: &str = "quorate.lock";

/// A directory in the file system.
#[derive(Debug)]
pub(crate) struct FsDirectory {
    path: PathBuf,
}

impl FsDirectory {
    pub(crate) fn new(path: &Path) -> Self {
        Self { path: path.to_owned() }
    }

    /// Locks the directory against writers, without creating anything in it.
    pub(crate) fn lock_read_only(&self) -> io::Result<Option<Box<dyn Any + Send>>> {
        match File::open(self.path.join(LOCK)) {
            Ok(file) => guard(file.try_lock_shared(), file),
            // A copy of a directory may lack the lock file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Some(Box::new(()))),
            Err(error) => Err(error),
        }
    }

    /// Opens a file read-only.
    pub(crate) fn open_read_only(&self, name: &str) -> io::Result<Option<Box<dyn StorageBackend>>> {
        match File::open(self.path.join(name)) {
            Ok(file) => backend(file).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Durably creates the directory and any missing ancestors.
    pub(crate) fn make(&self) -> io::Result<()> {
        let missing = self.path.ancestors().take_while(|path| !path.as_os_str().is_empty() && !path.is_dir());
        // Sync one extra level: an interrupted attempt may have created a directory without syncing its
        // parent.
        let made = 1 + missing.count();
        // The log holds user data, so only the owner may access it.
        DirBuilder::new().recursive(true).mode(0o700).create(&self.path)?;
        for parent in self.path.ancestors().skip(1).take(made) {
            let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
            // Nothing more can be done if the parent cannot be opened or its file system does not sync
            // directories.
            if let Ok(parent) = File::open(parent) {
                parent.sync_all().or_else(|error| match error.kind() {
                    io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported => Ok(()),
                    _ => Err(error),
                })?;
            }
        }
        Ok(())
    }
}

impl Directory for FsDirectory {
    fn lock(&self) -> io::Result<Option<Box<dyn Any + Send>>> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(self.path.join(LOCK))?;
        try_lock(file)
    }

    fn open(&self, name: &str) -> io::Result<Option<Box<dyn StorageBackend>>> {
        match OpenOptions::new().read(true).write(true).open(self.path.join(name)) {
            Ok(file) => backend(file).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn StorageBackend>> {
        let path = self.path.join(name);
        backend(OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(0o600).open(path)?)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let names = fs::read_dir(&self.path)?;
        // The store creates only UTF-8 names.
        names
            .filter_map(|entry| entry.map(|entry| entry.file_name().into_string().ok()).transpose())
            .collect()
    }

    fn sync(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }

    fn free(&self) -> Option<u64> {
        let found = rustix::fs::statvfs(&self.path).ok()?;
        Some(found.f_bavail.saturating_mul(found.f_frsize))
    }

    #[cfg(target_os = "linux")]
    fn evict(&self, name: &str) {
        if let Ok(file) = File::open(self.path.join(name)) {
            let _best_effort = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
        }
    }

    fn describe(&self, name: &str) -> String {
        self.path.join(name).display().to_string()
    }
}

/// Keeps other nodes and offline commands out of a directory until it is dropped. See
/// [`RedbStore::lock_directory`](crate::RedbStore::lock_directory).
#[derive(Debug)]
pub struct DirectoryLock {
    _guard: LockGuard,
}

impl DirectoryLock {
    pub(crate) fn acquire(dir: &Path) -> Result<Self, Error> {
        let file = File::open(dir).map_err(|source| Error::Io { doing: "locking the directory", source })?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => Err(Error::InUse),
            // Some network file systems cannot lock a directory. The store's own lock still protects the store.
            Ok(()) | Err(TryLockError::Error(_)) => Ok(Self { _guard: LockGuard(file) }),
        }
    }
}

/// Unlocks the file when dropped. Closing it is not enough: a child process that another thread is spawning
/// shares the descriptor, and so the lock, until it calls `exec`.
#[derive(Debug)]
struct LockGuard(File);

impl Drop for LockGuard {
    fn drop(&mut self) {
        // If this fails, closing the last descriptor still releases the lock.
        let _unlocked = self.0.unlock();
    }
}

fn try_lock(file: File) -> io::Result<Option<Box<dyn Any + Send>>> {
    guard(file.try_lock(), file)
}

fn guard(locked: Result<(), TryLockError>, file: File) -> io::Result<Option<Box<dyn Any + Send>>> {
    match locked {
        Ok(()) => Ok(Some(Box::new(LockGuard(file)))),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn backend(file: File) -> io::Result<Box<dyn StorageBackend>> {
    match FileBackend::new(file) {
        Ok(backend) => Ok(Box::new(backend)),
        Err(redb::DatabaseError::Storage(redb::StorageError::Io(error))) => Err(error),
        Err(error) => Err(io::Error::other(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inherited_descriptor_does_not_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let files = FsDirectory::new(dir.path());
        let file = File::create(dir.path().join(LOCK)).unwrap();
        let _inherited = file.try_clone().unwrap();
        let guard = try_lock(file).unwrap().unwrap();
        assert!(files.lock().unwrap().is_none());
        drop(guard);
        assert!(files.lock().unwrap().is_some());
    }

    #[test]
    fn open_errors_are_not_reported_as_missing_files() {
        let dir = tempfile::tempdir().unwrap();
        let files = FsDirectory::new(dir.path());
        assert!(files.open("a").unwrap().is_none() && files.open_read_only("a").unwrap().is_none());
        // An over-long name fails with an error other than "not found".
        let long = "a".repeat(1000);
        assert!(files.open(&long).is_err() && files.open_read_only(&long).is_err());
        assert!(FsDirectory::new(&dir.path().join(long)).lock_read_only().is_err());
        assert!(files.lock_read_only().unwrap().is_some(), "a copy without its lock");
        assert!(files.free().unwrap() > 0);
        assert_eq!(files.describe("a"), dir.path().join("a").display().to_string());
    }
}
