//! [`Run`]: the changes of some checkpoints, in the order of their keys. It is written once.
//!
//! Its redb table has *blocks* that fill a page each, under their last keys. A block is its entries, the offset of each,
//! and their number. An entry is the length of its key, the key, and the row, which is empty for a removed one. All
//! numbers are 4 little-endian bytes.

use std::{ops::Bound, sync::Arc};

use prost::Message as _;
use redb::{AccessGuard, ReadTransaction, TableDefinition, WriteTransaction};

use super::{ByteRange, ByteTable, Result, corrupted};
use crate::{
    codec::hash::{mix_bytes, scramble},
    tables::{
        layer::Ranges,
        merge::{Direction, Entry},
    },
};

/// The [`StoredHeader`] of each run, by its id.
const HEADERS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("runs");

const NUMBER: usize = size_of::<u32>();

/// What a page of redb has room for, with the block's own key.
const BLOCK_BYTES: usize = 4096 - 32;

/// With six bits for each key in one word, about one lookup in 200 reads a run in vain.
const KEYS_PER_WORD: u64 = 4;

#[derive(Clone, Copy, prost::Message)]
pub(super) struct RunInfo {
    #[prost(uint64, tag = "1")]
    pub(super) id: u64,
    #[prost(uint64, tag = "2")]
    pub(super) bytes: u64,
    #[prost(uint64, tag = "3")]
    pub(super) entries: u64,
    /// How many of the entries are removed rows.
    #[prost(uint64, tag = "4")]
    pub(super) removals: u64,
}

#[derive(prost::Message)]
struct StoredHeader {
    #[prost(fixed64, repeated, tag = "1")]
    filter: Vec<u64>,
    /// The start and the end of each cleared range.
    #[prost(bytes = "vec", repeated, tag = "2")]
    cleared: Vec<Vec<u8>>,
}

/// The part of a run that stays in memory.
struct Header {
    /// A Bloom filter of its keys.
    filter: Vec<u64>,
    cleared: Ranges,
}

/// The hash by which the filters know a key. This is a format.
#[derive(Clone, Copy)]
pub(super) struct KeyHash(u64);

impl KeyHash {
    pub(super) fn of(key: &[u8]) -> Self {
        Self(mix_bytes(key.len() as u64, key))
    }

    /// Returns the position of its word in a filter with `words`, and its bits there.
    fn place(self, words: usize) -> (usize, u64) {
        let word = (u128::from(self.0) * words as u128) >> 64;

        // Six bits of `random` choose each of the key's six bits in the word.
        let random = scramble(self.0);
        let bits = (0..6).fold(0, |bits, nth| bits | 1 << (random >> (6 * nth) & 63));
        (word as usize, bits)
    }
}

pub(in crate::tables) struct Run {
    pub(super) info: RunInfo,
    header: Arc<Header>,
    blocks: ByteTable,
}

impl Run {
    /// Shares the header if the run is among the `earlier` ones.
    pub(super) fn open(transaction: &ReadTransaction, info: RunInfo, earlier: &[Self]) -> Result<Self> {
        let header = match earlier.iter().find(|run| run.info.id == info.id) {
            Some(run) => run.header.clone(),
            None => Arc::new(read_header(transaction, info.id)?),
        };

        let blocks = transaction.open_table(TableDefinition::new(&name_of(info.id)))?;
        Ok(Self { info, header, blocks })
    }

    pub(super) fn delete(transaction: &WriteTransaction, id: u64) -> Result<()> {
        transaction.delete_table(TableDefinition::<&[u8], &[u8]>::new(&name_of(id)))?;
        transaction.open_table(HEADERS)?.remove(id)?;
        Ok(())
    }

    /// These hide the rows of older runs and of the base, but not this run's own.
    pub(in crate::tables) fn cleared(&self) -> &Ranges {
        &self.header.cleared
    }

