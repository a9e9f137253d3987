//! What ticks do to queues, and when the next one is needed (decision 44).
//!
//! A tick is a log entry that advances the replicated clock. It starts and ends timers, expires ready messages whose
//! retention period has ended, and forgets old deduplication ids. Its work is bounded, so any of these can be late.

use std::sync::Arc;

use quorate_coord_api::pb::messaging::Failure;

use super::{Queue, Queues, timer::certainly_after};
use crate::{Ticker, legacy::Rules, messaging::Moment};

/// The interval between ticks while timers wait to start or end in quick succession. A timer is late by at most
/// four of these.
const SHORT_MS: u64 = 40;

/// The interval between ticks while nothing is about to happen.
const LONG_MS: u64 = 10_000;

/// The interval between ticks while one has left work undone.
const AT_ONCE_MS: u64 = 1;

/// The limit on the timers and expiries that one tick handles, so that it does not delay other commands. The
/// rest wait for the next tick.
const MAX_STEPS: u64 = 1000;

/// Moving a dead letter counts as one more step for each this many bytes.
const BYTES_PER_STEP: u64 = 4096;

/// The part of a `StoredMessage` that every tick reads.
#[derive(prost::Message)]
struct Enqueued {
    #[prost(uint64, tag = "1")]
    enqueued: u64,
}

impl Queues {
    /// Returns how long after `at` the next tick is needed, if one is.
    pub(crate) fn tick_interval_ms(&self, at: Moment) -> Option<u64> {
        let interval = self.queues.iter().filter_map(|(_, queue)| queue.tick_interval_ms(at)).min()?;
        Some(interval.min(LONG_MS))
    }

    /// Runs the timers after the replicated clock has advanced.
    pub(crate) fn tick(&mut self, from: u64, to: Moment) {
        if to.rules.has_long_ticks() && to.clock - from > Ticker::MOST_MS {
            // An id that is new since the last tick may have arrived at the very end of this long one.
            let seen_at = to.clock - Ticker::MOST_MS;
            for name in self.names(|queue| queue.deduplication.seen_at(from).next().is_some()) {
                let _exists = self.edit(&name, |queue| queue.deduplication.postpone(from, seen_at));
            }
        }
        let mut due = self.names(|queue| {
            let has_due_timer = queue.backlog.due(from, to.clock).is_some();
            has_due_timer || queue.next_expiry(to).is_some_and(|at| at <= to.clock)
        });
        let is_bounded = to.rules.bounds_work();

        // Take turns, so that a burst in one queue does not hold up the timers of the others.
        if is_bounded && !due.is_empty() {
            let first = to.clock % due.len() as u64;
            due.rotate_left(first as usize);
        }
        let max_steps = if is_bounded { MAX_STEPS } else { Rules::UNBOUNDED_STEPS };
        let mut steps = 0;
        while !due.is_empty() && steps < max_steps {
            // Each round takes one step in every queue, and drops the queues that have nothing left to do.
            due.retain(|name| {
                if is_bounded && steps >= max_steps {
                    return false;
                }
                steps += 1;
                let Ok(Some(copied)) = self.step(name, from, to) else { return false };
                if is_bounded {
                    steps += copied / BYTES_PER_STEP;
                }
                true
            });
        }
    }

    fn names(&self, is_wanted: impl Fn(&Queue) -> bool) -> Vec<Arc<str>> {
        self.queues.iter().filter(|(_, queue)| is_wanted(queue)).map(|(name, _)| name.clone()).collect()
    }

    /// Handles one due timer or expiry. If there was one, returns how many bytes that has copied.
    fn step(&mut self, name: &str, from: u64, to: Moment) -> Result<Option<u64>, Failure> {
        let queue = self.get(name)?;
        let mut copied = 0;
        if let Some(sequence) = queue.backlog.due(from, to.clock)
            && let Some(message) = queue.backlog.get(sequence)
        {
            let timer = message.delivery.timer.and_then(|timer| timer.advance(to.clock));
            if timer.is_none() && self.dead_letter_queue(queue, &message).is_some() {
                copied = message.payload.len();
            }
            self.set_timer(name, sequence, message, timer, to)?;
        } else if let Some((sequence, _)) = queue.retention_end(to).filter(|(_, end)| *end <= to.clock) {
            copied = self.expire(name, sequence, to)?;
        } else if queue.deduplication.next_expiry().is_some_and(|at| at <= to.clock) {
            self.edit(name, |queue| queue.deduplication.forget_oldest())?;
        } else {
            return Ok(None);
        }
        Ok(Some(copied))
    }
}

impl Queue {
    fn tick_interval_ms(&self, at: Moment) -> Option<u64> {
        let starting = match self.backlog.starting() as u64 {
            0 => None,
            1..=MAX_STEPS => Some(SHORT_MS),
            _ => Some(AT_ONCE_MS),
        };
        // A change of leader loses the time since the last tick, so keep that small beside what is left.
        let running = self.backlog.next_deadline().map(|deadline| match deadline.saturating_sub(at.clock) {
            0 => AT_ONCE_MS,
            left => left.clamp(SHORT_MS, Ticker::EVERY_MS.max(left / 10)),
        });
        let expiry = self.next_expiry(at).map(|expiry| match expiry.saturating_sub(at.clock) {
            0 => AT_ONCE_MS,
            left => left.max(Ticker::EVERY_MS),
        });
        // A long tick would postpone the expiry of a new id.
        let new_id = self.deduplication.seen_at(at.clock).next().map(|_| Ticker::EVERY_MS);
        [starting, running, expiry, new_id].into_iter().flatten().min()
    }

    /// Returns the clock at which a message or a deduplication id expires next.
    fn next_expiry(&self, at: Moment) -> Option<u64> {
        let message = self.retention_end(at).map(|(_, end)| end);
        let id = self.deduplication.next_expiry();
        message.into_iter().chain(id).min()
    }

    /// Returns the oldest ready message, and the clock at which its retention period has certainly ended.
    fn retention_end(&self, at: Moment) -> Option<(u64, u64)> {
        let seconds = Some(self.settings().retention_seconds()).filter(|seconds| *seconds > 0)?;
        let (sequence, payload) = self.backlog.first_ready()?;
        let enqueued = payload.load::<Enqueued>().enqueued;
        let end = certainly_after(enqueued, seconds);
        // The message may have arrived at the very end of a long tick.
        let margin = if at.rules.has_long_ticks() { LONG_MS } else { 0 };
        Some((*sequence, end.saturating_add(margin)))
    }
}
