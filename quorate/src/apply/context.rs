//! [`Context`]: what a command can do besides changing the state.

use std::{
    fmt,
    time::{Duration, SystemTime},
};

use quorate_core::{Index, LogId};
use ring::digest;
use serde::{Serialize, de::DeserializeOwned};

use super::{adapter::Adapter as _, repeat::hash_unordered, replicate::Replicate};
use crate::{
    codec::{
        Declined,
        envelope::RandomKey,
        hash::{mix, scramble},
        write_command,
    },
    env::Floor,
    timers::{Clock, Counters, Timer, TimerId, Timing},
};

/// The time, random numbers, timers and events of a [`Service`](crate::app::Service). Every replica gets the same values.
///
/// To call `apply` in a unit test, pass `&mut Context::default()`. Its time is the Unix epoch, and its timers never
/// fire.
pub struct Context<S: Replicate> {
    pub(crate) timing: Timing,
    pub(crate) version: u32,
    /// The events that have not been published yet.
    pub(crate) events: Vec<S::Event>,
    /// Why a command could not be scheduled.
    pub(crate) failure: Option<String>,
    /// Why the step was undone, although the release has no fault.
    pub(crate) declined: Option<Declined>,
    /// The error that a timer has returned, as text.
    pub(crate) timer_error: Option<String>,
    index: Index,
    floor: Floor,
    /// A counter, of which each random number is a hash.
    pub(crate) random: u64,
    /// The key of that hash. Without one, as in a [`legacy`](crate::legacy) entry, the generator is SplitMix64.
    pub(crate) key: Option<RandomKey>,
    /// See [`Settings::has_legacy_timers`](crate::apply::Settings::has_legacy_timers).
    pub(crate) has_legacy_timers: bool,
    /// Reused for encoding scheduled commands.
    buffer: Vec<u8>,
    /// While a command may still be rolled back: the timers that it has set, and those that it has cancelled.
    undo: Option<Vec<TimerChange>>,
}

enum TimerChange {
    Scheduled(TimerId),
    Cancelled { id: TimerId, timer: Timer },
}

/// What a step that panics must put back, besides its timers.
#[derive(Clone, Copy)]
pub(crate) struct Mark {
    random: u64,
    counters: Counters,
}

/// All that a step can see of its context, so that it can be applied again later. Tables store it.
#[derive(prost::Message)]
pub(crate) struct StepContext {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    #[prost(fixed64, tag = "2")]
    random: u64,
    #[prost(uint32, tag = "3")]
    version: u32,
    #[prost(message, required, tag = "4")]
    clock: Clock,
    #[prost(uint64, tag = "5")]
    scheduled: u64,
    /// The due time and the number of each earlier timer that it has cancelled.
    #[prost(uint64, repeated, tag = "6")]
    cancelled: Vec<u64>,
    /// What it has added to the hash of the timers.
    #[prost(fixed64, tag = "7")]
    pub(crate) timers_change: u64,
    #[prost(message, optional, tag = "8")]
    pub(crate) floor: Option<Floor>,
    /// Empty without one.
    #[prost(bytes = "vec", tag = "9")]
    key: Vec<u8>,
    /// The opposite of [`Context::has_legacy_timers`].
    #[prost(bool, tag = "10")]
    hashes_timers: bool,
}

impl<S: Replicate> Context<S> {
    pub(crate) const fn new(timing: Timing, entry: LogId, seed: u64, version: u32, floor: Floor) -> Self {
        let random = seed ^ scramble(entry.index.0);
        Self {
            timing,
            version,
            events: Vec::new(),
            failure: None,
            declined: None,
            timer_error: None,
            index: entry.index,
            floor,
            random,
            key: None,
            has_legacy_timers: false,
            buffer: Vec::new(),
            undo: None,
        }
    }

    /// Begins a step that [`Context::end`] can roll back.
    pub(crate) fn begin(&mut self) {
        self.undo = Some(Vec::new());
    }

    /// Ends the step. Unless it is kept, its timers and events are undone.
    pub(crate) fn end(&mut self, is_kept: bool) {
        let Some(undo) = self.undo.take() else { return };
        if is_kept {
            return;
        }

        // In reverse, because the step may have cancelled a timer that it had scheduled itself.
        for change in undo.into_iter().rev() {
            match change {
                TimerChange::Scheduled(id) => {
                    self.timing.cancel(id);
                }
                TimerChange::Cancelled { id, timer } => self.timing.put_back(id, timer),
            }
        }

        self.events.clear();
        self.failure = None;
    }

