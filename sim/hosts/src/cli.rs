//! The command line.

use std::{
    path::PathBuf,
    pin::Pin,
    process::ExitCode,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context as _, Result};
use clap::{Parser, Subcommand, ValueEnum as _};
use quorate_hosts::{
    faults::Kind,
    sandbox::{self, Refused},
    scenario::{
        Common, Report, failover, nemesis, overload, partial, rolling,
        slow::{self, Trouble},
        snapshot,
    },
};

/// Inject faults into real quorate processes, and check the history that their clients observe
///
/// Each node runs in its own network namespace. Root is not needed if unprivileged user namespaces are
/// enabled. Exit codes: 0 on success, 1 if a guarantee is violated, 3 if the scenario could not run, 77 if
/// namespaces are unavailable.
#[derive(Debug, Parser)]
#[command(version)]
struct Args {
    #[command(subcommand)]
    scenario: Scenario,
    /// Path of the `quorate` binary [default: next to this binary]
    #[arg(long, global = true, value_name = "FILE")]
    quorate: Option<PathBuf>,
    /// Seed for the fault plan; timing still varies between runs [default: random]
    #[arg(long, global = true)]
    seed: Option<u64>,
    /// Number of nodes
    #[arg(long, global = true, default_value = "3", value_parser = clap::value_parser!(u8).range(3..=9))]
    nodes: u8,
    /// Keep stores and logs
    #[arg(long, global = true)]
    keep: bool,
    /// Also enforce time limits, which a busy machine may miss
    #[arg(long, global = true)]
    strict: bool,
    /// Print the report as one line of JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Scenario {
    /// Inject partitions, delay, loss, pauses and kills, one at a time, under load
    Nemesis {
        /// Minimum total duration of the faults, in seconds
        #[arg(long, default_value = "120")]
        seconds: u64,
        /// Minimum duration of each fault, in milliseconds
        #[arg(long, default_value = "5000")]
        least: u64,
        /// Maximum duration of each fault, in milliseconds
        #[arg(long, default_value = "8000")]
        most: u64,
        /// Recovery time after each fault, in milliseconds
        #[arg(long, default_value = "4000")]
        calm: u64,
        /// Number of clients
        #[arg(long, default_value = "12")]
        clients: usize,
        /// Delay between a client's requests, in milliseconds
        #[arg(long, default_value = "40")]
        pause: u64,
        /// Inject only this kind of fault; may be repeated
        #[arg(long, value_enum)]
        only: Vec<Kind>,
    },
    /// Make one follower report the leader dead, under load and packet loss; then kill the leader
    Failover {
        /// Duration of the false reports, in seconds
        #[arg(long, default_value = "1800")]
        seconds: u64,
        /// Number of kills
        #[arg(long, default_value = "20")]
        kills: usize,
    },
    /// Measure how writes fare while a disk, a link or a machine is half broken, optionally beside etcd
    Partial {
        /// The fault; may be repeated [default: all]
        #[arg(long, value_enum)]
        what: Vec<partial::Fault>,
        /// Duration of each fault, in seconds
        #[arg(long, default_value = "40", value_parser = clap::value_parser!(u64).range(20..))]
        seconds: u64,
        /// Also run this etcd binary, and with --strict, fail if it does better
        #[arg(long, value_name = "FILE")]
        etcd: Option<PathBuf>,
    },
    /// Restart each node in turn, under load
    Rolling {
        /// Number of restarts per node
        #[arg(long, default_value = "3")]
        rounds: usize,
        /// Number of clients
        #[arg(long, default_value = "12")]
        clients: usize,
    },
    /// Send more load than the cluster can sustain
    Overload {
        /// Duration of the overload, in seconds
        #[arg(long, default_value = "60")]
        seconds: u64,
        /// Time spent measuring the sustainable rate, in seconds
        #[arg(long, default_value = "10")]
        find: u64,
        /// Load as a multiple of the sustainable rate
        #[arg(long, default_value = "2")]
        times: f64,
        /// Value size in bytes
        #[arg(long, default_value = "4096")]
        value_size: usize,
    },
    /// Measure the effect of a slow node on other nodes' clients, against control runs
    Slow {
        /// What to slow down; may be repeated [default: all]
        #[arg(long, value_enum)]
        what: Vec<Trouble>,
        /// Number of pairs of runs per case
        #[arg(long, default_value = "20")]
        runs: usize,
        /// Duration of each run, in milliseconds
        #[arg(long, default_value = "4000")]
        millis: u64,
        /// Number of clients
        #[arg(long, default_value = "8")]
        clients: usize,
    },
    /// Measure the effect of a snapshot transfer on other nodes' clients
    Snapshot {
        /// Snapshot size in MiB
        #[arg(long, default_value = "1024")]
        mib: u64,
        /// Rate limit for taking, sending and receiving it, in MiB/s [default: that of `quorate serve`]
        #[arg(long)]
        rate: Option<u64>,
        /// Number of pairs of runs
        #[arg(long, default_value = "20")]
        runs: usize,
        /// Number of clients
        #[arg(long, default_value = "8")]
        clients: usize,
    },
}

