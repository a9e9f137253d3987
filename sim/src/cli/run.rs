//! `quorate-sim run`: runs a range of seeds in parallel, or traces a single seed.

use std::{
    ops::Range,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Mutex,
    time::Duration,
};

use anyhow::{Context, ensure};
use quorate_sim::{
    Count, Options, Profile, Schedule, Stack, Summary, Trace, Without, run_pictured, spec, workload,
};

use super::{clock, code, progress_bar, silence_panics, write_page, write_schedule};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Range of seeds to run, excluding B. With --for, only A is used
    #[arg(long, value_name = "A..B", value_parser = range, default_value = "0..100", conflicts_with = "seed")]
    seeds: Range<u64>,
    /// Run a single seed
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Run consecutive seeds for this long, for example 90s, 10m or 2h
    #[arg(long = "for", value_name = "TIME", value_parser = length, conflicts_with = "seed")]
    time: Option<Duration>,
    /// Code to run around the protocol core
    #[arg(long, value_enum, default_value = "model")]
    stack: Stack,
    /// Fault profile
    #[arg(long, value_enum, default_value = "everything")]
    profile: Profile,
    /// Kinds of faults to disable, separated by commas
    #[arg(long, value_enum, value_delimiter = ',')]
    without: Vec<Without>,
    /// Workload to run on the nodes [default: drawn from the seed]
    #[arg(long, value_parser = clap::builder::PossibleValuesParser::new([workload::NAMES, Stack::REAL_ONLY_WORKLOADS].concat()))]
    workload: Option<String>,
    /// Initial number of nodes, 1 to 9 [default: drawn from the seed]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: Option<u8>,
    /// Length of each run's fault phase, in seconds of virtual time
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: Option<u64>,
    /// Number of threads [default: one per core]
    #[arg(long)]
    jobs: Option<usize>,
    /// Print every event (requires --seed)
    #[arg(long, requires = "seed", conflicts_with = "json")]
    trace: bool,
    /// Write a space-time diagram of --seed, or of the failing seed, to this HTML file
    #[arg(long, value_name = "FILE", conflicts_with = "trace")]
    html: Option<PathBuf>,
    /// Check the first steps of each run against the TLA+ specification instead of the invariants
    #[arg(long, conflicts_with_all = ["trace", "html", "time"])]
    spec: bool,
    /// Export the first protocol steps of one run as JSON Lines (format: `spec/README.md`)
    #[arg(long, value_name = "FILE", requires = "seed", conflicts_with_all = ["trace", "spec", "json", "html"])]
    export_steps: Option<PathBuf>,
    /// Maximum number of steps to export
    #[arg(long, value_name = "N", default_value_t = 5000, requires = "export_steps")]
    export_most: u64,
    /// Print the summary as JSON
    #[arg(long)]
    json: bool,
    /// Print the event counters
    #[arg(long)]
    counts: bool,
    /// Schedule file for a failing run [default: quorate-sim-PROFILE-SEED.jsonl]
    #[arg(long, value_name = "FILE")]
    schedule: Option<PathBuf>,
    /// Do not write a schedule file
    #[arg(long, conflicts_with = "schedule")]
    no_schedule: bool,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let options = Options {
        profile: args.profile,
        nodes: args.nodes.map(usize::from),
        duration: args.seconds.map(|seconds| seconds * 1_000_000),
        without: args.without.clone(),
        workload: args.workload.clone(),
        ..Options::new(args.seed.unwrap_or_default())
    };
    args.stack.check(&options)?;
    let is_model = args.stack == Stack::Model;
    for (flag, given) in [
        ("--html", args.html.is_some()),
        ("--spec", args.spec),
        ("--export-steps", args.export_steps.is_some()),
        ("--schedule", args.schedule.is_some()),
    ] {
        ensure!(
            is_model || !given,
            "{flag} needs the model stack; use --seed and --trace to examine a run of the real one"
        );
    }
    silence_panics();
    if args.trace {
        let violation = args.stack.run_traced(&options, Trace::Print).0.err();
        if let Some(violation) = &violation {
            println!("{violation}");
        }
        return Ok(code(violation.as_ref()));
    }
    if let Some(file) = &args.export_steps {
        return Ok(code(spec::cli::export(&options, args.export_most, file)?.as_ref()));
    }
    let seeds = args.seed.map_or_else(|| args.seeds.clone(), |seed| seed..seed + 1);
    ensure!(!seeds.is_empty(), "no seeds in {}..{}", seeds.start, seeds.end);
    if args.spec {
        let jobs = args.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
        return Ok(code(spec::cli::run(seeds, &options, jobs, args.json, args.counts)?.as_ref()));
    }
    let (summary, seconds) = run_all(args, &options, seeds);
    if args.json {
        println!("{}", as_json(&summary, seconds)?);
    } else {
        println!("{}", as_line(&summary, seconds, args));
        if args.counts {
            for (name, count) in summary.counts.iter() {
                println!("{count:>12} {name}");
            }
        }
        for count in Count::ALL.iter().filter(|count| summary.counts[**count] == 0) {
            if is_model && summary.violation.is_none() && count.is_expected_in(args.profile) {
                eprintln!("never exercised: {}", count.name());
            }
        }
    }
    if let Some(path) = &args.html {
        match args.seed.or_else(|| summary.violation.as_ref().map(|violation| violation.seed)) {
            Some(seed) => write_page(&run_pictured(&Options { seed, ..options.clone() }).1, path)?,
            None => eprintln!("{} not written: no seed violated an invariant", path.display()),
        }
    }
    if let Some(violation) = &summary.violation
        && is_model
        && !args.no_schedule
    {
        save_schedule(&Options { seed: violation.seed, ..options }, args.schedule.as_deref())?;
    }
    Ok(code(summary.violation.as_ref()))
}

