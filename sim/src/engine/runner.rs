//! Runs many seeds in parallel.

use std::{
    ops::Range,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
};

use crate::{Counts, Options, Report, Violation, run_with, workload::custom::Custom};

/// The combined result of many runs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Number of finished runs, including failed ones.
    pub runs: u64,
    /// Total virtual time of the successful runs, in µs.
    pub simulated: u64,
    /// Event counters, summed over the successful runs.
    pub counts: Counts,
    /// The digests of the successful runs, combined in seed order.
    pub digest: u64,
    /// The violation of the lowest failing seed among those that ran.
    pub violation: Option<Violation>,
}

/// Runs each seed in `seeds` with the options in `template`, on `jobs` threads.
///
/// Stops early after a violation, or when `go_on` returns `false`. The worker threads call `progress` after
/// each run.
pub fn run_seeds(
    seeds: Range<u64>,
    template: &Options,
    jobs: usize,
    go_on: impl Fn() -> bool + Sync,
    progress: impl Fn(&Result<Report, Violation>) + Sync,
) -> Summary {
    run_seeds_with(seeds, template, &Custom::default(), jobs, go_on, progress)
}

pub(crate) fn run_seeds_with(
    seeds: Range<u64>,
    template: &Options,
    custom: &Custom,
    jobs: usize,
    go_on: impl Fn() -> bool + Sync,
    progress: impl Fn(&Result<Report, Violation>) + Sync,
) -> Summary {
    let run = |seed| run_with(&Options { seed, ..template.clone() }, custom);
    summarise(run_each(seeds, jobs, go_on, run, progress))
}

/// Calls `run` for each seed on `jobs` threads, until one fails or `go_on` returns `false`. Returns the results in
/// seed order.
pub(crate) fn run_each<T: Send>(
    seeds: Range<u64>,
    jobs: usize,
    go_on: impl Fn() -> bool + Sync,
    run: impl Fn(u64) -> Result<T, Violation> + Sync,
    progress: impl Fn(&Result<T, Violation>) + Sync,
) -> Vec<(u64, Result<T, Violation>)> {
    let next = AtomicU64::new(seeds.start);
    let stop = AtomicBool::new(false);
    let results = Mutex::new(Vec::new());
    let work = || {
        while !stop.load(Ordering::Relaxed) && go_on() {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if !seeds.contains(&seed) {
                return;
            }
            let result = run(seed);
            progress(&result);
            stop.fetch_or(result.is_err(), Ordering::Relaxed);
            if let Ok(mut results) = results.lock() {
                results.push((seed, result));
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(work);
        }
    });
    let mut results = results.into_inner().unwrap_or_default();
    results.sort_unstable_by_key(|(seed, _)| *seed);
    results
}

fn summarise(results: Vec<(u64, Result<Report, Violation>)>) -> Summary {
    let mut summary = Summary { runs: results.len() as u64, ..Summary::default() };
    for (_, result) in results {
        match result {
            Ok(report) => {
                summary.simulated += report.simulated;
                summary.counts += &report.counts;
                summary.digest = crate::rng::mix(summary.digest ^ report.digest);
            }
            Err(violation) => summary.violation = summary.violation.or(Some(violation)),
        }
    }
    summary
}
