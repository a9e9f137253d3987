//! Combines queues, streams and access keys into one part of the state (decision 39).
//!
//! Each of the three has a `query`, which authorizes an operation and answers it if that needs no change, and
//! an `apply`, which runs any operation and changes nothing if it fails.

mod access_keys;
mod command;
mod payload;
mod query;
mod scope;

use quorate_coord_api::pb::messaging::{
    Failure, Operation, Record, failure::Code, operation::Target, outcome::Result as Done,
    record::Record as Part,
};

use super::{
    hash::{Hasher, Sum},
    queue::Queues,
    stream::Streams,
};
use access_keys::AccessKeys;
pub(super) use payload::Payload;
pub use query::DryRun;
pub(super) use scope::{Kind, Moment, Scope};

/// Queues, streams and access keys. Cloning takes constant time.
#[derive(Clone, Default, PartialEq, Debug)]
pub(super) struct Messaging {
    queues: Queues,
    streams: Streams,
    access_keys: AccessKeys,
}

impl Messaging {
    pub(super) fn skip_sequences_to(&mut self, floor: u64) {
        self.queues.skip_sequences_to(floor);
    }

    /// Returns what counts against the message quota.
    pub(super) const fn bytes(&self) -> u64 {
        self.queues.bytes() + self.streams.bytes()
    }

    /// Returns how long after `at` the queues need the next tick, if they need one.
    pub(super) fn tick_interval_ms(&self, at: Moment) -> Option<u64> {
        self.queues.tick_interval_ms(at)
    }

    /// Runs the timers after the replicated clock has advanced.
    pub(super) fn tick(&mut self, from: u64, to: Moment) {
        self.queues.tick(from, to);
    }

    /// Hashes a summary that takes constant time to compute.
    pub(super) fn summarize(&self, hasher: &mut Hasher) {
        let keys = self.access_keys.len() as u64;
        for number in [self.queues.bytes(), self.queues.last_sequence(), self.streams.bytes(), keys] {
            hasher.bytes(&number.to_le_bytes());
        }
    }

    /// Hashes all messages, entries and deliveries. The time that it takes depends only on the number of queues.
    pub(super) fn contents(&self) -> Sum {
        let mut sum = self.streams.contents();
        self.queues.contents().for_each(|queue| sum.add(queue));
        sum
    }

    fn query(&self, operation: &Operation, scope: &Scope<'_>) -> Result<Option<Done>, Failure> {
        Ok(match target(operation)? {
            Target::Queue(operation) => self.queues.query(operation, scope)?.map(Done::Queue),
            Target::Stream(operation) => self.streams.query(operation, scope)?.map(Done::Stream),
            Target::AccessKey(operation) => self.access_keys.query(operation, scope)?.map(Done::AccessKeys),
        })
    }

    fn apply(&mut self, operation: &Operation, scope: &Scope<'_>) -> Result<Done, Failure> {
        match target(operation)? {
            Target::Queue(operation) => self.queues.apply(operation, scope).map(Done::Queue),
            Target::Stream(operation) => self.streams.apply(operation, scope).map(Done::Stream),
            Target::AccessKey(operation) => self.access_keys.apply(operation, scope).map(Done::AccessKeys),
        }
    }

    /// Returns the whole state as snapshot records, in a canonical order.
    pub(super) fn records(&self) -> impl Iterator<Item = Record> {
        let queues = self.queues.records().map(Part::Queue);
        let streams = self.streams.records().map(Part::Stream);
        let keys = self.access_keys.iter().cloned().map(Part::AccessKey);
        queues.chain(streams).chain(keys).map(|part| Record { record: Some(part) })
    }

    /// Adds the next record of a snapshot. Returns `None` if it is invalid.
    pub(super) fn restore(&mut self, record: &Record) -> Option<()> {
        match record.record.clone()? {
            Part::Queue(record) => self.queues.restore(record),
            Part::Stream(record) => self.streams.restore(record),
            Part::AccessKey(key) => self.access_keys.insert(key),
        }
    }
}

fn target(operation: &Operation) -> Result<&Target, Failure> {
    let missing = || Code::Invalid.with("an operation must name a queue, a stream or an access key");
    operation.target.as_ref().ok_or_else(missing)
}
