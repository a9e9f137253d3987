//! Tracks the blocks of the database that hold only zeros, so that they need not be written again.
//!
//! redb rounds a large value up to a power of two and pads it with zeros. An entry of just over 64 KiB would be
//! written as 128 KiB.

use std::ops::Range;

/// The unit of tracking, which is redb's smallest page.
const BLOCK: usize = 4096;

/// A bit for each block that is known to hold only zeros. It starts empty at each open.
#[derive(Debug, Default)]
pub(crate) struct ZeroBlocks(Vec<u64>);

impl ZeroBlocks {
    /// Returns how many leading bytes of `data` must be written at `offset`. The file already holds the rest.
    pub(crate) fn needed(&self, offset: u64, data: &[u8]) -> usize {
        let padding = padding(offset, data);
        let known = blocks_within(&padding).rev().take_while(|block| self.contains(*block)).count();
        data.len().saturating_sub(known.saturating_mul(BLOCK))
    }

    /// Records that these bytes hold zeros.
    pub(crate) fn insert(&mut self, bytes: &Range<u64>) {
        for block in blocks_within(bytes) {
            if self.0.len() <= block / 64 {
                self.0.resize((block / 64).saturating_add(1), 0);
            }
            if let Some(word) = self.0.get_mut(block / 64) {
                *word |= 1 << (block % 64);
            }
        }
    }

    /// Records that these bytes may hold anything.
    pub(crate) fn remove(&mut self, bytes: &Range<u64>) {
        let end = index(bytes.end.div_ceil(BLOCK as u64));
        for block in index(bytes.start / BLOCK as u64)..end {
            let Some(word) = self.0.get_mut(block / 64) else { break };
            *word &= !(1 << (block % 64));
        }
    }

    fn contains(&self, block: usize) -> bool {
        self.0.get(block / 64).is_some_and(|word| word & (1 << (block % 64)) != 0)
    }
}

/// Returns the position in the file of the zero blocks that end `data`, if it ends at a block boundary.
pub(crate) fn padding(offset: u64, data: &[u8]) -> Range<u64> {
    let end = offset.saturating_add(data.len() as u64);
    if !end.is_multiple_of(BLOCK as u64) {
        return end..end;
    }
    let blocks = data.rchunks_exact(BLOCK).take_while(|block| **block == [0; BLOCK]).count();
    end.saturating_sub(blocks.saturating_mul(BLOCK) as u64)..end
}

fn blocks_within(bytes: &Range<u64>) -> Range<usize> {
    index(bytes.start.div_ceil(BLOCK as u64))..index(bytes.end / BLOCK as u64)
}

fn index(block: u64) -> usize {
    usize::try_from(block).unwrap_or(usize::MAX)
}
