//! The check `split`: once all hosts list each other, at most one cluster of each lineage serves, and the clusters of
//! different lineages report each other.

use std::collections::BTreeSet;

use quorate::ProblemKind;

use crate::{
    real::{
        env::{lock, sleep},
        nodes::{
            faults::end,
            host::DiskChange,
            operator::POLL,
            world::{Running, World},
        },
    },
    rng::Purpose,
};

/// How long no two clusters must serve together, and how long that may take to begin, in µs.
const QUIET: u64 = 5_000_000;
const LIMIT: u64 = 15_000_000;

/// Corrects the peer lists, and checks what goes on serving. Then keeps one cluster, and wipes the other hosts, as their
/// errors advise.
pub(crate) async fn until_one_cluster(world: &World) {
    let mut rng = world.run.rng(Purpose::Operator);
    if !world.plan.may_split {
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
            lock(&host.state).disk_change = Some(DiskChange::Wipe);
            end(world, slot, &mut rng);
        }
    }
}

/// Makes the check `split`, and returns one of the clusters that serve.
pub(crate) async fn until_settled(world: &World) -> Option<u64> {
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
        if last_unsettled - began > LIMIT {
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
