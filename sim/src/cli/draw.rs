//! `quorate-sim draw`: converts a fuzzer input to a schedule.

use std::{fs, path::PathBuf, process::ExitCode};

use anyhow::Context as _;
use quorate_sim::Schedule;

use super::{silence_panics, write_schedule};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Input file of the `cluster` fuzz target
    file: PathBuf,
    /// Output file [default: the input file with the extension .jsonl]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let bytes = fs::read(&args.file).with_context(|| format!("opening {}", args.file.display()))?;
    silence_panics();
    let Err(schedule) = Schedule::draw(&bytes) else {
        println!("ok: no violation, no schedule written");
        return Ok(ExitCode::SUCCESS);
    };
    let out = args.out.clone().unwrap_or_else(|| args.file.with_extension("jsonl"));
    write_schedule(&schedule, &out)?;
    if let Some(violation) = schedule.violation() {
        println!("VIOLATION: {violation}");
    }
    println!("{} operations: {}; next: quorate-sim shrink", schedule.len(), out.display());
    Ok(ExitCode::FAILURE)
}
