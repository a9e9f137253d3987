//! Checks that false reports of a dead leader cause no election, and measures the pause after a true one.

use std::{
    fmt, fs,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use quorate_coord::pb::etcdserverpb::PutRequest;
use tokio::time::sleep;

use super::{Common, Report};
use crate::{
    cluster::{Cluster, ELECTION_TIMEOUT, kv},
    faults::{LOSSY, REJECTED, saturate_cores},
    judge::{Verdict, judge},
    load::{Load, LoadOptions},
    net::Link,
};

/// How long the follower is rejected, and how long it then has to reconnect.
const REJECT_FOR: Duration = Duration::from_millis(200);
const RECONNECT_FOR: Duration = Duration::from_millis(800);

/// What a node logs when it concludes that a peer is dead.
const REPORT: &str = "the peer has not answered";

const PATIENCE: Duration = Duration::from_secs(30);

/// The scenario's settings.
#[derive(Clone, Debug)]
pub struct Options {
    /// The settings of every scenario.
    pub common: Common,
    /// How long one follower keeps reporting the leader dead, under load, packet loss and CPU saturation.
    pub duration: Duration,
    /// How often the leader of the idle cluster is killed afterwards.
    pub kills: usize,
}

/// The scenario's results.
#[derive(Debug, serde::Serialize)]
pub struct Outcome {
    /// How often the follower concluded that the leader was dead.
    pub false_reports: usize,
    /// Terms that began meanwhile.
    pub elections: u64,
    /// The check of the clients' history.
    pub verdict: Verdict,
    /// The time from each kill until a follower acknowledged a write, in ascending order.
    pub pauses_ms: Vec<u128>,
    strict: bool,
}

/// Runs the scenario.
///
/// # Errors
/// If the cluster can't be run. Violations are reported in the outcome.
pub async fn run(options: &Options) -> Result<Outcome> {
    let mut cluster = Cluster::start(&options.common, "").await?;
    let mut outcome = report_falsely(&cluster, options).await.with_context(|| cluster.logs(30))?;
    for _ in 0..options.kills {
        let pause = kill_leader(&mut cluster).await.with_context(|| cluster.logs(30))?;
        outcome.pauses_ms.push(pause.as_millis());
    }
    outcome.pauses_ms.sort_unstable();
    Ok(outcome)
}

async fn report_falsely(cluster: &Cluster, options: &Options) -> Result<Outcome> {
    let all: Vec<usize> = (0..cluster.nodes.len()).collect();
    let pause = Duration::from_millis(10);
    let load = Load::start(&LoadOptions { pause, ..LoadOptions::new(&options.common, 12) })?;
    let leader = cluster.wait_for_leader(PATIENCE).await?;
    let (follower, term, began) = ((leader + 1) % all.len(), cluster.term().await, Instant::now());
    let busy = saturate_cores();
    while began.elapsed() < options.duration {
        cluster.net.set_all(LOSSY);
        sleep(RECONNECT_FOR).await;
        cluster.net.set(follower, leader, REJECTED);
        cluster.net.set(leader, follower, Link { rejects: false, ..REJECTED });
        sleep(REJECT_FOR).await;
    }
    drop(busy);
    cluster.net.heal();
    let ops = load.finish(&all).await?;
    Ok(Outcome {
        false_reports: fs::read_to_string(cluster.nodes[follower].log())?.matches(REPORT).count(),
        elections: cluster.term().await.saturating_sub(term),
        verdict: judge(&ops),
        pauses_ms: Vec::new(),
        strict: options.common.strict,
    })
}

/// Returns how long writes paused, and restarts the killed node.
async fn kill_leader(cluster: &mut Cluster) -> Result<Duration> {
    cluster.wait_for_agreement(PATIENCE).await?;
    let leader = cluster.wait_for_leader(PATIENCE).await?;
    let mut follower = kv((leader + 1) % cluster.nodes.len())?;
    let put = PutRequest { key: "pause".into(), ..PutRequest::default() };
    follower.put(put.clone()).await?;
    sleep(ELECTION_TIMEOUT).await;
    let began = Instant::now();
    cluster.nodes[leader].kill()?;
    while let Err(status) = follower.put(put.clone()).await {
        ensure!(began.elapsed() < PATIENCE, "no write succeeded after the kill: {status}");
    }
    let pause = began.elapsed();
    cluster.heal()?;
    Ok(pause)
}

impl Outcome {
    fn median_pause_ms(&self) -> Option<u128> {
        self.pauses_ms.get(self.pauses_ms.len() / 2).copied()
    }
}

impl Report for Outcome {
    fn failures(&self) -> Vec<String> {
        let mut failures = self.verdict.violations.clone();
        if self.false_reports == 0 {
            failures.push("the follower never reported the leader dead".into());
        }
        let failed = self.verdict.requests - self.verdict.answered;
        if failed > 0 {
            failures.push(format!("false reports failed {failed} requests"));
        }
        if self.elections > 0 {
            failures.push(format!("false reports caused {} elections", self.elections));
        }
        let limit = ELECTION_TIMEOUT.as_millis() / 10;
        if let Some(median) = self.median_pause_ms().filter(|median| self.strict && *median > limit) {
            failures
                .push(format!("writes paused for {median} ms at the median, and the limit is {limit} ms"));
        }
        failures
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { false_reports, elections, verdict, pauses_ms, .. } = self;
        writeln!(f, "{false_reports} false reports, {elections} elections")?;
        writeln!(f, "{} answers judged, {} violations", verdict.answered, verdict.violations.len())?;
        match self.median_pause_ms().zip(pauses_ms.last()) {
            Some((median, longest)) => {
                writeln!(
                    f,
                    "{} kills: writes paused for {median} ms at the median, {longest} ms at most",
                    pauses_ms.len()
                )
            }
            None => Ok(()),
        }
    }
}
