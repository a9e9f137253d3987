//! Log entries, stored and sent in runs that share one immutable block per batch.
//!
//! A block is a batch in encoded form. It is encoded once; the log, the write, every follower's append and
//! the apply all point into it, and it goes to the network and the disk unchanged. Each entry in a block is a
//! five-byte header (kind, then little-endian payload length) followed by the payload. A block contains no
//! indexes, so a batch can be encoded before its position in the log is known.

use alloc::{sync::Arc, vec::Vec};
use bytes::Bytes;
use core::fmt;

#[cfg(feature = "serde")]
use crate::recording::Block;
use crate::{Few, Index, LogId, Membership, Term};

/// The size of the header (kind and length) before each payload in a block.
pub const ENTRY_HEADER: usize = 5;

/// The kind of a log entry.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum EntryKind {
    /// The entry that a new leader appends to commit earlier entries (paper §8). It has no payload.
    Noop,
    /// A command for the state machine.
    Command,
    /// A [`Membership`], which takes effect as soon as it is in the log (paper §6).
    Membership,
}

impl EntryKind {
    const fn code(self) -> u8 {
        match self {
            Self::Noop => 0,
            Self::Command => 1,
            Self::Membership => 2,
        }
    }

    const fn from_code(code: u8) -> Option<Self> {
        match code {
            0 => Some(Self::Noop),
            1 => Some(Self::Command),
            2 => Some(Self::Membership),
            _ => None,
        }
    }
}

/// An owned log entry, which shares its run's block.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Entry {
    /// The entry's term and index.
    pub id: LogId,
    /// The entry's kind.
    pub kind: EntryKind,
    /// The command or encoded membership, as a slice of the run's block.
    pub payload: Bytes,
}

/// A borrowed log entry. Unlike [`Entry`], it needs no reference counting.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct EntryRef<'a> {
    /// The entry's term and index.
    pub id: LogId,
    /// The entry's kind.
    pub kind: EntryKind,
    /// The command or encoded membership.
    pub payload: &'a [u8],
}

/// Encoded commands to propose together. A batch becomes one [`Run`] in the log.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(try_from = "Block", into = "Block"))]
pub struct Batch {
    count: u32,
    block: Bytes,
}

impl Batch {
    /// Returns a batch of one command.
    #[must_use]
    pub fn one(command: &[u8]) -> Self {
        let mut block = Vec::with_capacity(ENTRY_HEADER.saturating_add(command.len()));
        put_entry(&mut block, EntryKind::Command, command);
        Self { count: 1, block: block.into() }
    }

    /// Returns the number of commands.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.count as u64
    }

    /// Returns the size of the encoded block, which is what the limits in [`Config`](crate::Config) count.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.block.len()
    }
}

/// Returns the batch's encoded block.
impl From<Batch> for Bytes {
    fn from(batch: Batch) -> Self {
        batch.block
    }
}

/// Parses a block that contains only commands. It may be empty.
impl TryFrom<Bytes> for Batch {
    type Error = BlockError;

    fn try_from(block: Bytes) -> Result<Self, BlockError> {
        if block.is_empty() {
            return Ok(Self { count: 0, block });
        }

        // A block contains no term or index, so any valid position will do for parsing.
        let run = Run::parse(Term(1), Index(1), block)?;
        if let Some(other) = run.iter().find(|entry| entry.kind != EntryKind::Command) {
            return Err(BlockError::NoCommand { kind: other.kind });
        }

        let count = u32::try_from(run.count()).unwrap_or(u32::MAX);
        Ok(Self { count, block: run.block().clone() })
    }
}

/// A batch is recorded as its block, and validated again when it is read back.
#[cfg(feature = "serde")]
impl From<Batch> for Block {
    fn from(batch: Batch) -> Self {
        Self(batch.block)
    }
}

#[cfg(feature = "serde")]
impl TryFrom<Block> for Batch {
    type Error = BlockError;

    fn try_from(Block(block): Block) -> Result<Self, BlockError> {
        Self::try_from(block)
    }
}

impl<P: AsRef<[u8]>> FromIterator<P> for Batch {
    fn from_iter<I: IntoIterator<Item = P>>(commands: I) -> Self {
        let commands = commands.into_iter();
        let mut block = Vec::new();
        let mut count = 0_u32;
        for command in commands {
            put_entry(&mut block, EntryKind::Command, command.as_ref());
            count = count.saturating_add(1);
        }
        Self { count, block: block.into() }
    }
}

