//! The users' API: simulates a service of the `quorate` crate in its own types, with its own clients.
//!
//! [`AppBuilder`] collects a [`program`] for each release: the service, its clients and tasks, and the conditions that must
//! hold. [`storage`] hides whether its state is in memory or in tables, and [`outside()`] holds what a test keeps outside
//! the cluster.
//!
//! Each seed draws a [`script`] of faults and calls in advance. The [`runner`] performs it on a cluster, with the
//! [`clients`], and [`ending`] checks what must hold at last. An [`observer`] on each replica checks every step, and
//! reports it to the journal, which compares the replicas. If a run fails, [`shrink`] removes from its script what the
//! failure does not need. [`fuzz`] drives two replicas from arbitrary bytes instead, without a cluster.
//!
//! Our `service` workload is written against this API too. [`BuiltIn`] is what it needs beyond that.

mod builder;
mod clients;
mod ending;
mod fuzz;
mod observer;
mod outside;
mod printed;
mod program;
mod runner;
mod script;
mod shrink;
mod storage;

use std::sync::Arc;

use quorate::{Builder, simulation::on_task_panic};
use quorate_runtime_tokio::BoxFuture;

use runner::Runner;

use crate::{
    Options, Report, Trace, Violation,
    real::{
        checks::journal::{self, Journal},
        env::{Run, Traced, lock},
        harness::{events::EventLog, panics, simulate, supervisor::Release},
        nodes::{buffers::Buffers, plan::Plan, world::World},
    },
    report::timeline::Timeline,
};
use program::AnyProgram;
use script::Script;

pub use builder::AppBuilder;
pub(crate) use builder::Settings;
pub use outside::outside;

/// The releases of a service.
#[derive(Clone)]
pub(crate) struct Application {
    first: Arc<dyn AnyProgram>,
    second: Option<Arc<dyn AnyProgram>>,
    /// Replaces the script that the seed would draw.
    script: Option<Arc<Script>>,
    built_in: Option<Arc<dyn BuiltIn>>,
}

/// A service that tests the library. It has a plan and an operator of its own, and injects panics.
pub(crate) trait BuiltIn: Send + Sync {
    fn plan(&self) -> Plan;
    fn configure(&self, builder: Builder, buffers: Buffers) -> Builder;
    /// Does what an operator does during the faults.
    fn operate(self: Arc<Self>, world: Arc<World>) -> BoxFuture<()>;
    /// Called once every node is ready after the faults.
    fn settle(&self);
    /// Called before the first jump in time.
    fn begin_jumps(&self);
}

impl Application {
    fn program(&self, release: Release) -> &Arc<dyn AnyProgram> {
        self.second.as_ref().filter(|_| release == Release::Second).unwrap_or(&self.first)
    }

    pub(super) fn with_built_in(self, built_in: Arc<dyn BuiltIn>) -> Self {
        Self { built_in: Some(built_in), ..self }
    }

    fn subject(&self) -> journal::Subject {
        journal::Subject { injects_panics: self.built_in.is_some(), has_two_releases: self.second.is_some() }
    }

    fn plan(&self, options: &Options) -> Plan {
        if let Some(built_in) = &self.built_in {
            return built_in.plan();
        }

        let plan = Plan::for_service(options);
        if self.first.is_on_disk() { plan.with_tables(options) } else { plan }
    }
}

/// What a run has shown.
struct Outcome {
    /// A violation's message lacks the timeline.
    result: Result<Report, Violation>,
    timeline: Timeline,
    /// When the script began, in µs.
    began: u64,
    /// The µs that were simulated, and the number of steps in them.
    simulated: u64,
    steps: u64,
}

pub(super) fn run(
    options: &Options,
    trace: Trace,
    application: impl FnOnce(&Arc<Run>) -> Application,
) -> Traced {
    let (Outcome { result, timeline, .. }, trace) = perform(options, trace, application);
    let with_timeline =
        |violation: Violation| Violation { what: violation.what + &timeline.summary(), ..violation };
    (result.map_err(with_timeline), trace)
}

fn perform(
    options: &Options,
    trace: Trace,
    application: impl FnOnce(&Arc<Run>) -> Application,
) -> (Outcome, Trace) {
    let outside = outside::Scope::enter();
    panics::record();
    let mut started = None;
    let mut listening = None;

    let (result, trace) = simulate(options.seed, trace, |run| {
        let application = application(&run);
        let plan = application.plan(options);
        let script =
            application.script.clone().unwrap_or_else(|| Script::draw(options, &plan, &application).into());

        // A node recovers from these panics, but in a test they are failed assertions. The built-in service injects them.
        if application.built_in.is_none() {
            let run = run.clone();
            listening = Some(on_task_panic(Box::new(move |task, message| {
                run.fail("client", format!("{task} {}", panics::describe(message)));
            })));
        }

        let event_log = EventLog::new(&run);
        let journal = Journal::new(Some((run.clone(), event_log.clone())), script.is_final);
        let runner = Arc::new(Runner::new(run, application, script, event_log, journal));
        started = Some(runner.clone());
        runner.play(plan)
    });

    drop(listening);

    let runner = started.expect("the run has begun");
    let result = result.map_err(|violation| {
        let mut violation = runner.journal.explain(violation, runner.application.subject());
        violation.what += &outside.describe();
        violation
    });
    let simulated = result
        .as_ref()
        .map_or_else(|it| it.at.saturating_sub(runner.run.skipped()), |report| report.simulated);
    let outcome = Outcome {
        result,
        timeline: runner.event_log.timeline(),
        began: *lock(&runner.began),
        simulated,
        steps: runner.journal.len() as u64,
    };
    (outcome, trace)
}