    /// Like [`Context::begin`], and begins to record the step's context.
    pub(crate) fn begin_recorded(&mut self) -> StepContext {
        self.begin();

        let Counters { clock, scheduled } = self.timing.counters();
        StepContext {
            index: self.index.0,
            random: self.random,
            version: self.version,
            clock,
            scheduled,
            cancelled: Vec::new(),
            // `end_recorded` adds the hash after the step, which leaves the difference.
            timers_change: self.timing.hash().wrapping_neg(),
            floor: (self.floor != Floor::ZERO).then_some(self.floor),
            key: Vec::new(),
            hashes_timers: !self.has_legacy_timers,
        }
    }

    /// Like [`Context::end`], and completes the record.
    pub(crate) fn end_recorded(&mut self, is_kept: bool, record: &mut StepContext) {
        // A repetition of the step needs only the earlier timers, because it schedules its own again.
        record.cancelled.clear();
        for change in self.undo.iter().flatten() {
            if let TimerChange::Cancelled { id, timer } = change
                && id.serial() < record.scheduled
            {
                record.cancelled.extend([id.due, id.number]);

                // The repetition does not know its command.
                if is_kept {
                    record.timers_change = record.timers_change.wrapping_add(timer.command.hash);
                }
            }
        }

        // Most steps draw no number.
        if self.random != record.random {
            record.key.extend(self.key.iter().flatten());
        }

        self.end(is_kept);
        record.timers_change = record.timers_change.wrapping_add(self.timing.hash());
    }

    /// Returns a context in which the recorded step does the same again.
    pub(crate) fn of_step(record: &StepContext) -> Self {
        let mut timing = Timing::NEW;
        timing.reset_counters(Counters { clock: record.clock, scheduled: record.scheduled });

        // The step only sees whether a timer that it cancels exists, so the commands can be empty.
        for &[due, number] in record.cancelled.as_chunks().0 {
            timing.set(TimerId { due, number }, &[], 0);
        }

        let context = Self::new(timing, LogId::ZERO, 0, record.version, record.floor.unwrap_or_default());
        Self {
            index: Index(record.index),
            random: record.random,
            key: record.key[..].try_into().ok(),
            has_legacy_timers: !record.hashes_timers,
            ..context
        }
    }

    /// Begins a step that may panic. Its timers are tracked only if the state can roll back, instead of being rebuilt.
    pub(crate) fn mark(&mut self, can_roll_back: bool) -> Mark {
        if can_roll_back {
            self.begin();
        }
        Mark { random: self.random, counters: self.timing.counters() }
    }

    /// Leaves the context as if the step had been skipped.
    pub(crate) fn reset_to(&mut self, mark: Mark) {
        self.end(false);
        self.events.clear();
        self.failure = None;
        self.random = mark.random;
        self.timing.reset_counters(mark.counters);
    }

