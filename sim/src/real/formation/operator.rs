//! The operator, who loses data and moves hosts, and afterwards does only what the nodes cannot do themselves.

use std::sync::Arc;

use quorate_storage_conformance::Disk;

use super::{
    LEFTOVERS, MOVES, RESETS,
    chronicle::describe_links,
    history::NodeKey,
    hosts::{Backup, Mishap, Running, World},
    lab,
    node::Listed,
    plan::Trouble,
    splits,
};
use crate::{
    Count,
    real::env::{Exit, lock, sleep},
    report::timeline::Kind,
    rng::{Purpose, Rng},
};

/// How often the operator looks at the cluster, in µs.
pub(super) const POLL: u64 = 250_000;

/// How long the operator watches a cluster that may have lost its quorum before wiping every host, in µs.
const GIVE_UP: u64 = 4_000_000;

/// Causes the plan's troubles until the faults stop.
pub(super) async fn make_trouble(world: Arc<World>) {
    let (run, plan) = (&world.run, &world.plan);
    let mut rng = run.rng(Purpose::Operator);
    run.spawn(watch_voters(world.clone()));
    while !plan.troubles.is_empty() && run.during_faults(rng.exponential(plan.trouble_interval)).await {
        let (trouble, slot) = (rng.pick(&plan.troubles), rng.index(world.hosts.len()));
        let world = world.clone();
        run.spawn(async move {
            let rng = world.run.rng(Purpose::Operator);
            cause(world, trouble, slot, rng).await;
        });
    }
}

pub(super) async fn cause(world: Arc<World>, trouble: Trouble, slot: usize, mut rng: Rng) {
    let run = &world.run;
    let slot = world.plan.victim.filter(|_| trouble != Trouble::LongCut).unwrap_or(slot);
    let host = &world.hosts[slot];
    let tell = |slot: Option<usize>, text: &str| world.chronicle.tell(slot, Kind::Fault, text);

    run.note(|| format!("trouble: {trouble:?}, slot {slot}"));
    match trouble {
        Trouble::Wipe => lose(&world, slot, Mishap::Wipe, &mut rng),
        Trouble::LoseStore => lose(&world, slot, Mishap::LoseStore, &mut rng),
        Trouble::LoseTables => lose(&world, slot, Mishap::OtherTables(Disk::new()), &mut rng),
        Trouble::OldTables => {
            let copy = host.server.drive.copy();
            if run.during_faults(rng.below(6_000_000)).await {
                lose(&world, slot, Mishap::OtherTables(copy), &mut rng);
            }
        }
        Trouble::RotTables => {
            tell(Some(slot), "bits flip in the file of its tables");
            lock(&host.state).may_be_damaged = true;
            for _ in 0..rng.between(1, 8) {
                host.server.drive.rot("/tables");
            }
        }
        Trouble::FillDisks => {
            let count = 1 + rng.index(world.hosts.len());
            let full = rng.sample(world.hosts.len(), count);
            let set = |is_full| {
                for slot in &full {
                    lock(&world.hosts[*slot].state).is_disk_full = is_full;
                    tell(
                        Some(*slot),
                        if is_full { "its disk is nearly full" } else { "its disk has room again" },
                    );
                }
            };

            set(true);
            run.during_faults(rng.below(6_000_000)).await;
            set(false);
        }
        Trouble::WipeAll => {
            for slot in rng.sample(world.hosts.len(), world.hosts.len()) {
                if run.during_faults(rng.magnitude(1_000, 1_000_000)).await {
                    lose(&world, slot, Mishap::Wipe, &mut rng);
                }
            }
        }
        Trouble::OldCopy => {
            let directory = lock(&world.history).directory(slot).clone();
            let backup = Backup { disk: host.server.drive.copy(), directory, taken: run.now() };
            // Peers can tell the copy from the store once they have met a later run.
            if run.during_faults(rng.below(2_000_000)).await {
                end(&world, slot, &mut rng);
            }
            while run.during_faults(rng.below(3_000_000)).await {
                if is_detectable(&world, slot, &backup) {
                    return lose(&world, slot, Mishap::OldCopy(backup), &mut rng);
                }
            }
        }
        Trouble::Move => relocate(&world, slot, &mut rng),
        Trouble::MoveAll => (0..world.hosts.len()).for_each(|slot| relocate(&world, slot, &mut rng)),
        Trouble::Copy => lab::run_apart(&world).await,
        Trouble::OmitPeers => splits::omit_peers(&world, slot, &mut rng),
        Trouble::Regroup => splits::regroup(&world, &mut rng).await,
        Trouble::Restore => splits::restore(&world, &mut rng).await,
        Trouble::Blackout => {
            let until = run.now() + rng.between(5_000_000, 8_000_000);
            *lock(&world.blackout_until) = until;
            world.ports.stall_until(until + rng.below(10_000_000));
            (0..world.hosts.len()).for_each(|slot| end(&world, slot, &mut rng));
        }
        Trouble::LongCut => {
            let others = (0..world.hosts.len()).filter(|other| *other != slot && rng.chance(0.6));
            let links: Vec<_> = others.flat_map(|other| [(slot, other), (other, slot)]).collect();
            run.note(|| format!("cut: {links:?}"));
            run.count(Count::Cuts);
            let cut = describe_links(&links);
            if !links.is_empty() {
                tell(None, &format!("the network is cut {cut}"));
            }

            world.network.set_cut(&links, true);
            run.during_faults(rng.between(4_000_000, 12_000_000)).await;
            world.network.set_cut(&links, false);

            run.note(|| format!("healed: {links:?}"));
            if !links.is_empty() {
                tell(None, &format!("the network is no longer cut {cut}"));
            }
        }
    }
}

