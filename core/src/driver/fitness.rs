//! How well a node could lead: what it measures of itself, and the [`Report`] in which it tells the others.

use core::time::Duration;

use bytes::Bytes;
use prost::Message as _;

use crate::{Index, Instant, Raft};

/// How many recent writes tell the speed of a store. One slow write is no reason to move leadership.
const SAMPLES: usize = 4;

/// What one member tells another about itself. Times are in µs.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Report {
    #[prost(bool, tag = "1")]
    pub(super) needs_reply: bool,
    /// The longest of its recent writes, including one that has not ended.
    #[prost(uint64, tag = "2")]
    pub(super) slowest_write: u64,
    /// The longest that a committed entry has recently waited for its state machine.
    #[prost(uint64, tag = "3")]
    pub(super) apply_delay: u64,
    /// How many other voters it has recently exchanged messages with.
    #[prost(uint32, tag = "4")]
    pub(super) voters_reached: u32,
    #[prost(uint32, tag = "5")]
    pub(super) preference: u32,
    /// It must not lead, for example because it is stopping.
    #[prost(bool, tag = "6")]
    pub(super) declines: bool,
    /// How long the recent handovers still count against another one.
    #[prost(uint64, tag = "7")]
    pub(super) backoff: u64,
    #[prost(uint32, tag = "8")]
    pub(super) learners_reached: u32,
}

impl Report {
    /// No number of learners makes up for a voter, because they cannot elect it.
    pub(super) const fn reach(&self) -> (u32, u32) {
        (self.voters_reached, self.learners_reached)
    }

    /// Encodes the report, for a transport that does not use [`Packet`](super::Packet)s.
    #[must_use]
    pub fn to_bytes(self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// Decodes what [`Report::to_bytes`] has written.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Self::decode(bytes).ok()
    }
}

/// A part of a node that has stopped making progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stall {
    /// The store has finished no write for this long.
    Store(Duration),
    /// A committed entry has been waiting for the state machine for this long.
    StateMachine(Duration),
}

/// Measures this node's store and state machine.
#[derive(Debug, Default)]
pub(super) struct Gauges {
    /// How long the last write took, unless that has been sampled.
    pub(super) last_write: Option<u64>,
    /// The times of recent writes, oldest first, or zeros.
    writes: [u64; SAMPLES],
    sampled_at: Instant,
    awaited: Option<Awaited>,
    /// The longest recent wait of a committed entry for the state machine, in µs.
    longest_wait: u64,
    /// When that wait was last seen.
    longest_wait_at: Instant,
}

/// A committed entry that has not been applied.
#[derive(Clone, Copy, Debug)]
struct Awaited {
    index: Index,
    /// When a sample first saw it waiting.
    since: Instant,
}

impl Gauges {
    /// Takes a sample. Times are forgotten after `memory` µs without a new one.
    pub(super) fn sample(&mut self, raft: &Raft, now: Instant, memory: u64) {
        self.sample_store(now, memory);
        self.sample_state_machine(raft, now, memory);
    }

    fn sample_store(&mut self, now: Instant, memory: u64) {
        if let Some(took) = self.last_write.take() {
            let [_, second, third, fourth] = self.writes;
            self.writes = [second, third, fourth, took];
            self.sampled_at = now;
        } else if now.since(self.sampled_at) > memory {
            self.writes = [0; SAMPLES];
        }
    }

    fn sample_state_machine(&mut self, raft: &Raft, now: Instant, memory: u64) {
        // One entry is timed until it is applied. Then the newest committed entry takes its place.
        let applied = raft.applying.applied();
        if self.awaited.is_some_and(|awaited| awaited.index <= applied) {
            self.awaited = None;
        }
        if self.awaited.is_none() && applied < raft.commit() {
            self.awaited = Some(Awaited { index: raft.commit(), since: now });
        }

        let wait = self.apply_delay(raft, now);
        let is_longest_expired = now.since(self.longest_wait_at) > memory;
        if wait >= self.longest_wait || is_longest_expired {
            self.longest_wait = wait;
            self.longest_wait_at = now;
        }
    }

    pub(super) fn fastest_write(&self) -> u64 {
        self.writes.into_iter().min().unwrap_or(0)
    }

    pub(super) fn slowest_write(&self) -> u64 {
        self.writes.into_iter().chain(self.last_write).max().unwrap_or(0)
    }

    /// A state machine that is slow has no delay just after each entry, which must not make it look fast.
    pub(super) fn longest_apply_delay(&self, raft: &Raft, now: Instant) -> u64 {
        self.apply_delay(raft, now).max(self.longest_wait)
    }

    /// Returns how long the awaited entry has been waiting, in µs, or 0 if it has been applied.
    pub(super) fn apply_delay(&self, raft: &Raft, now: Instant) -> u64 {
        match self.awaited {
            Some(awaited) if awaited.index > raft.applying.applied() => now.since(awaited.since),
            Some(_) | None => 0,
        }
    }
}