    /// Returns the time at which the leader accepted the command. Only
    /// [`Node::reset_clock`](crate::Node::reset_clock) makes it go back.
    ///
    /// It advances with the leader's monotonic clock, and catches up with the median of the nodes' wall clocks. Commands
    /// and timers wait until another node has confirmed that time, so one wrong clock does not move it. A sole voter
    /// that reaches no peer trusts its own.
    #[must_use]
    pub fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + self.timing.now()
    }

    /// Returns 64 bits from a cryptographic generator. Nobody can predict them without the log, which holds their key.
    /// For a token, take two.
    pub fn random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let Some(key) = self.key else { return scramble(self.random) };

        let mut hash = digest::Context::new(&digest::SHA256);
        hash.update(&key);
        hash.update(&self.random.to_le_bytes());
        hash.finish().as_ref().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }

    /// Returns the index of the command's log entry. It never decreases, but several commands can share one.
    ///
    /// After a restore or a recovery, it jumps above all that the lost cluster can have returned, and from then on differs
    /// from the index in the log. It stays below 2⁵³.
    #[must_use]
    pub const fn index(&self) -> u64 {
        self.index.0 + self.floor.index_offset
    }

    /// Returns the [version](crate::App#upgrades) of the state.
    #[must_use]
    pub const fn version(&self) -> u32 {
        self.version
    }

    /// Sends `event` to this replica's [subscribers](crate::Node::subscribe), once the command has returned.
    pub fn emit(&mut self, event: S::Event) {
        self.events.push(event);
    }

    /// Applies `command` exactly once after `delay`, and discards its reply. The timer survives failovers, restarts,
    /// snapshots and backups.
    ///
    /// It **never fires early**: at least `delay` has passed since the current command was proposed, as measured by the
    /// leaders' monotonic clocks. It is late by the time of a commit or two, and of about ten for each timer ahead of it
    /// that panics. Time also does not count if a new leader was not running then, as when the whole cluster was down.
    /// Such a crash loses up to 10 s more, so a cluster that crashes more often than that can postpone a timer
    /// indefinitely. For a time of day, use [`Context::schedule_at`].
    ///
    /// Timers fire in the order of their due times, before the commands that follow. If more than 1,000 are due at
    /// once, commands run in between. Pending timers are held in memory, and cost one log entry in 10 s while the
    /// cluster is idle.
    ///
    /// A timer that [panics](crate::App#panics) is kept, and tried again until it succeeds or is cancelled.
    ///
    /// If `command` cannot be [encoded](crate::App#encoding), the timer never fires, and the proposer of the current
    /// command gets [`Error::Reply`](crate::Error::Reply). For a timer, the [status](crate::Status::problems) reports
    /// it, and a migration fails.
    #[expect(clippy::needless_pass_by_value, reason = "as in `Node::propose`")]
    pub fn schedule(&mut self, delay: Duration, command: S::Command) -> TimerId
    where
        S::Command: Serialize + DeserializeOwned,
    {
        self.timing.skip_ids_to(self.floor.id);
        let id = self.timing.reserve(self.index, delay);
        self.set_timer(id, &command)
    }

    /// Like [`Context::schedule`], but applies `command` once [`Context::now`] has reached `time`. So downtime counts: a
    /// timer that was due during an outage, or since a backup was taken, fires as soon as there is a leader. One for a
    /// time in the past fires in the next entry.
    ///
    /// It follows the nodes' wall clocks, so it fires early if most of them are ahead. For a lease or a timeout, which
    /// must not end early, use `schedule`.
    #[expect(clippy::needless_pass_by_value, reason = "as in `Node::propose`")]
    pub fn schedule_at(&mut self, time: SystemTime, command: S::Command) -> TimerId
    where
        S::Command: Serialize + DeserializeOwned,
    {
        let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.timing.skip_ids_to(self.floor.id);
        let id = self.timing.reserve_at(since_epoch);
        self.set_timer(id, &command)
    }

    fn set_timer(&mut self, id: TimerId, command: &S::Command) -> TimerId
    where
        S::Command: Serialize + DeserializeOwned,
    {
        match write_command(command, &mut self.buffer) {
            Ok(()) => {
                let hash = if self.has_legacy_timers { 0 } else { mix(id.number, hash_unordered(command)) };
                self.timing.set(id, &self.buffer, hash);
            }
            Err(error) => self.failure = Some(format!("a scheduled command was dropped: {error}")),
        }

        if let Some(undo) = &mut self.undo {
            undo.push(TimerChange::Scheduled(id));
        }
        id
    }

    /// Cancels a timer. Returns `false` if it has already fired or been cancelled.
    pub fn cancel(&mut self, timer: TimerId) -> bool {
        let Some(cancelled) = self.timing.cancel(timer) else { return false };
        if let Some(undo) = &mut self.undo {
            undo.push(TimerChange::Cancelled { id: timer, timer: cancelled });
        }
        true
    }
}

impl<S: Replicate> Default for Context<S> {
    /// Returns a context at the release's own version.
    fn default() -> Self {
        Self::new(Timing::NEW, LogId::ZERO, 0, S::PrivateAdapter::VERSION, Floor::ZERO)
    }
}

impl<S: Replicate> fmt::Debug for Context<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("now", &self.now())
            .field("index", &self.index())
            .field("version", &self.version)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::Nothing;

    /// The first outputs of SplitMix64 for the seed 0.
    #[test]
    fn the_random_numbers_are_stable() {
        let mut cx = Context::<Nothing>::default();
        assert_eq!([cx.random(), cx.random()], [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4]);

        // The first bytes of the SHA-256 of the key and the counter.
        let mut cx = Context::<Nothing> { key: Some([7; 16]), ..Context::default() };
        assert_eq!(cx.random(), 0xd855_4f28_795c_dfcc);
    }
}
