//! The harness for the concurrency tests in the `races` modules.
//!
//! Shuttle runs a test's threads one at a time in seeded random orders, and switches at every use of
//! [`crate::exec::sync`]. A deadlock fails the test, so lost wakeups are found. Weak memory orderings are not
//! modelled; the state under test is behind locks or in single atomics.
//!
//! A failure prints its schedule for `shuttle::replay`. Set `RACES=100000` to try that many fresh orders
//! instead of the fixed ones.

use shuttle::{
    Config, Runner,
    scheduler::{PctScheduler, RandomScheduler, Scheduler},
};

/// How many orders of each test are tried, by each way of drawing them.
const ORDERS: usize = 1_000;

/// Runs a test in many orders.
pub(crate) fn check(test: fn()) {
    let asked = std::env::var("RACES").ok();
    let asked = asked.map(|orders| orders.parse().expect("RACES is a number"));
    match asked {
        Some(orders) => run(test, RandomScheduler::new(orders)),
        None => run(test, RandomScheduler::new_from_seed(1, ORDERS)),
    }
    // Threads are held up so often, wherever they are, while all others go on: most bugs need one or two such moments.
    for times in [1, 2, 3] {
        match asked {
            Some(orders) => run(test, PctScheduler::new(times + 1, orders)),
            None => run(test, PctScheduler::new_from_seed(1, times + 1, ORDERS)),
        }
    }
}

fn run(test: fn(), scheduler: impl Scheduler + 'static) {
    let mut config = Config::new();
    // Bytes of a thread's stack: unoptimised code, and a panic, take more than the default.
    config.stack_size = 256 << 10;
    // It warns that there are no other orders than `SeqCst`: see above.
    config.silence_warnings = true;
    Runner::new(scheduler, config).run(test);
}
