//! The operator, who waits for the cluster to recover, and does only what the nodes cannot do themselves.

use std::sync::Arc;

use super::{
    faults,
    host::DiskChange,
    node::Listed,
    world::{Running, World},
};
use crate::{
    real::{
        checks::disks::NodeKey,
        env::{lock, sleep},
    },
    rng::Purpose,
};

// The counters.
pub(crate) const LEFTOVERS: &str = "members removed by hand";
pub(crate) const RESETS: &str = "runs without a surviving quorum";

/// How often the operator looks at the cluster, in µs.
pub(crate) const POLL: u64 = 250_000;

/// How long the operator watches a cluster that may have lost its quorum before wiping every host, in µs.
const GIVE_UP: u64 = 4_000_000;

/// Tells the history which nodes are voters, and the event log what is committed.
pub(crate) async fn watch_voters(world: Arc<World>) {
    loop {
        for Running { node, key, process, .. } in world.running() {
            let Some(Some(status)) = process.ended.unless(node.status()).await else { continue };
            world.event_log.note_commit(key.cluster, status.raft.commit);
            lock(&world.history).observe_membership(key.cluster, &status.raft);
        }
        sleep(POLL).await;
    }
}

/// Waits until all hosts are voters of one cluster that has no other members.
///
/// The operator finishes rolling out the peer list, and removes members that were lost at an address that no host
/// has any more. If no quorum has survived, the operator wipes every host, once.
pub(crate) async fn until_whole(world: &World) {
    let (run, mut rng) = (&world.run, world.run.rng(Purpose::Operator));
    let (mut last_viable, mut has_reset) = (run.now(), false);
    loop {
        sleep(POLL).await;
        let peers = world.addresses(&world.listed());
        for (slot, host) in world.hosts.iter().enumerate() {
            let state = lock(&host.state);
            if state.running.is_none() && state.peers != peers {
                faults::end(world, slot, &mut rng);
            }
        }
        if has_reset || lock(&world.history).is_viable(None) {
            last_viable = run.now();
        } else if run.now() - last_viable >= GIVE_UP {
            run.note(|| "operator: no quorum has survived".to_owned());
            run.add_named(RESETS, 1);
            has_reset = true;
            for (slot, host) in world.hosts.iter().enumerate() {
                lock(&host.state).disk_change = Some(DiskChange::Wipe);
                faults::end(world, slot, &mut rng);
            }
            continue;
        }
        if is_whole(world).await == Some(true) {
            return;
        }
    }
}

/// Like [`until_whole`], but the operator wipes nothing.
pub(crate) async fn until_all_vote(world: &World) {
    while is_whole(world).await != Some(true) {
        sleep(POLL).await;
    }
}

/// Asks every node for the members, and removes those that only an operator can. `None` if a call fails.
async fn is_whole(world: &World) -> Option<bool> {
    let mut running = world.running();
    running.retain(|it| it.node.leader().is_some() && lock(&world.history).intact(it.slot) == Some(it.key));
    let addresses = world.addresses(&world.in_service());
    let mut is_whole = running.len() == world.hosts.len();
    for Running { node, key, process, .. } in &running {
        let members = process.ended.unless(node.members()).await?.ok()?;
        let key_of = |member: &Listed| NodeKey { id: member.id.0, ..*key };
        for member in &members {
            let has_moved = member.address.as_ref().is_some_and(|address| !addresses.contains(address));
            let is_intact = |slot| lock(&world.history).intact(slot) == Some(key_of(member));
            if has_moved && !(0..world.hosts.len()).any(is_intact) {
                world.run.note(|| format!("operator: removes {}", key_of(member)));
                process.ended.unless(node.remove_member(member.id)).await?.ok()?;
                world.run.add_named(LEFTOVERS, 1);
                return Some(false);
            }
        }
        let is_at_home = |member: &Listed| {
            let host = running.iter().find(|it| it.key == key_of(member));
            host.is_some_and(|host| member.address.as_ref() == addresses.get(host.slot))
        };
        is_whole &= members.len() == running.len() && members.iter().all(|it| it.is_voter && is_at_home(it));
    }
    Some(is_whole)
}
