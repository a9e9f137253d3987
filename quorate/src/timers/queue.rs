//! The pending timers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::codec::hash::scramble;

/// Identifies a timer, from [`Context::schedule`](crate::apply::Context::schedule). Keep it in the state to
/// [cancel](crate::apply::Context::cancel) the timer later. Ids are never reused. Those from `schedule` sort in the order of
/// firing, and so do those from [`schedule_at`](crate::apply::Context::schedule_at).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct TimerId {
    /// When it fires: the clock's elapsed time, or for a calendar timer the time since the Unix epoch.
    pub(crate) due: u64,
    /// Its serial number, plus [`CALENDAR`] for a calendar timer.
    pub(crate) number: u64,
}

/// Marks the number of a calendar timer. No serial number gets this high, and JavaScript can still read it.
pub(crate) const CALENDAR: u64 = 1 << 52;

impl TimerId {
    pub(crate) const fn is_calendar(self) -> bool {
        self.number & CALENDAR != 0
    }

    /// Returns a number that is higher for a timer that was scheduled later.
    pub(crate) const fn serial(self) -> u64 {
        self.number & !CALENDAR
    }

    const fn hash(self) -> u64 {
        scramble(self.due ^ scramble(self.number))
    }
}

/// A pending timer.
pub(crate) struct Timer {
    pub(crate) command: Scheduled,
    /// `None` unless it has failed.
    pub(crate) retry: Option<Retry>,
}

/// The command of a timer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Scheduled {
    pub(crate) encoded: Arc<[u8]>,
    /// The hash of its value and its timer's number, because equal commands can have different encodings. It is 0 if a
    /// [`legacy`](crate::legacy) entry has scheduled it.
    pub(crate) hash: u64,
}

/// When a timer that has failed is tried again. The tags are part of the snapshot format.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Retry {
    /// The clock's elapsed time.
    #[prost(uint64, tag = "1")]
    pub(crate) at: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) failures: u32,
}

/// The timers that have failed. They keep their ids, so that they can still be cancelled.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Failed {
    pub(crate) timers: Timers,
    pub(crate) retries: BTreeMap<TimerId, Retry>,
    /// The time of each one's next attempt.
    pub(crate) order: BTreeSet<(u64, TimerId)>,
}

impl Failed {
    pub(crate) const NONE: Self =
        Self { timers: Timers::NONE, retries: BTreeMap::new(), order: BTreeSet::new() };

    pub(crate) fn insert(&mut self, id: TimerId, command: Scheduled, retry: Retry) {
        self.timers.insert(id, command);
        self.retries.insert(id, retry);
        self.order.insert((retry.at, id));
    }

    pub(crate) fn remove(&mut self, id: TimerId) -> Option<Timer> {
        let retry = self.retries.remove(&id)?;
        self.order.remove(&(retry.at, id));
        Some(Timer { command: self.timers.remove(id)?, retry: Some(retry) })
    }
}

/// Encoded commands, in the order of firing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Timers {
    pending: BTreeMap<TimerId, Scheduled>,
    /// The sum of the hashes of the ids and of the commands.
    hash: u64,
}

impl Timers {
    pub(crate) const NONE: Self = Self { pending: BTreeMap::new(), hash: 0 };

    pub(crate) fn insert(&mut self, id: TimerId, command: Scheduled) {
        self.hash = self.hash.wrapping_add(id.hash()).wrapping_add(command.hash);
        self.pending.insert(id, command);
    }

    pub(crate) fn remove(&mut self, id: TimerId) -> Option<Scheduled> {
        let command = self.pending.remove(&id)?;
        self.hash = self.hash.wrapping_sub(id.hash()).wrapping_sub(command.hash);
        Some(command)
    }

    pub(crate) fn first(&self) -> Option<TimerId> {
        self.pending.first_key_value().map(|(id, _)| *id)
    }

    #[cfg(feature = "virtual-time")]
    pub(crate) fn last(&self) -> Option<TimerId> {
        self.pending.last_key_value().map(|(id, _)| *id)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (TimerId, &Scheduled)> {
        self.pending.iter().map(|(id, command)| (*id, command))
    }

    /// Returns 0 if there are no timers.
    pub(crate) const fn hash(&self) -> u64 {
        self.hash
    }
}
