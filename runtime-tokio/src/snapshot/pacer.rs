//! Speeds snapshot transfers up for as long as proposals stay fast (decision 14).
//!
//! The goal is that a transfer at most doubles the 99th percentile of proposal latency. Equivalently, at most one
//! proposal in a hundred may take more than twice the percentile that was measured before the transfer.
//!
//! A transfer is *urgent* while its group lacks a voter. One more failure could then stop all writes, which is worse
//! than slow ones, so it runs at half of the maximum speed or more.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use super::throttle::Throttle;

/// The time between adjustments of the speed.
const WINDOW: Duration = Duration::from_millis(100);

/// Transfers count as finished after this long without a chunk.
const IDLE: Duration = Duration::from_secs(2);

/// After this long without a proposal, earlier slow ones no longer hold the speed down.
const QUIET: Duration = Duration::from_secs(2);

/// The baseline consists of this many recent latencies, and is usable from `MIN_SAMPLES`.
const MAX_SAMPLES: usize = 1024;
const MIN_SAMPLES: usize = 100;

/// One proposal in this many may be slow.
const SLOW_COST: i32 = 100;

/// Bounds the credit and the debt, so that only the last few hundred proposals count.
const MAX_BALANCE: i32 = 3 * SLOW_COST;

/// The configured rates, as a speed in percent.
const BASE_SPEED: u64 = 100;

/// Scales the send and receive rates of a host.
#[derive(Debug)]
pub(crate) struct Pacer {
    /// In percent of the configured rates.
    max_speed: u64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Latencies that no accelerated transfer has affected, oldest first.
    baseline: VecDeque<Duration>,
    last_proposal: Option<Instant>,
    transfer: Option<Transfer>,
}

/// The state of the controller while any transfer runs.
#[derive(Debug)]
struct Transfer {
    /// In percent of the configured rates.
    speed: u64,
    /// A proposal that takes longer is slow. `None` while the baseline is too small.
    threshold: Option<Duration>,
    /// Each proposal earns 1, and a slow one costs [`SLOW_COST`].
    balance: i32,
    last_chunk: Instant,
    window_start: Instant,
    /// Whether a proposal was slow in this window.
    slowed: bool,
    /// Whether a chunk waited for its throttle in this window. If none did, a higher speed would gain nothing,
    /// and would delay the next slowdown.
    throttled: bool,
}

impl Pacer {
    /// Allows up to `max_speedup` times the configured rates. 0 and 1 keep them fixed.
    pub(crate) fn new(max_speedup: u32) -> Self {
        Self { max_speed: u64::from(max_speedup.max(1)) * BASE_SPEED, state: Mutex::default() }
    }

    /// Records the latency of a proposal, or of a batch of them.
    pub(crate) fn observe(&self, latency: Duration) {
        if self.max_speed > BASE_SPEED {
            self.lock().observe(latency, Instant::now());
        }
    }

