//! A file wrapper that counts redb's I/O operations.

use std::{
    io,
    ops::Sub,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use redb::{StorageBackend, backends::FileBackend};
use serde_json::{Value, json};

/// What was done to a file.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct Io {
    pub(super) writes: u64,
    pub(super) written: u64,
    pub(super) reads: u64,
    pub(super) read: u64,
    pub(super) syncs: u64,
    pub(super) set_lens: u64,
}

impl Sub for Io {
    type Output = Self;

    fn sub(self, before: Self) -> Self {
        Self {
            writes: self.writes - before.writes,
            written: self.written - before.written,
            reads: self.reads - before.reads,
            read: self.read - before.read,
            syncs: self.syncs - before.syncs,
            set_lens: self.set_lens - before.set_lens,
        }
    }
}

impl Io {
    /// For each of `commits` commits.
    pub(super) fn json(self, commits: u64) -> Value {
        let each = |count: u64| count as f64 / commits.max(1) as f64;
        json!({
            "writes": each(self.writes),
            "written_bytes": each(self.written),
            "reads": each(self.reads),
            "read_bytes": each(self.read),
            "fdatasyncs": each(self.syncs),
            "set_lens": each(self.set_lens),
        })
    }
}

/// The counts of one file, or of several together.
#[derive(Clone, Default, Debug)]
pub(super) struct Counts(Arc<Mutex<Io>>);

impl Counts {
    pub(super) fn so_far(&self) -> Io {
        *self.lock()
    }

    fn lock(&self) -> MutexGuard<'_, Io> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A file that counts.
#[derive(Debug)]
pub(super) struct Counting {
    file: FileBackend,
    counts: Counts,
}

impl Counting {
    pub(super) fn new(file: FileBackend, counts: Counts) -> Self {
        Self { file, counts }
    }
}

impl StorageBackend for Counting {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.counts.lock().reads += 1;
        self.counts.lock().read += out.len() as u64;
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.counts.lock().set_lens += 1;
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.counts.lock().syncs += 1;
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.counts.lock().writes += 1;
        self.counts.lock().written += data.len() as u64;
        self.file.write(offset, data)
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }
}
