//! Deterministic simulation testing for quorate. Runs whole clusters in virtual time, with simulated disks,
//! network and clocks, injects faults drawn from a seed, and checks every invariant after every step.
//!
//! ```
//! use quorate_sim::{Options, run};
//!
//! let report = run(&Options { duration: Some(5_000_000), ..Options::new(7) })?;
//! assert_eq!(report.digest, run(&Options { duration: Some(5_000_000), ..Options::new(7) })?.digest);
//! # Ok::<(), quorate_sim::Violation>(())
//! ```
//!
//! A seed produces the same run on every platform. Use [`Simulation`] to test your own state machine,
//! [`Schedule`] to replay and shrink a failure, [`flight`] to replay recordings of real nodes, and [`spec`]
//! to check runs against the TLA+ specification. The crate's README lists the invariants and the limits.

mod actors;
mod check;
mod cluster;
mod engine;
#[doc(alias = "replay", alias = "recording")]
pub mod flight;
mod real;
mod report;
mod rng;
mod schedule;
pub mod spec;
pub mod workload;

use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::{Deserialize, Serialize};

use workload::custom::Custom;

pub use actors::faults::{Faults, Planned, Strike};
pub use check::violation::Violation;
pub use engine::failure::Failure;
pub use engine::plan::{Profile, Without};
pub use engine::runner::{Summary, run_seeds};
pub use engine::simulation::{Builder, Simulation};
pub use engine::stack::{Stack, Unsupported};
#[cfg(feature = "server")]
#[doc(hidden)]
pub use real::check_servers;
#[cfg(feature = "embed")]
pub use real::{AppBuilder, outside};
pub use report::picture::{MOST_EVENTS, run_pictured, run_pictured_within};
pub use report::stats::{Count, Counts};
pub use report::trace::Trace;
pub use schedule::{Replayed, Schedule, ScheduleError, Shrinking};

/// The parameters of one run.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Options {
    /// The seed from which every random choice derives.
    pub seed: u64,
    /// The kinds of faults that the seed may enable.
    pub profile: Profile,
    /// The initial number of nodes. Drawn from the seed if `None`.
    pub nodes: Option<usize>,
    /// Length of the fault phase in µs of virtual time; 60 s if `None`. Setting it disables the `coverage`
    /// check, which a short run may not satisfy.
    pub duration: Option<u64>,
    /// Kinds of faults to disable.
    #[serde(default)]
    pub without: Vec<Without>,
    /// The workload, one of [`workload::NAMES`] or [`Stack::REAL_ONLY_WORKLOADS`]. Drawn from the seed if `None`.
    #[serde(default)]
    pub workload: Option<String>,
    /// Fault rates that override those drawn from the seed.
    #[serde(default)]
    pub faults: Faults,
    /// Scripted faults, injected in addition to the random ones.
    #[serde(default)]
    pub planned: Vec<Planned>,
    /// Overrides the node configuration drawn from the seed, except for `id`, `seed` and `priority`.
    #[serde(default)]
    pub config: Option<quorate_core::Config>,
}

impl Options {
    /// Returns the options for a full-length run with [`Profile::Everything`].
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            profile: Profile::Everything,
            nodes: None,
            duration: None,
            without: Vec::new(),
            workload: None,
            faults: Faults::default(),
            planned: Vec::new(),
            config: None,
        }
    }
}

/// The result of a run that violated no invariant.
#[derive(Clone, Debug)]
pub struct Report {
    /// The seed of the run.
    pub seed: u64,
    /// Length of the run in µs of virtual time.
    pub simulated: u64,
    /// How often each kind of event occurred.
    pub counts: Counts,
    /// A hash of every input and every action, in order.
    pub digest: u64,
}

/// Runs a seed.
///
/// # Errors
/// Returns the first violation. A panic is reported as `panic`, and a full-length run with too few commits or
/// leader changes as `coverage`.
pub fn run(options: &Options) -> Result<Report, Violation> {
    run_with(options, &Custom::default())
}

pub(crate) fn run_with(options: &Options, custom: &Custom) -> Result<Report, Violation> {
    run_observed(options, custom, Trace::Off, Vec::new()).0
}

/// Runs a seed like [`run`], and writes every event to `trace`.
pub fn run_traced(options: &Options, trace: Trace) -> (Result<Report, Violation>, Trace) {
    run_observed(options, &Custom::default(), trace, Vec::new())
}

/// Runs a seed with a trace and observers.
pub(crate) fn run_observed(
    options: &Options,
    custom: &Custom,
    trace: Trace,
    observers: Vec<Box<dyn report::observer::Observer>>,
) -> (Result<Report, Violation>, Trace) {
    if let Err(why) = custom.stack.check(options) {
        return (
            Err(Violation { invariant: "setup", seed: options.seed, at: 0, what: why.to_string() }),
            trace,
        );
    }
    #[cfg(feature = "real")]
    if custom.stack == Stack::Real {
        // This lets the compiler leave the real stack out of the unit tests, which saves minutes.
        if cfg!(test) {
            unreachable!("tests of the real stack belong in `tests/it`");
        }
        return real::run(options, custom, trace);
    }
    let ended =
        catch_unwind(AssertUnwindSafe(|| engine::world::World::run(options, custom, trace, observers)));
    let (result, trace) = ended.unwrap_or_else(|payload| {
        let what = panic_message(&*payload);
        (Err(Violation { invariant: "panic", seed: options.seed, at: 0, what }), Trace::Off)
    });
    let enough = |report: Report| {
        let whole = options.duration.is_none() && report.counts[Count::Steps] > 0;
        let calm = options.profile == Profile::Calm;
        match actors::clients::reached_enough(&report.counts, calm) {
            Err(what) if whole => {
                Err(Violation { invariant: "coverage", seed: options.seed, at: report.simulated, what })
            }
            Ok(()) | Err(_) => Ok(report),
        }
    };
    (result.and_then(enough), trace)
}

/// Extracts the message from a panic payload.
pub(crate) fn panic_message(payload: &(dyn std::any::Any + Send)) -> String {
    let text = payload.downcast_ref::<String>().cloned();
    let text = text.or_else(|| payload.downcast_ref::<&str>().map(|text| (*text).to_owned()));
    text.unwrap_or_else(|| "panic without a message".to_owned())
}
