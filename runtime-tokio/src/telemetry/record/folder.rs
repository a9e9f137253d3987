//! The ring of segment files on disk, and saved copies of it.

use std::{
    collections::VecDeque,
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use quorate_core::recording::{CHUNK_HEADER, Head, MAGIC, VERSION};

use super::{DumpError, Put, RecordingDump, RecordingStatus};
use crate::exec::clock;

/// The suffix of segment files.
const SEGMENT: &str = ".flight";

/// The ring keeps this many segments even if they exceed its size limit.
const MIN_SEGMENTS: usize = 2;

/// The name prefix of saved copies, and their maximum number.
const KEPT: &str = "kept-";
const MAX_KEPT: usize = 4;

pub(super) struct Folder {
    dir: PathBuf,
    /// Held while this node records into the directory.
    _lock: File,
    max_bytes: u64,
    put: Put,
    incarnation: u64,
    /// The number of the next segment.
    number: u64,
    /// Oldest first.
    segments: VecDeque<Segment>,
    /// The newest segment, which is being written.
    file: Option<File>,
    /// Bytes written since the node started.
    written: u64,
}

/// A segment file. Segments sort by path, which is oldest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Segment {
    path: PathBuf,
    bytes: u64,
}

/// Creates a directory that only its owner can access, because payloads may be secret.
fn create_private_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

impl Folder {
    /// Creates the directory, or continues the recording in it.
    pub(super) fn open(dir: &Path, head: &Head, max_bytes: u64, put: Put) -> io::Result<Self> {
        let dir = dir.join(format!("group-{}", head.group));
        let with_path =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", dir.display()));
        create_private_dir(&dir).map_err(with_path)?;

        // Two nodes would delete each other's segments.
        let lock = File::create(dir.join("lock")).map_err(with_path)?;
        lock.try_lock().map_err(|error| with_path(error.into()))?;

        let mut folder = Self {
            _lock: lock,
            max_bytes,
            put,
            incarnation: head.incarnation.0,
            number: 0,
            segments: list_segments(&dir).map_err(with_path)?,
            file: None,
            written: 0,
            dir,
        };

        // Incarnations only increase, so these segments come from another node or from before the store was
        // recreated.
        let is_foreign = folder.segments.back().is_some_and(|newest| newest.path >= folder.path(0));
        if is_foreign {
            folder.keep()?;
            for segment in folder.segments.drain(..) {
                fs::remove_file(segment.path)?;
            }
        }
        Ok(folder)
    }

    /// Begins a segment.
    pub(super) fn begin(&mut self) -> io::Result<()> {
        let path = self.path(self.number);
        self.number += 1;
        self.file = Some(File::create_new(&path)?);
        self.segments.push_back(Segment { path, bytes: 0 });

        let mut head = MAGIC.to_vec();
        head.extend_from_slice(&VERSION.to_le_bytes());
        self.write(&head)
    }

    /// Appends a chunk to the newest segment, and deletes the oldest segments if the ring is too large.
    pub(super) fn add(&mut self, notes: &[u8]) -> io::Result<()> {
        if notes.is_empty() {
            return Ok(());
        }

        let len =
            u32::try_from(notes.len()).map_err(|_| io::Error::other("a chunk is smaller than 4 GiB"))?;
        let mut head = [0; CHUNK_HEADER];
        head[..4].copy_from_slice(&len.to_le_bytes());
        head[4..].copy_from_slice(&crc32c::crc32c(notes).to_le_bytes());
        self.write(&head)?;
        self.write(notes)?;

        while self.on_disk() > self.max_bytes && self.segments.len() > MIN_SEGMENTS {
            let Some(oldest) = self.segments.pop_front() else { break };
            fs::remove_file(oldest.path)?;
        }
        Ok(())
    }

    /// Sets the sizes in `status`.
    pub(super) fn report_sizes(&self, status: &mut RecordingStatus) {
        status.bytes = self.written;
        status.on_disk = self.on_disk();
        status.segments = self.segments.len() as u64;
    }

    /// Copies all segments into a directory that must not exist yet.
    pub(super) fn dump(&self, dir: PathBuf) -> Result<RecordingDump, DumpError> {
        match self.copy(&dir) {
            Ok(dump) => Ok(dump),
            Err(source) => Err(DumpError::Io { dir, source }),
        }
    }

    /// Saves a copy under a name that is never reused, and deletes the oldest copies.
    pub(super) fn keep(&self) -> io::Result<()> {
        let copy_path = |us: u64| self.dir.join(format!("{KEPT}{us:020}"));
        let mut us = clock::wall();
        while copy_path(us).exists() {
            us += 1;
        }
        self.copy(&copy_path(us))?;

        self.delete_oldest_copies()
    }

    fn delete_oldest_copies(&self) -> io::Result<()> {
        let mut kept = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(KEPT) {
                kept.push(entry.path());
            }
        }

        kept.sort();
        for oldest in kept.iter().take(kept.len().saturating_sub(MAX_KEPT)) {
            fs::remove_dir_all(oldest)?;
        }
        Ok(())
    }

    fn copy(&self, to: &Path) -> io::Result<RecordingDump> {
        if let Some(parent) = to.parent() {
            create_private_dir(parent)?;
        }
        DirBuilder::new().mode(0o700).create(to)?;

        let mut bytes = 0;
        for (position, segment) in self.segments.iter().enumerate() {
            let copy = to.join(segment.path.file_name().unwrap_or_default());

            // Finished segments never change, so they are linked if the file system supports it.
            let is_finished = position + 1 < self.segments.len() || self.file.is_none();
            let linked = if is_finished { fs::hard_link(&segment.path, &copy).is_ok() } else { false };
            if !linked {
                fs::copy(&segment.path, &copy)?;
            }

            bytes += segment.bytes;
        }
        Ok(RecordingDump { segments: self.segments.len() as u64, bytes })
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let file = self.file.as_mut().ok_or_else(|| io::Error::other("notes before any segment"))?;
        (self.put)(file, bytes)?;

        self.written += bytes.len() as u64;
        if let Some(newest) = self.segments.back_mut() {
            newest.bytes += bytes.len() as u64;
        }
        Ok(())
    }

    fn on_disk(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Returns a segment's path. Paths sort by incarnation, then by segment number.
    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{:020}-{number:010}{SEGMENT}", self.incarnation))
    }
}

/// Lists the existing segments, oldest first.
fn list_segments(dir: &Path) -> io::Result<VecDeque<Segment>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().ends_with(SEGMENT) {
            found.push(Segment { path: entry.path(), bytes: entry.metadata()?.len() });
        }
    }

    found.sort();
    Ok(found.into())
}
