//! Splits an archive's data into checksummed blocks, for any destination.

use super::format::{BLOCK, END_LEN, encode_block, encode_end};

/// Encodes data into consecutive blocks.
#[derive(Debug)]
pub(crate) struct Blocks {
    header_sum: u32,
    /// The data of the current block.
    block: Vec<u8>,
    /// The number of completed blocks.
    done: u64,
    bytes: u64,
    checksum: u32,
}

impl Blocks {
    /// Starts after a header with this checksum.
    pub(crate) const fn new(header_sum: u32) -> Self {
        Self::after(header_sum, 0, 0)
    }

    /// Resumes after `done` full blocks whose data has this checksum.
    pub(crate) const fn after(header_sum: u32, done: u64, checksum: u32) -> Self {
        Self { header_sum, block: Vec::new(), done, bytes: done.saturating_mul(BLOCK as u64), checksum }
    }

    /// Returns the total size of the data so far.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the checksum of the data so far.
    pub(crate) const fn checksum(&self) -> u32 {
        self.checksum
    }

    /// Consumes as much of `bytes` as fits in the current block, and returns the encoded block if it is now
    /// full.
    pub(crate) fn fill(&mut self, bytes: &mut &[u8]) -> Option<Vec<u8>> {
        let room = BLOCK.saturating_sub(self.block.len());
        let (now, later) = bytes.split_at(bytes.len().min(room));
        self.bytes = self.bytes.saturating_add(now.len() as u64);
        self.checksum = crc32c::crc32c_append(self.checksum, now);
        self.block.extend_from_slice(now);
        *bytes = later;
        if self.block.len() == BLOCK { self.take() } else { None }
    }

    /// Returns the current block with its header; `None` if it is empty.
    pub(crate) fn take(&mut self) -> Option<Vec<u8>> {
        if self.block.is_empty() {
            return None;
        }
        let mut whole = encode_block(self.header_sum, self.done, &self.block).to_vec();
        whole.append(&mut self.block);
        self.done = self.done.saturating_add(1);
        Some(whole)
    }

    /// Returns the trailer that follows the last block.
    pub(crate) fn end(&self) -> [u8; END_LEN] {
        encode_end(self.header_sum, self.bytes, self.checksum)
    }
}
