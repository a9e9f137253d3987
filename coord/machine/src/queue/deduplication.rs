//! The deduplication ids that a FIFO queue has recently seen.

use std::{ops::Bound::Unbounded, sync::Arc};

use quorate_coord_api::pb::messaging::DeduplicationRecord;

use super::timer::certainly_after;
use crate::tree::{Garbage, Tree};

/// How long an id is remembered at least, as in SQS.
const WINDOW_SECONDS: u32 = 300;

/// What an id counts against the quota besides its length.
pub(super) const ID_BYTES: u64 = 112;

/// The ids of one queue. An id stays until a tick expires it, even if its message is acknowledged first.
///
/// # Invariants
/// - `sequences` and `seen` are inverses, and `bytes` is the cost of their ids. Only [`Deduplication::insert`] and
///   [`Deduplication::forget_oldest`] add and remove ids.
/// - `enqueued` never decreases along `seen`, so the first id is the next to expire. Sequence numbers and the clock
///   only grow, and [`Deduplication::postpone`] changes only the newest ids.
#[derive(Clone, Default, PartialEq, Debug)]
pub(super) struct Deduplication {
    sequences: Tree<Arc<str>, u64>,
    /// By sequence number, and therefore by age.
    seen: Tree<u64, Seen>,
    bytes: u64,
}

#[derive(Clone, PartialEq, Debug)]
struct Seen {
    id: Arc<str>,
    /// The replicated clock from which the window is counted.
    enqueued: u64,
    /// With the sequence number, this gives the message id that a duplicate send returns.
    sent_ms: u64,
}

impl Deduplication {
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the sequence number and timestamp of the message that was sent with this id.
    pub(super) fn get(&self, id: &str) -> Option<(u64, u64)> {
        let sequence = self.sequences.get(id)?;
        Some((*sequence, self.seen.get(sequence)?.sent_ms))
    }

    /// Remembers an id. Returns `None` if it or its message is already known.
    pub(super) fn insert(&mut self, record: DeduplicationRecord) -> Option<()> {
        let DeduplicationRecord { id, sequence, enqueued, sent_ms } = record;
        if self.sequences.get(&*id).is_some() || self.seen.get(&sequence).is_some() {
            return None;
        }
        self.bytes += ID_BYTES + id.len() as u64;
        let id: Arc<str> = id.into();
        self.sequences.insert(id.clone(), sequence);
        self.seen.insert(sequence, Seen { id, enqueued, sent_ms });
        Some(())
    }

    /// Returns the clock at which the oldest id expires.
    pub(super) fn next_expiry(&self) -> Option<u64> {
        self.seen.first().map(|(_, seen)| certainly_after(seen.enqueued, WINDOW_SECONDS))
    }

    /// Iterates over the sequence numbers of the ids that were first seen at `clock`. No id may be newer than that.
    pub(super) fn seen_at(&self, clock: u64) -> impl Iterator<Item = u64> {
        self.seen
            .descending::<u64>(Unbounded)
            .map_while(move |(sequence, it)| (it.enqueued == clock).then_some(*sequence))
    }

    /// Counts the ids that were first seen at `from` as seen at `to`.
    pub(super) fn postpone(&mut self, from: u64, to: u64) {
        for sequence in Vec::from_iter(self.seen_at(from)) {
            if let Some(seen) = self.seen.get_mut(&sequence) {
                seen.enqueued = to;
            }
        }
    }

    /// Prepares for the ids to be dropped.
    pub(super) fn discard(&self, garbage: &mut Garbage) {
        garbage.keep(&self.sequences);
        garbage.keep(&self.seen);
    }

    pub(super) fn forget_oldest(&mut self) {
        if let Some((_, Seen { id, .. })) = self.seen.pop_first() {
            self.bytes -= ID_BYTES + id.len() as u64;
            self.sequences.remove(&id);
        }
    }

    pub(super) fn records(&self) -> impl Iterator<Item = DeduplicationRecord> {
        self.seen.iter().map(|(sequence, Seen { id, enqueued, sent_ms })| DeduplicationRecord {
            id: id.to_string(),
            sequence: *sequence,
            enqueued: *enqueued,
            sent_ms: *sent_ms,
        })
    }
}