/// Copies the commands once, into a block of exactly the right size.
impl<P: AsRef<[u8]>> From<&[P]> for Batch {
    fn from(commands: &[P]) -> Self {
        let bytes: usize =
            commands.iter().map(|command| ENTRY_HEADER.saturating_add(command.as_ref().len())).sum();
        let mut block = Vec::with_capacity(bytes);
        for command in commands {
            put_entry(&mut block, EntryKind::Command, command.as_ref());
        }

        let count = u32::try_from(commands.len()).unwrap_or(u32::MAX);
        Self { count, block: block.into() }
    }
}

/// A batch of consecutive log entries of one term, in a shared block. Cloning and slicing copy no payloads.
#[doc(alias("entries", "entry_batch"))]
// A run is passed on some twenty times (log, write, one message per follower and apply, on each node). It is
// a single pointer, so each handoff moves eight bytes and updates one reference count.
#[derive(Clone, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(try_from = "RunParts", into = "RunParts"))]
pub struct Run(Arc<Shared>);

#[derive(PartialEq, Eq, Hash)]
struct Shared {
    term: Term,
    first: Index,
    last: Index,
    has_membership: bool,
    block: Bytes,
}

impl fmt::Debug for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Shared { term, first, has_membership, block, .. } = &*self.0;
        f.debug_struct("Run")
            .field("term", term)
            .field("first", first)
            .field("count", &self.count())
            .field("has_membership", has_membership)
            .field("block", block)
            .finish()
    }
}

/// The recorded form of a run, validated again when it is read back.
#[cfg(feature = "serde")]
#[derive(serde::Serialize, serde::Deserialize)]
struct RunParts {
    term: Term,
    first: Index,
    block: Block,
}

#[cfg(feature = "serde")]
impl From<Run> for RunParts {
    fn from(run: Run) -> Self {
        Self { term: run.term(), first: run.first(), block: Block(run.block().clone()) }
    }
}

#[cfg(feature = "serde")]
impl TryFrom<RunParts> for Run {
    type Error = BlockError;

    fn try_from(parts: RunParts) -> Result<Self, BlockError> {
        Self::parse(parts.term, parts.first, parts.block.0)
    }
}

/// The reason why bytes are not a valid block of entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BlockError {
    /// The block has no entries.
    #[error("a block of entries is empty")]
    Empty,
    /// An entry's header or payload extends past the end of the block.
    #[error("a block of entries ends inside the entry at byte {at}")]
    Truncated {
        /// The entry's byte offset.
        at: usize,
    },
    /// An entry has an unknown kind.
    #[error(
        "unknown entry kind {kind} at byte {at}; this version knows 0 (noop), 1 (command), 2 (membership)"
    )]
    Kind {
        /// The kind found.
        kind: u8,
        /// The entry's byte offset.
        at: usize,
    },
    /// A batch of proposals contains an entry that is not a command.
    #[error("a batch of proposals holds a {kind:?} entry")]
    NoCommand {
        /// The entry's kind.
        kind: EntryKind,
    },
    /// A membership entry has an invalid payload.
    #[error("the membership entry at byte {at} is not valid")]
    Membership {
        /// The entry's byte offset.
        at: usize,
    },
    /// A term or index is out of range.
    #[error("a run of entries at index {first} in term {term} is out of range")]
    Range {
        /// The run's term.
        term: Term,
        /// The run's first index.
        first: Index,
    },
}

impl Run {
    /// Places a proposed batch in the log at `first`; `None` if the batch is empty.
    #[must_use]
    pub(crate) fn of(term: Term, first: Index, batch: Batch) -> Option<Self> {
        let Batch { count, block } = batch;
        if count == 0 {
            return None;
        }
        Some(Self::new(term, first, count, false, block))
    }

    /// `count` must be at least 1.
    fn new(term: Term, first: Index, count: u32, has_membership: bool, block: Bytes) -> Self {
        let last = first.plus(u64::from(count).saturating_sub(1));
        Self(Arc::new(Shared { term, first, last, has_membership, block }))
    }

    /// Returns the no-op entry with which a leader starts its term (paper §8).
    #[must_use]
    pub fn noop(term: Term, index: Index) -> Self {
        Self::single(term, index, EntryKind::Noop, &[])
    }

