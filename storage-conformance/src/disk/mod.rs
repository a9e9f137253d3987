//! An in-memory directory of files that can fail, fill up and crash.

mod crash;
mod pages;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use pages::{Pages, Piece};

pub use crash::{Event, Left, Replay, Trace};

/// A simulated directory of files, for stores that can redirect their I/O to it. Clones share their contents,
/// so a test can inspect a disk that a store is using.
///
/// Like a real disk, it distinguishes visible data from durable data. A file's bytes are durable once the
/// *file* is synced, and names (created, renamed or removed) once the *directory* is. After
/// [record](Disk::record) is called it keeps a [`Trace`], from which crash images are built.
///
/// Reads always return the latest writes, never what a crash would leave. This holds even after a failed
/// sync, as on Linux, whose page cache keeps serving pages that never reached the disk.
#[derive(Clone, Default)]
pub struct Disk(Arc<Mutex<Inner>>);

/// A file on a [`Disk`]. Clones refer to the same file, which stays usable after it is renamed or removed.
#[derive(Clone)]
pub struct DiskFile {
    disk: Disk,
    file: usize,
}

/// An injected failure of one I/O operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fault {
    /// The operation's number: see [`Disk::count`].
    pub at: u64,
    /// Whether all later operations fail as well.
    pub for_good: bool,
    /// The error. [`io::ErrorKind::StorageFull`] simulates a full disk: only operations that need space fail,
    /// starting with the first one at or after `at`.
    pub kind: io::ErrorKind,
}

/// The kind of an I/O operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IoKind {
    /// Writing to a file.
    Write,
    /// Resizing a file.
    SetLen,
    /// Syncing a file.
    Sync,
    /// Creating a file.
    Create,
    /// Renaming a file.
    Rename,
    /// Removing a file.
    Remove,
    /// Syncing the directory.
    SyncDirectory,
}

impl IoKind {
    /// Returns whether the operation makes data durable.
    #[must_use]
    pub const fn is_sync(self) -> bool {
        matches!(self, Self::Sync | Self::SyncDirectory)
    }

    /// Returns whether the operation changes the directory.
    pub(crate) const fn is_of_names(self) -> bool {
        matches!(self, Self::Create | Self::Rename | Self::Remove)
    }

    /// Returns whether the operation can fail on a full disk.
    #[must_use]
    pub const fn needs_space(self) -> bool {
        matches!(self, Self::Write | Self::SetLen | Self::Create)
    }
}

/// An I/O operation that failed because of an injected fault.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failed {
    /// Its number.
    pub at: u64,
    /// Its kind.
    pub kind: IoKind,
    /// The original name of its file; empty for the directory.
    pub name: String,
}

#[derive(Default)]
struct Inner {
    names: BTreeMap<Arc<str>, usize>,
    /// All files, including unlinked ones.
    files: Vec<File>,
    trace: Option<Trace>,
    count: u64,
    fault: Option<Fault>,
    failed: Option<Failed>,
    /// The disk's capacity in bytes.
    room: Option<u64>,
    frozen: bool,
}

struct File {
    pages: Pages,
    name: Arc<str>,
}

/// One operation in a trace.
#[derive(Clone)]
enum Io {
    Write {
        file: usize,
        at: u64,
        len: usize,
        pieces: Vec<Piece>,
    },
    SetLen {
        file: usize,
        len: u64,
    },
    Sync {
        file: usize,
    },
    /// Some unsynced data may have become durable; later syncs do not change the outcome.
    FailedSync {
        file: usize,
    },
    Create {
        name: Arc<str>,
        file: usize,
    },
    Rename {
        from: Arc<str>,
        to: Arc<str>,
        file: usize,
    },
    Remove {
        name: Arc<str>,
    },
    SyncDirectory,
    FailedSyncDirectory,
    Mark(u64),
}

fn gone() -> io::Error {
    io::Error::other("the disk is frozen: its process has died")
}

fn not_found(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("there is no file {name}"))
}