    /// Waits until `bytes` may pass `throttle` at the current speed, or at the least speed of an urgent transfer.
    pub(crate) async fn pass(&self, throttle: &Throttle, bytes: usize, is_urgent: bool) {
        let wait = {
            let mut state = self.lock();
            let transfer = state.adjust(self.max_speed, Instant::now());

            // The controller keeps its own speed, because the host's other transfers may not be urgent.
            let speed = if is_urgent { transfer.speed.max(self.max_speed / 2) } else { transfer.speed };

            // The throttle's rate is fixed, so a higher speed is charged fewer bytes.
            let charged = (bytes as u64).saturating_mul(BASE_SPEED).div_ceil(speed);
            let wait = throttle.delay(usize::try_from(charged).unwrap_or(bytes));
            transfer.throttled |= !wait.is_zero();
            wait
        };

        if !wait.is_zero() {
            sleep(wait).await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn observe(&mut self, latency: Duration, now: Instant) {
        self.last_proposal = Some(now);
        self.expire(now);

        if let Some(transfer) = &mut self.transfer {
            if let Some(threshold) = transfer.threshold {
                transfer.count_proposal(latency > threshold);
                return;
            }

            // Slow down first, so that the baseline is measured at the configured rates.
            if transfer.speed > BASE_SPEED {
                transfer.speed = BASE_SPEED;
                return;
            }
        }

        if self.baseline.len() == MAX_SAMPLES {
            self.baseline.pop_front();
        }
        self.baseline.push_back(latency);
    }

    /// Forgets the transfers once they count as finished.
    fn expire(&mut self, now: Instant) {
        self.transfer.take_if(|transfer| now.duration_since(transfer.last_chunk) > IDLE);
    }

    /// Notes a chunk, and adjusts the speed if a window has ended.
    fn adjust(&mut self, max_speed: u64, now: Instant) -> &mut Transfer {
        self.expire(now);
        let transfer = self.transfer.get_or_insert_with(|| Transfer {
            speed: BASE_SPEED,
            threshold: threshold(&self.baseline),
            balance: 0,
            last_chunk: now,
            window_start: now,
            slowed: false,
            throttled: false,
        });
        transfer.last_chunk = now;

        if now.duration_since(transfer.window_start) < WINDOW {
            return transfer;
        }

        if transfer.threshold.is_none() {
            transfer.threshold = threshold(&self.baseline);
        }
        let is_quiet = self.last_proposal.is_none_or(|last| now.duration_since(last) > QUIET);
        let meets_goal = transfer.threshold.is_some() && transfer.balance >= 0;
        let is_healthy = is_quiet || meets_goal;

        if is_healthy && transfer.throttled {
            transfer.speed = (transfer.speed + transfer.speed / 4).min(max_speed);
        } else if !is_healthy && transfer.slowed {
            transfer.speed = (transfer.speed / 2).max(BASE_SPEED);
        }

        transfer.start_window(now);
        transfer
    }
}

impl Transfer {
    fn count_proposal(&mut self, is_slow: bool) {
        let cost = if is_slow { SLOW_COST } else { 0 };
        self.balance = (self.balance + 1 - cost).clamp(-MAX_BALANCE, MAX_BALANCE);
        self.slowed |= is_slow;
    }

    fn start_window(&mut self, now: Instant) {
        self.window_start = now;
        self.slowed = false;
        self.throttled = false;
    }
}

/// Returns twice the 99th percentile of `baseline`, if that has enough samples.
fn threshold(baseline: &VecDeque<Duration>) -> Option<Duration> {
    if baseline.len() < MIN_SAMPLES {
        return None;
    }

    let mut latencies: Vec<Duration> = baseline.iter().copied().collect();
    let rank = (latencies.len() * 99).div_ceil(100) - 1;
    let (_, percentile, _) = latencies.select_nth_unstable(rank);
    Some(percentile.saturating_mul(2))
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;

    const MIB: usize = 1 << 20;
    const FAST: Duration = Duration::from_millis(1);
    const SLOW: Duration = Duration::from_millis(3);

    /// A host whose configured rate is 32 MiB/s.
    struct Host {
        pacer: Pacer,
        throttle: Throttle,
        is_urgent: bool,
    }

    impl Host {
        fn new(max_speedup: u32) -> Self {
            let throttle = Throttle::new(NonZeroU64::new(32 << 20));
            Self { pacer: Pacer::new(max_speedup), throttle, is_urgent: false }
        }

        fn with_baseline(max_speedup: u32) -> Self {
            let host = Self::new(max_speedup);
            (0..MAX_SAMPLES).for_each(|_| host.pacer.observe(FAST));
            host
        }

        /// Transfers for `seconds`, beside a proposal every millisecond whose latency depends on the MiB that
        /// passed in the last 100 ms. Returns the MiB/s and the share of slow proposals, in percent.
        async fn run(&self, seconds: u64, latency: impl Fn(usize) -> Option<Duration>) -> (u64, f64) {
            let chunks = Mutex::new(Vec::new());
            let transfer = async {
                loop {
                    self.pacer.pass(&self.throttle, MIB, self.is_urgent).await;
                    chunks.lock().unwrap().push(Instant::now());
                }
            };
            let proposals = async {
                let mut slow = 0;
                for _ in 0..seconds * 1_000 {
                    sleep(FAST).await;
                    let recent =
                        chunks.lock().unwrap().iter().rev().take_while(|at| at.elapsed() < WINDOW).count();
                    if let Some(latency) = latency(recent) {
                        slow += u32::from(latency > 2 * FAST);
                        self.pacer.observe(latency);
                    }
                }
                f64::from(slow) / (seconds * 10) as f64
            };
            let began = Instant::now();
            let slow = tokio::select! {
                biased;
                slow = proposals => slow,
                () = transfer => unreachable!(),
            };
            let mib = chunks.lock().unwrap().len() as f64;
            ((mib / began.elapsed().as_secs_f64()) as u64, slow)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_fixed_rate_never_changes() {
        for max_speedup in [0, 1] {
            let (rate, _) = Host::with_baseline(max_speedup).run(5, |_| Some(FAST)).await;
            assert!((31..=32).contains(&rate), "{rate}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_or_unaffected_host_reaches_the_maximum() {
        for (host, latency) in [(Host::new(8), None), (Host::with_baseline(8), Some(2 * FAST))] {
            host.run(2, |_| latency).await;
            let (rate, _) = host.run(2, |_| latency).await;
            assert!((250..=258).contains(&rate), "{rate}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_rate_settles_where_one_proposal_in_a_hundred_is_slow() {
        // Above 150 MiB/s, every twentieth proposal is slow.
        let count = std::cell::Cell::new(0_u32);
        let latency = |recent| {
            count.set(count.get() + 1);
            Some(if recent > 15 && count.get().is_multiple_of(20) { SLOW } else { FAST })
        };
        let (rate, slow) = Host::with_baseline(16).run(20, latency).await;
        assert!((90..=170).contains(&rate) && slow <= 1.5, "{rate} MiB/s, {slow}% slow");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_proposals_restore_the_configured_rate_until_they_stop() {
        let host = Host::with_baseline(16);
        host.run(2, |_| Some(FAST)).await;
        host.run(1, |_| Some(SLOW)).await;
        let (rate, _) = host.run(3, |_| Some(SLOW)).await;
        assert!((31..=33).contains(&rate), "{rate}");
        host.run(QUIET.as_secs() + 2, |_| None).await;
        assert!(host.run(1, |_| None).await.0 > 480);
    }

    #[tokio::test(start_paused = true)]
    async fn an_urgent_transfer_keeps_half_of_the_maximum_however_slow_proposals_are() {
        let mut host = Host { is_urgent: true, ..Host::with_baseline(16) };
        let (rate, _) = host.run(3, |_| Some(SLOW)).await;
        assert!((250..=260).contains(&rate), "{rate}");

        host.is_urgent = false;
        let (rate, _) = host.run(3, |_| Some(SLOW)).await;
        assert!((31..=33).contains(&rate), "{rate}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_urgent_transfer_stays_within_the_maximum() {
        for (max_speedup, expected) in [(1, 31..=32), (8, 250..=258)] {
            let host = Host { is_urgent: true, ..Host::with_baseline(max_speedup) };
            host.run(2, |_| Some(FAST)).await;
            let (rate, _) = host.run(2, |_| Some(FAST)).await;
            assert!(expected.contains(&rate), "{rate}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn proposals_that_start_during_a_transfer_are_measured_at_the_configured_rate() {
        let host = Host::new(16);
        host.run(2, |_| None).await;
        host.pacer.observe(SLOW);
        let state = host.pacer.lock();
        assert_eq!((state.transfer.as_ref().unwrap().speed, state.baseline.len()), (BASE_SPEED, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn each_transfer_starts_at_the_configured_rate_with_a_new_baseline() {
        let host = Host::with_baseline(16);
        host.run(2, |_| Some(FAST)).await;
        sleep(2 * IDLE).await;
        (0..MAX_SAMPLES).for_each(|_| host.pacer.observe(SLOW));
        host.pacer.pass(&host.throttle, MIB, false).await;
        let transfer = host.pacer.lock().transfer.take().unwrap();
        assert_eq!((transfer.speed, transfer.threshold), (BASE_SPEED, Some(2 * SLOW)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_speed_does_not_rise_while_something_else_limits_the_transfer() {
        let host = Host::new(16);
        for _ in 0..100 {
            sleep(WINDOW).await;
            host.pacer.pass(&host.throttle, MIB, false).await;
        }
        assert_eq!(host.pacer.lock().transfer.as_ref().unwrap().speed, BASE_SPEED);
    }
}
