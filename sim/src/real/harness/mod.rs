//! What every run on the real stack has in common, whatever its servers run.
//!
//! [`simulate`] gives a workload a runtime in virtual time. The workload creates a [`Harness`], which has the servers and
//! the network, and hands each server's [program](supervisor::Supervised) to [`Harness::supervise`]. Like a service
//! manager, that starts a new process whenever the last one has ended.
//!
//! A run has two phases. The *fault phase* lasts from [`Harness::start_faults`] to [`Harness::end_faults`], and only
//! safety is checked in it. In the *recovery*, each thing that the workload waits for must happen
//! [within a limit](Harness::within_limit), or the run fails the check `liveness`.
//!
//! The other modules help to explain a failure: `logs` copies the nodes' messages into the trace, `events` keeps the
//! timeline that a user sees, and `panics` locates a panic of the user's code.

#[cfg(feature = "embed")]
pub(crate) mod events;
pub(crate) mod logs;
#[cfg(feature = "embed")]
pub(crate) mod panics;
pub(crate) mod supervisor;

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;

use logs::SLOT;

use crate::{
    Trace,
    real::env::{Fault, Nemesis, Network, Run, Server, Traced, Transports, sleep},
};
use supervisor::{Supervised, Supervisor};

/// Runs `workload` on a new runtime until it ends or a check fails.
pub(crate) fn simulate<F: Future<Output = ()> + Send + 'static>(
    seed: u64,
    trace: Trace,
    workload: impl FnOnce(Arc<Run>) -> F,
) -> Traced {
    let is_traced = !matches!(trace, Trace::Off);
    let mut logging = None;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.expect("a runtime without threads or I/O needs no resources");

    Run::on(&runtime, seed, trace, |run| {
        logging = is_traced.then(|| logs::capture(&run));
        workload(run)
    })
}

/// The servers of a run, and the network between them.
pub(crate) struct Harness {
    run: Arc<Run>,
    settings: Settings,
    pub(crate) network: Arc<Network>,
    pub(crate) transports: Arc<Transports>,
    pub(crate) servers: Vec<Arc<Server>>,
}

/// What a seed has drawn for the harness. Times are in µs.
pub(crate) struct Settings {
    /// The drift of each server's clock, in parts per million.
    pub(crate) drifts: Vec<i32>,
    /// The length of the fault phase.
    pub(crate) duration: u64,
    pub(crate) faults: Vec<Fault>,
    /// The mean time between two faults.
    pub(crate) fault_interval: u64,
    pub(crate) has_slow_jobs: bool,
    /// The longest time between two processes during the faults, and afterwards.
    pub(crate) downtime: u64,
    pub(crate) calm_downtime: u64,
    /// How long each step of the recovery may take.
    pub(crate) recovery_limit: Duration,
}

impl Harness {
    pub(crate) fn new(run: &Arc<Run>, network: Arc<Network>, settings: Settings) -> Self {
        let transports = Transports::new(run, &network);
        let drifts = settings.drifts.iter().enumerate();
        let servers = drifts.map(|(slot, drift)| Server::new(run, slot, *drift)).collect();
        Self { run: run.clone(), settings, network, transports, servers }
    }

    /// Returns a supervisor for the server in `slot`, which has yet to be [started](Harness::supervise).
    pub(crate) fn supervisor(&self, slot: usize) -> Arc<Supervisor> {
        let Settings { downtime, calm_downtime, .. } = self.settings;
        Supervisor::new(&self.run, &self.servers[slot], downtime, calm_downtime)
    }

    /// Runs `program` in one process after another, until the supervisor is stopped.
    pub(crate) fn supervise(&self, supervisor: &Arc<Supervisor>, program: impl Supervised) {
        self.run.spawn(SLOT.scope(supervisor.slot(), supervisor.clone().run(program)));
    }

    /// Begins the fault phase with random faults. `leader` returns the slot that gets more than its share of them.
    pub(crate) fn start_faults(&self, leader: impl Fn() -> Option<usize> + Send + Sync + 'static) {
        self.nemesis(leader).start();
        self.delay_jobs();
    }

    /// Returns what injects faults, for a workload that chooses them itself.
    pub(crate) fn nemesis(&self, leader: impl Fn() -> Option<usize> + Send + Sync + 'static) -> Nemesis {
        Nemesis {
            run: self.run.clone(),
            network: self.network.clone(),
            servers: self.servers.clone(),
            faults: self.settings.faults.clone(),
            interval: self.settings.fault_interval,
            leader: Box::new(leader),
        }
    }

    /// Delays background jobs until the faults end, if the seed has drawn that.
    pub(crate) fn delay_jobs(&self) {
        if self.settings.has_slow_jobs {
            self.run.slow_down_jobs();
        }
    }

    /// Waits for the length of the fault phase, and ends it.
    pub(crate) async fn fault_phase(&self) {
        sleep(self.settings.duration).await;
        self.end_faults();
    }

    /// Begins the recovery. Every fault that is under way is undone.
    pub(crate) fn end_faults(&self) {
        self.run.note(|| "the faults stop".to_owned());
        self.run.calm.set();
    }

    /// Runs a step of the recovery. If it takes too long, fails the run with `failure` and the cluster's `state`.
    pub(crate) async fn within_limit<T>(
        &self,
        failure: &str,
        step: impl Future<Output = T>,
        state: impl Future<Output = String>,
    ) -> Option<T> {
        let limit = self.settings.recovery_limit;
        let done = timeout(limit, step).await.ok();
        if done.is_none() {
            let state = state.await;
            self.run.fail("liveness", format!("{failure} after {limit:?}; {state}"));
        }
        done
    }
}
