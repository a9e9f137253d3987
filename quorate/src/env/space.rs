//! The free space of a disk, and the file that keeps a little of it back (decision 58).

use std::{fs, io, path::Path};

use nix::sys::statvfs::statvfs;

/// Its space is given back when the disk is full, so that the node can still start and delete.
const RESERVE_FILE: &str = "quorate.reserve";

const MAX_RESERVE: u64 = 128 << 20;
const MAX_RESERVE_FILE: u64 = 16 << 20;

/// With less free space than this, any write may fail.
const EXHAUSTED: u64 = 256 << 10;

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

    /// Returns whether both may draw on the same pool. No id tells that of btrfs subvolumes or ZFS datasets, but they
    /// have the same free space.
    pub(crate) fn may_share_with(self, other: Self) -> bool {
        self.free.abs_diff(other.free) < self.reserve() / 8
    }

    /// Returns whether half of the reserve is gone too.
    pub(crate) fn is_critical(self) -> bool {
        self.free < self.reserve() / 2
    }
}

/// How a state uses its disk, in bytes.
#[derive(Clone, Copy, Default, Debug)]
#[allow(unreachable_pub, reason = "`Engine` needs it, but does not export it")]
pub struct Usage {
    pub(crate) bytes: u64,
    /// What it will take to store the changes so far.
    pub(crate) needed: u64,
    /// Free space within its files.
    pub(crate) reusable: u64,
}

/// Deletes the reserve file in `dir` if a start may need its space.
pub(crate) fn make_room_to_start(dir: &Path) {
    if Space::of(dir).is_some_and(Space::is_critical) {
        let _absent = fs::remove_file(dir.join(RESERVE_FILE));
    }
}

/// Deletes the reserve file of a running node once nothing else is left. Creates it again once there is plenty.
pub(crate) fn tend_reserve_file(dir: &Path, space: Space) {
    let path = dir.join(RESERVE_FILE);

    // If it went earlier, a program that is filling the disk would take that space too.
    if space.free < EXHAUSTED {
        let _absent = fs::remove_file(path);
        return;
    }

    let has_plenty = space.free > 2 * space.reserve();
    if has_plenty && !path.exists() {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_node_keeps_its_reserve_file_until_the_disk_is_exhausted() {
        let dir = tempfile::tempdir().unwrap();
        let exists_at = |free| {
            tend_reserve_file(dir.path(), Space { free, capacity: 64 << 20 });
            dir.path().join(RESERVE_FILE).exists()
        };
        assert_eq!([40 << 20, 1 << 20, 0, 20 << 20].map(exists_at), [true, true, false, false]);
    }
}
