//! Starts a process on a server, and another whenever it has ended.

use std::sync::Arc;

use crate::{
    real::env::{Exit, Flag, Process, Run, Server},
    rng::Purpose,
};

/// Which of two releases of an application a process runs.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Release {
    #[default]
    First,
    Second,
}

/// What a server runs. The supervisor calls the methods in this order, and all but the first for each process.
pub(crate) trait Supervised: Send + Sync + 'static {
    /// Waits until the server is put into service.
    fn before_first_start(&self) -> impl Future<Output = ()> + Send {
        async {}
    }

    fn before_start(&self) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// The main function. It is dropped if a fault ends the process.
    fn main(&self, process: &Arc<Process>) -> impl Future<Output = ()> + Send;

    /// The process has ended. Waits out the `downtime`, in µs, before the next.
    fn after_exit(&self, ending: Ending, downtime: u64) -> impl Future<Output = ()> + Send;
}

/// How a process has ended.
#[derive(Clone, Copy)]
pub(crate) struct Ending {
    /// The fault that has ended it, if any.
    pub(crate) fault: Option<Exit>,
    /// Whether it was asked to shut down.
    pub(crate) was_requested: bool,
    /// What has become of its unsynced writes.
    pub(crate) disk: Exit,
}

pub(crate) struct Supervisor {
    run: Arc<Run>,
    server: Arc<Server>,
    /// The longest time between two processes during the faults and afterwards, in µs.
    downtime: u64,
    calm_downtime: u64,
    /// Once this is set, no further process starts.
    pub(crate) disabled: Flag,
    stopped: Flag,
}

impl Supervisor {
    pub(super) fn new(run: &Arc<Run>, server: &Arc<Server>, downtime: u64, calm_downtime: u64) -> Arc<Self> {
        Arc::new(Self {
            run: run.clone(),
            server: server.clone(),
            downtime,
            calm_downtime,
            disabled: Flag::default(),
            stopped: Flag::default(),
        })
    }

    pub(super) fn slot(&self) -> usize {
        self.server.slot
    }

    /// Shuts the process down gracefully, and starts no other.
    pub(crate) async fn stop(&self) {
        self.disabled.set();
        self.server.terminate();
        self.stopped.wait().await;
    }

    pub(super) async fn run(self: Arc<Self>, program: impl Supervised) {
        let Self { run, server, .. } = &*self;
        let mut rng = run.rng(Purpose::Faults);
        program.before_first_start().await;

        while !self.disabled.is_set() {
            program.before_start().await;
            let process = server.boot();
            process.ended.unless(Box::pin(program.main(&process))).await;

            // Halting counts as a kill, so the fault is noted first.
            let fault = process.exit();
            let ending = Ending { fault, was_requested: process.terminate.is_set(), disk: server.halt() };
            run.note(|| format!("slot {} ends: {:?}", server.slot, ending.disk));

            let longest = if run.calm.is_set() { self.calm_downtime } else { self.downtime };
            program.after_exit(ending, rng.magnitude(10_000, longest)).await;
        }
        self.stopped.set();
    }
}