    /// Returns `false` only if the run has no entry for the key.
    pub(super) fn may_contain(&self, hash: KeyHash) -> bool {
        let (word, bits) = hash.place(self.header.filter.len());
        self.header.filter.get(word).is_none_or(|word| word & bits == bits)
    }

    /// Returns a cursor at the first entry ahead of the gap before `from`.
    pub(in crate::tables) fn cursor(&self, from: &[u8], direction: Direction) -> Result<RunCursor> {
        // A block is stored under its last key, so the first of these is the one that `from` belongs in.
        let mut later = self.blocks.range::<&[u8]>(from..)?;
        let block = later.next().transpose()?.map(|(_, block)| block);
        let position = block.as_ref().map_or(0, |block| Block(block.value()).count_before(from));

        if direction == Direction::Forward {
            return Ok(RunCursor::at(block, position, later));
        }

        let earlier = self.blocks.range::<&[u8]>(..from)?;
        let mut cursor = RunCursor::at(block, position, earlier);
        cursor.advance(direction)?;
        Ok(cursor)
    }
}

fn name_of(id: u64) -> String {
    format!("run {id}")
}

fn read_header(transaction: &ReadTransaction, id: u64) -> Result<Header> {
    let stored = transaction.open_table(HEADERS)?.get(id)?.ok_or_else(|| corrupted("a run has no header"))?;
    let stored = StoredHeader::decode(stored.value()).map_err(corrupted)?;

    let mut cleared = Ranges::default();
    for [start, end] in stored.cleared.as_chunks().0 {
        cleared.add(start[..].into(), end[..].into());
    }
    Ok(Header { filter: stored.filter, cleared })
}

pub(in crate::tables) struct RunCursor {
    block: Option<AccessGuard<'static, &'static [u8]>>,
    /// The current entry's position in the block.
    position: usize,
    offsets: Offsets,
    ahead: ByteRange,
}

impl RunCursor {
    fn at(block: Option<AccessGuard<'static, &'static [u8]>>, position: usize, ahead: ByteRange) -> Self {
        let mut cursor = Self { block, position, offsets: Offsets::default(), ahead };
        cursor.locate();
        cursor
    }

    #[inline]
    pub(in crate::tables) fn entry(&self) -> Option<Entry<'_>> {
        let block = self.block.as_ref()?.value();
        let Offsets { key_start, row_start, row_end } = self.offsets;

        let key = &block[key_start..row_start];
        let row = &block[row_start..row_end];
        Some((key, if row.is_empty() { None } else { Some(row) }))
    }

    pub(in crate::tables) fn advance(&mut self, direction: Direction) -> Result<()> {
        match direction {
            Direction::Forward if self.position + 1 < self.len() => self.position += 1,
            Direction::Backward if self.position > 0 => self.position -= 1,
            Direction::Forward | Direction::Backward => {
                self.block = direction.take(&mut self.ahead).transpose()?.map(|(_, block)| block);
                self.position =
                    if direction == Direction::Forward { 0 } else { self.len().saturating_sub(1) };
            }
        }
        self.locate();
        Ok(())
    }

    fn len(&self) -> usize {
        self.block.as_ref().map_or(0, |block| Block(block.value()).len())
    }

    fn locate(&mut self) {
        if let Some(block) = &self.block {
            self.offsets = Block(block.value()).offsets(self.position);
        }
    }
}

/// Where an entry lies in its block. The key ends where the row starts.
#[derive(Clone, Copy, Default)]
struct Offsets {
    key_start: usize,
    row_start: usize,
    row_end: usize,
}

/// Its methods panic if it is malformed, which counts as damage.
#[derive(Clone, Copy)]
struct Block<'a>(&'a [u8]);