    /// Returns a run of one membership entry.
    #[must_use]
    pub fn membership(term: Term, index: Index, membership: &Membership) -> Self {
        Self::single(term, index, EntryKind::Membership, &membership.encode())
    }

    /// Returns a run of commands starting at `first`, for tests and tools; `None` if there are no commands.
    #[must_use]
    pub fn commands<P: AsRef<[u8]>>(term: Term, first: Index, commands: &[P]) -> Option<Self> {
        Self::of(term, first, Batch::from(commands))
    }

    /// Parses a block from the network or a disk. It is fully validated here, so later accesses cannot fail.
    ///
    /// # Errors
    /// If the bytes are not a sequence of complete, valid entries, or the term or an index is out of range.
    pub fn parse(term: Term, first: Index, block: Bytes) -> Result<Self, BlockError> {
        let mut at = 0_usize;
        let mut count = 0_u32;
        let mut has_membership = false;
        while at < block.len() {
            let (code, len) = header(&block, at).ok_or(BlockError::Truncated { at })?;
            let kind = EntryKind::from_code(code).ok_or(BlockError::Kind { kind: code, at })?;
            let start = at.saturating_add(ENTRY_HEADER);
            let end = start.saturating_add(len);
            let payload = block.get(start..end).ok_or(BlockError::Truncated { at })?;

            if kind == EntryKind::Membership {
                Membership::decode(payload).map_err(|_| BlockError::Membership { at })?;
                has_membership = true;
            }

            at = end;
            count = count.checked_add(1).ok_or(BlockError::Range { term, first })?;
        }
        if count == 0 {
            return Err(BlockError::Empty);
        }

        let run = Self::new(term, first, count, has_membership, block);
        let has_valid_term = term > Term(0) && term < Term::LIMIT;
        let has_valid_indexes = first > Index(0) && run.last() < Index::LIMIT;
        if !has_valid_term || !has_valid_indexes {
            return Err(BlockError::Range { term, first });
        }
        Ok(run)
    }

    fn single(term: Term, index: Index, kind: EntryKind, payload: &[u8]) -> Self {
        let mut block = Vec::with_capacity(ENTRY_HEADER.saturating_add(payload.len()));
        put_entry(&mut block, kind, payload);
        let has_membership = kind == EntryKind::Membership;
        Self::new(term, index, 1, has_membership, block.into())
    }

    /// Returns the term of all its entries.
    #[must_use]
    pub fn term(&self) -> Term {
        self.0.term
    }

    /// Returns the index of the first entry.
    #[must_use]
    pub fn first(&self) -> Index {
        self.0.first
    }

    /// Returns the index of the last entry.
    #[must_use]
    pub fn last(&self) -> Index {
        self.0.last
    }

    /// Returns the id of the last entry.
    #[must_use]
    pub fn last_id(&self) -> LogId {
        LogId { term: self.0.term, index: self.last() }
    }

