//! Tells whether the file may have been copied while it was being written.
//!
//! The pages of such a copy are intact, but belong to different commits. So a counter is kept at both ends of the file,
//! and is raised before each transaction writes its first page. A transaction overwrites no page of the commit before
//! it, so a copy is whole if its two counters are equal. Otherwise, as after some crashes, the file is verified.
//!
//! Each stamp is the counter and its CRC-32C, in little-endian bytes.

use std::io;

use redb::StorageBackend;

use super::checked::{FIRST_STAMP, PAGE};

/// The last stamp follows the last page.
pub(super) const BYTES: usize = 12;

pub(super) fn encode(counter: u64) -> [u8; BYTES] {
    let mut stamp = [0; BYTES];
    stamp[..8].copy_from_slice(&counter.to_le_bytes());
    stamp[8..].copy_from_slice(&crc32c::crc32c(&counter.to_le_bytes()).to_le_bytes());
    stamp
}

/// Returns the first counter, or `None` if the file has none.
pub(super) fn first(file: &dyn StorageBackend) -> io::Result<Option<u64>> {
    read(file, FIRST_STAMP)
}

pub(super) fn last_position(file: &dyn StorageBackend) -> io::Result<u64> {
    Ok(file.len()? / PAGE * PAGE)
}

pub(super) fn may_be_torn(file: &dyn StorageBackend) -> io::Result<bool> {
    let first_counter = first(file)?;
    let last_counter = read(file, last_position(file)?)?;
    Ok(first_counter != last_counter)
}

/// Returns the counter at `offset`, or `None` if no intact stamp is there.
fn read(file: &dyn StorageBackend, offset: u64) -> io::Result<Option<u64>> {
    if file.len()? < offset + BYTES as u64 {
        return Ok(None);
    }

    let mut stamp = [0; BYTES];
    file.read(offset, &mut stamp)?;

    let counter = stamp.first_chunk().map(|counter| u64::from_le_bytes(*counter));
    Ok(counter.filter(|counter| encode(*counter) == stamp))
}
