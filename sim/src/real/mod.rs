//! The real stack: runs the tokio runtime and `RedbStore` in virtual time, from one seed.
//!
//! [`env`] simulates the machines, and the [`harness`] runs processes on them, through a phase of faults and a recovery.
//! Two kinds of cluster run on it: [`runtime`] has bare hosts with a `StateMachine`, and `nodes` has nodes of the `quorate`
//! crate. Both report to the [`checks`].
//!
//! `user` is the API with which users simulate their service on such nodes. Our own `workloads` test the library, and are
//! compiled only with the feature of that name. [`table`] lists them.
//!
//! Everything runs on one thread, as tasks of a tokio runtime whose clock is paused. To keep runs reproducible,
//! every `select!` is `biased`, and tasks wait on a [`Flag`](env::Flag) instead of a `watch` channel, which wakes
//! them in random order.

#![cfg_attr(
    all(feature = "real", not(feature = "workloads")),
    expect(
        dead_code,
        reason = "the lower layers have a few faults and queries that only our own workloads use"
    )
)]

// A module imports only from those in later paragraphs, which `.ci/layers` checks.
pub(crate) mod table;

#[cfg(feature = "workloads")]
mod workloads;

#[cfg(feature = "embed")]
mod user;

#[cfg(feature = "embed")]
mod nodes;
#[cfg(feature = "real")]
mod runtime;

#[cfg(feature = "real")]
mod checks;

#[cfg(feature = "real")]
mod harness;

#[cfg(feature = "real")]
mod env;

#[cfg(feature = "embed")]
pub use user::{AppBuilder, outside};
#[cfg(feature = "embed")]
pub(crate) use user::{Application, Settings as AppSettings};
#[cfg(feature = "server")]
pub use workloads::server::check_servers;

/// Runs a seed. The caller has [checked](crate::Stack::check) the options.
#[cfg(feature = "real")]
pub(crate) fn run(
    options: &crate::Options,
    custom: &crate::workload::custom::Custom,
    trace: crate::Trace,
) -> env::Traced {
    #[cfg(feature = "embed")]
    if let Some(application) = &custom.application {
        return user::run(options, trace, |_| application.clone());
    }
    #[cfg(feature = "workloads")]
    if let Some(run) = options.workload.as_deref().and_then(table::find) {
        return run(options, trace);
    }
    runtime::run(options, custom, trace)
}
