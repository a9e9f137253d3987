//! The implementation of `quorate-sim run --spec` and `--export-steps`.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufWriter, IsTerminal, Write, stderr},
    ops::Range,
    path::Path,
};

use indicatif::{ProgressBar, ProgressStyle};

use super::{Held, export_steps, run_against_spec};
use crate::{Options, Violation, engine::runner::run_each};

/// The combined result of checking many runs against the specification.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct Totals {
    /// Number of finished runs, including failed ones.
    pub runs: u64,
    /// Total virtual time checked, in µs.
    pub simulated_us: u64,
    /// Number of specification steps checked.
    pub steps: u64,
    /// How often each action of the specification was taken.
    pub actions: BTreeMap<&'static str, u64>,
    /// The violation of the lowest failing seed among those that ran.
    pub violation: Option<Violation>,
}

/// Checks each seed in `seeds` against the specification on `jobs` threads, until a step is rejected.
pub fn hold_seeds(
    seeds: Range<u64>,
    template: &Options,
    jobs: usize,
    progress: impl Fn(&Result<Held, Violation>) + Sync,
) -> Totals {
    let run = |seed| run_against_spec(&Options { seed, ..template.clone() });
    let results = run_each(seeds, jobs, || true, run, progress);
    let mut totals = Totals { runs: results.len() as u64, ..Totals::default() };
    for (_, result) in results {
        match result {
            Ok(held) => {
                totals.simulated_us += held.simulated;
                totals.steps += held.steps;
                for (action, count) in held.actions {
                    *totals.actions.entry(action).or_default() += count;
                }
            }
            Err(violation) => totals.violation = totals.violation.or(Some(violation)),
        }
    }
    totals
}

/// Runs `quorate-sim run --spec`: prints a summary as text or JSON, and returns the violation, if any.
///
/// # Errors
/// Fails if the summary cannot be written.
pub fn run(
    seeds: Range<u64>,
    template: &Options,
    jobs: usize,
    json: bool,
    counts: bool,
) -> io::Result<Option<Violation>> {
    let started = clock();
    let bar = bar(seeds.end - seeds.start);
    let totals = hold_seeds(seeds, template, jobs, |_| bar.inc(1));
    bar.finish_and_clear();
    let seconds = started.elapsed().as_secs_f64();
    let mut out = io::stdout().lock();
    if json {
        writeln!(out, "{}", serde_json::to_string(&totals)?)?;
        return Ok(totals.violation);
    }
    let Totals { runs, simulated_us, steps, actions, violation } = totals;
    let told = format!(
        "{runs} seeds, {:.0} simulated s, {steps} steps checked against the specification in {seconds:.1} s \
         ({:.0} steps/s)",
        simulated_us as f64 / 1e6,
        steps as f64 / seconds,
    );
    match &violation {
        None => writeln!(out, "ok: {told}")?,
        Some(violation) => {
            writeln!(
                out,
                "VIOLATION: {violation} (to reproduce: run --seed {} --trace); {told}",
                violation.seed
            )?;
        }
    }
    if counts {
        for (action, count) in &actions {
            writeln!(out, "{count:>12} {action}")?;
        }
    }
    Ok(violation)
}

/// Runs `quorate-sim run --export-steps FILE`, and returns any violation within the exported steps.
///
/// # Errors
/// If the file can't be written.
pub fn export(options: &Options, most: u64, file: &Path) -> io::Result<Option<Violation>> {
    let mut out = BufWriter::new(File::create(file)?);
    let violation = export_steps(options, most, &mut out)?.err();
    if let Some(violation) = &violation {
        writeln!(io::stdout().lock(), "VIOLATION: {violation}")?;
    }
    Ok(violation)
}

fn bar(seeds: u64) -> ProgressBar {
    if !stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} seeds, {per_sec}, {eta} left");
    ProgressBar::new(seeds).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

#[expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "measures elapsed time outside the simulation"
)]
fn clock() -> std::time::Instant {
    std::time::Instant::now()
}
