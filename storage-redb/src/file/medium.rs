//! The name of the store's file, and redb's view of it.

use std::{
    fs::File,
    io,
    ops::Bound,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use redb::{BackendError, StorageBackend, backends::FileBackend};

use super::zeros::{ZeroBlocks, padding};
use crate::Error;

/// The name of the store's file within its directory.
pub(crate) const FILE: &str = "quorate.store";
/// The file's name during bootstrap. It is renamed once it is complete and durable.
pub(crate) const UNFINISHED: &str = "quorate.store.new";

/// redb's view of the file: everything from the given offset on. Lock ranges are passed through unshifted.
#[derive(Debug)]
pub(crate) struct OffsetBackend {
    file: Arc<dyn StorageBackend>,
    start: u64,
    /// Valid because nothing else writes to this part of the file.
    zeros: Mutex<ZeroBlocks>,
}

impl StorageBackend for OffsetBackend {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.len()?.saturating_sub(self.start))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(self.shifted(offset)?, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let (before, mut zeros) = (self.len()?, self.zeros());
        zeros.remove(&(len.min(before)..before));
        self.file.set_len(self.shifted(len)?)?;
        zeros.insert(&(before..len));
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut zeros = self.zeros();
        let needed = data.get(..zeros.needed(offset, data)).unwrap_or(data);
        zeros.remove(&(offset..offset.saturating_add(needed.len() as u64)));
        if !needed.is_empty() {
            self.file.write(self.shifted(offset)?, needed)?;
        }
        zeros.insert(&padding(offset, needed));
        Ok(())
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}

impl OffsetBackend {
    pub(crate) fn new(file: Arc<dyn StorageBackend>, start: u64) -> Self {
        Self { file, start, zeros: Mutex::default() }
    }

    fn zeros(&self) -> MutexGuard<'_, ZeroBlocks> {
        self.zeros.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn shifted(&self, offset: u64) -> io::Result<u64> {
        offset.checked_add(self.start).ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))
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

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use redb::backends::InMemoryBackend;

    use super::*;

    /// Counts the bytes written.
    #[derive(Debug, Default)]
    struct Counted(InMemoryBackend, AtomicUsize);

    impl StorageBackend for Counted {
        fn len(&self) -> io::Result<u64> {
            self.0.len()
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
            self.0.read(offset, out)
        }

        fn set_len(&self, len: u64) -> io::Result<()> {
            self.0.set_len(len)
        }

        fn sync_data(&self) -> io::Result<()> {
            self.0.sync_data()
        }

        fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
            self.1.fetch_add(data.len(), Relaxed);
            self.0.write(offset, data)
        }
    }

    fn open(file: &Arc<Counted>) -> OffsetBackend {
        OffsetBackend::new(file.clone(), 4096)
    }

    /// Returns `len` bytes, of which the first `filled` are not zero.
    fn page(filled: usize, len: usize) -> Vec<u8> {
        let mut page = vec![7; filled];
        page.resize(len, 0);
        page
    }

    #[test]
    fn padding_is_written_only_over_unknown_or_other_bytes() {
        let file = Arc::new(Counted::default());
        let written = |backend: &OffsetBackend, filled| {
            backend.write(0, &page(filled, 128 << 10)).unwrap();
            file.1.swap(0, Relaxed) >> 10
        };
        let backend = open(&file);
        backend.set_len(1 << 20).unwrap();
        assert_eq!(
            [66_000, 100_000, 66_000, 66_000].map(|filled| written(&backend, filled)),
            [68, 100, 100, 68]
        );
        let reopened = open(&file);
        assert_eq!([66_000, 66_000].map(|filled| written(&reopened, filled)), [128, 68]);
    }

    #[test]
    fn the_file_holds_what_was_written_after_any_writes_and_resizes() {
        let file = Arc::new(Counted::default());
        let (mut backend, mut model, mut seed) = (open(&file), Vec::new(), 1_u64);
        // Up to `most`, and usually a multiple of the block size.
        let mut size = |most: usize| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let size = (seed >> 33) as usize % (most + 1);
            if seed >> 62 == 0 { size } else { size / 4096 * 4096 }
        };
        for step in 0..2_000 {
            if step % 20 == 0 {
                model.resize(size(300 << 10), 0);
                backend.set_len(model.len() as u64).unwrap();
            } else if step % 301 == 0 {
                backend = open(&file);
            }
            let offset = size(model.len());
            let len = size(model.len() - offset);
            let data = page(size(len), len);
            backend.write(offset as u64, &data).unwrap();
            model[offset..offset + len].copy_from_slice(&data);
            let mut found = vec![1; model.len()];
            backend.read(0, &mut found).unwrap();
            assert!(found == model, "step {step}");
        }
    }
}