/// Operations for stores.
impl Disk {
    /// Creates an empty directory.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a file, or truncates an existing one.
    ///
    /// # Errors
    /// If a fault is injected.
    pub fn create(&self, name: &str) -> io::Result<DiskFile> {
        let mut inner = self.lock();
        if let Some(file) = inner.names.get(name).copied() {
            inner.set_len(file, 0)?;
            return Ok(DiskFile { disk: self.clone(), file });
        }
        if let Some(error) = inner.begin(IoKind::Create, name)? {
            return Err(error);
        }
        if inner.room.is_some_and(|room| inner.used() >= room) {
            return Err(inner.full(IoKind::Create, name));
        }
        let (name, file): (Arc<str>, usize) = (name.into(), inner.files.len());
        inner.files.push(File { pages: Pages::default(), name: name.clone() });
        inner.names.insert(name.clone(), file);
        inner.record(|_| Io::Create { name, file });
        Ok(DiskFile { disk: self.clone(), file })
    }

    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if the file does not exist.
    pub fn open(&self, name: &str) -> io::Result<DiskFile> {
        let inner = self.lock();
        inner.alive()?;
        let file = inner.names.get(name).copied().ok_or_else(|| not_found(name))?;
        Ok(DiskFile { disk: self.clone(), file })
    }

    /// Atomically renames a file, replacing any file named `to`.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if the file does not exist, or an injected fault.
    pub fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut inner = self.lock();
        if let Some(error) = inner.begin(IoKind::Rename, from)? {
            return Err(error);
        }
        let file = inner.names.remove(from).ok_or_else(|| not_found(from))?;
        inner.names.insert(to.into(), file);
        inner.record(|_| Io::Rename { from: from.into(), to: to.into(), file });
        Ok(())
    }

    /// Unlinks a file. Open handles can still use it.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if the file does not exist, or an injected fault.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        let mut inner = self.lock();
        if let Some(error) = inner.begin(IoKind::Remove, name)? {
            return Err(error);
        }
        inner.names.remove(name).ok_or_else(|| not_found(name))?;
        inner.record(|_| Io::Remove { name: name.into() });
        Ok(())
    }

    /// Returns the file names, sorted.
    ///
    /// # Errors
    /// If the disk is frozen.
    pub fn list(&self) -> io::Result<Vec<String>> {
        let inner = self.lock();
        inner.alive()?;
        Ok(inner.names.keys().map(ToString::to_string).collect())
    }

    /// Syncs the directory, making all creations, renames and removals so far durable.
    ///
    /// # Errors
    /// If a fault is injected. Unsynced changes may then be lost, and no later sync makes them durable.
    pub fn sync(&self) -> io::Result<()> {
        let mut inner = self.lock();
        if let Some(error) = inner.begin(IoKind::SyncDirectory, "")? {
            inner.record(|_| Io::FailedSyncDirectory);
            return Err(error);
        }
        inner.record(|_| Io::SyncDirectory);
        Ok(())
    }
}

/// File operations for stores.
impl DiskFile {
    /// Returns the file's length in bytes.
    ///
    /// # Errors
    /// If the disk is frozen.
    pub fn len(&self) -> io::Result<u64> {
        let inner = self.disk.lock();
        inner.alive()?;
        Ok(inner.files[self.file].pages.len())
    }

    /// Returns whether the file is empty.
    ///
    /// # Errors
    /// If the disk is frozen.
    pub fn is_empty(&self) -> io::Result<bool> {
        self.len().map(|len| len == 0)
    }

