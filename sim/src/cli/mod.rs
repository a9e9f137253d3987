//! The subcommands, and the file, clock and progress helpers that they share.

pub(crate) mod draw;
pub(crate) mod replay;
pub(crate) mod run;
pub(crate) mod shrink;

use std::{
    fs::File,
    io::{BufReader, BufWriter, IsTerminal, stderr},
    path::Path,
    process::ExitCode,
};

use anyhow::Context;
use indicatif::{ProgressBar, ProgressStyle};
use quorate_sim::{Schedule, Violation};

/// Returns exit code 1 for a violation, and 0 otherwise.
pub(crate) const fn code(violation: Option<&Violation>) -> ExitCode {
    if violation.is_some() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Silences the panic hook, because panics are caught and reported as violations.
pub(crate) fn silence_panics() {
    std::panic::set_hook(Box::new(|_| {}));
}

pub(crate) fn read_schedule(path: &Path) -> anyhow::Result<Schedule> {
    let file = File::open(path).with_context(|| format!("opening {}", path.display()))?;
    Schedule::read(BufReader::new(file)).with_context(|| path.display().to_string())
}

pub(crate) fn write_schedule(schedule: &Schedule, path: &Path) -> anyhow::Result<()> {
    let file = File::create(path).with_context(|| format!("creating {}", path.display()))?;
    schedule.write(BufWriter::new(file)).with_context(|| format!("writing {}", path.display()))
}

/// Writes an HTML diagram and prints its path.
pub(crate) fn write_page(page: &str, path: &Path) -> anyhow::Result<()> {
    std::fs::write(path, page).with_context(|| format!("writing {}", path.display()))?;
    eprintln!("wrote {}", path.display());
    Ok(())
}

/// Returns a progress bar, which is hidden unless stderr is a terminal.
pub(crate) fn progress_bar(length: Option<u64>, template: &str) -> ProgressBar {
    if !stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    length.map_or_else(ProgressBar::no_length, ProgressBar::new).with_style(style)
}

#[expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "measures elapsed time outside the simulation"
)]
pub(crate) fn clock() -> std::time::Instant {
    std::time::Instant::now()
}
