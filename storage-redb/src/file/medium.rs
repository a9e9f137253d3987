//! The name of the store's file, and redb's view of it.

use std::{fs::File, io, ops::Bound, path::Path, sync::Arc};

use redb::{BackendError, StorageBackend, backends::FileBackend};

use crate::Error;

/// The name of the store's file within its directory.
pub(crate) const FILE: &str = "quorate.store";
/// The file's name during bootstrap. It is renamed once it is complete and durable.
pub(crate) const UNFINISHED: &str = "quorate.store.new";

/// redb's view of the file: everything from the given offset on. Lock ranges are passed through unshifted.
#[derive(Debug)]
pub(crate) struct OffsetBackend(pub(crate) Arc<dyn StorageBackend>, pub(crate) u64);

impl StorageBackend for OffsetBackend {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.len()?.saturating_sub(self.1))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(self.shifted(offset)?, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(self.shifted(len)?)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(self.shifted(offset)?, data)
    }

    fn close(&self) -> io::Result<()> {
        self.0.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.query_lock_range(start, end)
    }
}

impl OffsetBackend {
    fn shifted(&self, offset: u64) -> io::Result<u64> {
        offset.checked_add(self.1).ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))
    }
}

/// Opens the store's file read-only.
pub(crate) fn open_read_only(dir: &Path) -> Result<FileBackend, Error> {
    match File::open(dir.join(FILE)) {
        Ok(file) => backend(file),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Error::Missing { dir: dir.to_owned() }),
        Err(source) => Err(Error::Io { doing: "opening the store's file", source }),
    }
}

fn backend(file: File) -> Result<FileBackend, Error> {
    FileBackend::new(file).map_err(|error| crate::error::from_redb(FILE, "opening the store's file", error))
}
