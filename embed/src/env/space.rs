//! The free space of a disk, and the file that keeps a little of it back (decision 58).

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use nix::sys::statvfs::statvfs;
use tokio::task::spawn_blocking;

use super::state_dir::STATE;

/// Its space is given back when the disk is full, so that the node can still start and delete.
const RESERVE_FILE: &str = "quorate.reserve";

const MAX_RESERVE: u64 = 128 << 20;
const MAX_RESERVE_FILE: u64 = 16 << 20;

/// The size of a file system, in bytes. Not a stable interface.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// What this process may still use.
    pub free: u64,
    /// The whole size.
    pub capacity: u64,
}

impl Space {
    /// Measures the file system of `path`. Some mounts report no size.
    pub(crate) fn of(path: &Path) -> Option<Self> {
        let stats = statvfs(path).ok()?;
        if stats.blocks() == 0 {
            return None;
        }

        let bytes = |blocks| u64::try_from(u128::from(blocks) * u128::from(stats.fragment_size())).ok();
        Some(Self { free: bytes(stats.blocks_available())?, capacity: bytes(stats.blocks())? })
    }

    /// Returns how much the state must leave for the log, and for the checkpoints of the commands that delete.
    pub(crate) fn reserve(self) -> u64 {
        MAX_RESERVE.min(self.capacity / 4)
    }

    /// Returns whether half of the reserve is gone too.
    pub(crate) fn is_critical(self) -> bool {
        self.free < self.reserve() / 2
    }
}

/// What a node knows about its disks.
#[derive(Clone, Copy)]
pub(crate) struct Measurement {
    /// The disks of the log and of the state, which are usually the same.
    pub(crate) log: Space,
    pub(crate) state: Space,
    pub(crate) largest_snapshot: u64,
    /// How much of the next one has been written.
    pub(crate) partial_snapshot: u64,
}

impl Measurement {
    pub(crate) const fn of(space: Space) -> Self {
        Self { log: space, state: space, largest_snapshot: 0, partial_snapshot: 0 }
    }

    /// Measures the data directory `dir`, and deletes or creates its reserve file as needed.
    pub(crate) async fn of_directory(dir: PathBuf) -> Option<Self> {
        let measure = move || {
            let log = Space::of(&dir)?;
            tend_reserve_file(&dir, log, true);

            let state = Space::of(&dir.join(STATE)).unwrap_or(log);
            let largest_snapshot = largest_file_size(&dir, &["snapshot"]);
            let partial_snapshot = largest_file_size(&dir, &["taking", "receiving"]);
            Some(Self { log, state, largest_snapshot, partial_snapshot })
        };
        spawn_blocking(measure).await.ok()?
    }
}

/// Deletes the reserve file in `dir` if its space is needed. Creates it again once there is plenty, if `may_create`.
pub(crate) fn tend_reserve_file(dir: &Path, space: Space, may_create: bool) {
    let path = dir.join(RESERVE_FILE);
    if space.is_critical() {
        let _absent = fs::remove_file(path);
        return;
    }

    let has_plenty = space.free > 2 * space.reserve();
    if may_create && has_plenty && !path.exists() {
        let bytes = MAX_RESERVE_FILE.min(space.reserve() / 4);
        let allocated = allocate(&path, bytes);
        if allocated.is_err() {
            // The node works without it.
            let _absent = fs::remove_file(path);
        }
    }
}

#[cfg(target_os = "linux")]
fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
    let file = fs::File::create(path)?;
    let len = bytes.try_into().map_err(io::Error::other)?;
    nix::fcntl::posix_fallocate(file, 0, len)?;
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
    use io::Read as _;

    let mut file = fs::File::create(path)?;
    io::copy(&mut io::repeat(0).take(bytes), &mut file)?;
    Ok(())
}

/// Returns the size of the largest file in `dir` that has one of `extensions`, or 0 if there is none.
fn largest_file_size(dir: &Path, extensions: &[&str]) -> u64 {
    let Ok(entries) = fs::read_dir(dir) else { return 0 };

    let mut largest = 0;
    for entry in entries.flatten() {
        let path = entry.path();
        let is_wanted = extensions.iter().any(|extension| path.extension() == Some(extension.as_ref()));
        if is_wanted && let Ok(metadata) = entry.metadata() {
            largest = largest.max(metadata.len());
        }
    }
    largest
}
