//! Writes a backup under a temporary name, so that its final name never refers to an incomplete file.
//!
//! Backups often go to a network or FUSE mount, so this module asks little of the file system:
//!
//! - It takes no locks, which are mandatory on SMB and may be unavailable on NFS (`flock(2)`). Each attempt has a name of
//!   its own instead.
//! - It writes a new file once, in order, and never changes its length or mode. Mounts of object stores allow no more.
//! - It closes a file before reading, renaming or deleting it, and checks the result. A mount may send the data, and
//!   report a full disk, only then (`close(2)`).
//! - It uses syncs and hard links only where they are supported.

use std::{
    ffi::OsStr,
    fmt::Display,
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use nix::{errno::Errno, unistd::close};
use tracing::warn;

use super::{SystemRandom, environment::Random as _};
use crate::error::{Error, Result};

/// A temporary file that has not changed for this long was left by a process that died. If its writer is alive after
/// all, deleting the file only makes that attempt fail.
const ABANDONED_AFTER: Duration = Duration::from_secs(600);

/// A backup that is being written. It is deleted on drop.
#[derive(Debug)]
pub struct Partial {
    // Declared first, so that it is closed before it is deleted.
    file: File,
    name: Unpublished,
}

impl Partial {
    /// Creates `FILE.RANDOM.partial`, after deleting those that earlier attempts have abandoned.
    pub fn create(file: &Path) -> Result<Self> {
        let path = temporary_name(file)?;
        remove_leftovers(file, ABANDONED_AFTER);

        let created = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
        let file = created.map_err(|error| failed("can't write", &path, error))?;
        Ok(Self { file, name: Unpublished { path } })
    }

    pub(crate) fn path(&self) -> &Path {
        self.name.path()
    }

    pub(crate) const fn file(&self) -> &File {
        &self.file
    }

    /// Appends to the file.
    pub fn write(&self, bytes: &[u8]) -> Result<()> {
        self.file().write_all(bytes).map_err(|error| failed("can't write", self.path(), error))
    }

    /// Makes the contents durable, and closes the file.
    pub fn finish(self) -> Result<Unpublished> {
        let Self { file, name } = self;

        // The file is closed even if the sync fails.
        let synced = sync(&file);
        let closed = close(file).map_err(io::Error::from);
        synced.and(closed).map_err(|error| failed("can't write", name.path(), error))?;
        Ok(name)
    }
}

/// A file under its temporary name, which is deleted on drop.
#[derive(Debug)]
pub struct Unpublished {
    path: PathBuf,
}

impl Unpublished {
    /// Returns the temporary name.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Durably renames it to `file`, which must not exist.
    pub fn publish_new(self, file: &Path) -> Result<()> {
        // A link never replaces a file, even if two backups finish at the same moment.
        let is_linked = match fs::hard_link(&self.path, file) {
            Ok(()) => true,
            // NFS can report this for a link that it has just made (`link(2)`).
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                fs::metadata(&self.path).is_ok_and(|metadata| metadata.nlink() == 2)
            }
            Err(_) => false,
        };

        if is_linked {
            // This deletes the temporary name.
            drop(self);
            return sync_directory_of(file);
        }

        // Either `file` exists, or the link has failed otherwise, as on a file system without hard links.
        refuse_existing(file)?;
        self.publish(file)
    }

    /// Durably renames it to `file`, and replaces any file of that name.
    pub fn publish(self, file: &Path) -> Result<()> {
        let was_absent = matches!(file.try_exists(), Ok(false));

        if let Err(error) = fs::rename(&self.path, file) {
            // NFS repeats a request whose reply was lost, and the second rename fails (`rename(2)`).
            let was_renamed = error.kind() == ErrorKind::NotFound && was_absent && file.exists();
            if !was_renamed {
                return Err(failed("can't rename to", file, error));
            }
        }

        sync_directory_of(file)
    }
}

