//! A replicated service without gRPC: three processes on loopback, each with a synced store on disk and a
//! QUIC transport with mutual TLS. The leader proposes from a configurable number of tasks.

mod checks;
mod context;
mod keys;
mod machine;
mod node;
mod overhead;
mod panics;

use std::{net::SocketAddr, path::Path, time::Duration};

use anyhow::{Context, Result};
use clap::Parser;
use quorate_core::NodeId;
use quorate_transport_quic::{ClusterId, pki::Ca};
use serde::{Deserialize, Serialize};

use crate::part::{self, Part};

const CLUSTER: ClusterId = ClusterId(1);

/// How long one proposer alone is measured.
const ALONE: Duration = Duration::from_secs(5);
/// For how long each kind of read is asked for.
const READS: Duration = Duration::from_secs(3);

#[derive(Parser, Debug)]
#[command(about = "What a service with quorate inside replicates, in three processes")]
struct Args {
    /// How many propose at a time
    #[arg(long, value_name = "N", default_value_t = 2048, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    clients: u32,
    /// The size of a command, in bytes
    #[arg(long, value_name = "B", default_value_t = 256, value_parser = clap::value_parser!(u32).range(0..=1_048_576))]
    size: u32,
    /// For how long
    #[arg(long, value_name = "S", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Where the stores go, which must be empty; a temporary folder by default
    #[arg(long)]
    dir: Option<std::path::PathBuf>,
    /// Compare the `quorate` crate with the runtime: throughput and idle memory
    #[arg(long, conflicts_with = "json")]
    overhead: bool,
    /// Compare a service that uses its context with a plain `App`, and a million pending timers with a thousand
    #[arg(long, conflicts_with_all = ["json", "overhead"])]
    context: bool,
    /// Measure the rate with ten panics a second, and the pause after a panic in a large state
    #[arg(long, conflicts_with_all = ["json", "overhead", "context"])]
    panics: bool,
    /// Compare `propose_once` with `propose`, in memory and on tables
    #[arg(long, conflicts_with_all = ["json", "overhead", "context", "panics"])]
    keys: bool,
    /// Measure what a sole voter pays for its second execution, and a cluster while its members run different builds
    #[arg(long, conflicts_with_all = ["json", "overhead", "context", "panics", "keys"])]
    checks: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Be one of the three processes
    #[arg(long, hide = true)]
    part: Option<String>,
}

/// What one of the processes is to be.
#[derive(Serialize, Deserialize, Debug)]
struct Place {
    id: u64,
    dir: std::path::PathBuf,
    peers: Vec<(u64, SocketAddr)>,
    api: Api,
    secret: String,
}

/// The library that the processes use.
#[derive(Serialize, Deserialize, Clone, Copy, Debug)]
enum Api {
    Runtime,
    App,
    AppWithKeys,
    Baseline,
    Service,
    Rows,
    UnhashedRows,
    Tables,
    TablesWithKeys,
}

/// The processes of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Members {
    One,
    Three,
    /// The first has another executable, as during a rolling upgrade.
    ThreeWithTwoBuilds,
}

/// What it is to do. Each is answered with a line.
#[derive(Serialize, Deserialize, Clone, Copy, Debug)]
enum Step {
    /// Answered with whether this node leads.
    Leads,
    /// Answered with [`Load`].
    Load {
        what: What,
        clients: u32,
        seconds: f64,
        panics_per_second: u32,
    },
    /// Schedules timers in a service, or adds rows.
    Fill {
        items: u32,
    },
    Snapshot,
    /// Proposes a command that panics. Answered with the time until its error, in ms.
    Panic,
    /// Answered with [`Used`].
    Used,
}

/// What is asked for, again and again.
#[derive(Serialize, Deserialize, Clone, Copy, Debug)]
enum What {
    Command { size: u32 },
    LinearizableRead,
    LeaseRead,
    StaleRead,
}

/// What came of it. Times are in ms.
#[derive(Serialize, Deserialize, Debug)]
struct Load {
    clients: u32,
    per_second: f64,
    p50: f64,
    p99: f64,
    max: f64,
    failed: u64,
    first_error: Option<String>,
    /// Proposals in a batch, in the mean.
    batch: f64,
}

#[derive(Serialize, Deserialize, Clone, Copy, Debug)]
struct Used {
    cpu_seconds: f64,
    rss_mib: f64,
}

#[derive(Serialize, Debug)]
struct Report {
    size: u32,
    alone: Load,
    busy: Load,
    /// Of the leader, by as many clients: linearizable, by its lease, and stale.
    reads: [Load; 3],
    /// Processor time of all three for each proposal, in µs.
    cpu_each: f64,
    /// Of the one that uses most, in the end.
    rss_mib: f64,
}

