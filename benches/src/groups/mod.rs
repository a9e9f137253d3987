//! Measures idle groups: three processes on loopback, each a host with a synced store on disk, a QUIC
//! transport with mutual TLS, and a replica of every group. The groups go idle once each has a leader and has
//! applied one command. The kernel then reports each process's CPU time over several seconds, and its
//! resident memory at the end.

mod host;

use std::{net::SocketAddr, path::Path, time::Duration};

use anyhow::Result;
use clap::Parser;
use quorate_core::NodeId;
use quorate_transport_quic::{ClusterId, pki::Ca};
use serde::{Deserialize, Serialize};

use crate::part;

#[derive(Parser, Debug)]
#[command(about = "What idle groups cost, in three processes")]
struct Args {
    /// How many groups.
    #[arg(long, default_value_t = 1000)]
    groups: u64,
    /// After how many ms of idleness a group falls asleep; 0: never.
    #[arg(long, default_value_t = 2000)]
    quiesce: u64,
    /// For how long they are watched, in seconds.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Where the stores go; a temporary folder by default.
    #[arg(long)]
    dir: Option<std::path::PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Be one of the three processes.
    #[arg(long, hide = true)]
    part: Option<String>,
}

/// The configuration of a worker process.
#[derive(Serialize, Deserialize, Debug)]
struct Part {
    id: u64,
    dir: std::path::PathBuf,
    peers: Vec<(u64, SocketAddr)>,
    groups: u64,
    quiesce: u64,
}

/// What it answers.
#[derive(Serialize, Deserialize, Debug)]
struct Used {
    node: u64,
    /// Groups that it leads.
    leads: u64,
    /// Those that sleep.
    asleep: u64,
    /// Of one core, in percent.
    cpu: f64,
    rss_mib: f64,
    /// Messages taken in, per second.
    messages: f64,
    /// How long it took to open all groups, in seconds.
    opened: f64,
}

#[derive(Serialize, Debug)]
struct Report {
    groups: u64,
    quiesce_ms: u64,
    seconds: u64,
    nodes: Vec<Used>,
}

/// Runs the benchmark.
///
/// # Errors
/// If a process can't be started, or fails.
pub fn main() -> Result<()> {
    let args = Args::parse();
    if let Some(part) = &args.part {
        return host::run(&serde_json::from_str(part)?);
    }
    let temporary = tempfile::tempdir()?;
    let dir = args.dir.as_deref().unwrap_or(temporary.path());
    let report = run(&args, dir)?;
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
        return Ok(());
    }
    println!("{} groups on each of three nodes, asleep after {} ms:", report.groups, report.quiesce_ms);
    for Used { node, leads, asleep, cpu, rss_mib, messages, opened } in &report.nodes {
        println!(
            "  node {node}: leads {leads}, {asleep} asleep; {cpu:.2} % of a core, {rss_mib:.1} MiB, \
             {messages:.0} messages/s; opened in {opened:.2} s"
        );
    }
    Ok(())
}

fn run(args: &Args, dir: &Path) -> Result<Report> {
    let ca = Ca::generate(ClusterId(1))?;
    let peers = part::addresses(3)?;
    let mut hosts = Vec::new();
    for (id, _) in &peers {
        let dir = dir.join(format!("node-{id}"));
        std::fs::create_dir_all(&dir)?;
        ca.issue(NodeId(*id))?.save(&dir)?;
        let part = Part { id: *id, dir, peers: peers.clone(), groups: args.groups, quiesce: args.quiesce };
        hosts.push(part::Part::start(&part)?);
    }
    for step in ["open", "work"] {
        hosts.iter_mut().try_for_each(|host| host.tell(step))?;
        hosts.iter_mut().try_for_each(|host| host.hear().map(drop))?;
    }
    // Until all that were busy have calmed down.
    std::thread::sleep(Duration::from_millis(2 * args.quiesce) + Duration::from_secs(5));
    hosts.iter_mut().try_for_each(|host| host.tell("begin"))?;
    hosts.iter_mut().try_for_each(|host| host.hear().map(drop))?;
    std::thread::sleep(Duration::from_secs(args.seconds));
    hosts.iter_mut().try_for_each(|host| host.tell("end"))?;
    let mut nodes = Vec::new();
    for host in &mut hosts {
        nodes.push(serde_json::from_str(&host.hear()?)?);
    }
    Ok(Report { groups: args.groups, quiesce_ms: args.quiesce, seconds: args.seconds, nodes })
}
