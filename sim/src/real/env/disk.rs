//! A server's disk: the conformance suite's [`Disk`], kept across processes and seen as a store's directory.

use std::{
    any::Any,
    fmt, io,
    sync::{Arc, Mutex},
};

use quorate_storage_conformance::{self as conformance, Disk, DiskFile, Left};
use quorate_storage_redb::Directory;
use redb::StorageBackend;

use super::{Exit, Process, Run, lock};
use crate::{
    Count,
    rng::{Purpose, Rng},
};

pub(crate) struct Drive {
    run: Arc<Run>,
    state: Mutex<State>,
}

struct State {
    disk: Disk,
    /// The capacity in bytes while the disk is full.
    room: Option<u64>,
    /// Whether a bit has flipped or the contents were replaced, since the disk was formatted.
    is_harmed: bool,
    rng: Rng,
}

impl Drive {
    pub(super) fn new(run: &Arc<Run>) -> Self {
        let state = State { disk: Disk::new(), room: None, is_harmed: false, rng: run.rng(Purpose::Disk) };
        state.disk.record();
        Self { run: run.clone(), state: Mutex::new(state) }
    }

    /// Returns the directory as `process` sees it.
    pub(crate) fn mount(&self, process: &Arc<Process>) -> impl Directory {
        Mount { disk: lock(&self.state).disk.clone(), process: process.clone(), run: self.run.clone() }
    }

    /// Replaces the contents with what `fill` writes to an empty disk, durably and without faults.
    pub(crate) fn format<T>(&self, fill: impl FnOnce(Mount) -> T) -> T {
        let disk = Disk::new();
        let filled = fill(Mount { disk: disk.clone(), process: Arc::default(), run: self.run.clone() });
        self.restore(&disk);
        lock(&self.state).is_harmed = false;
        filled
    }

    /// Lets `change` work on the contents, durably and without faults. No process may be running.
    pub(crate) fn edit<T>(&self, change: impl FnOnce(Mount) -> T) -> T {
        let disk = self.copy();
        let changed = change(Mount { disk: disk.clone(), process: Arc::default(), run: self.run.clone() });
        lock(&self.state).replace(disk.copy(), true);
        changed
    }

    /// Returns a copy of the contents, like a volume snapshot.
    pub(crate) fn copy(&self) -> Disk {
        lock(&self.state).disk.copy()
    }

    /// Replaces the contents, durably. No process may be running.
    pub(crate) fn restore(&self, copy: &Disk) {
        let mut state = lock(&self.state);
        state.replace(copy.copy(), true);
        state.is_harmed = copy.list().is_ok_and(|names| !names.is_empty());
    }

    /// Fails the run unless an injected fault explains a repair. Otherwise peers would make up for bugs in the store.
    pub(super) fn check_repair(&self, what: &str) {
        if !lock(&self.state).is_harmed {
            self.run.fail("repair", format!("{what}, although no fault has damaged its disk"));
        }
    }

    /// Leaves the disk as the next process finds it.
    pub(super) fn recover(&self, exit: Exit) {
        let mut state = lock(&self.state);
        if exit == Exit::Killed && state.rng.chance(0.5) {
            // The kernel has written everything back.
            let disk = state.disk.copy();
            return state.replace(disk, true);
        }
        let (trace, mut rng) = (state.disk.take_trace(), conformance::Rng::new(state.rng.next()));
        let mut replay = trace.replay();
        while replay.step(&mut rng).is_some() {}
        if exit == Exit::Killed {
            return state.replace(replay.killed(), false);
        }
        if replay.has_pending() {
            self.run.count(Count::LostWrites);
        }
        let left = state.rng.pick(&[
            Left::Nothing,
            Left::Some(50),
            Left::Some(90),
            Left::Newest(1),
            Left::Newest(3),
        ]);
        state.replace(replay.image(left, &mut rng), true);
    }

    /// Makes one of the next operations fail, and possibly all later ones of this process.
    pub(super) fn fail_soon(&self) {
        let State { disk, rng, .. } = &mut *lock(&self.state);
        let kind = rng.pick(&[io::ErrorKind::Other, io::ErrorKind::Other, io::ErrorKind::StorageFull]);
        disk.set_fault(Some(conformance::Fault {
            at: disk.count() + rng.below(30),
            for_good: rng.chance(0.3),
            kind,
        }));
    }