    /// Reads exactly enough bytes at `offset` to fill `out`.
    ///
    /// # Errors
    /// [`io::ErrorKind::UnexpectedEof`] if the file is too short. Also fails if the disk is frozen.
    pub fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let inner = self.disk.lock();
        inner.alive()?;
        inner.files[self.file].pages.read(offset, out)
    }

    /// Writes `data` at `offset`. Writing beyond the end fills the gap with zeros.
    ///
    /// # Errors
    /// If a fault is injected or the disk is full. Part of the data may have been written.
    pub fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut inner = self.disk.lock();
        let name = inner.files[self.file].name.clone();
        if let Some(error) = inner.begin(IoKind::Write, &name)? {
            // A partial write. On a full disk, it covers the part within the file and half of the rest.
            inner.write(self.file, offset, &data[..data.len() / 2])?;
            return Err(error);
        }
        let end = offset.saturating_add(data.len() as u64);
        let grows = end.saturating_sub(inner.files[self.file].pages.len());
        if let Some(room) = inner.room.filter(|_| grows > 0) {
            let missing = inner.used().saturating_add(grows).saturating_sub(room);
            if missing > 0 {
                let fits = (data.len() as u64).saturating_sub(missing) as usize;
                inner.write(self.file, offset, &data[..fits])?;
                return Err(inner.full(IoKind::Write, &name));
            }
        }
        inner.write(self.file, offset, data)
    }

    /// Truncates the file, or extends it with zeros.
    ///
    /// # Errors
    /// If a fault is injected or the disk is full.
    pub fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.lock().set_len(self.file, len)
    }

    /// Makes the file's bytes and length durable. For its name, see [`Disk::sync`].
    ///
    /// # Errors
    /// If a fault is injected. Unsynced data may then be lost, and no later sync makes it durable.
    pub fn sync(&self) -> io::Result<()> {
        let mut inner = self.disk.lock();
        let (file, name) = (self.file, inner.files[self.file].name.clone());
        if let Some(error) = inner.begin(IoKind::Sync, &name)? {
            inner.record(|_| Io::FailedSync { file });
            return Err(error);
        }
        inner.record(|_| Io::Sync { file });
        Ok(())
    }
}

/// Operations for tests.
impl Disk {
    /// Starts recording operations for [`Disk::take_trace`]. The current contents count as durable.
    pub fn record(&self) {
        let mut inner = self.lock();
        inner.trace = Some(Trace::starting_with(&inner.names, &inner.files));
    }

    /// Stops recording, and returns the operations since [`Disk::record`].
    pub fn take_trace(&self) -> Trace {
        self.lock().trace.take().unwrap_or_default()
    }

    /// Adds a mark to the trace, for example to note an acknowledgement. A [`Replay`] reports it as a step.
    pub fn mark(&self, mark: u64) {
        let mut inner = self.lock();
        if !inner.frozen {
            inner.record(|_| Io::Mark(mark));
        }
    }

