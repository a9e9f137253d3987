//! Measures how writes fare while a disk, a link or a machine is half broken. Each fault gets a new cluster with default
//! settings.

mod disk;
mod strike;
mod writes;

use std::{fmt, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result};
use tokio::time::sleep;

use super::{Common, Report};
use crate::{
    cluster::{Cluster, ELECTION_TIMEOUT, Server},
    net::Net,
};

/// The hosts that new machines can use.
const SPARE_HOSTS: usize = 2;

/// A pause may be this much longer than etcd's without counting as behind, in ms and as a share of it.
const NOISE_MS: f64 = 50.0;
const NOISE_SHARE: f64 = 0.1;

/// The limit on the pause after a dead host, as a share of etcd's.
const DEAD_HOST_SHARE: f64 = 0.35;

/// What is broken.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum, serde::Serialize)]
pub enum Fault {
    /// Every node's syncs take 0.7 s
    SlowDisks,
    /// The leader's syncs take 150 ms
    SlowLeader,
    /// The link between the leader and one follower is cut
    CutLink,
    /// A follower's disk hangs; the pause is how long its watch stays open and silent
    HungFollower,
    /// A firewall rejects the leader's packets for 0.1 s, every 3 s
    Rejects,
    /// The leader's host vanishes, every 10 s; the pause is the median
    DeadHost,
    /// Two machines die in turn, and each is replaced at a new address without an operator
    Replaced,
    /// A node fetches 8 MiB with round trips of 80 ms and 1% loss; the pause is the time until it serves
    DistantJoin,
    /// All cores are saturated, and 5% of the packets between nodes are lost
    Busy,
}

/// The scenario's settings.
#[derive(Clone, Debug)]
pub struct Options {
    /// The settings of every scenario.
    pub common: Common,
    /// The faults, in order.
    pub faults: Vec<Fault>,
    /// How long each lasts.
    pub duration: Duration,
    /// The etcd binary to compare with.
    pub etcd: Option<PathBuf>,
}

/// What the clients of the sound nodes saw during one fault.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub struct Figures {
    /// The longest time in which one node acknowledged no write, unless the fault says otherwise.
    pub pause_ms: f64,
    /// The median time of a write that succeeded.
    pub median_ms: f64,
    /// The writes that were sent.
    pub writes: usize,
    /// The writes that failed or timed out.
    pub failed: usize,
    /// The writes that were acknowledged and lost, or applied twice.
    pub wrong: usize,
    /// The terms that began.
    pub elections: u64,
}

/// The results of one fault.
#[derive(Debug, serde::Serialize)]
pub struct Row {
    /// What was broken.
    pub fault: Fault,
    /// How quorate did.
    pub quorate: Figures,
    /// How etcd did.
    pub etcd: Option<Figures>,
}

/// The scenario's results.
#[derive(Debug, serde::Serialize)]
pub struct Outcome {
    /// One for each fault.
    pub rows: Vec<Row>,
    strict: bool,
}

/// Runs the scenario.
///
/// # Errors
/// If a cluster can't be run. Violations are reported in the outcome.
pub async fn run(options: &Options) -> Result<Outcome> {
    let net = Net::new(options.common.nodes + SPARE_HOSTS, options.common.seed)?;
    let mut rows = Vec::new();
    for &fault in &options.faults {
        let quorate = measure(&net, Server::Quorate(options.common.program.clone()), fault, options).await?;
        let etcd = match &options.etcd {
            Some(program) => Some(measure(&net, Server::Etcd(program.clone()), fault, options).await?),
            None => None,
        };
        rows.push(Row { fault, quorate, etcd });
    }
    Ok(Outcome { rows, strict: options.common.strict })
}

async fn measure(net: &Net, server: Server, fault: Fault, options: &Options) -> Result<Figures> {
    net.heal();
    let mut cluster =
        Cluster::start_on(net.clone(), server.clone(), &options.common, &|_| String::new()).await?;
    sleep(ELECTION_TIMEOUT * 2).await;

    let figures = strike::run(&mut cluster, &server, fault, options.duration).await;
    let figures = figures.with_context(|| format!("{fault:?} with {server:?}\n{}", cluster.logs(30)))?;
    eprintln!("{fault:?} with {server:?}: {figures:?}");
    Ok(figures)
}

impl Figures {
    fn failed_percent(&self) -> f64 {
        100.0 * self.failed as f64 / self.writes.max(1) as f64
    }
}

impl Row {
    fn failures(&self, strict: bool) -> Vec<String> {
        let Self { fault, quorate, etcd } = self;
        let mut failures = Vec::new();
        if quorate.writes == 0 || quorate.failed > 0 {
            failures.push(format!("{fault:?}: {} of {} writes failed", quorate.failed, quorate.writes));
        }
        if quorate.wrong > 0 {
            failures.push(format!("{fault:?}: {} writes were lost or applied twice", quorate.wrong));
        }

        // The other faults take the leader away.
        if quorate.elections > 1 && !matches!(fault, Fault::DeadHost | Fault::Replaced) {
            failures.push(format!("{fault:?}: {} elections", quorate.elections));
        }

        if let Some(etcd) = etcd.filter(|_| strict) {
            let limit = match fault {
                Fault::DeadHost => etcd.pause_ms * DEAD_HOST_SHARE,
                _ => etcd.pause_ms * (1.0 + NOISE_SHARE) + NOISE_MS,
            };
            if quorate.pause_ms > limit {
                failures.push(format!(
                    "{fault:?}: the pause is {:.0} ms, and the limit {limit:.0}",
                    quorate.pause_ms
                ));
            }
        }
        failures
    }
}

impl Report for Outcome {
    fn failures(&self) -> Vec<String> {
        self.rows.iter().flat_map(|row| row.failures(self.strict)).collect()
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "fault          server   pause ms  median ms  writes  failed %  elections")?;
        for Row { fault, quorate, etcd } in &self.rows {
            let fault = format!("{fault:?}");
            for (server, figures) in [("quorate", Some(quorate)), ("etcd", etcd.as_ref())] {
                let Some(figures) = figures else { continue };
                let Figures { pause_ms, median_ms, writes, elections, .. } = figures;
                let failed = figures.failed_percent();
                writeln!(
                    f,
                    "{fault:<14} {server:<8} {pause_ms:>8.0} {median_ms:>10.1} {writes:>7} {failed:>9.1} {elections:>10}"
                )?;
            }
        }
        Ok(())
    }
}
