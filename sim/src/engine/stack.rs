//! The choice between the simulator's model of a node and the code that ships.

use std::ops::Range;

use crate::{
    Faults, Options, Profile, Report, Summary, Trace, Violation, engine::runner::run_seeds_with, real::table,
    run_observed, workload::custom::Custom,
};

/// The code that runs around the protocol core.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
#[non_exhaustive]
pub enum Stack {
    /// Models of the driver and the store. Fast, and a failure of any workload can be shrunk and drawn.
    #[default]
    Model,
    /// The tokio runtime, its sessions and the redb store, in virtual time.
    Real,
}

/// An option that a [`Stack`] does not support.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the real stack {0}")]
pub struct Unsupported(&'static str);

impl Stack {
    /// The workloads that run nodes of the `quorate` crate, and so need [`Stack::Real`]. They also need the feature
    /// `workloads`, and `server` needs the feature of that name.
    pub const REAL_ONLY_WORKLOADS: &[&str] = table::NAMES;

    /// Checks that this stack can run with `options`.
    ///
    /// # Errors
    /// Names the first option that it does not support.
    pub fn check(self, options: &Options) -> Result<(), Unsupported> {
        let workload = options.workload.as_deref().unwrap_or_default();
        let why = if self == Self::Model && Self::REAL_ONLY_WORKLOADS.contains(&workload) {
            "is the only one with this workload; add --stack real"
        } else if self == Self::Model {
            return Ok(());
        } else if let Some(why) = table::missing_feature(workload) {
            why
        } else if !cfg!(feature = "real") {
            "is not in this build; enable the feature `real` of quorate-sim"
        } else if matches!(options.profile, Profile::Drift | Profile::Lies | Profile::Stale) {
            "injects only faults that quorate survives; run the profiles drift, lies and stale on the model stack"
        } else if matches!(workload, "leases" | "messaging") {
            "has no leases or messaging workload; run it on the model stack"
        } else if options.faults != Faults::default() || !options.planned.is_empty() {
            "has no fault rates or scripted faults; choose a profile, or use the model stack"
        } else {
            return Ok(());
        };
        Err(Unsupported(why))
    }

    /// Like [`run_traced`](crate::run_traced), on this stack. Options that fail [`Stack::check`] are reported as a
    /// violation of `setup`.
    pub fn run_traced(self, options: &Options, trace: Trace) -> (Result<Report, Violation>, Trace) {
        run_observed(options, &Custom { stack: self, ..Custom::default() }, trace, Vec::new())
    }

    /// Like [`run_seeds`](crate::run_seeds), on this stack.
    pub fn run_seeds(
        self,
        seeds: Range<u64>,
        template: &Options,
        jobs: usize,
        go_on: impl Fn() -> bool + Sync,
        progress: impl Fn(&Result<Report, Violation>) + Sync,
    ) -> Summary {
        run_seeds_with(seeds, template, &Custom { stack: self, ..Custom::default() }, jobs, go_on, progress)
    }
}
