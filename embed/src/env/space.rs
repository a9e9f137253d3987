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
        let found = statvfs(path).ok().filter(|found| found.blocks() > 0)?;
        let bytes = |blocks| u64::try_from(u128::from(blocks) * u128::from(found.fragment_size())).ok();
        Some(Self { free: bytes(found.blocks_available())?, capacity: bytes(found.blocks())? })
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

    /// Measures the data directory `dir`, and tends its reserve file.
    pub(crate) async fn of_directory(dir: PathBuf) -> Option<Self> {
        let measure = move || {
            let log = Space::of(&dir)?;
            tend_reserve_file(&dir, log, true);

            let state = Space::of(&dir.join(STATE)).unwrap_or(log);
            let (largest_snapshot, partial_snapshot) = snapshot_sizes(&dir);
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
    } else if may_create && space.free > 2 * space.reserve() && !path.exists() {
        // The node works without it.
        if allocate(&path, MAX_RESERVE_FILE.min(space.reserve() / 4)).is_err() {
            let _absent = fs::remove_file(path);
        }
    }
}

#[cfg(target_os = "linux")]
fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
    Ok(nix::fcntl::posix_fallocate(fs::File::create(path)?, 0, bytes.try_into().map_err(io::Error::other)?)?)
}

#[cfg(not(target_os = "linux"))]
fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
    use io::Read as _;
    io::copy(&mut io::repeat(0).take(bytes), &mut fs::File::create(path)?).map(drop)
}

/// Returns the size of the largest snapshot in `dir`, and how much of the next one has been written.
fn snapshot_sizes(dir: &Path) -> (u64, u64) {
    let largest_of = |extensions: &[&str]| {
        let files = fs::read_dir(dir).into_iter().flatten().flatten();
        let named =
            files.filter(|file| extensions.iter().any(|it| file.path().extension() == Some(it.as_ref())));
        named.filter_map(|file| Some(file.metadata().ok()?.len())).max().unwrap_or(0)
    };
    (largest_of(&["snapshot"]), largest_of(&["taking", "receiving"]))
}
