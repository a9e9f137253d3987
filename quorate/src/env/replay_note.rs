//! [`ReplayNote`]: a file that tells at which steps the process has died or hung (decision 67).
//!
//! It is text with one [`Place`] per line, padded to a fixed length. The first line is the step that is running in a
//! replay, or blank. The others are the suspects. The file is never synced, because a replay would find them again.

use std::{
    collections::BTreeSet,
    fmt,
    fs::{File, OpenOptions},
    io::{self, Read as _},
    os::unix::fs::FileExt as _,
    path::Path,
    str::FromStr,
    sync::{Mutex, PoisonError},
};

const FILE: &str = "quorate.applying";

/// Enough for any [`Place`] and a line break.
const LINE_BYTES: usize = 32;

/// The commands of a log entry, written `INDEX`, or one of its steps, written `INDEX.POSITION`. Only timers are noted
/// one by one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Place {
    pub(crate) index: u64,
    pub(crate) position: Option<u32>,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.index)?;
        if let Some(position) = self.position {
            write!(f, ".{position}")?;
        }
        Ok(())
    }
}

impl FromStr for Place {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        match text.split_once('.') {
            Some((index, position)) => Ok(Self { index: index.parse()?, position: Some(position.parse()?) }),
            None => Ok(Self { index: text.parse()?, position: None }),
        }
    }
}

#[derive(Debug)]
pub(crate) struct ReplayNote {
    file: File,
    /// The steps at which this node has died or hung. Only these can be skipped.
    suspects: Mutex<BTreeSet<Place>>,
}

impl ReplayNote {
    /// Opens the note in `dir`. Also returns what was running when the previous run ended, which becomes a suspect.
    pub(crate) fn open(dir: &Path) -> io::Result<(Self, Option<Place>)> {
        let mut file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(dir.join(FILE))?;
        let mut text = Vec::new();
        file.read_to_end(&mut text)?;

        let mut lines = text.chunks(LINE_BYTES).map(|line| String::from_utf8_lossy(line).parse().ok());
        let interrupted = lines.next().flatten();
        let suspects = lines.flatten().collect();
        let note = Self { file, suspects: Mutex::new(suspects) };

        if let Some(place) = interrupted {
            note.suspect(place);
        }
        note.set_running(None);
        Ok((note, interrupted))
    }

    pub(crate) fn set_running(&self, place: Option<Place>) {
        self.write_line(0, place);
    }

    pub(crate) fn suspect(&self, place: Place) {
        let mut suspects = self.suspects.lock().unwrap_or_else(PoisonError::into_inner);
        let is_new = suspects.insert(place);
        if !is_new {
            return;
        }

        for (line, suspect) in (1..).zip(suspects.iter()) {
            self.write_line(line, Some(*suspect));
        }
    }

    pub(crate) fn suspects(&self) -> BTreeSet<Place> {
        self.suspects.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn write_line(&self, line: usize, place: Option<Place>) {
        let text = place.map(|place| place.to_string()).unwrap_or_default();
        let padded = format!("{text:width$}\n", width = LINE_BYTES - 1);

        let offset = (line * LINE_BYTES) as u64;
        let _only_a_hint = self.file.write_all_at(padded.as_bytes(), offset);
    }
}