fn run_all(args: &Args, options: &Options, seeds: Range<u64>) -> (Summary, f64) {
    let jobs = args.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
    let started = clock();
    let (seeds, bar) = match args.time {
        Some(time) => (
            seeds.start..u64::MAX,
            progress_bar(Some(time.as_secs()), "{bar:30} {elapsed}/{len} s, {prefix} seeds, {msg}"),
        ),
        None => {
            let template = "{bar:30} {pos}/{len} seeds, {per_sec}, {msg}, {eta} left";
            (seeds.clone(), progress_bar(Some(seeds.end - seeds.start), template))
        }
    };
    let so_far = Mutex::new((0, 0, 0));
    let go_on = || args.time.is_none_or(|time| started.elapsed() < time);
    let summary = args.stack.run_seeds(seeds, options, jobs, go_on, |result| {
        let Ok(mut sum) = so_far.lock() else { return };
        if let Ok(report) = result {
            let events = report.counts[Count::Steps] - report.counts[Count::Ticks];
            *sum = (sum.0 + 1, sum.1 + report.simulated, sum.2 + events);
        }
        let seconds = started.elapsed().as_secs_f64();
        let (simulated, events) = (sum.1 as f64 / 1e6 / seconds, sum.2 as f64 / seconds);
        bar.set_message(format!("{simulated:.0} simulated s/s, {events:.0} events/s"));
        if args.time.is_some() {
            bar.set_prefix(sum.0.to_string());
            bar.set_position(seconds as u64);
        } else {
            bar.inc(1);
        }
    });
    bar.finish_and_clear();
    (summary, started.elapsed().as_secs_f64())
}

/// Reruns the failing seed and saves its schedule.
fn save_schedule(options: &Options, path: Option<&Path>) -> anyhow::Result<()> {
    let Some(schedule) = Schedule::record(options) else { return Ok(()) };
    let profile = serde_json::to_value(options.profile).context("encoding the profile name")?;
    let name = format!("quorate-sim-{}-{}.jsonl", profile.as_str().unwrap_or("run"), options.seed);
    let path = path.map_or_else(|| PathBuf::from(name), Path::to_owned);
    write_schedule(&schedule, &path)?;
    let path = path.display();
    if schedule.is_empty() {
        eprintln!("wrote {path} (seed and options only). To replay it: quorate-sim replay {path}");
    } else {
        let steps = schedule.len();
        eprintln!("wrote {path} ({steps} operations). To minimize it: quorate-sim shrink {path}");
    }
    Ok(())
}