    /// Returns the number of mutating I/O operations attempted, which is also the number of the next one.
    /// Reads are not counted.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.lock().count
    }

    /// Sets or clears the injected fault.
    pub fn set_fault(&self, fault: Option<Fault>) {
        let mut inner = self.lock();
        inner.fault = fault;
        inner.failed = None;
    }

    /// The first I/O that has failed since [`Disk::set_fault`] or [`Disk::set_room`].
    #[must_use]
    pub fn failed(&self) -> Option<Failed> {
        self.lock().failed.clone()
    }

    /// Sets the disk's capacity in bytes, or removes the limit. Existing data stays even if it exceeds the
    /// capacity.
    pub fn set_room(&self, bytes: Option<u64>) {
        let mut inner = self.lock();
        inner.room = bytes;
        inner.failed = None;
    }

    /// Returns the total size of the files, excluding unlinked ones.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.lock().used()
    }

    /// Simulates the death of the process: every later operation fails and changes nothing.
    pub fn freeze(&self) {
        self.lock().frozen = true;
    }

    /// Returns a copy of the visible contents, as another process would find them if this one were killed.
    #[must_use]
    pub fn copy(&self) -> Self {
        let inner = self.lock();
        Self::of(inner.names.iter().map(|(name, file)| (name.clone(), inner.files[*file].pages.clone())))
    }

    /// Silently corrupts one byte, to simulate bit rot. Does nothing beyond the end of the file.
    pub fn flip(&self, name: &str, offset: u64, mask: u8) {
        let mut inner = self.lock();
        if let Some(file) = inner.names.get(name).copied() {
            let pages = &mut inner.files[file].pages;
            let mut byte = [0];
            if pages.read(offset, &mut byte).is_ok() {
                let _there = pages.write(offset, &[byte[0] ^ mask]);
            }
        }
    }

    /// Creates a disk on which these operations were performed, and which continues recording.
    fn going_on(names: &BTreeMap<Arc<str>, usize>, files: impl Iterator<Item = Pages>, trace: Trace) -> Self {
        let mut files: Vec<File> = files.map(|pages| File { pages, name: "".into() }).collect();
        for (name, file) in names {
            files[*file].name = name.clone();
        }
        let inner = Inner { names: names.clone(), files, trace: Some(trace), ..Inner::default() };
        Self(Arc::new(Mutex::new(inner)))
    }

    fn of(files: impl Iterator<Item = (Arc<str>, Pages)>) -> Self {
        let mut inner = Inner::default();
        for (name, pages) in files {
            inner.names.insert(name.clone(), inner.files.len());
            inner.files.push(File { pages, name });
        }
        Self(Arc::new(Mutex::new(inner)))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    fn alive(&self) -> io::Result<()> {
        if self.frozen { Err(gone()) } else { Ok(()) }
    }

    /// Counts an I/O operation. If it is to fail, the caller applies the failure's partial effects and then
    /// returns the error.
    fn begin(&mut self, kind: IoKind, name: &str) -> io::Result<Option<io::Error>> {
        self.alive()?;
        let number = self.count;
        self.count += 1;
        let Some(fault) = self.fault else { return Ok(None) };
        let full = fault.kind == io::ErrorKind::StorageFull;
        if number < fault.at || (full && !kind.needs_space()) {
            return Ok(None);
        }
        let first = self.failed.is_none();
        let now = if full { first || fault.for_good } else { number == fault.at || fault.for_good };
        if !now {
            return Ok(None);
        }
        self.failed.get_or_insert_with(|| Failed { at: number, kind, name: name.to_owned() });
        Ok(Some(io::Error::new(fault.kind, format!("injected: {kind:?} {name}, I/O {number}"))))
    }

    fn full(&mut self, kind: IoKind, name: &str) -> io::Error {
        let at = self.count.saturating_sub(1);
        self.failed.get_or_insert_with(|| Failed { at, kind, name: name.to_owned() });
        io::Error::new(io::ErrorKind::StorageFull, format!("disk full: {kind:?} {name}, I/O {at}"))
    }

    fn used(&self) -> u64 {
        self.names.values().map(|file| self.files[*file].pages.len()).sum()
    }

    fn write(&mut self, file: usize, at: u64, data: &[u8]) -> io::Result<()> {
        if !data.is_empty() {
            self.files[file].pages.write(at, data)?;
            self.record(|files| {
                let pieces = files[file].pages.pieces(at, data);
                Io::Write { file, at, len: data.len(), pieces }
            });
        }
        Ok(())
    }

    fn set_len(&mut self, file: usize, len: u64) -> io::Result<()> {
        let name = self.files[file].name.clone();
        let there = self.files[file].pages.len();
        // Making a file shorter needs no space.
        let kind = IoKind::SetLen;
        let full = |fault: &Fault| fault.kind == io::ErrorKind::StorageFull;
        if len <= there && self.fault.as_ref().is_some_and(full) {
            self.alive()?;
            self.count += 1;
        } else if let Some(error) = self.begin(kind, &name)? {
            return Err(error);
        }
        if len > there && self.room.is_some_and(|room| self.used().saturating_add(len - there) > room) {
            return Err(self.full(kind, &name));
        }
        self.files[file].pages.set_len(len)?;
        self.record(|_| Io::SetLen { file, len });
        Ok(())
    }

    fn record(&mut self, io: impl FnOnce(&[File]) -> Io) {
        if let Some(trace) = &mut self.trace {
            trace.push(io(&self.files));
        }
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = self.lock();
        let mut map = f.debug_map();
        for (name, file) in &inner.names {
            map.entry(name, &inner.files[*file].pages.len());
        }
        map.finish()
    }
}

impl fmt::Debug for DiskFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = self.disk.lock();
        f.debug_struct("DiskFile").field("name", &inner.files[self.file].name).finish_non_exhaustive()
    }
}
