//! The real stack: runs `quorate-runtime-tokio` hosts on `RedbStore`s in virtual time, from one seed.
//!
//! [`env`] simulates what surrounds the product: servers, disks, the network and faults. It knows nothing of
//! groups or clients. [`scenario`] runs a cluster there, with clients, an operator and the checks. With the feature
//! `embed`, `formation` runs nodes of the `quorate` crate, which manage their own membership.
//!
//! Everything runs on one thread, as tasks of a tokio runtime whose clock is paused. To keep runs reproducible,
//! every `select!` is `biased`, and tasks wait on a [`Flag`](env::Flag) instead of a `watch` channel, which wakes
//! them in random order.

mod env;
#[cfg(feature = "embed")]
mod formation;
mod scenario;

use crate::{Options, Report, Trace, Violation, workload::custom::Custom};

/// Runs a seed. The caller has [checked](crate::Stack::check) the options.
pub(crate) fn run(options: &Options, custom: &Custom, trace: Trace) -> (Result<Report, Violation>, Trace) {
    #[cfg(feature = "embed")]
    if matches!(options.workload.as_deref(), Some("formation" | "upgrade")) {
        return formation::run(options, trace);
    }
    env::Run::simulate(options.seed, trace, |run| scenario::play(run, options.clone(), custom.clone()))
}
