//! The `divergence` workload: the state of one host changes in memory. That host alone must repair itself, or stop.

use std::sync::Arc;

use quorate::{Health, Role};

use super::{
    REPAIRED,
    hosts::{Running, World},
    node::AnyNode,
    operator::POLL,
    releases::First,
};
use crate::{
    real::env::{Process, lock, sleep},
    rng::Purpose,
};

/// The mean time between two corruptions, in µs.
const INTERVAL: u64 = 5_000_000;

/// Corrupts the state in `slot` until the faults stop. Returns once that host serves the right state again.
pub(super) async fn corrupt(world: Arc<World>, slot: usize) {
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
pub(super) async fn probe_start(world: Arc<World>, slot: usize, health: Health) {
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
