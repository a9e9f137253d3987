//! Append-only lists. A lost, duplicated or reordered append shows in every later read.

use std::hash::{Hash, Hasher};

use bytes::Bytes;

use super::{
    Op, Random, Workload,
    codec::Reader,
    keyed::{self, Object, number},
    machine::fingerprint,
};

/// A state machine of 256 lists, all initially empty.
#[cfg(test)]
pub(crate) type Lists = super::Keyed<List>;

/// One list. An append replies with the new length, and a read with the [`Contents`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct List;

/// The number of items that a list retains, which keeps replies at a fixed size.
pub(crate) const KEPT: usize = 8;

/// A summary of a list: its length, a hash of all items, and the latest items.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Contents {
    /// The number of items.
    pub(crate) len: u64,
    /// A hash of all its items in their order.
    pub(crate) hash: u64,
    /// The latest items. Item *i*, counted from 0, is at index *i* mod [`KEPT`].
    pub(crate) last: [u64; KEPT],
}

impl Contents {
    fn push(&mut self, item: u64) {
        self.last[self.len as usize % KEPT] = item;
        self.len = self.len.wrapping_add(1);
        self.hash = fingerprint(&(self.hash, item));
    }

    /// Decodes the reply to a read, or returns `None` if it is malformed.
    #[must_use]
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        let mut contents = Self { len: reader.u64()?, hash: reader.u64()?, last: [0; KEPT] };
        for item in &mut contents.last {
            *item = reader.u64()?;
        }
        reader.end()?;
        Some(contents)
    }

    fn encode(&self) -> [u8; 8 * (2 + KEPT)] {
        let mut out = [0; 8 * (2 + KEPT)];
        let numbers = [self.len, self.hash].into_iter().chain(self.last);
        for (place, number) in out.chunks_exact_mut(8).zip(numbers) {
            place.copy_from_slice(&number.to_le_bytes());
        }
        out
    }
}

/// Hashes each number separately, because an array is hashed as its platform-dependent memory.
impl Hash for Contents {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let numbers = [self.len, self.hash].into_iter().chain(self.last);
        numbers.for_each(|number| state.write_u64(number));
    }
}

/// Encodes a command that appends `item` to a list.
#[must_use]
pub(crate) fn append(key: u8, item: u64) -> Bytes {
    keyed::command(key, &item.to_le_bytes())
}

/// Decodes the length in the reply to an append, or returns `None` if the reply is malformed.
#[must_use]
pub(crate) fn length(reply: &[u8]) -> Option<u64> {
    reply.try_into().map(u64::from_le_bytes).ok()
}

impl Object for List {
    type State = Contents;

    fn apply(state: &mut Contents, command: &[u8]) -> Option<Bytes> {
        state.push(length(command)?);
        Some(number(state.len))
    }

    fn read(state: &Contents) -> Bytes {
        Bytes::copy_from_slice(&state.encode())
    }

    fn encode(state: &Contents, out: &mut Vec<u8>) {
        out.extend_from_slice(&state.encode());
    }

    fn decode(bytes: &[u8]) -> Option<Contents> {
        Contents::decode(bytes)
    }
}

/// A workload of appends and reads on a few lists.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ListLoad {
    /// The number of lists.
    pub(crate) keys: u8,
    /// The fraction of operations that are reads.
    pub(crate) reads: f64,
}

impl Workload for ListLoad {
    fn next(&self, _client: usize, rng: &mut Random) -> Op {
        let key = rng.below(u64::from(self.keys.max(1))) as u8;
        if rng.chance(self.reads) { Op::Read(keyed::query(key)) } else { Op::Write(append(key, rng.bits())) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::{
        Replicated as _,
        testing::{entry, holds_as_a_machine},
    };
    use quorate_core::StateMachine as _;

    #[test]
    fn keeps_the_last_items_and_a_hash_of_all() {
        let fill = |items: &[u64]| {
            let mut lists = Lists::default();
            for (i, item) in items.iter().enumerate() {
                assert_eq!(length(&lists.apply(&entry(1, &append(0, *item)))), Some(i as u64 + 1));
            }
            Contents::decode(&lists.read(&keyed::query(0))).unwrap()
        };
        let ten: Vec<u64> = (0..10).collect();
        let contents = fill(&ten);
        assert_eq!((contents.len, contents.last), (10, [8, 9, 2, 3, 4, 5, 6, 7]));
        let other = fill(&[1, 0, 2, 3, 4, 5, 6, 7, 8, 9]);
        assert_eq!(other.last, contents.last);
        assert_ne!(other.hash, contents.hash, "the order of items that are no longer kept counts");
    }

    #[test]
    fn lists_satisfy_the_machine_contract() {
        holds_as_a_machine(Lists::default, &ListLoad { keys: 5, reads: 0.3 });
    }
}
