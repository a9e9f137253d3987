//! The pending timers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::format::hash::scramble;

/// Identifies a timer, from [`Context::schedule`](super::Context::schedule). Keep it in the state to
/// [cancel](super::Context::cancel) the timer later. Ids are never reused. Those from `schedule` sort in the order of
/// firing, and so do those from [`schedule_at`](super::Context::schedule_at).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct TimerId {
    /// When it fires: the clock's elapsed time, or for a calendar timer the time since the Unix epoch.
    pub(super) due: u64,
    /// Its serial number, plus [`CALENDAR`] for a calendar timer.
    pub(super) number: u64,
}

/// Marks the number of a calendar timer. No serial number gets this high, and JavaScript can still read it.
pub(super) const CALENDAR: u64 = 1 << 52;

impl TimerId {
    pub(super) const fn is_calendar(self) -> bool {
        self.number & CALENDAR != 0
    }

    /// Returns a number that is higher for a timer that was scheduled later.
    pub(super) const fn serial(self) -> u64 {
        self.number & !CALENDAR
    }

    const fn hash(self) -> u64 {
        scramble(self.due ^ scramble(self.number))
    }
}

/// A pending timer.
pub(crate) struct Timer {
    pub(super) command: Scheduled,
    /// `None` unless it has failed.
    pub(super) retry: Option<Retry>,
}

/// The command of a timer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Scheduled {
    pub(super) encoded: Arc<[u8]>,
    /// The hash of its value and its timer's number, because equal commands can have different encodings. It is 0 if a
    /// [`legacy`](crate::legacy) entry has scheduled it.
    pub(super) hash: u64,
}

/// When a timer that has failed is tried again. The tags are part of the snapshot format.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Retry {
    /// The clock's elapsed time.
    #[prost(uint64, tag = "1")]
    pub(super) at: u64,
    #[prost(uint32, tag = "2")]
    pub(super) failures: u32,
}

/// The timers that have failed. They keep their ids, so that they can still be cancelled.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Failed {
    pub(super) timers: Timers,
    pub(super) retries: BTreeMap<TimerId, Retry>,
    /// The time of each one's next attempt.
    pub(super) order: BTreeSet<(u64, TimerId)>,
}

impl Failed {
    pub(super) const NONE: Self =
        Self { timers: Timers::NONE, retries: BTreeMap::new(), order: BTreeSet::new() };

    pub(super) fn insert(&mut self, id: TimerId, command: Scheduled, retry: Retry) {
        self.timers.insert(id, command);
        self.retries.insert(id, retry);
        self.order.insert((retry.at, id));
    }

    pub(super) fn remove(&mut self, id: TimerId) -> Option<Timer> {
        let retry = self.retries.remove(&id)?;
        self.order.remove(&(retry.at, id));
        Some(Timer { command: self.timers.remove(id)?, retry: Some(retry) })
    }
}

/// Encoded commands, in the order of firing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Timers {
    pending: BTreeMap<TimerId, Scheduled>,
    /// The sum of the hashes of the ids and of the commands.
    hash: u64,
}

impl Timers {
    pub(super) const NONE: Self = Self { pending: BTreeMap::new(), hash: 0 };

    pub(super) fn insert(&mut self, id: TimerId, command: Scheduled) {
        self.hash = self.hash.wrapping_add(id.hash()).wrapping_add(command.hash);
        self.pending.insert(id, command);
    }

    pub(super) fn remove(&mut self, id: TimerId) -> Option<Scheduled> {
        let command = self.pending.remove(&id)?;
        self.hash = self.hash.wrapping_sub(id.hash()).wrapping_sub(command.hash);
        Some(command)
    }

    pub(super) fn first(&self) -> Option<TimerId> {
        self.pending.first_key_value().map(|(id, _)| *id)
    }

    #[cfg(feature = "virtual-time")]
    pub(super) fn last(&self) -> Option<TimerId> {
        self.pending.last_key_value().map(|(id, _)| *id)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (TimerId, &Scheduled)> {
        self.pending.iter().map(|(id, command)| (*id, command))
    }

    /// Returns 0 if there are no timers.
    pub(super) const fn hash(&self) -> u64 {
        self.hash
    }
}
