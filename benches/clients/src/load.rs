//! Runs clients in a closed loop and summarizes their latencies.

use std::{
    cell::RefCell,
    rc::Rc,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use crate::{Result, Spec};

static STOPPED: AtomicBool = AtomicBool::new(false);

pub(crate) fn stopped() -> bool {
    STOPPED.load(Ordering::Relaxed)
}

pub(crate) trait Step: 'static {
    /// Performs step `n` of the run, and returns the number of keys or messages that it handled.
    async fn step(&mut self, n: u64) -> Result<u64>;
}

#[derive(Default)]
pub(crate) struct Tally {
    started: u64,
    pub(crate) done: u64,
    failed: u64,
    error: String,
    pub(crate) latencies: Vec<Duration>,
}

impl Tally {
    pub(crate) fn summary(&mut self, elapsed: Duration) -> Value {
        self.latencies.sort_unstable();
        let percentile = |p: usize| {
            let rank = (self.latencies.len() * p).div_ceil(100).saturating_sub(1);
            self.latencies.get(rank).map(|latency| latency.as_secs_f64() * 1e3)
        };
        json!({
            "done": self.done, "failed": self.failed, "error": self.error, "seconds": elapsed.as_secs_f64(),
            "p50": percentile(50), "p99": percentile(99), "max": percentile(100),
        })
    }
}

/// Runs `clients` clients for `total` steps, for `seconds`, or else until standard input closes.
///
/// A step that is in flight at the end adds to the latencies, but not to the throughput.
pub(crate) async fn run<C: Step>(
    spec: &'static Spec,
    connect: impl AsyncFn(&'static Spec, u64) -> Result<C>,
) -> Result<Value> {
    let mut clients = Vec::new();
    for index in 0..spec.number("clients", 1) {
        clients.push(connect(spec, index).await?);
    }
    println!("ready");
    let began = Instant::now();
    let timer = spec.0["total"].is_null().then(|| {
        std::thread::spawn(move || {
            match spec.0["seconds"].as_f64() {
                Some(seconds) => std::thread::sleep(Duration::from_secs_f64(seconds)),
                None => std::io::stdin().lines().map_while(std::io::Result::ok).for_each(drop),
            }
            STOPPED.store(true, Ordering::Relaxed);
            began.elapsed()
        })
    });
    let tally = Rc::new(RefCell::new(Tally::default()));
    let spawn = |client| tokio::task::spawn_local(drive(spec, client, Rc::clone(&tally)));
    for task in clients.into_iter().map(spawn).collect::<Vec<_>>() {
        task.await?;
    }
    let elapsed = timer.and_then(|timer| timer.join().ok()).unwrap_or_else(|| began.elapsed());
    Ok(tally.take().summary(elapsed))
}

async fn drive(spec: &Spec, mut client: impl Step, tally: Rc<RefCell<Tally>>) {
    let total = spec.number("total", u64::MAX);
    let pace = Duration::from_millis(spec.number("pace_ms", 0));
    while !stopped() && tally.borrow().started < total {
        let n = tally.borrow().started;
        tally.borrow_mut().started += 1;
        let began = Instant::now();
        let result = client.step(n).await;
        tally.borrow_mut().latencies.push(began.elapsed());
        match result {
            Ok(_) if stopped() => {}
            Ok(done) => tally.borrow_mut().done += done,
            Err(error) => {
                let mut tally = tally.borrow_mut();
                tally.failed += 1;
                tally.error = error.to_string();
                // A load of a fixed size cannot complete any more.
                if total != u64::MAX {
                    STOPPED.store(true, Ordering::Relaxed);
                }
            }
        }
        if began.elapsed() < pace {
            tokio::time::sleep_until((began + pace).into()).await;
        }
    }
}
