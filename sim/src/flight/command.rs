//! `quorate-sim flight`.

use std::{path::PathBuf, process::ExitCode};

use super::{FlightError, FlightReport, FlightViolation, Totals, how, replay_observed};
use crate::{MOST_EVENTS, Trace, Violation, report::picture::observed};

/// Replay flight recordings of real nodes and check the invariants
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Create a recording with `quorate serve --record DIR` or `Builder::record`. Recordings of several nodes of \
one cluster are merged. A recording is a ring buffer, so checks that need overwritten events are skipped.

Exit codes: 1 if an invariant is violated or the replay diverges from the recording, 2 if a file cannot be \
read.

Examples:
  quorate-sim flight node-1/flight
  quorate-sim flight node-*/flight
  quorate-sim flight node-1/flight/group-0/kept-00001764028406000000 --trace | less")]
pub struct FlightArgs {
    /// Recording directories or segment files
    #[arg(required = true, value_name = "DIR")]
    files: Vec<PathBuf>,
    /// Print every event
    #[arg(long, conflicts_with = "json")]
    trace: bool,
    /// Print the summary as JSON
    #[arg(long)]
    json: bool,
    /// Write a space-time diagram of the last events to this HTML file
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

/// Runs `quorate-sim flight`: prints the result and returns the exit code.
#[must_use]
pub fn main(args: &FlightArgs) -> ExitCode {
    let result = fly(args);
    match &result {
        Ok(report) if args.json => println!("{}", serde_json::json!({ "ok": report })),
        Ok(report) => println!("{}", as_text(report)),
        Err(FlightError::Violated(violation)) if args.json => {
            println!("{}", serde_json::json!({ "violation": violation }));
        }
        Err(FlightError::Violated(violation)) => println!("VIOLATION: {violation}"),
        Err(error) => eprintln!("error: {error}"),
    }
    match result {
        Ok(_) => ExitCode::SUCCESS,
        Err(FlightError::Violated(_)) => ExitCode::FAILURE,
        Err(_) => ExitCode::from(2),
    }
}

/// Replays the recordings, and writes a diagram if one was requested.
fn fly(args: &FlightArgs) -> Result<FlightReport, FlightError> {
    let trace = if args.trace { Trace::Print } else { Trace::Off };
    let Some(path) = &args.html else { return replay_observed(&args.files, trace, Vec::new()).0 };
    let (result, page) = observed(MOST_EVENTS, "quorate: flight recording", |observer| {
        let (result, _) = replay_observed(&args.files, trace, vec![observer]);
        let violation = match &result {
            Err(FlightError::Violated(violation)) => {
                let FlightViolation { invariant, at, what, .. } = &**violation;
                Some(Violation { invariant, seed: 0, at: *at, what: what.clone() })
            }
            Ok(_) | Err(_) => None,
        };
        (result, violation)
    });
    // A failure to write the diagram must not hide the result.
    match std::fs::write(path, page) {
        Ok(()) => eprintln!("wrote {}", path.display()),
        Err(error) => eprintln!("cannot write {}: {error}", path.display()),
    }
    result
}

fn as_text(report: &FlightReport) -> String {
    let FlightReport { nodes, committed, leaders, messages, messages_from_elsewhere, duration } = report;
    let steps: u64 = nodes.iter().map(|node| node.steps).sum();
    let actions: u64 = nodes.iter().map(|node| node.actions).sum();
    let mut text = format!(
        "ok: {} nodes, {steps} steps and {actions} actions reproduced over {:.3} s; committed up to \
         {committed}, {leaders} terms with a leader, {messages} messages matched to their sender, \
         {messages_from_elsewhere} unmatched",
        nodes.len(),
        *duration as f64 / 1e6
    );
    for Totals { node, lives, segments, midway, gaps, steps, refused, ended, torn, .. } in nodes {
        let torn = if *torn { ", with a torn chunk" } else { "" };
        text.push_str(&format!(
            "\n  node {node}: {lives} incarnations in {segments} segments, {steps} steps, {refused} \
             rejected; last incarnation: {}{torn}",
            how(*ended)
        ));
        if midway + gaps > 0 {
            text.push_str(&format!(
                "\n    {midway} incarnations start midway and {gaps} gaps occur; not checked there: the \
                 votes of that term (S1), the durability of pending writes (D1 to D3, S8) and pending \
                 requests (T1, R1)"
            ));
        }
    }
    text
}
