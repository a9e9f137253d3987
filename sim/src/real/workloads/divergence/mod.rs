//! The `divergence` workload: replicas come to have different states.
//!
//! With an even seed, the state of one host changes in memory. That host alone must repair itself, or stop, and no node may
//! be ready before its start has returned. With an odd seed, the application itself is [`nondeterministic`].

mod nondeterministic;

use std::sync::Arc;

use quorate::{Health, Role};

use super::common::{
    bank::{self, Bank},
    releases::{self, First},
};
use crate::{
    Options, Trace,
    real::{
        env::{Process, Run, Traced, lock, sleep},
        harness::simulate,
        nodes::{
            deployment::{self, Launch},
            faults::HostFault,
            node::AnyNode,
            operator::POLL,
            plan::Plan,
            world::{Running, World},
        },
    },
    rng::{Purpose, Rng},
};

const REPAIRED: &str = "corrupt states repaired";

/// The mean time between two corruptions, in µs.
const INTERVAL: u64 = 5_000_000;

pub(crate) fn run(options: &Options, trace: Trace) -> Traced {
    let rng = &mut Rng::new(options.seed, Purpose::Rare);
    if options.seed.is_multiple_of(2) {
        // A sole voter confirms whatever its memory holds.
        let plan = plan(options, options.nodes.max(Some(3)));
        let slot = rng.index(plan.founders);
        simulate(options.seed, trace, |run| play(run, plan, slot))
    } else {
        let mistake = rng.pick(&nondeterministic::Mistake::ALL);
        let plan = plan(options, options.nodes.or_else(|| Some(rng.pick(&[1, 3]))));
        simulate(options.seed, trace, |run| nondeterministic::play(run, plan, mistake))
    }
}

fn plan(options: &Options, nodes: Option<usize>) -> Plan {
    let mut plan = Plan::for_service(&Options { nodes, ..options.clone() });
    plan.host_faults.retain(|fault| *fault != HostFault::Wipe);
    plan
}

/// Runs a cluster whose host in `slot` has failing memory.
async fn play(run: Arc<Run>, plan: Plan, slot: usize) {
    run.declare(&[bank::MEMBER_COUNTERS, bank::CLUSTER_COUNTERS].concat());
    let bank = Bank::new(&run, plan, releases::ALL);
    let world = &bank.world;
    let probed = world.clone();
    world.start(&deployment::from_fn(move |builder, Launch { slot, release, process }| {
        let probe = probe_start(probed.clone(), slot, builder.health());
        probed.run.spawn(async move { process.ended.unless(probe).await.unwrap_or_default() });
        Box::pin(releases::start(builder, release, slot))
    }));

    world.start_faults();
    let corruption = run.spawn(corrupt(world.clone(), slot));
    let clients = bank.start_clients();
    world.harness.fault_phase().await;

    let recovery = async {
        drop(corruption.await);
        bank.until_recovered().await;
        bank.finish(clients).await;
    };
    world.within_limit("no working cluster of all hosts", recovery).await;
}

/// Corrupts the state in `slot` until the faults stop. Returns once that host serves the right state again.
async fn corrupt(world: Arc<World>, slot: usize) {
    let (host, mut rng) = (&world.hosts[slot].state, world.run.rng(Purpose::Operator));
    while world.run.during_faults(rng.exponential(INTERVAL)).await {
        let Some(Running { node, process, .. }) = lock(host).running.clone() else { continue };
        world.run.note(|| format!("the state of slot {slot} is corrupted"));
        lock(host).may_have_diverged = true;
        process.ended.unless(node.typed::<First>().read_stale(|state| state.is_corrupt.set(true))).await;
        world.run.spawn(count_repair(world.clone(), node, process));
    }
    while is_corrupt(&world, slot).await != Some(false) {
        sleep(POLL).await;
    }
}

/// Counts a repair if the node serves the right state again before its process ends.
async fn count_repair(world: Arc<World>, node: AnyNode, process: Arc<Process>) {
    let is_repaired = async {
        while node.typed::<First>().read(|state| state.is_corrupt.get()).await.unwrap_or(true) {
            sleep(POLL).await;
        }
    };
    world.run.add_named(REPAIRED, process.ended.unless(is_repaired).await.is_some().into());
}

/// Returns `None` if the host does not serve.
async fn is_corrupt(world: &World, slot: usize) -> Option<bool> {
    let Running { node, process, .. } = lock(&world.hosts[slot].state).running.clone()?;
    process.ended.unless(node.typed::<First>().read(|state| state.is_corrupt.get())).await?.ok()
}

/// Probes a starting node as a load balancer would, and checks its state once it is ready.
async fn probe_start(world: Arc<World>, slot: usize, health: Health) {
    // During faults, a node whose comparisons go unanswered starts without one.
    let must_compare = world.run.calm.is_set();
    let has_started = || lock(&world.hosts[slot].state).running.is_some();
    while !health.is_ready().await {
        let role = health.status().await.role;
        if !has_started() && !matches!(role, Role::Starting | Role::Stopped) {
            world.run.fail("health", format!("slot {slot} reports {role:?} before its start has returned"));
        }
        sleep(POLL).await;
    }
    if !has_started() {
        world.run.fail("health", format!("slot {slot} is ready before its start has returned"));
    } else if must_compare && is_corrupt(&world, slot).await == Some(true) {
        world.run.fail("divergence", format!("slot {slot} starts to serve a corrupt state"));
    }
}
