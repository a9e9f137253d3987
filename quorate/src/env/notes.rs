//! The small files in which one run of a node, or its operator, leaves word for the next (decision 67).

use std::{
    fs::{self, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

/// Holds the [`Record`](crate::confirm::Record) of a sole voter.
pub(crate) const RECORD: &str = "quorate.record";

/// Unless it is empty, the next start keeps whatever state its replay computes.
pub const KEEP_STATE: &str = "quorate.keep-state";

/// Implements [`Disk::write_note`](super::Disk::write_note).
pub(crate) fn write(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let path = dir.join(name);
    if bytes.is_empty() {
        return fs::remove_file(path).or_else(|error| match error.kind() {
            io::ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        });
    }

    // One write, and no truncation, so that a kill leaves the old contents or the new.
    OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?.write_all(bytes)
}
