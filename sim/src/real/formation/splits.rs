//! The operator's mistakes that lead to several clusters, and the check `split`: once all hosts list each other, at
//! most one cluster of each lineage serves, and the clusters of different lineages report each other.

use std::{collections::BTreeSet, sync::Arc};

use quorate::ProblemKind;

use super::{
    hosts::{Mishap, Running, World},
    lab::some_hosts,
    offline::Archive,
    operator::{POLL, end, lose},
    releases,
};
use crate::{
    real::env::{lock, sleep},
    rng::{Purpose, Rng},
};

/// How long no two clusters must serve together, and how long that may take to begin, in µs.
const QUIET: u64 = 5_000_000;
const PATIENCE: u64 = 15_000_000;

pub(super) fn omit_peers(world: &World, slot: usize, rng: &mut Rng) {
    lock(&world.hosts[slot].state).own_list = Some(if rng.chance(0.5) { Vec::new() } else { vec![slot] });
    if rng.chance(0.7) {
        lose(world, slot, Mishap::Wipe, rng);
    }
    end(world, slot, rng);
}

pub(super) async fn regroup(world: &World, rng: &mut Rng) {
    let mut group = some_hosts(world, rng);
    for &slot in &group {
        lock(&world.hosts[slot].state).own_list = Some(group.clone());
        lose(world, slot, Mishap::Wipe, rng);
    }
    if world.run.during_faults(rng.below(6_000_000)).await {
        let slot = rng.pick(&group);
        group.extend(Some(rng.index(world.hosts.len())).filter(|other| !group.contains(other)));
        lock(&world.hosts[slot].state).own_list = Some(group);
        end(world, slot, rng);
    }
}

pub(super) async fn restore(world: &World, rng: &mut Rng) {
    let mut archives = Vec::new();
    for _ in 0..rng.pick(&[1, 1, 1, 2]) {
        if let Some(running) = world.running().pop() {
            archives.extend(running.process.ended.unless(back_up(&running)).await.flatten().map(Arc::new));
        }
        sleep(rng.below(500_000)).await;
    }
    let (restored, gap) = (some_hosts(world, rng), rng.pick(&[2_000, 100_000, 1_000_000]));
    for slot in rng.sample(world.hosts.len(), world.hosts.len()) {
        if archives.is_empty() || !world.run.during_faults(rng.below(gap)).await {
            return;
        }
        let archive = archives[rng.index(archives.len())].clone();
        lose(
            world,
            slot,
            if restored.contains(&slot) { Mishap::Restore(archive) } else { Mishap::Wipe },
            rng,
        );
    }
}

pub(super) async fn back_up(running: &Running) -> Option<Archive> {
    let deposits = releases::read(&running.node).await.ok()?.deposits;
    Some(Archive { deposits, ..Archive::of(running).await? })
}

/// Corrects the peer lists, and checks what goes on serving. Then keeps one cluster, and wipes the other hosts, as their
/// errors advise.
pub(super) async fn until_one_cluster(world: &World) {
    let mut rng = world.run.rng(Purpose::Operator);
    if !world.plan.troubles.iter().any(|trouble| trouble.splits()) {
        return;
    }

    world.lists_all.set();
    let peers = world.addresses(&world.listed());
    for (slot, host) in world.hosts.iter().enumerate() {
        let mut state = lock(&host.state);
        state.own_list = None;
        if state.peers != peers {
            end(world, slot, &mut rng);
        }
    }

    let Some(kept) = until_settled(world).await else { return };
    for (slot, host) in world.hosts.iter().enumerate() {
        if lock(&world.history).directory(slot).node().is_some_and(|node| node.cluster != kept) {
            lock(&host.state).mishap = Some(Mishap::Wipe);
            end(world, slot, &mut rng);
        }
    }
}

/// Makes the check `split`, and returns one of the clusters that serve.
pub(super) async fn until_settled(world: &World) -> Option<u64> {
    let run = &world.run;
    let began = run.now();
    let mut last_unsettled = began;

    loop {
        sleep(POLL).await;
        let mut serving = world.running();
        serving.retain(|running| running.node.leader().is_some());

        let Some(what) = find_conflict(world, &serving).await else {
            if run.now() - last_unsettled >= QUIET {
                return serving.first().map(|running| running.key.cluster);
            }
            continue;
        };

        last_unsettled = run.now();
        if last_unsettled - began > PATIENCE {
            run.fail("split", format!("all hosts list each other, and {what}"));
            return None;
        }
    }
}

async fn find_conflict(world: &World, serving: &[Running]) -> Option<String> {
    let clusters: BTreeSet<u64> = serving.iter().map(|running| running.key.cluster).collect();
    let lineages: BTreeSet<u64> = clusters.iter().map(|id| lock(&world.history).lineage(*id)).collect();
    if lineages.len() < clusters.len() {
        return Some(format!("two of the clusters {clusters:x?} serve in one lineage"));
    }

    for Running { node, key, process, .. } in serving.iter().filter(|_| clusters.len() > 1) {
        let problems = process.ended.unless(node.problems()).await.unwrap_or_default();
        if !problems.contains(&ProblemKind::Timeline) {
            return Some(format!("{key} does not report that the clusters {clusters:x?} all serve"));
        }
    }
    None
}
