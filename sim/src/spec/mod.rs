//! Checks runs step by step against the TLA+ specification `spec/quorate.tla`, and exports steps for other
//! specifications.

mod checker;
pub mod cli;
mod elections;
mod export;
mod log;
mod node;
#[cfg(test)]
mod tests;
mod translate;
mod value;
#[cfg(test)]
mod walk;

use std::{
    collections::BTreeMap,
    io::{self, Write},
    sync::{Arc, Mutex, mpsc::sync_channel},
    thread,
};

use crate::{
    Options, Report, Trace, Violation, check::violation::Broken, engine::plan::Plan,
    report::observer::Observer, run_observed, workload::custom::Custom,
};
use checker::Checker;
use export::{Exporter, Receptions};
use translate::{ENOUGH, Translator};

pub use export::VERSION as EXPORT_VERSION;

/// The default number of steps per run that are checked against the specification.
pub const MOST_STEPS: u64 = 8_000;

/// The result of a run in which the specification allowed every checked step.
#[derive(Clone, Debug, Default)]
pub struct Held {
    /// The seed of the run.
    pub seed: u64,
    /// Virtual time checked, in µs.
    pub simulated: u64,
    /// Number of specification steps checked.
    pub steps: u64,
    /// How often each action of the specification was taken.
    pub actions: BTreeMap<&'static str, u64>,
}

/// Runs a seed with one observer, and returns both results.
fn observed<W: Observer + 'static>(
    options: &Options,
    observer: W,
) -> (Result<Report, Violation>, Arc<Mutex<W>>) {
    let shared = Arc::new(Mutex::new(observer));
    // The specification's logs start at index 1.
    let custom = Custom { basic: true, ..Custom::default() };
    let (result, _) = run_observed(options, &custom, Trace::Off, vec![Box::new(Arc::clone(&shared))]);
    (result, shared)
}

/// Runs a seed, and checks its first [`MOST_STEPS`] protocol steps against the specification.
///
/// Violations of other invariants end the run but are not reported. Use [`run`](crate::run) for those.
///
/// # Errors
/// Returns a `spec` violation for the first step that the specification does not allow.
pub fn run_against_spec(options: &Options) -> Result<Held, Violation> {
    hold(options, MOST_STEPS, false)
}

/// Like [`run_against_spec`], but checks up to `most_steps` steps.
///
/// If `whole` is set, evaluates the full `Next` relation over all nodes and messages instead of the one
/// action that each step claims to be. This is slow.
///
/// # Errors
/// The same as for [`run_against_spec`].
#[doc(alias = "check")]
pub fn hold(options: &Options, most_steps: u64, whole: bool) -> Result<Held, Violation> {
    let violation = |Broken(invariant, what)| Violation { invariant, seed: options.seed, at: 0, what };
    let (plan, _) = Plan::draw(options, &Custom::default());
    let mut checker = Checker::new(plan.setup.slots, plan.setup.config.pre_vote, &plan.setup.membership)
        .map_err(violation)?;
    checker.whole = whole;
    let mut translator = Translator::new(plan.setup.slots, plan.setup.config.pre_vote, most_steps);
    translator.checker = Some(checker);
    let (result, shared) = observed(options, translator);
    let mut held = Held { seed: options.seed, ..Held::default() };
    if let Ok(translator) = shared.lock() {
        held.steps = translator.steps;
        held.simulated = translator.at;
        held.actions = translator.checker.as_ref().map(|checker| checker.taken.clone()).unwrap_or_default();
    }
    match result {
        Err(violation) if violation.invariant == "spec" || violation.invariant == "panic" => Err(violation),
        Ok(_) | Err(_) => Ok(held),
    }
}

/// Runs a seed, and writes a header and its first `most` protocol steps as JSON Lines (see `spec/README.md`).
///
/// If the run is cut off at `most` steps, the inner result is `Ok(None)`.
///
/// # Errors
/// Fails if writing to `out` fails.
pub fn export_steps(
    options: &Options,
    most: u64,
    out: &mut dyn Write,
) -> io::Result<Result<Option<Report>, Violation>> {
    let (_, receptions) = observed(options, Receptions::default());
    let receptions = receptions.lock().map(|receptions| receptions.clone()).unwrap_or_default();
    let (plan, _) = Plan::draw(options, &Custom::default());
    let (slots, asks_first) = (plan.setup.slots, plan.setup.config.pre_vote);
    writeln!(out, "{}", export::header(options.seed, options.profile, slots, asks_first))?;
    let (lines, written) = sync_channel(256);
    let mut translator = Translator::new(slots, asks_first, u64::MAX);
    translator.exporter = Some(Exporter::new(lines, receptions, most));
    let result = thread::scope(|scope| {
        let run = scope.spawn(|| observed(options, translator).0);
        let failed = written.iter().try_for_each(|line| writeln!(out, "{line}")).err();
        // Dropping the receiver stops a run that is still going.
        drop(written);
        let result = run.join().unwrap_or_else(|_| {
            Err(Violation { invariant: "panic", seed: options.seed, at: 0, what: "in the export".to_owned() })
        });
        failed.map_or(Ok(result), Err)
    })?;
    out.flush()?;
    Ok(match result {
        Ok(report) => Ok(Some(report)),
        Err(violation) if violation.invariant == ENOUGH => Ok(None),
        Err(violation) => Err(violation),
    })
}