/// Runs the benchmark.
///
/// # Errors
/// If a process can't be started, or fails.
pub fn main() -> Result<()> {
    let args = Args::parse();
    if let Some(place) = &args.part {
        return node::run(&serde_json::from_str(place)?);
    }
    let temporary = tempfile::tempdir()?;
    let dir = args.dir.as_deref().unwrap_or(temporary.path());
    if args.overhead {
        return overhead::run(&args, dir);
    }
    if args.context {
        return context::run(&args, dir);
    }
    if args.panics {
        return panics::run(&args, dir);
    }
    if args.keys {
        return keys::run(&args, dir);
    }
    if args.checks {
        return checks::run(&args, dir);
    }
    let report = run(&args, dir)?;
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
        return Ok(());
    }
    let Report { size, alone, busy, reads, cpu_each, rss_mib } = &report;
    println!("Three processes on loopback, commands of {size} bytes, each on the disks of a majority:");
    println!("  1 proposer: {:.0}/s, p50 {:.2} ms, p99 {:.2} ms", alone.per_second, alone.p50, alone.p99);
    println!(
        "  {} proposers for {} s: {:.0}/s, p50 {:.1} ms, p99 {:.1} ms, max {:.0} ms, {} failed; {:.0} a batch",
        busy.clients, args.seconds, busy.per_second, busy.p50, busy.p99, busy.max, busy.failed, busy.batch
    );
    for (name, read) in ["linearizable", "lease", "stale"].iter().zip(reads) {
        println!("  {name} reads: {:.0}/s, p50 {:.1} ms, p99 {:.1} ms", read.per_second, read.p50, read.p99);
    }
    println!("  processor time {cpu_each:.1} µs each, in all three; memory {rss_mib:.0} MiB at most");
    Ok(())
}

/// Starts the processes, and returns them with the position of the leader.
fn start_cluster(dir: &Path, api: Api, members: Members) -> Result<(Vec<Part>, usize)> {
    let secret = quorate::Secret::generate()?.expose();
    let ca = Ca::generate(CLUSTER)?;
    let peers = part::addresses(if members == Members::One { 1 } else { 3 })?;
    let mut parts = Vec::new();
    for (id, _) in &peers {
        let dir = dir.join(format!("node-{id}"));
        std::fs::create_dir_all(&dir)?;
        ca.issue(NodeId(*id))?.save(&dir)?;

        let is_upgraded = members == Members::ThreeWithTwoBuilds && parts.is_empty();
        let program = if is_upgraded { checks::another_build(&dir)? } else { std::env::current_exe()? };
        let place = Place { id: *id, dir, peers: peers.clone(), api, secret: secret.clone() };
        parts.push(Part::start_from(&program, &place)?);
    }
    let leads: Vec<bool> = all(&mut parts, Step::Leads)?;
    let leader = leads.iter().position(|leads| *leads).context("nobody leads")?;
    Ok((parts, leader))
}

fn run(args: &Args, dir: &Path) -> Result<Report> {
    let (mut parts, leader) = start_cluster(dir, Api::Runtime, Members::Three)?;
    let size = args.size;
    let command = What::Command { size };
    let alone = Step::Load { what: command, clients: 1, seconds: ALONE.as_secs_f64(), panics_per_second: 0 };
    let alone: Load = one(&mut parts, leader, alone)?;

    let used = |parts: &mut [Part]| -> Result<Vec<Used>> { all(parts, Step::Used) };
    let before: f64 = used(&mut parts)?.iter().map(|used| used.cpu_seconds).sum();
    let busy = Step::Load {
        what: command,
        clients: args.clients,
        seconds: args.seconds as f64,
        panics_per_second: 0,
    };
    let busy: Load = one(&mut parts, leader, busy)?;
    let after = used(&mut parts)?;
    let mut read = |what| {
        one(
            &mut parts,
            leader,
            Step::Load { what, clients: args.clients, seconds: READS.as_secs_f64(), panics_per_second: 0 },
        )
    };
    let reads = [read(What::LinearizableRead)?, read(What::LeaseRead)?, read(What::StaleRead)?];
    let cpu = after.iter().map(|used| used.cpu_seconds).sum::<f64>() - before;
    Ok(Report {
        size,
        alone,
        cpu_each: cpu * 1e6 / (busy.per_second * args.seconds as f64),
        busy,
        reads,
        rss_mib: after.iter().map(|used| used.rss_mib).fold(0.0, f64::max),
    })
}

/// Has all of them do the same at a time.
fn all<T: for<'a> Deserialize<'a>>(parts: &mut [Part], step: Step) -> Result<Vec<T>> {
    let step = serde_json::to_string(&step)?;
    parts.iter_mut().try_for_each(|part| part.tell(&step))?;
    parts.iter_mut().map(|part| Ok(serde_json::from_str(&part.hear()?)?)).collect()
}

fn one<T: for<'a> Deserialize<'a>>(parts: &mut [Part], place: usize, step: Step) -> Result<T> {
    let part = parts.get_mut(place).context("there is no such process")?;
    part.tell(&serde_json::to_string(&step)?)?;
    Ok(serde_json::from_str(&part.hear()?)?)
}

fn middle(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
