//! [`Files`]: what a node keeps in its data directory.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use crate::{
    cluster::backup::DIVERGED,
    env::state_dir::{Contents, has_state, kept_paths},
    formation::system::{BEFORE_RECOVERY, FORMER_DATA},
};

/// The sizes of a node's files, in bytes. The state on disk counts its own.
#[derive(Clone, Default, Debug)]
pub(crate) struct Files {
    /// The store's file, which has the log.
    pub(super) store: u64,
    pub(super) newest_snapshot: u64,
    /// The snapshots before it.
    pub(super) superseded: u64,
    /// How much of the next one has been written.
    pub(super) partial_snapshot: u64,
    /// The states that were replaced by a peer's, and are kept for an operator to examine.
    pub(super) copies: Vec<(PathBuf, u64)>,
    /// What only an operator may delete.
    pub(super) backups: u64,
    pub(super) former_data: u64,
}

impl Files {
    /// Lists the data directory `dir`. It may block.
    pub(super) fn of(dir: &Path) -> Self {
        let mut files = Self::default();
        let mut paths: Vec<PathBuf> =
            fs::read_dir(dir).into_iter().flatten().flatten().map(|it| it.path()).collect();

        // The name of a snapshot sorts by its index.
        paths.sort_unstable();
        for path in paths {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            match path.extension().and_then(|extension| extension.to_str()) {
                Some("store") => files.store += size_of(&path),
                Some("snapshot") => {
                    files.superseded += files.newest_snapshot;
                    files.newest_snapshot = size_of(&path);
                }
                Some("taking" | "receiving") => {
                    files.partial_snapshot = files.partial_snapshot.max(size_of(&path));
                }
                Some("backup") if name.starts_with(DIVERGED) => files.add_copy(path),
                Some("backup") => files.backups += size_of(&path),
                _ if name.starts_with(FORMER_DATA) || name.starts_with(BEFORE_RECOVERY) => {
                    files.former_data += size_of(&path);
                }
                _ => {}
            }
        }

        // Until the repair has ended, the damaged state may be the only one.
        let kept: Vec<PathBuf> = kept_paths(dir).into_iter().filter(|path| path.exists()).collect();
        if !kept.is_empty() && has_state(dir, Contents::Database) {
            kept.into_iter().for_each(|path| files.add_copy(path));
        }
        files
    }

    /// Returns the size of what the node can give up.
    pub(super) fn optional(&self) -> u64 {
        self.superseded + self.copies.iter().map(|(_, bytes)| bytes).sum::<u64>()
    }

    fn add_copy(&mut self, path: PathBuf) {
        let bytes = size_of(&path);
        self.copies.push((path, bytes));
    }
}

/// Returns the size of a file, or of all that is in a directory. It follows no link.
fn size_of(path: &Path) -> u64 {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => {
            fs::read_dir(path).into_iter().flatten().flatten().map(|entry| size_of(&entry.path())).sum()
        }
        // The store's file has holes.
        Ok(found) => found.len().min(found.blocks() * 512),
        Err(_) => 0,
    }
}
