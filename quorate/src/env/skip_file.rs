//! The file in which `quorate cluster skip` leaves steps for the node's next start (decision 62).
//!
//! It holds one [`Place`] per line, and counts like `QUORATE_SKIP`. It is never synced, because the operator would notice
//! its loss and repeat the command.

use std::{collections::BTreeSet, fs, io, path::Path};

use super::replay_note::Place;

const FILE: &str = "quorate.skip";

pub(crate) fn read(dir: &Path) -> BTreeSet<Place> {
    let text = fs::read_to_string(dir.join(FILE)).unwrap_or_default();

    // Without its line break, a number could be the start of another.
    text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')?.parse().ok()).collect()
}

/// Keeps the earlier steps, because a replay may hang at a later one before they have a verdict.
pub(crate) fn add(dir: &Path, place: Place) -> io::Result<()> {
    let mut places = read(dir);
    places.insert(place);

    let lines: Vec<_> = places.iter().map(|place| format!("{place}\n")).collect();
    fs::write(dir.join(FILE), lines.concat())
}

pub(crate) fn remove(dir: &Path) {
    let _absent = fs::remove_file(dir.join(FILE));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_keeps_earlier_steps_and_ignores_a_torn_line() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), "7.0\n12").unwrap();
        add(dir.path(), "9".parse().unwrap()).unwrap();
        assert_eq!(Vec::from_iter(read(dir.path()).iter().map(Place::to_string)), ["7.0", "9"]);
    }
}