/// The conventional exit code for a skipped test.
const UNAVAILABLE: u8 = 77;

pub(crate) fn main() -> ExitCode {
    let args = Args::parse();
    // Before there are threads, and before anything is made.
    let ended = match sandbox::enter() {
        Ok(()) => block_on(args),
        Err(Refused::Unavailable(why)) => {
            println!("skipped: {why}");
            return ExitCode::from(UNAVAILABLE);
        }
        Err(Refused::Failed(error)) => Err(error),
    };
    match ended {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("quorate-hosts: {error:#}");
            ExitCode::from(3)
        }
    }
}

fn block_on(args: Args) -> Result<bool> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    // Boxed, or all of it is compiled three times: once for each way in which the runtime waits for
    // something.
    let all: Pin<Box<dyn Future<Output = Result<bool>>>> = Box::pin(async {
        tokio::select! {
            ended = run(args) => ended,
            _interrupted = tokio::signal::ctrl_c() => anyhow::bail!("interrupted"),
        }
    });
    let ended = runtime.block_on(all);
    // The router's threads wait for packets for ever.
    runtime.shutdown_background();
    ended
}

async fn run(args: Args) -> Result<bool> {
    let program = match args.quorate {
        Some(program) => program.canonicalize().with_context(|| format!("{}", program.display()))?,
        None => std::env::current_exe()?.with_file_name("quorate"),
    };
    anyhow::ensure!(program.exists(), "{} not found: run cargo build -p quorate-coord", program.display());
    let now = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_nanos() as u64 % 1_000_000);
    let common = Common {
        program,
        seed: args.seed.unwrap_or(now),
        nodes: args.nodes.into(),
        keep: args.keep,
        strict: args.strict,
    };
    eprintln!("seed {}", common.seed);
    match args.scenario {
        Scenario::Nemesis { seconds, least, most, calm, clients, pause, only } => {
            let options = nemesis::Options {
                common,
                faults: Duration::from_secs(seconds),
                lasts: (Duration::from_millis(least), Duration::from_millis(most)),
                calm: Duration::from_millis(calm),
                clients,
                pause: Duration::from_millis(pause),
                only,
            };
            show(&nemesis::run(&options).await?, args.json)
        }
        Scenario::Failover { seconds, kills } => {
            let options = failover::Options { common, duration: Duration::from_secs(seconds), kills };
            show(&failover::run(&options).await?, args.json)
        }
        Scenario::Partial { what, seconds, etcd } => {
            let faults = if what.is_empty() { partial::Fault::value_variants().to_vec() } else { what };
            let options = partial::Options { common, faults, duration: Duration::from_secs(seconds), etcd };
            show(&partial::run(&options).await?, args.json)
        }
        Scenario::Rolling { rounds, clients } => {
            show(&rolling::run(&rolling::Options { common, rounds, clients }).await?, args.json)
        }
        Scenario::Overload { seconds, find, times, value_size } => {
            let [find, overload] = [find, seconds].map(Duration::from_secs);
            let options = overload::Options { common, find, overload, times, value_size };
            show(&overload::run(&options).await?, args.json)
        }
        Scenario::Slow { what, runs, millis, clients } => {
            let troubles = if what.is_empty() { slow::BEARABLE.to_vec() } else { what };
            let run = Duration::from_millis(millis);
            show(&slow::run(&slow::Options { common, troubles, runs, run, clients }).await?, args.json)
        }
        Scenario::Snapshot { mib, runs, clients, rate } => {
            show(&snapshot::run(&snapshot::Options { common, mib, runs, clients, rate }).await?, args.json)
        }
    }
}

/// Prints it, and says whether all is well.
fn show(report: &impl Report, json: bool) -> Result<bool> {
    if json {
        println!("{}", serde_json::to_string(report)?);
    } else {
        print!("{report}");
    }
    let failures = report.failures();
    for failure in &failures {
        eprintln!("FAILED: {failure}");
    }
    Ok(failures.is_empty())
}