pub(super) fn relocate(world: &World, slot: usize, rng: &mut Rng) {
    // The letter decides which host comes first in the peer list.
    let address = format!("{}{slot}-{}:7000", rng.pick(&['a', 'z']), world.run.now() / 1000);
    lock(&world.hosts[slot].state).address = address;
    // A host that has moved contacts only the peers that it lists.
    world.lists_all.set();
    world.run.add_named(MOVES, 1);
    end(world, slot, rng);
}

/// Sometimes crashes or wipes a host soon after `slot` has taken a step of formation or replacement.
pub(super) fn ambush(world: &Arc<World>, slot: usize) {
    if !lock(&world.ambushes).chance(world.plan.ambush) {
        return;
    }
    let (run, world) = (&world.run, world.clone());
    run.spawn(async move {
        let mut rng = world.run.rng(Purpose::Faults);
        let victim = if rng.chance(0.7) { slot } else { rng.index(world.hosts.len()) };
        if !world.run.during_faults(rng.magnitude(1_000, 1_000_000)).await {
            return;
        }
        world.run.count(Count::CrashesAtAction);
        if rng.chance(0.6) && world.plan.troubles.contains(&Trouble::Wipe) {
            lose(&world, victim, Mishap::Wipe, &mut rng);
        } else {
            end(&world, victim, &mut rng);
        }
    });
}

/// Ends the process in `slot`, if there is one.
pub(super) fn end(world: &World, slot: usize, rng: &mut Rng) {
    if let Some(process) = world.hosts[slot].server.process() {
        world.run.count(Count::Crashes);
        process.end(rng.pick(&[Exit::Killed, Exit::PowerLoss]));
    }
}

/// Ends the process in `slot`, and has its disk suffer `mishap` before the next start.
pub(super) fn lose(world: &World, slot: usize, mishap: Mishap, rng: &mut Rng) {
    let is_pending = || world.hosts.iter().any(|host| lock(&host.state).mishap.is_some());
    if !world.plan.careful || !is_pending() && lock(&world.history).is_viable(Some(slot)) {
        lock(&world.hosts[slot].state).mishap = Some(mishap);
        end(world, slot, rng);
    }
}

/// Returns whether restoring `backup` in `slot` is within what `docs/faults.md` promises to detect: all of at least
/// two other hosts are intact members, and have met a later run of the node in that slot.
pub(super) fn is_detectable(world: &World, slot: usize, backup: &Backup) -> bool {
    let (history, slots) = (lock(&world.history), world.in_service());
    let Some(node) = history.intact(slot) else { return false };
    let remembers = |other: &usize| {
        history.intact(*other).is_some_and(|witness| world.ports.has_met(witness, node, backup.taken))
    };
    slots.len() >= 3
        && history.is_repaired(node.cluster)
        && backup.directory.node().is_none_or(|copied| copied.cluster == node.cluster)
        && slots.iter().filter(|other| **other != slot).all(remembers)
}

/// Tells the history which nodes are voters, and the chronicle what is committed.
pub(super) async fn watch_voters(world: Arc<World>) {
    loop {
        for Running { node, key, process, .. } in world.running() {
            let Some(Some(status)) = process.ended.unless(node.status()).await else { continue };
            world.chronicle.note_commit(key.cluster, status.raft.commit);
            lock(&world.history).observe_membership(key.cluster, &status.raft);
        }
        sleep(POLL).await;
    }
}

/// Waits until all hosts are voters of one cluster that has no other members.
///
/// The operator finishes rolling out the peer list, and removes members that were lost at an address that no host
/// has any more. If no quorum has survived, the operator wipes every host, once.
pub(super) async fn until_whole(world: &World) {
    let (run, mut rng) = (&world.run, world.run.rng(Purpose::Operator));
    let (mut last_viable, mut has_reset) = (run.now(), false);
    loop {
        sleep(POLL).await;
        let peers = world.addresses(&world.listed());
        for (slot, host) in world.hosts.iter().enumerate() {
            let state = lock(&host.state);
            if state.running.is_none() && state.peers != peers {
                end(world, slot, &mut rng);
            }
        }
        if has_reset || lock(&world.history).is_viable(None) {
            last_viable = run.now();
        } else if run.now() - last_viable >= GIVE_UP {
            run.note(|| "operator: no quorum has survived".to_owned());
            run.add_named(RESETS, 1);
            has_reset = true;
            for (slot, host) in world.hosts.iter().enumerate() {
                lock(&host.state).mishap = Some(Mishap::Wipe);
                end(world, slot, &mut rng);
            }
            continue;
        }
        if is_whole(world).await == Some(true) {
            return;
        }
    }
}

/// Like [`until_whole`], but the operator wipes nothing.
pub(super) async fn until_all_vote(world: &World) {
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
