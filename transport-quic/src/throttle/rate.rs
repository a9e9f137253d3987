//! A fixed-window rate limiter for log lines and reconnects. It keeps a hostile peer from flooding the log.

use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// Allows `burst` events per period and counts the suppressed ones.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    burst: u32,
    period: Duration,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    since: Instant,
    used: u32,
    suppressed: u64,
}

impl RateLimiter {
    pub(crate) fn new(burst: u32, period: Duration) -> Self {
        Self { burst, period, state: Mutex::new(State { since: Instant::now(), used: 0, suppressed: 0 }) }
    }

    /// Counts an event and returns whether it is allowed.
    pub(crate) fn allows(&self) -> bool {
        self.try_acquire().is_some()
    }

    /// Counts an event. If it is allowed, returns the number suppressed since the last allowed one.
    pub(crate) fn try_acquire(&self) -> Option<u64> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.since.elapsed() >= self.period {
            state.since = Instant::now();
            state.used = 0;
        }
        if state.used >= self.burst {
            state.suppressed += 1;
            return None;
        }
        state.used += 1;
        Some(std::mem::take(&mut state.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_a_burst_and_counts_suppressed_events() {
        let limiter = RateLimiter::new(2, Duration::from_secs(3600));
        let allowed: Vec<_> = (0..100).map(|_| limiter.try_acquire()).collect();
        assert_eq!(allowed.iter().flatten().count(), 2);
        let limiter = RateLimiter { period: Duration::ZERO, ..limiter };
        assert_eq!(limiter.try_acquire(), Some(98));
        assert_eq!(limiter.try_acquire(), Some(0));
    }
}