    /// Returns the number of entries, which is at least 1.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.last.since(self.0.first).saturating_add(1)
    }

    /// Returns the size of the block, which is what the limits in [`Config`](crate::Config) count.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.block.len()
    }

    /// Returns whether any entry is a membership.
    #[must_use]
    pub fn has_membership(&self) -> bool {
        self.0.has_membership
    }

    /// Returns the encoded entries, as they are sent and stored. [`Run::parse`] reads them back.
    #[must_use]
    pub fn block(&self) -> &Bytes {
        &self.0.block
    }

    /// Iterates over the entries by reference.
    #[must_use]
    pub fn iter(&self) -> EntryRefs<'_> {
        EntryRefs { rest: self.block(), term: self.term(), index: self.first() }
    }

    /// Iterates over owned entries, which share the block.
    pub fn entries(&self) -> impl Iterator<Item = Entry> + '_ {
        self.iter().map(|EntryRef { id, kind, payload }| {
            let payload = self.block().slice_ref(payload);
            Entry { id, kind, payload }
        })
    }

    /// Returns the entries from index `from` on; `None` if there are none.
    #[must_use]
    pub fn starting_at(&self, from: Index) -> Option<Self> {
        if from <= self.first() {
            return Some(self.clone());
        }
        let (_, tail) = self.split(from);
        tail
    }

    /// Returns the entries before index `end`; `None` if there are none.
    #[must_use]
    pub fn ending_before(&self, end: Index) -> Option<Self> {
        if end > self.last() {
            return Some(self.clone());
        }
        let (head, _) = self.split(end);
        head
    }

    /// Returns the longest prefix that fits in `bytes`, but at least one entry.
    #[must_use]
    pub fn within(&self, bytes: usize) -> Self {
        if self.bytes() <= bytes {
            return self.clone();
        }

        let mut at = 0_usize;
        let mut count = 0_u64;
        while let Some((_, len)) = header(self.block(), at) {
            let end = at.saturating_add(ENTRY_HEADER).saturating_add(len);
            if end > bytes && count > 0 {
                break;
            }
            at = end;
            count = count.saturating_add(1);
        }

        self.ending_before(self.first().plus(count)).unwrap_or_else(|| self.clone())
    }

    /// Iterates over the membership entries and their indexes.
    pub fn memberships(&self) -> impl Iterator<Item = (Index, Membership)> + '_ {
        // Skip the scan of a run that has none.
        let entries = self.has_membership().then(|| self.iter()).into_iter().flatten();

        entries.filter(|entry| entry.kind == EntryKind::Membership).filter_map(|entry| {
            // Every constructor ensures that memberships are valid, so none is skipped here.
            let membership = Membership::decode(entry.payload).ok()?;
            Some((entry.id.index, membership))
        })
    }

    /// Returns the entries before index `at`, and those from `at` on. An empty side is `None`.
    fn split(&self, at: Index) -> (Option<Self>, Option<Self>) {
        let mut offset = 0_usize;
        let mut index = self.first();
        while index < at {
            let Some((_, len)) = header(self.block(), offset) else {
                break;
            };
            offset = offset.saturating_add(ENTRY_HEADER).saturating_add(len);
            index = index.next();
        }

        let head = self.part(self.first(), index, self.block().slice(..offset));
        let tail = self.part(index, self.last().next(), self.block().slice(offset..));
        (head, tail)
    }

    /// Returns a run of the entries `first..end`, which `block` holds; `None` if there are none.
    fn part(&self, first: Index, end: Index, block: Bytes) -> Option<Self> {
        let count = u32::try_from(end.since(first)).unwrap_or(u32::MAX);
        if count == 0 {
            return None;
        }

        // This run's memberships may all be in the other part.
        let mut entries = EntryRefs { rest: &block, term: self.term(), index: first };
        let has_membership =
            self.has_membership() && entries.any(|entry| entry.kind == EntryKind::Membership);
        Some(Self::new(self.term(), first, count, has_membership, block))
    }
}

impl<'a> IntoIterator for &'a Run {
    type Item = EntryRef<'a>;
    type IntoIter = EntryRefs<'a>;

    fn into_iter(self) -> EntryRefs<'a> {
        self.iter()
    }
}

/// An iterator over the entries of a [`Run`].
#[derive(Clone, Debug)]
pub struct EntryRefs<'a> {
    rest: &'a [u8],
    term: Term,
    index: Index,
}

#[cfg(feature = "serde")]
impl<'a> EntryRefs<'a> {
    /// Iterates over a block that is not in a log. The entries' ids are meaningless.
    pub(crate) const fn of_block(block: &'a [u8]) -> Self {
        Self { rest: block, term: Term(1), index: Index(1) }
    }
}

impl<'a> Iterator for EntryRefs<'a> {
    type Item = EntryRef<'a>;

    #[inline]
    fn next(&mut self) -> Option<EntryRef<'a>> {
        let ([code, len @ ..], rest) = self.rest.split_first_chunk::<ENTRY_HEADER>()?;
        let (payload, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        let id = LogId::new(self.term, self.index);

        self.rest = rest;
        self.index = self.index.next();
        Some(EntryRef { id, kind: EntryKind::from_code(*code)?, payload })
    }
}

impl Few<Run> {
    /// Returns the total size of the runs' blocks.
    #[inline(always)]
    pub(crate) fn bytes(&self) -> usize {
        #[inline(never)]
        fn total_bytes(runs: &[Run]) -> usize {
            runs.iter().map(Run::bytes).sum()
        }

        if let Some(run) = self.only() { run.bytes() } else { total_bytes(self.as_slice()) }
    }
}

#[inline]
pub(crate) fn put_entry(block: &mut Vec<u8>, kind: EntryKind, payload: &[u8]) {
    put_header(block, kind, payload.len());
    block.extend_from_slice(payload);
}

