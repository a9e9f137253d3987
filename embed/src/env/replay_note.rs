//! [`ReplayNote`]: a file that tells which step was running if the process dies in a replay (decision 53).
//!
//! It holds a [`Place`] as text, padded with spaces. It is never synced, because it need not outlast the machine.

use std::{
    fmt,
    fs::{File, OpenOptions},
    io,
    os::unix::fs::FileExt as _,
    path::Path,
    str::FromStr,
};

const FILE: &str = "quorate.applying";

/// Enough for any [`Place`].
const BYTES: usize = 32;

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
        self.position.map_or(Ok(()), |position| write!(f, ".{position}"))
    }
}

impl FromStr for Place {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(match text.trim().split_once('.') {
            Some((index, position)) => Self { index: index.parse()?, position: Some(position.parse()?) },
            None => Self { index: text.trim().parse()?, position: None },
        })
    }
}

#[derive(Debug)]
pub(crate) struct ReplayNote(File);

impl ReplayNote {
    /// Opens and clears the note in `dir`. Also returns what was running when the previous run ended.
    pub(crate) fn open(dir: &Path) -> io::Result<(Self, Option<Place>)> {
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(dir.join(FILE))?;

        let mut text = [0; BYTES];
        let length = file.read_at(&mut text, 0)?;
        let last = String::from_utf8_lossy(&text[..length]).parse().ok();

        let note = Self(file);
        note.write(None);
        Ok((note, last))
    }

    pub(crate) fn write(&self, place: Option<Place>) {
        let text = place.map(|place| place.to_string()).unwrap_or_default();
        let _only_a_hint = self.0.write_all_at(format!("{text:BYTES$}").as_bytes(), 0);
    }
}
