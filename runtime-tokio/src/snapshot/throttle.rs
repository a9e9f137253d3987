//! A rate limiter, in bytes per second, that its users share.

use std::{
    num::NonZeroU64,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

/// A token bucket. Its users are served in order: each is told how long to wait, behind all earlier requests.
#[derive(Debug)]
pub(crate) struct Throttle {
    rate: Option<NonZeroU64>,
    started: Instant,
    /// The time since `started` at which all requests so far are paid for.
    paid: Mutex<Duration>,
}

/// How long unused capacity accumulates. Kept short, so that a burst after a pause does not slow commits.
const BURST: Duration = Duration::from_millis(20);

impl Throttle {
    /// Limits to `rate` bytes per second; `None` is unlimited.
    pub(crate) fn new(rate: Option<NonZeroU64>) -> Self {
        Self { rate, started: Instant::now(), paid: Mutex::new(Duration::ZERO) }
    }

    /// Waits until `bytes` may pass. They are charged even if the wait is cancelled.
    pub(crate) async fn pass(&self, bytes: usize) {
        let wait = self.delay(bytes);
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }

    /// Returns how long to wait before `bytes` may pass, for a thread that sleeps by itself.
    pub(crate) fn delay(&self, bytes: usize) -> Duration {
        self.reserve(bytes, self.started.elapsed())
    }

    /// Charges `bytes`, and returns the wait until all earlier requests are paid for.
    fn reserve(&self, bytes: usize, now: Duration) -> Duration {
        let Some(rate) = self.rate else { return Duration::ZERO };
        let cost_nanos = u128::from(bytes as u64) * 1_000_000_000 / u128::from(rate.get());
        let cost = Duration::from_nanos(u64::try_from(cost_nanos).unwrap_or(u64::MAX));

        let mut paid = self.paid.lock().unwrap_or_else(PoisonError::into_inner);
        let start = (*paid).max(now.saturating_sub(BURST));
        *paid = start.saturating_add(cost);
        start.saturating_sub(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn keeps_the_rate_over_time_and_across_callers() {
        let throttle = Throttle::new(NonZeroU64::new(64 << 20));
        let mut now = Duration::from_secs(1);
        for _ in 0..640 {
            now += throttle.reserve(MIB, now);
        }
        // 640 MiB at 64 MiB/s, but for what was saved up and the last one, which is not waited for.
        let took = now - Duration::from_secs(1);
        assert!(took > Duration::from_millis(9_900) && took < Duration::from_secs(10), "{took:?}");
        // Two who ask at once: the second waits for the first one's bytes as well.
        let idle = now + Duration::from_secs(5);
        let (first, second) = (throttle.reserve(64 * MIB, idle), throttle.reserve(MIB, idle));
        assert_eq!((first, second), (Duration::ZERO, Duration::from_millis(980)));
    }

    #[test]
    fn unlimited_rate_never_delays() {
        let throttle = Throttle::new(None);
        assert_eq!(
            (throttle.delay(usize::MAX), throttle.delay(usize::MAX)),
            (Duration::ZERO, Duration::ZERO)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn pass_sleeps_to_keep_the_rate() {
        let throttle = Throttle::new(NonZeroU64::new(MIB as u64));
        let started = Instant::now();
        for _ in 0..5 {
            throttle.pass(MIB).await;
        }
        let took = started.elapsed();
        assert!(took >= Duration::from_secs(4) && took < Duration::from_secs(5), "{took:?}");
    }
}
