//! A simulated machine: a disk, a clock and at most one process.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_core::NodeId;
use quorate_runtime_tokio::{Host, HostBuilder, MetricsLevel, WorkKind};

use super::{Exit, Process, Run, disk::Drive, lock};
use crate::rng::{Purpose, Rng};

/// The longest that a healthy disk takes for one piece of work, in µs.
const DISK_DELAY: u64 = 2_000;

pub(crate) struct Server {
    pub(crate) slot: usize,
    pub(crate) drive: Drive,
    run: Arc<Run>,
    /// In parts per million.
    drift: i32,
    state: Mutex<State>,
}

struct State {
    process: Option<Arc<Process>>,
    /// The longest that one piece of work takes, in µs.
    disk_delay: u64,
    sync_time: u64,
    apply_delay: u64,
    rng: Rng,
}

impl Server {
    pub(crate) fn new(run: &Arc<Run>, slot: usize, drift: i32) -> Arc<Self> {
        let state = State {
            process: None,
            disk_delay: DISK_DELAY,
            sync_time: 0,
            apply_delay: 0,
            rng: run.rng(Purpose::Driver),
        };
        Arc::new(Self { slot, drive: Drive::new(run), run: run.clone(), drift, state: Mutex::new(state) })
    }

    /// Starts a process. The previous one must have been [halted](Server::halt).
    pub(crate) fn boot(&self) -> Arc<Process> {
        lock(&self.state).process.insert(Arc::new(Process::new(self.run.now()))).clone()
    }

    /// Returns the running process.
    pub(crate) fn process(&self) -> Option<Arc<Process>> {
        lock(&self.state).process.clone().filter(|process| process.is_alive())
    }

    /// Asks the running process to shut down.
    pub(crate) fn terminate(&self) {
        self.process().inspect(|process| process.terminate.set());
    }

    /// Ends the process if it still runs, and leaves the disk as the next one finds it. Returns how it ended.
    pub(crate) fn halt(&self) -> Exit {
        let Some(process) = lock(&self.state).process.take() else { return Exit::Killed };
        let exit = process.end(Exit::Killed);
        // After a failed sync, the store's error tells the operator to reboot.
        let exit = if process.sync_failed.is_set() { Exit::PowerLoss } else { exit };
        self.drive.recover(exit);
        exit
    }

    /// Returns a builder for a host that runs on this server's clock and at its speed.
    pub(crate) fn host(self: &Arc<Self>, id: NodeId) -> HostBuilder {
        let (server, run_id) = (self.clone(), lock(&self.state).rng.next());
        let duration = move |kind| {
            let State { disk_delay, sync_time, apply_delay, rng, .. } = &mut *lock(&server.state);
            Duration::from_micros(match kind {
                WorkKind::Store => *sync_time + rng.below(*disk_delay),
                WorkKind::Read => rng.below(*disk_delay),
                WorkKind::Apply => rng.below(*apply_delay),
            })
        };
        let metrics = [MetricsLevel::Off, MetricsLevel::PerHost, MetricsLevel::PerGroup][run_id as usize % 3];
        let run = self.run.clone();
        let builder =
            Host::builder(id).metrics(metrics).in_virtual_time(duration).delay_jobs(move || run.job_delay());
        let server = self.clone();
        let on_repair = move |what: &str| server.drive.check_repair(&format!("node {id} {what}"));
        builder.virtual_drift(self.drift).virtual_run_id(run_id).on_repair(on_repair)
    }

    /// Slows the disk down to at most `delay` µs per piece of work, or restores its speed.
    pub(super) fn slow_disk(&self, delay: Option<u64>) {
        lock(&self.state).disk_delay = delay.unwrap_or(DISK_DELAY);
    }

    /// Adds `time` µs to each piece of work of the store's writer.
    pub(crate) fn set_sync_time(&self, time: u64) {
        lock(&self.state).sync_time = time;
    }

    /// Like [`Server::slow_disk`], for the state machines.
    pub(crate) fn slow_apply(&self, delay: Option<u64>) {
        lock(&self.state).apply_delay = delay.unwrap_or(0);
    }
}
