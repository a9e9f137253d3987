//! The file in which `quorate cluster skip` leaves a step for the node's next start (decision 62).
//!
//! It holds one [`Place`] as text, and counts like `QUORATE_SKIP`. It is never synced, because the operator would notice
//! its loss and repeat the command.

use std::{fs, io, path::Path};

use super::replay_note::Place;

const FILE: &str = "quorate.skip";

pub(crate) fn read(dir: &Path) -> Option<Place> {
    // Without its line break, a number could be the start of another.
    fs::read_to_string(dir.join(FILE)).ok()?.strip_suffix('\n')?.parse().ok()
}

pub(crate) fn write(dir: &Path, place: Place) -> io::Result<()> {
    fs::write(dir.join(FILE), format!("{place}\n"))
}

pub(crate) fn remove(dir: &Path) {
    let _absent = fs::remove_file(dir.join(FILE));
}