impl Block<'_> {
    fn number_at(self, offset: usize) -> usize {
        u32::from_le_bytes([0, 1, 2, 3].map(|byte| self.0[offset + byte])) as usize
    }

    fn len(self) -> usize {
        self.number_at(self.0.len() - NUMBER)
    }

    fn offsets(self, position: usize) -> Offsets {
        let entries_end = self.0.len() - NUMBER * (self.len() + 1);
        let start_of = |position| {
            if position == self.len() { entries_end } else { self.number_at(entries_end + NUMBER * position) }
        };

        let key_start = start_of(position) + NUMBER;
        let key_len = self.number_at(key_start - NUMBER);
        Offsets { key_start, row_start: key_start + key_len, row_end: start_of(position + 1) }
    }

    /// Returns the number of entries whose keys are less than `key`.
    fn count_before(self, key: &[u8]) -> usize {
        let mut range = 0..self.len();
        while !range.is_empty() {
            let middle = range.start.midpoint(range.end);
            let Offsets { key_start, row_start, .. } = self.offsets(middle);
            if self.0[key_start..row_start] < *key {
                range.start = middle + 1;
            } else {
                range.end = middle;
            }
        }
        range.start
    }
}

/// Writes a run. `next` passes the next entry to its argument, or returns `false`. There are at most `entries`.
pub(super) fn write(
    transaction: &WriteTransaction,
    id: u64,
    entries: u64,
    cleared: &Ranges,
    mut next: impl FnMut(&mut dyn FnMut(Entry<'_>) -> Result<()>) -> Result<bool>,
) -> Result<RunInfo> {
    let mut info = RunInfo { id, ..RunInfo::default() };
    let mut filter = vec![0; (entries / KEYS_PER_WORD + 1) as usize];
    let mut block = BlockBuilder::default();

    let name = name_of(id);
    let mut table = transaction.open_table(TableDefinition::<&[u8], &[u8]>::new(&name))?;
    let mut end = table.upper_bound_mut(Bound::<&[u8]>::Unbounded)?;
    let mut store = |key: &[u8], block: &[u8]| -> Result<()> {
        info.bytes += block.len() as u64;
        Ok(end.insert_before(key, block)?)
    };

    let mut add = |(key, row): Entry<'_>| {
        let (word, bits) = KeyHash::of(key).place(filter.len());
        filter[word] |= bits;
        info.entries += 1;
        info.removals += u64::from(row.is_none());
        block.add(key, row.unwrap_or_default(), &mut store)
    };

    while next(&mut add)? {}
    block.finish(&mut store)?;
    end.close()?;

    let cleared = cleared.iter().flat_map(|(start, end)| [start.to_vec(), end.to_vec()]).collect();
    let header = StoredHeader { filter, cleared }.encode_to_vec();
    info.bytes += header.len() as u64;
    transaction.open_table(HEADERS)?.insert(id, &*header)?;
    Ok(info)
}

#[derive(Default)]
struct BlockBuilder {
    bytes: Vec<u8>,
    offsets: Vec<u32>,
    last_key: Vec<u8>,
}

impl BlockBuilder {
    fn add(
        &mut self,
        key: &[u8],
        row: &[u8],
        store: &mut impl FnMut(&[u8], &[u8]) -> Result<()>,
    ) -> Result<()> {
        // The entry adds its key's length and its offset, and the block ends with a count. The key counts twice, because
        // the block may be stored under it.
        let numbers = NUMBER * (self.offsets.len() + 3);
        let size_with_entry = self.bytes.len() + numbers + 2 * key.len() + row.len();
        if size_with_entry > BLOCK_BYTES {
            self.finish(store)?;
        }

        self.offsets.push(self.bytes.len() as u32);
        self.bytes.extend((key.len() as u32).to_le_bytes());
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(row);
        key.clone_into(&mut self.last_key);
        Ok(())
    }

    fn finish(&mut self, store: &mut impl FnMut(&[u8], &[u8]) -> Result<()>) -> Result<()> {
        if self.offsets.is_empty() {
            return Ok(());
        }

        let count = self.offsets.len() as u32;
        self.bytes.extend(self.offsets.drain(..).chain([count]).flat_map(u32::to_le_bytes));

        store(&self.last_key, &self.bytes)?;
        self.bytes.clear();
        Ok(())
    }
}
