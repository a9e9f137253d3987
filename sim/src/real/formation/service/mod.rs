//! Runs a service of the `quorate` crate in its own types: a user's, or a built-in workload.
//!
//! | module | job |
//! | --- | --- |
//! | `builder` | the public interface |
//! | `program` | one release of the service, with its clients, tasks and invariants |
//! | `kind` | what differs between a state in memory and tables |
//! | `journal` | records every step, compares the replicas, and explains a failure |
//! | `fuzz` | drives two replicas from arbitrary bytes, without a cluster |
//! | `timers` | the built-in service, which checks timers, events and fences |
//! | `tables` | the built-in service that checks tables |
//! | `effects` | the built-in service that checks idempotency keys, calendar timers and the outbox |

mod builder;
mod effects;
mod fuzz;
mod journal;
mod kind;
mod program;
mod tables;
mod timers;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use super::{
    PATIENCE,
    hosts::World,
    operator::{self, POLL},
    plan::Plan,
    releases::Release,
    rollout, simulate,
};
use crate::{
    Options, Report, Trace, Violation,
    real::env::{Flag, Run, sleep},
    rng::Purpose,
    workload::Random,
};
use journal::Journal;
use program::{AnyProgram, Site};

pub use builder::AppBuilder;
pub(crate) use builder::Settings;
pub(in crate::real) use {effects::shop, tables::ledger, timers::alarms};

/// The number of clients that run at once.
const CLIENTS: usize = 3;

/// A client's mean pause between two runs, in µs.
const THINK: u64 = 300_000;

/// How long the clients go on after the cluster has recovered, in µs.
const AFTERMATH: u64 = 1_000_000;

/// The releases of a service.
#[derive(Clone)]
pub(crate) struct Application {
    first: Arc<dyn AnyProgram>,
    second: Option<Arc<dyn AnyProgram>>,
    /// Whether this is the `timers` workload.
    tests_clocks: bool,
    /// Replaces the default lifetime of idempotency keys.
    key_lifetime: Option<Duration>,
}

impl Application {
    fn program(&self, release: Release) -> &Arc<dyn AnyProgram> {
        self.second.as_ref().filter(|_| release == Release::Second).unwrap_or(&self.first)
    }
}

pub(in crate::real) fn run(
    options: &Options,
    trace: Trace,
    application: impl FnOnce(&Arc<Run>) -> Application,
) -> (Result<Report, Violation>, Trace) {
    let journal = OnceLock::new();
    let (result, trace) = simulate(options.seed, trace, |run| {
        let application = application(&run);
        let plan = Plan::for_service(options, application.second.is_some());
        let plan = if application.first.is_on_disk() { plan.with_tables(options) } else { plan };
        let plan = if application.tests_clocks { plan.with_clock_faults(options) } else { plan };
        let journal = journal.get_or_init(|| Journal::new(Some(run.clone()))).clone();
        play(run, plan, application, journal)
    });
    let explain = |violation| journal.get().expect("the run has begun").explain(violation);
    (result.map_err(explain), trace)
}

async fn play(run: Arc<Run>, plan: Plan, application: Application, journal: Arc<Journal>) {
    run.note(|| format!("{plan:?}"));
    let (programs, shared_run) = (application.clone(), run.clone());
    let launch = move |builder: quorate::Builder, release, slot, process| {
        let builder = match programs.key_lifetime {
            Some(lifetime) => builder.remember_keys(lifetime, u32::MAX),
            None => builder,
        };
        let site = Site { run: shared_run.clone(), journal: journal.clone(), release, slot, process };
        programs.program(release).clone().start(builder, site)
    };
    let world = World::start(&run, plan, Box::new(launch));
    world.until_formed().await;

    world.start_faults();
    let clock_jump = world.plan.clocks_jump.then(|| run.spawn(timers::jump_and_reset(world.clone())));
    let done = Arc::new(Flag::default());
    for _ in 0..CLIENTS {
        let (done, client) = (done.clone(), client(world.clone(), application.clone()));
        run.spawn(async move { done.unless(client).await.unwrap_or_default() });
    }
    // The first release has time to write a log for the second to replay.
    let before_rollout = world.plan.duration / 3;
    sleep(before_rollout).await;
    if world.plan.upgrades {
        run.spawn(rollout::roll(world.clone()));
    }
    sleep(world.plan.duration - before_rollout).await;
    run.note(|| "the faults stop".to_owned());
    run.calm.set();

    world.within_patience("the cluster has not recovered", recover(&world, &application)).await;
    if let Some(clock_jump) = clock_jump {
        world.within_patience("the clock was not reset", async { drop(clock_jump.await) }).await;
    }
    sleep(AFTERMATH).await;
    done.set();
    check_outcomes(&world, &application).await;
    world.within_patience("the nodes have not shut down", world.stop()).await;
}

async fn recover(world: &World, application: &Application) {
    if application.second.is_some() {
        rollout::upgrade_all(world);
    }
    operator::until_whole(world).await;
    if let Some(second) = &application.second {
        rollout::until_switched(world, second.version()).await;
    }
}

/// Runs one of the user's clients after another, each on a random node.
async fn client(world: Arc<World>, application: Application) {
    let mut rng = world.run.rng(Purpose::Clients);
    loop {
        sleep(rng.exponential(THINK)).await;
        let Some(running) = world.any_running(&mut rng) else { continue };
        let program = application.program(running.release);
        let client = program.client(&running.node, Random::new(rng.next()));
        let label = format!("a client of node {}", running.slot + 1);
        running.process.ended.unless(program::supervise(&world.run, &label, client)).await;
    }
}

/// Waits until every node meets the conditions that must hold in the end.
async fn check_outcomes(world: &World, application: &Application) {
    let deadline = world.run.now() + PATIENCE.as_micros() as u64;
    for running in world.running() {
        while let Some(unmet) = application.program(running.release).unmet(&running.node).await {
            if world.run.now() > deadline {
                let node = running.slot + 1;
                return world.run.fail(
                    "eventually",
                    format!("on node {node}, {PATIENCE:?} after the last client: {unmet}"),
                );
            }
            sleep(POLL).await;
        }
    }
}
