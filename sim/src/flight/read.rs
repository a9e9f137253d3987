//! Reads and validates recordings one note (record) at a time.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, BufReader, Read},
    path::{Path, PathBuf},
};

use quorate_core::{
    Action, Input, Instant,
    recording::{Begin, CHUNK_HEADER, Ended, Head, MAGIC, Note, Polled, VERSION},
};

use super::FlightError;

/// Upper bound on the offset at which a segment's [`Head`] ends.
const MAX_HEAD: u64 = 512;

/// The encoded discriminant of [`Begin::Gap`].
const GAP: u8 = 2;

/// A decoded note.
pub(super) enum Item {
    Begin(Box<Head>, Begin),
    Step(Instant, Input),
    /// With the actions, if they were recorded.
    Polled(Polled, Option<Vec<Action>>),
    End(Ended),
}

/// A segment file of which only the head has been read.
pub(super) struct Segment {
    pub(super) file: PathBuf,
    pub(super) head: Head,
    /// The segment follows a gap.
    pub(super) is_gap: bool,
    /// The notes of a segment that is in memory, until they are read. `file` is then only a name.
    notes: Option<Vec<u8>>,
}

/// All segments of one node, in order.
pub(super) struct Recording {
    /// The first segment is the one being read.
    segments: VecDeque<Segment>,
    open: Option<Open>,
    /// Actions read ahead of the `Polled` note that counts them.
    actions: Vec<Action>,
    /// The number of notes read from the current file.
    pub(super) note: u64,
    /// An incarnation ended in a torn chunk, after a kill or power failure.
    pub(super) torn: bool,
}

/// A segment that is being read.
struct Open {
    file: Box<dyn Read>,
    /// Bytes that are left in the file.
    left: u64,
    chunk: Vec<u8>,
    at: usize,
}

/// Finds the segments in these files and directories. A directory is a group's, or contains such directories.
pub(super) fn find(paths: &[PathBuf]) -> Result<Vec<Segment>, FlightError> {
    let mut found = Vec::new();
    for path in paths {
        let before = found.len();
        if !path.is_dir() {
            found.extend(Segment::open(path)?);
            continue;
        }
        let mut dirs = vec![path.clone()];
        dirs.extend(entries(path, |name, is_dir| is_dir && name.starts_with("group-"))?);
        for dir in dirs {
            for file in entries(&dir, |name, is_dir| !is_dir && name.ends_with(".flight"))? {
                found.extend(Segment::open(&file)?);
            }
        }
        if found.len() == before {
            let found = "the directory has no segments".to_owned();
            return Err(FlightError::NotARecording { file: path.clone(), found });
        }
    }
    Ok(found)
}