#[inline]
pub(crate) fn put_header(block: &mut Vec<u8>, kind: EntryKind, len: usize) {
    let [a, b, c, d] = u32::try_from(len).unwrap_or(u32::MAX).to_le_bytes();
    block.extend_from_slice(&[kind.code(), a, b, c, d]);
}

/// Reads the kind code and the payload length of the entry at byte offset `at`.
fn header(block: &[u8], at: usize) -> Option<(u8, usize)> {
    let [kind, len @ ..] = block.get(at..)?.first_chunk::<ENTRY_HEADER>()?;
    Some((*kind, u32::from_le_bytes(*len) as usize))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;
    use alloc::vec;

    fn run(n: usize) -> Run {
        let commands: Vec<Vec<u8>> = (0..n).map(|i| vec![i as u8; i]).collect();
        Run::commands(Term(3), Index(10), &commands).unwrap()
    }

    #[test]
    fn slices_share_the_block_and_agree_with_the_whole() {
        let whole = run(6);
        assert_eq!((whole.first(), whole.last()), (Index(10), Index(15)));
        let all: Vec<Entry> = whole.entries().collect();
        for cut in 10..=16 {
            let head = whole.ending_before(Index(cut));
            let tail = whole.starting_at(Index(cut));
            let parts: Vec<Entry> = head.iter().chain(&tail).flat_map(Run::entries).collect();
            assert_eq!(parts, all, "cut at {cut}");
            for part in head.iter().chain(&tail) {
                assert_eq!(Run::parse(part.term(), part.first(), part.block().clone()).as_ref(), Ok(part));
            }
        }
    }

    #[test]
    fn run_reuses_the_block_of_its_batch() {
        let batch = Batch::from(&[b"ab"][..]);
        let block = Bytes::from(batch.clone());
        assert_eq!(Batch::try_from(block.clone()), Ok(batch.clone()));
        let run = Run::of(Term(3), Index(10), batch).unwrap();
        assert_eq!(run.block(), &block);
        let shown = alloc::format!("{run:?}");
        assert!(shown.starts_with("Run { term: T3, first: i10, count: 1, "), "{shown}");
        assert_eq!(alloc::format!("{:?}", run.last_id()), "10@T3");
    }

    #[test]
    fn within_respects_the_byte_limit_but_keeps_one_entry() {
        let whole = run(6);
        assert_eq!(whole.within(0).count(), 1);
        assert_eq!(whole.within(5 + 6).count(), 2);
        assert_eq!(whole.within(5 + 6 + 6).count(), 2);
        assert_eq!(whole.within(usize::MAX), whole);
    }

    #[test]
    fn rejects_malformed_blocks() {
        let parse = |block: &[u8]| Run::parse(Term(1), Index(1), Bytes::copy_from_slice(block)).unwrap_err();
        assert_eq!(parse(&[]), BlockError::Empty);
        assert_eq!(parse(&[1, 0, 0]), BlockError::Truncated { at: 0 });
        assert_eq!(parse(&[1, 0, 0, 0, 0, 1, 255, 255, 255, 255]), BlockError::Truncated { at: 5 });
        assert_eq!(parse(&[9, 0, 0, 0, 0]), BlockError::Kind { kind: 9, at: 0 });
        assert_eq!(parse(&[2, 1, 0, 0, 0, 0xFF]), BlockError::Membership { at: 0 });
        let ok = Bytes::from_static(&[0, 0, 0, 0, 0]);
        assert!(Run::parse(Term(0), Index(1), ok.clone()).is_err());
        assert!(Run::parse(Term(1), Index(0), ok.clone()).is_err());
        assert!(Run::parse(Term(u64::MAX), Index(1), ok.clone()).is_err());
        assert!(Run::parse(Term(1), Index(u64::MAX), ok).is_err());
    }

    #[test]
    fn finds_memberships_in_the_middle() {
        let membership = Membership::of_voters([NodeId(1), NodeId(2)]);
        let mut block = Vec::new();
        put_entry(&mut block, EntryKind::Command, b"a");
        put_entry(&mut block, EntryKind::Membership, &membership.encode());
        put_entry(&mut block, EntryKind::Command, b"b");
        let run = Run::parse(Term(1), Index(5), block.into()).unwrap();
        assert_eq!(run.memberships().collect::<Vec<_>>(), vec![(Index(6), membership)]);
        assert!(!run.starting_at(Index(7)).unwrap().has_membership());
        assert!(run.ending_before(Index(7)).unwrap().has_membership());
    }
}
