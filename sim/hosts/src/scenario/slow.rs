//! Measures the effect of a slow node on the other nodes' clients.

use std::{fmt, time::Duration};

use anyhow::{Context as _, Result, bail};
use clap::ValueEnum;
use tokio::time::{Instant, sleep};

use super::{
    Common, Report,
    compare::{Compared, Window, compare},
    machine,
};
use crate::{
    cluster::Cluster,
    judge::{Verdict, judge},
    load::{Load, LoadOptions},
    net::Link,
};

/// The component to slow down.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Trouble {
    /// Pause a follower 75% of the time, and delay its packets by 50 ms
    Follower,
    /// Add 100 ms to each sync of a follower's disk
    FollowerDisk,
    /// Slow down every disk, which must not cause an election
    EveryDisk,
    /// Add 20 ms per command to a follower's state machine, in an in-process cluster
    Machine,
}

/// None of these may cause an election.
pub const BEARABLE: [Trouble; 4] =
    [Trouble::Follower, Trouble::FollowerDisk, Trouble::EveryDisk, Trouble::Machine];

/// A process that is stopped, and goes on.
const STOPPED: Duration = Duration::from_millis(300);
const RUNS: Duration = Duration::from_millis(100);

const LATE: Link = Link { cut: false, rejects: false, loss: 0.0, delay: Duration::from_millis(50) };
const SLOW_SYNC: Duration = Duration::from_millis(100);

const EVERY_DISK: &str = "slow disks, everybody's";

/// How long a node that was slow has, to catch up.
const SETTLE: Duration = Duration::from_millis(700);

/// Far more keys than clients get through while one thing is slow.
const KEYS_APART: u32 = 10_000_000;

/// For what it takes.
#[derive(Clone, Debug)]
pub struct Options {
    /// For every scenario.
    pub common: Common,
    /// What is slow, one after the other.
    pub troubles: Vec<Trouble>,
    /// How many pairs of runs for each.
    pub runs: usize,
    /// How long a run lasts.
    pub run: Duration,
    /// How many clients.
    pub clients: usize,
}

/// What came of it.
#[derive(Debug, serde::Serialize)]
pub struct Outcome {
    /// By what was slow.
    pub compared: Vec<Compared>,
    /// Of each, the judgement of what clients saw, if they spoke to real processes.
    pub verdicts: Vec<Verdict>,
    strict: bool,
}

/// Runs it.
///
/// # Errors
/// If a cluster can't be run. What is wrong with it is in the outcome.
pub async fn run(options: &Options) -> Result<Outcome> {
    let mut outcome = Outcome { compared: vec![], verdicts: vec![], strict: options.common.strict };
    let mut cluster = None;
    let mut first_key = 0;
    for trouble in &options.troubles {
        if *trouble == Trouble::Machine {
            outcome.compared.push(machine::run(options.runs, options.run, SETTLE, options.clients).await?);
            continue;
        }
        if cluster.is_none() {
            cluster = Some(Cluster::start(&options.common, "").await?);
        }
        let Some(cluster) = &mut cluster else { continue };
        let (compared, verdict) =
            one(cluster, *trouble, options, first_key).await.with_context(|| cluster.logs(30))?;
        outcome.compared.push(compared);
        outcome.verdicts.push(verdict);
        first_key += KEYS_APART;
    }
    Ok(outcome)
}

async fn one(
    cluster: &mut Cluster,
    trouble: Trouble,
    options: &Options,
    first_key: u32,
) -> Result<(Compared, Verdict)> {
    let leader = cluster.wait_for_leader(Duration::from_secs(20)).await?;
    let count = cluster.nodes.len();
    let slow = match trouble {
        Trouble::EveryDisk => leader,
        Trouble::Follower | Trouble::FollowerDisk => (leader + 1) % count,
        Trouble::Machine => bail!("the slow state machine needs an in-process cluster"),
    };
    // Only the other nodes' clients count, unless all nodes are slow.
    let nodes = (0..count).filter(|node| *node != slow || slow == leader).collect();
    let load =
        Load::start(&LoadOptions { nodes, first_key, ..LoadOptions::new(&options.common, options.clients) })?;
    sleep(SETTLE).await;
    let mut windows = Vec::new();
    let mut term = cluster.term().await;
    for run in 0..options.runs {
        // Now one comes first, now the other: what changes slowly is no advantage of either.
        for disturbed in [run % 2 == 1, run % 2 == 0] {
            let from = load.now();
            if disturbed {
                disturb(cluster, trouble, slow, options.run).await?;
            } else {
                sleep(options.run).await;
            }
            let to = load.now();
            cluster.heal()?;
            sleep(SETTLE).await;
            let now = cluster.term().await.max(term);
            windows.push(Window { from, to, disturbed, elections: now - std::mem::replace(&mut term, now) });
        }
    }
    let ops = load.finish(&(0..count).collect::<Vec<_>>()).await?;
    Ok((compare(trouble.name(), &ops, &windows), judge(&ops)))
}

/// Makes it slow for so long; the end of it is left to [`Cluster::heal`].
async fn disturb(cluster: &mut Cluster, trouble: Trouble, slow: usize, lasts: Duration) -> Result<()> {
    match trouble {
        Trouble::Follower => {
            cluster.net.set_around(slow, LATE);
            let end = Instant::now() + lasts;
            while Instant::now() < end {
                cluster.nodes[slow].stop()?;
                sleep(STOPPED).await;
                cluster.nodes[slow].go_on()?;
                sleep(RUNS).await;
            }
        }
        Trouble::FollowerDisk => {
            cluster.nodes[slow].slow_disk(SLOW_SYNC)?;
            sleep(lasts).await;
        }
        Trouble::EveryDisk => {
            cluster.nodes.iter().try_for_each(|node| node.slow_disk(SLOW_SYNC))?;
            sleep(lasts).await;
        }
        Trouble::Machine => {}
    }
    Ok(())
}

impl Trouble {
    const fn name(self) -> &'static str {
        match self {
            Self::Follower => "slow follower",
            Self::FollowerDisk => "slow disk, a follower's",
            Self::EveryDisk => EVERY_DISK,
            Self::Machine => machine::NAME,
        }
    }
}

impl Report for Outcome {
    fn failures(&self) -> Vec<String> {
        let compared = self.compared.iter().flat_map(|compared| {
            // Every write waits for a majority of the disks.
            let noticed = compared.what == EVERY_DISK;
            compared.failures(self.strict && !noticed)
        });
        let judged = self.verdicts.iter().flat_map(|verdict| verdict.violations.clone());
        compared.chain(judged).collect()
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", Compared::HEAD)?;
        for compared in &self.compared {
            writeln!(f, "{compared}")?;
        }
        let requests: usize = self.verdicts.iter().map(|verdict| verdict.answered).sum();
        let violations: usize = self.verdicts.iter().map(|verdict| verdict.violations.len()).sum();
        writeln!(
            f,
            "{requests} answers judged, {violations} violations. Latencies are the clients', in milliseconds."
        )
    }
}
