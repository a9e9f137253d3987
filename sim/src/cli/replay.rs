//! `quorate-sim replay`: replays a schedule.

use std::{path::PathBuf, process::ExitCode};

use anyhow::Context;
use quorate_sim::{Replayed, Trace};

use super::{code, read_schedule, silence_panics, write_page};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Schedule file written by `run`, `shrink` or `draw`
    file: PathBuf,
    /// Print every event
    #[arg(long, conflicts_with = "json")]
    trace: bool,
    /// Write a space-time diagram of the run to this HTML file
    #[arg(long, value_name = "FILE", conflicts_with = "trace")]
    html: Option<PathBuf>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let schedule = read_schedule(&args.file)?;
    silence_panics();
    let replayed = match &args.html {
        None => schedule.replay(if args.trace { Trace::Print } else { Trace::Off }),
        Some(path) => {
            let (replayed, page) = schedule.replay_pictured();
            write_page(&page, path)?;
            replayed
        }
    };
    if args.json {
        let Replayed { violation, same, to_the_bit } = &replayed;
        let result = serde_json::json!({ "violation": violation, "same": same, "to_the_bit": to_the_bit });
        println!("{}", serde_json::to_string(&result).context("encoding the result as JSON")?);
    } else {
        println!("{}", describe(&replayed));
    }
    Ok(code(replayed.violation.as_ref()))
}

fn describe(replayed: &Replayed) -> String {
    let Replayed { violation, same, to_the_bit } = replayed;
    let how = match (same, to_the_bit) {
        (true, true) => "identical to the recorded run",
        (true, false) => "same result as recorded, but the steps differ: the code has changed",
        (false, _) => "differs from the recorded run: the code has changed",
    };
    violation.as_ref().map_or_else(
        || format!("ok: no violation ({how})"),
        |violation| format!("VIOLATION: {violation} ({how})"),
    )
}