fn as_line(summary: &Summary, seconds: f64, args: &Args) -> String {
    let Summary { runs, simulated, counts, digest, violation } = summary;
    let events = counts[Count::Steps] - counts[Count::Ticks];
    let simulated = *simulated as f64 / 1e6;
    // The counters that only this workload has.
    let own: String =
        counts.iter().skip(Count::ALL.len()).map(|(name, count)| format!("{count} {name}, ")).collect();

    // Only some workloads can see the core's steps and the clients' reads.
    let measured =
        |count: u64, noun: &str| if count > 0 { format!("{count} {noun}, ") } else { String::new() };
    let event_rate =
        if events > 0 { format!(", {:.0} events/s", events as f64 / seconds) } else { String::new() };
    let totals = format!(
        "{runs} seeds, {simulated:.0} simulated s, {own}{}{} commits, {} elections, {}{} crashes, {} cuts in {seconds:.1} s \
         ({:.1} seeds/s, {:.0} simulated s/s{event_rate}), digest {digest:016x}",
        measured(events, "events"),
        counts[Count::Commits],
        counts[Count::Elections],
        measured(counts[Count::Reads], "reads"),
        counts[Count::Crashes],
        counts[Count::Cuts],
        *runs as f64 / seconds,
        simulated / seconds,
    );
    match violation {
        None => format!("ok: {totals}"),
        Some(violation) => {
            let reproduction = format!("to reproduce: run --seed {}{} --trace", violation.seed, flags(args));

            // A run that fails has no counts.
            let others = if simulated > 0.0 { format!("\nthe others: {totals}") } else { String::new() };
            format!("VIOLATION: {violation}\n{reproduction}{others}")
        }
    }
}

/// Returns the command-line spelling of a value.
fn name_of(value: &impl clap::ValueEnum) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

/// Returns the flags that are needed, with the seed, to reproduce a run.
fn flags(args: &Args) -> String {
    let mut flags = String::new();
    if args.stack != Stack::Model {
        flags += &format!(" --stack {}", name_of(&args.stack));
    }
    if args.profile != Profile::Everything {
        flags += &format!(" --profile {}", name_of(&args.profile));
    }
    for kind in &args.without {
        flags += &format!(" --without {}", name_of(kind));
    }
    flags += &args.workload.as_ref().map_or_else(String::new, |workload| format!(" --workload {workload}"));
    flags += &args.nodes.map_or_else(String::new, |nodes| format!(" --nodes {nodes}"));
    flags += &args.seconds.map_or_else(String::new, |seconds| format!(" --seconds {seconds}"));
    flags
}

fn as_json(summary: &Summary, seconds: f64) -> anyhow::Result<String> {
    let counts: serde_json::Map<String, serde_json::Value> =
        summary.counts.iter().map(|(name, count)| (name.to_owned(), count.into())).collect();
    serde_json::to_string(&serde_json::json!({
        "runs": summary.runs,
        "simulated_us": summary.simulated,
        "seconds": seconds,
        "digest": format!("{:016x}", summary.digest),
        "violation": summary.violation,
        "counts": counts,
    }))
    .context("encoding the summary as JSON")
}

fn range(text: &str) -> Result<Range<u64>, String> {
    let (start, end) = text.split_once("..").ok_or("expected A..B, like 0..500")?;
    let number = |text: &str| text.parse::<u64>().map_err(|error| format!("{text:?}: {error}"));
    Ok(number(start)?..number(end)?)
}

fn length(text: &str) -> Result<Duration, String> {
    let unit = text.chars().last().filter(char::is_ascii_alphabetic);
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let number: u64 = number.parse().map_err(|_| "expected a time, like 90s, 10m or 2h".to_owned())?;
    let seconds = match unit {
        None | Some('s') => Some(number),
        Some('m') => number.checked_mul(60),
        Some('h') => number.checked_mul(3600),
        Some(_) => None,
    };
    seconds.map(Duration::from_secs).ok_or_else(|| "expected a time, like 90s, 10m or 2h".to_owned())
}
