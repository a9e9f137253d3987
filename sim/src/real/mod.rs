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

#[cfg(feature = "server")]
pub use formation::server::check_servers;
#[cfg(feature = "embed")]
pub use formation::service::{AppBuilder, outside};
#[cfg(feature = "embed")]
pub(crate) use formation::service::{Application, Settings as AppSettings};

use crate::{Options, Report, Trace, Violation, workload::custom::Custom};

/// Runs a seed. The caller has [checked](crate::Stack::check) the options.
pub(crate) fn run(options: &Options, custom: &Custom, trace: Trace) -> (Result<Report, Violation>, Trace) {
    #[cfg(feature = "embed")]
    match (&custom.application, options.workload.as_deref()) {
        (Some(application), _) => return formation::service::run(options, trace, |_| application.clone()),
        (None, Some("service" | "timers" | "tables")) => {
            return formation::service::run(options, trace, |run| formation::service::workload(run, options));
        }
        #[cfg(feature = "server")]
        (None, Some("server")) => return formation::server::run(options, trace),
        (
            None,
            Some(
                "formation" | "upgrade" | "learner" | "divergence" | "restore" | "rollback" | "lasting"
                | "timelines" | "archive",
            ),
        ) => {
            return formation::run(options, trace);
        }
        (None, _) => {}
    }
    env::Run::simulate(options.seed, trace, |run| scenario::play(run, options.clone(), custom.clone()))
}