    /// Leaves little or no free space.
    pub(super) fn fill(&self) {
        let State { disk, room, rng, .. } = &mut *lock(&self.state);
        *room = Some(disk.used() + rng.magnitude(1, 100_000));
        disk.set_room(*room);
    }

    /// Ends [`Drive::fail_soon`] and [`Drive::fill`].
    pub(super) fn repair(&self) {
        let State { disk, room, .. } = &mut *lock(&self.state);
        *room = None;
        disk.set_room(None);
        disk.set_fault(None);
    }

    /// Durably flips a bit in a file whose name ends with `suffix`, and syncs the rest of that file. Returns the
    /// file and the offset, if there is such a file.
    pub(crate) fn rot(&self, suffix: &str) -> Option<(String, u64)> {
        let State { disk, rng, is_harmed, .. } = &mut *lock(&self.state);
        let mut names = disk.list().ok()?;
        names.retain(|name| name.ends_with(suffix));
        let name = names.get(rng.index(names.len()))?;
        let file = disk.open(name).ok()?;
        let (len, mut byte, mut offset) = (file.len().ok()?, [0], 0);
        // Most of a store's file is unused, and zero.
        for _ in 0..1000 {
            offset = rng.below(len);
            file.read_at(offset, &mut byte).ok()?;
            if byte != [0] {
                break;
            }
        }
        file.write_at(offset, &[byte[0] ^ (1 << rng.below(8))]).ok()?;
        // The bit has flipped even if an injected error fails the sync.
        drop(file.sync());
        self.run.count(Count::Rotten);
        *is_harmed = true;
        Some((name.clone(), offset))
    }
}

impl State {
    fn replace(&mut self, disk: Disk, durable: bool) {
        if durable {
            disk.record();
        }
        disk.set_room(self.room);
        self.disk = disk;
    }
}

/// A disk as one process sees it.
#[derive(Clone)]
pub(crate) struct Mount {
    disk: Disk,
    process: Arc<Process>,
    run: Arc<Run>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Change {
    Data,
    /// A file is created or removed.
    Name,
    /// This publishes a snapshot or a new store.
    Rename,
    Sync,
}

impl Mount {
    fn check_alive(&self) -> io::Result<()> {
        if self.process.is_alive() { Ok(()) } else { Err(io::Error::other("the process has ended")) }
    }

    /// Performs an operation that changes the disk, unless the process ends first.
    fn change<T>(&self, change: Change, operation: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.check_alive()?;
        if self.process.burn_fuse(change) {
            self.run.count(Count::TornWrites);
        }
        self.check_alive()?;
        operation().inspect_err(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                self.run.note(|| format!("disk error: {error}"));
                self.run.count(if error.kind() == io::ErrorKind::StorageFull {
                    Count::Full
                } else {
                    Count::DiskFailures
                });
                self.process.io_failed.set();
                if change == Change::Sync {
                    self.process.sync_failed.set();
                }
            }
        })
    }

    fn backend(&self, file: DiskFile) -> Box<dyn StorageBackend> {
        Box::new(File { file, mount: self.clone() })
    }
}

impl fmt::Debug for Mount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.disk.fmt(f)
    }
}

impl Directory for Mount {
    /// Always succeeds, because a server runs one process at a time.
    fn lock(&self) -> io::Result<Option<Box<dyn Any + Send>>> {
        Ok(Some(Box::new(())))
    }

    fn open(&self, name: &str) -> io::Result<Option<Box<dyn StorageBackend>>> {
        self.check_alive()?;
        match self.disk.open(name) {
            Ok(file) => Ok(Some(self.backend(file))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn StorageBackend>> {
        self.change(Change::Name, || self.disk.create(name)).map(|file| self.backend(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change(Change::Rename, || self.disk.rename(from, to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.change(Change::Name, || self.disk.remove(name))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.check_alive()?;
        self.disk.list()
    }

    fn sync(&self) -> io::Result<()> {
        self.change(Change::Sync, || self.disk.sync())
    }
}

#[derive(Debug)]
struct File {
    file: DiskFile,
    mount: Mount,
}

impl StorageBackend for File {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.mount.check_alive()?;
        self.file.read_at(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.mount.change(Change::Data, || self.file.set_len(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.mount.change(Change::Sync, || self.file.sync())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.mount.run.digest(&(offset, crc32c::crc32c(data)));
        self.mount.change(Change::Data, || self.file.write_at(offset, data))
    }
}
