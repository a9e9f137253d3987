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
    /// A committed entry that has not been applied, and when that was first seen.
    awaited: Option<(Index, Instant)>,
    /// The longest recent wait of such an entry, and when it was last seen.
    longest_wait: (u64, Instant),
}

impl Gauges {
    /// Takes a sample. Times are forgotten after `memory` µs without a new one.
    pub(super) fn sample(&mut self, raft: &Raft, now: Instant, memory: u64) {
        if let Some(took) = self.last_write.take() {
            let [_, second, third, fourth] = self.writes;
            self.writes = [second, third, fourth, took];
            self.sampled_at = now;
        } else if now.since(self.sampled_at) > memory {
            self.writes = [0; SAMPLES];
        }

        let applied = raft.applying.applied();
        self.awaited.take_if(|(index, _)| *index <= applied);
        if applied < raft.commit() {
            self.awaited.get_or_insert((raft.commit(), now));
        }

        let wait = self.apply_delay(raft, now);
        let (longest, seen_at) = self.longest_wait;
        if wait >= longest || now.since(seen_at) > memory {
            self.longest_wait = (wait, now);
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
        self.apply_delay(raft, now).max(self.longest_wait.0)
    }

    pub(super) fn apply_delay(&self, raft: &Raft, now: Instant) -> u64 {
        let waiting = self.awaited.filter(|(index, _)| *index > raft.applying.applied());
        waiting.map_or(0, |(_, since)| now.since(since))
    }
}
