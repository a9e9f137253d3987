//! The leader's part of the clock: it stamps entries, and knows when the next one is needed.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{Term, sessions::Command};
use tokio::{sync::Notify, time::Instant};

use super::{clock::Clock, timing::Timing};
use crate::codec::envelope::{Envelope, Stamp};

/// The longest time between two stamps while timers are pending. A crash of the whole cluster loses up to this much.
const TICK_INTERVAL: Duration = Duration::from_secs(10);

/// Relates the replicated clock to this process's monotonic one.
#[derive(Debug)]
pub(crate) struct Stopwatch {
    origin: Instant,
    state: Mutex<State>,
    /// Notified when the next tick is due earlier than before.
    pub(crate) earlier: Notify,
}

#[derive(Clone, Copy, Debug)]
struct State {
    /// The clock after the last stamped entry, and when this replica applied that.
    seen: Clock,
    seen_at: Instant,
    /// When this replica last applied a reset of the clock.
    reset_at: Option<Instant>,
    /// `None` if no timer is pending.
    next_tick: Option<Instant>,
    has_calendar_timers: bool,
    pending_timers: usize,
    failed_timers: usize,
    /// The number of applied ticks that fired no timer.
    idle_ticks: u64,
}

impl Default for Stopwatch {
    fn default() -> Self {
        let origin = Instant::now();
        let state = State {
            seen: Clock::NEW,
            seen_at: origin,
            reset_at: None,
            next_tick: None,
            has_calendar_timers: false,
            pending_timers: 0,
            failed_timers: 0,
            idle_ticks: 0,
        };
        Self { origin, state: Mutex::new(state), earlier: Notify::new() }
    }
}

impl Stopwatch {
    /// Follows the clock and the timers after an entry or a snapshot.
    pub(crate) fn follow(&self, timing: &Timing, is_idle_tick: bool) {
        let mut state = self.lock();
        if state.seen.resets != timing.clock().resets {
            state.reset_at = Some(Instant::now());
        }
        if state.seen != timing.clock() {
            state.seen = timing.clock();
            state.seen_at = Instant::now();
        }
        state.idle_ticks += u64::from(is_idle_tick);
        state.pending_timers = timing.pending_timers();
        state.failed_timers = timing.failed_timers();

        let before = state.next_tick;
        let had_calendar_timers = state.has_calendar_timers;
        state.has_calendar_timers = timing.has_calendar_timers();
        state.next_tick = timing.until_due().map(|wait| state.seen_at + wait.min(TICK_INTERVAL));

        // The first calendar timer can also bring the tick forward: see `next_tick`.
        let is_earlier = state.next_tick.is_some_and(|next| before.is_none_or(|before| next < before));
        let is_first_calendar_timer = state.has_calendar_timers && !had_calendar_timers;
        if is_earlier || is_first_calendar_timer {
            self.earlier.notify_one();
        }
    }

    /// Stamps a session command that has an envelope, and returns any other proposal as it is.
    pub(crate) fn stamp(&self, proposal: Bytes) -> Bytes {
        let Ok(Command::Apply { command, .. }) = Command::try_from(proposal.clone()) else { return proposal };
        let (Some(envelope), contents) = Envelope::open(&command) else { return proposal };

        let State { seen, seen_at, .. } = *self.lock();
        let now = Instant::now();
        let micros_since = |then| u64::try_from(now.duration_since(then).as_micros()).unwrap_or(u64::MAX);
        let estimate = seen.elapsed.saturating_add(micros_since(seen_at));
        let stamp = Stamp { reading: micros_since(self.origin), seen_term: seen.term, estimate };

        let session_header = &proposal[..proposal.len() - command.len()];
        Envelope { stamp, ..envelope }.seal_after(session_header, contents)
    }

    /// Returns how often the clock has been reset, and when this replica learned of the last time.
    pub(crate) fn resets(&self) -> (u64, Option<Instant>) {
        let state = self.lock();
        (state.seen.resets, state.reset_at)
    }

    /// Estimates the replicated time since the Unix epoch, from the last entry that this replica has applied.
    pub(crate) fn replicated_time(&self) -> Duration {
        let state = self.lock();
        Duration::from_micros(state.seen.now()) + state.seen_at.elapsed()
    }

    /// Returns when the leader of `term` must append a tick, if no command comes first.
    pub(crate) fn next_tick(&self, term: Term) -> Option<Instant> {
        let state = self.lock();

        // A stamp of another term may be from before an outage, so any calendar timer may be due.
        if state.has_calendar_timers && state.seen.term != term.0 {
            Some(state.seen_at)
        } else {
            state.next_tick
        }
    }

    pub(crate) fn pending_timers(&self) -> usize {
        self.lock().pending_timers
    }

    /// Returns how many of them have failed, and wait for their next attempt.
    pub(crate) fn failed_timers(&self) -> usize {
        self.lock().failed_timers
    }

    pub(crate) fn idle_ticks(&self) -> u64 {
        self.lock().idle_ticks
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