fn entries(dir: &Path, is_wanted: impl Fn(&str, bool) -> bool) -> Result<Vec<PathBuf>, FlightError> {
    let failed = |source| FlightError::Io { file: dir.to_owned(), source };
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let path = entry.path();
        if is_wanted(&entry.file_name().to_string_lossy(), path.is_dir()) {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

impl Segment {
    /// Wraps the notes of a whole incarnation that began at `at` µs. Returns `None` if they have no head.
    #[cfg(feature = "real")]
    pub(super) fn in_memory(at: u64, notes: Vec<u8>) -> Option<Self> {
        let ((_, head), _) = postcard::take_from_bytes::<(u8, Head)>(&notes).ok()?;
        let file = format!("group {}", head.group.0).into();
        Some(Self { file, head: Head { unix_us: at, ..head }, is_gap: false, notes: Some(notes) })
    }

    /// Reads a segment's head. Returns `None` if the process was killed before it wrote the head.
    fn open(path: &Path) -> Result<Option<Self>, FlightError> {
        let failed = |source| FlightError::Io { file: path.to_owned(), source };
        let mut file = File::open(path).map_err(failed)?;
        let mut begin = Vec::new();
        file.by_ref().take(MAX_HEAD).read_to_end(&mut begin).map_err(failed)?;
        let magic = &begin[..begin.len().min(MAGIC.len())];
        if !MAGIC.starts_with(magic) || begin.is_empty() {
            let found =
                format!("it begins with {:?}", String::from_utf8_lossy(&begin[..begin.len().min(40)]));
            return Err(FlightError::NotARecording { file: path.to_owned(), found });
        }
        let Some(rest) = begin.get(MAGIC.len()..) else { return Ok(None) };
        let Some((version, rest)) = rest.split_first_chunk() else { return Ok(None) };
        let found = u32::from_le_bytes(*version);
        if found != VERSION {
            return Err(FlightError::UnknownVersion { file: path.to_owned(), found });
        }
        let Some((header, chunk)) = rest.split_first_chunk::<CHUNK_HEADER>() else { return Ok(None) };
        let [len @ .., _, _, _, _] = *header;
        let torn = u64::from(u32::from_le_bytes(len)) > chunk.len() as u64 && (begin.len() as u64) < MAX_HEAD;
        // The first note is `Note::Begin`: its discriminant, the head, then the discriminant of `Begin`.
        match postcard::take_from_bytes::<(u8, Head, u8)>(chunk) {
            Ok(((0, head, begin), _)) if head.node.0 > 0 => {
                Ok(Some(Self { file: path.to_owned(), head, is_gap: begin == GAP, notes: None }))
            }
            Err(_) if torn => Ok(None),
            Ok(_) | Err(_) => {
                let what = "invalid segment header: the recording is corrupt".to_owned();
                Err(FlightError::Malformed { file: path.to_owned(), note: 1, what })
            }
        }
    }
}

impl Recording {
    /// Creates a recording from sorted segments.
    pub(super) const fn of(segments: VecDeque<Segment>) -> Self {
        Self { segments, open: None, actions: Vec::new(), note: 0, torn: false }
    }

    /// Returns the path of the current or last segment.
    pub(super) fn file(&self) -> PathBuf {
        self.segments.front().map(|segment| segment.file.clone()).unwrap_or_default()
    }

    /// Returns the next item, or `None` at the end.
    pub(super) fn next(&mut self) -> Result<Option<Item>, FlightError> {
        loop {
            let notes = self.segments.front_mut().and_then(|segment| segment.notes.take());
            let Some(segment) = self.segments.front() else { return Ok(None) };
            let open = match &mut self.open {
                Some(open) => open,
                closed => {
                    self.note = 0;
                    let open = Open::new(&segment.file, notes);
                    closed.insert(
                        open.map_err(|source| FlightError::Io { file: segment.file.clone(), source })?,
                    )
                }
            };
            if open.at == open.chunk.len() {
                match open.next_chunk() {
                    Ok(Chunk::Whole) => {}
                    Ok(Chunk::End) if self.segments.len() == 1 => return Ok(None),
                    Ok(Chunk::End) => {
                        self.segments.pop_front();
                        self.open = None;
                        continue;
                    }
                    Ok(Chunk::Torn) => {
                        self.tear()?;
                        continue;
                    }
                    Ok(Chunk::Damaged) => {
                        self.note += 1;
                        return Err(self.malformed("checksum mismatch: the recording is corrupt"));
                    }
                    Err(source) => return Err(FlightError::Io { file: segment.file.clone(), source }),
                }
            }
            self.note += 1;
            match self.parse()? {
                Note::Begin(mut head, begin) => {
                    // The notes of a segment in memory have no wall-clock time.
                    head.unix_us = self.segments.front().map_or(head.unix_us, |segment| segment.head.unix_us);
                    return Ok(Some(Item::Begin(Box::new(head), begin)));
                }
                Note::Step(now, input) => return Ok(Some(Item::Step(now, input))),
                Note::Action(action) => self.actions.push(action),
                Note::Polled(polled) => {
                    let actions = std::mem::take(&mut self.actions);
                    if !actions.is_empty() && actions.len() as u64 != polled.count {
                        return Err(self.malformed("wrong number of actions: the recording is corrupt"));
                    }
                    return Ok(Some(Item::Polled(polled, (!actions.is_empty()).then_some(actions))));
                }
                Note::End(ended) => return Ok(Some(Item::End(ended))),
            }
        }
    }

    pub(super) fn malformed(&self, what: impl Into<String>) -> FlightError {
        FlightError::Malformed { file: self.file(), note: self.note, what: what.into() }
    }

    fn parse(&mut self) -> Result<Note, FlightError> {
        let Some(open) = &mut self.open else { return Err(self.malformed("no segment is open")) };
        match postcard::take_from_bytes::<Note>(&open.chunk[open.at..]) {
            Ok((note, rest)) => {
                open.at = open.chunk.len() - rest.len();
                Ok(note)
            }
            Err(error) => Err(self.malformed(format!("{error}: the recording is corrupt"))),
        }
    }

    /// Handles a partial or corrupt final chunk, which is valid only at the end of an incarnation.
    fn tear(&mut self) -> Result<(), FlightError> {
        let next = self.segments.get(1).map(|next| next.head.incarnation);
        if next.is_some() && next == self.segments.front().map(|segment| segment.head.incarnation) {
            self.note += 1;
            return Err(self.malformed(
                "the segment is corrupt here, but its incarnation continues in the next segment: replay the \
                 earlier and later segments separately",
            ));
        }
        self.torn = true;
        self.actions.clear();
        if let Some(open) = &mut self.open {
            open.chunk.clear();
            (open.left, open.at) = (0, 0);
        }
        Ok(())
    }
}

/// The result of reading a chunk.
enum Chunk {
    Whole,
    /// The last chunk of the file is incomplete or corrupt.
    Torn,
    /// A corrupt chunk is followed by more data, which a crash cannot cause.
    Damaged,
    End,
}

impl Open {
    fn new(path: &Path, notes: Option<Vec<u8>>) -> io::Result<Self> {
        if let Some(chunk) = notes {
            return Ok(Self { file: Box::new(io::empty()), left: 0, chunk, at: 0 });
        }
        let mut file = File::open(path)?;
        let before = MAGIC.len() + size_of_val(&VERSION);
        let left = file.metadata()?.len().saturating_sub(before as u64);
        file.read_exact(&mut vec![0; before])?;
        Ok(Self { file: Box::new(BufReader::new(file)), left, chunk: Vec::new(), at: 0 })
    }

    fn next_chunk(&mut self) -> io::Result<Chunk> {
        self.at = 0;
        self.chunk.clear();
        if self.left == 0 {
            return Ok(Chunk::End);
        }
        if self.left < CHUNK_HEADER as u64 {
            return Ok(Chunk::Torn);
        }
        let (len, crc) = (self.number()?, self.number()?);
        if len == 0 || u64::from(len) > self.left {
            return Ok(Chunk::Torn);
        }
        self.chunk.resize(len as usize, 0);
        self.file.read_exact(&mut self.chunk)?;
        self.left -= u64::from(len);
        if crc32c::crc32c(&self.chunk) != crc {
            self.chunk.clear();
            return Ok(if self.left == 0 { Chunk::Torn } else { Chunk::Damaged });
        }
        Ok(Chunk::Whole)
    }

    fn number(&mut self) -> io::Result<u32> {
        let mut bytes = [0; 4];
        self.file.read_exact(&mut bytes)?;
        self.left -= 4;
        Ok(u32::from_le_bytes(bytes))
    }
}
