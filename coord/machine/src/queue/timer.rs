//! Timeouts on the replicated clock that never end early.

use quorate_coord_api::pb::messaging::TimerRecord;

/// The delay or visibility timeout of a message.
///
/// The clock lags real time by what has passed since the last tick. Like a lease's TTL, a timer therefore
/// starts at the second tick after it was set, which is the first one that was certainly measured later.
///
/// The backlog's index relies on the derived order: starting timers by `set_at`, then running ones by `deadline`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Timer {
    /// `seconds` is at least 1 ([`Timer::set`]), because 0 marks a running timer in a [`TimerRecord`].
    Starting {
        set_at: u64,
        seconds: u32,
    },
    Running {
        deadline: u64,
    },
}

impl Timer {
    /// Sorts after every starting timer, and before every other running one.
    pub(super) const FIRST_RUNNING: Self = Self::Running { deadline: 0 };

    /// Returns `None` for a timeout of 0.
    pub(super) fn set(clock: u64, seconds: u32) -> Option<Self> {
        (seconds > 0).then_some(Self::Starting { set_at: clock, seconds })
    }

    /// Returns whether a tick from `from` to `to` starts or ends the timer.
    pub(super) const fn is_due(self, from: u64, to: u64) -> bool {
        match self {
            Self::Starting { set_at, .. } => set_at < from,
            Self::Running { deadline } => deadline <= to,
        }
    }

    pub(super) const fn deadline(self) -> Option<u64> {
        if let Self::Running { deadline } = self { Some(deadline) } else { None }
    }

    /// Returns what a due timer becomes at `clock`, or `None` if it ends.
    pub(super) fn advance(self, clock: u64) -> Option<Self> {
        let Self::Starting { seconds, .. } = self else { return None };
        Some(Self::Running { deadline: clock.saturating_add(u64::from(seconds) * 1000) })
    }
}

impl From<Timer> for TimerRecord {
    fn from(timer: Timer) -> Self {
        match timer {
            Timer::Starting { set_at, seconds } => Self { clock: set_at, seconds },
            Timer::Running { deadline } => Self { clock: deadline, seconds: 0 },
        }
    }
}

impl From<TimerRecord> for Timer {
    fn from(TimerRecord { clock, seconds }: TimerRecord) -> Self {
        Self::set(clock, seconds).unwrap_or(Self::Running { deadline: clock })
    }
}

/// Returns the clock at which `seconds` have certainly passed since it showed `since`. Each of the next two ticks
/// may have counted earlier time.
pub(super) fn certainly_after(since: u64, seconds: u32) -> u64 {
    since.saturating_add(u64::from(seconds) * 1000 + 2 * crate::Ticker::MOST_MS)
}