impl Drop for Unpublished {
    fn drop(&mut self) {
        remove(&self.path);
    }
}

/// Takes a few bytes through all the steps of a backup to `file`, under temporary names.
pub(crate) fn probe(file: &Path) -> Result<()> {
    const CONTENTS: &[u8] = b"quorate";

    let partial = Partial::create(file)?;
    partial.write(CONTENTS)?;
    let written = partial.finish()?;

    let read = fs::read(written.path()).map_err(|error| failed("can't verify", written.path(), error))?;
    if read != CONTENTS {
        return Err(failed("can't verify", written.path(), "it does not hold what was written"));
    }

    let renamed = Unpublished { path: temporary_name(file)? };
    written.publish(renamed.path())
}

/// Fails if there is anything at `file`, so that no backup replaces another.
pub fn refuse_existing(file: &Path) -> Result<()> {
    match fs::symlink_metadata(file) {
        Ok(_) => Err(Error::Backup(format!("{} already exists: choose another file", file.display()))),
        Err(_) => Ok(()),
    }
}

/// Deletes the temporary files of `file` that have not changed for `min_age`.
pub(crate) fn remove_leftovers(file: &Path, min_age: Duration) {
    let Some(name) = file.file_name() else { return };
    // A directory may accept files without allowing a listing.
    let Ok(entries) = fs::read_dir(directory_of(file)) else { return };

    for entry in entries.map_while(io::Result::ok) {
        if !is_temporary_name(&entry.file_name(), name) {
            continue;
        }

        let modified = entry.metadata().and_then(|metadata| metadata.modified());
        let is_abandoned = modified.is_ok_and(|time| time.elapsed().unwrap_or_default() >= min_age);
        if is_abandoned {
            remove(&entry.path());
        }
    }
}

/// Deletes a file, if it exists. SMB refuses while another client has it open, so the next backup tries again.
pub(crate) fn remove(file: &Path) {
    match fs::remove_file(file) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => warn!(file = %file.display(), %error, "can't delete an old backup"),
    }
}

pub(crate) fn failed(what: &str, path: &Path, error: impl Display) -> Error {
    Error::Backup(format!("{what} {}: {error}", path.display()))
}

fn temporary_name(file: &Path) -> Result<PathBuf> {
    let invalid = || Error::Backup(format!("{} is not a valid file name", file.display()));
    let mut name = file.file_name().ok_or_else(invalid)?.to_owned();
    name.push(format!(".{:016x}.partial", SystemRandom.next()));
    Ok(file.with_file_name(name))
}

fn is_temporary_name(candidate: &OsStr, final_name: &OsStr) -> bool {
    let suffix = candidate.as_encoded_bytes().strip_prefix(final_name.as_encoded_bytes());
    let middle = suffix.and_then(|suffix| suffix.strip_suffix(b".partial"));

    let Some([b'.', random @ ..]) = middle else { return false };
    random.len() == 16 && random.iter().all(u8::is_ascii_hexdigit)
}

fn directory_of(file: &Path) -> &Path {
    file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn sync_directory_of(file: &Path) -> Result<()> {
    let synced = File::open(directory_of(file)).and_then(|dir| sync(&dir));
    match synced {
        Ok(()) => Ok(()),
        // Only a directory that may be listed can be opened.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        Err(error) => {
            Err(Error::Backup(format!("{} was written, but may not be durable: {error}", file.display())))
        }
    }
}

/// Syncs a file or directory, unless its file system has no such operation.
fn sync(file: &File) -> io::Result<()> {
    const UNSUPPORTED: [Errno; 4] = [Errno::EINVAL, Errno::ENOSYS, Errno::ENOTSUP, Errno::EOPNOTSUPP];

    let Err(error) = file.sync_all() else { return Ok(()) };

    let is_unsupported =
        error.raw_os_error().is_some_and(|code| UNSUPPORTED.contains(&Errno::from_raw(code)));
    if is_unsupported { Ok(()) } else { Err(error) }
}
