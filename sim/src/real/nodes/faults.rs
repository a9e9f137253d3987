//! [`HostFault`]: the loss of data, new addresses and long outages.

use std::sync::Arc;

use quorate_storage_conformance::Disk;

use super::{
    host::{DirectoryCopy, DiskChange},
    operator,
    world::World,
};
use crate::{
    Count,
    real::{
        env::{Exit, lock},
        harness::events::describe_links,
    },
    report::timeline::Kind,
    rng::{Purpose, Rng},
};

pub(crate) const MOVES: &str = "addresses changed";

/// A fault that needs more than a server: it concerns a host's directory or address, or outlasts the nodes' timeouts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HostFault {
    Wipe,
    /// Wipes every host, within a few seconds.
    WipeAll,
    /// Deletes the store and keeps the node file.
    LoseStore,
    /// Copies a directory, and restores the copy later.
    OldCopy,
    /// Restarts a host at a new address.
    Move,
    /// Cuts some of a host's links for longer than the nodes' timeouts.
    LongCut,
    /// Deletes the tables and keeps the store.
    LoseTables,
    /// Copies the tables, and restores the copy later.
    OldTables,
    /// Flips a bit in the tables' file.
    RotTables,
    /// Leaves only the reserve on the disks of some hosts, for a while.
    FillDisks,
    /// Stops every host for a while. When they start again, they may be too busy to answer calls in time.
    Blackout,
}

/// Has `cause` inject one of `faults` in a random slot, again and again until the faults stop.
pub(super) async fn inject<T: Copy + Send + 'static, F: Future<Output = ()> + Send>(
    world: Arc<World>,
    faults: Vec<T>,
    cause: impl Fn(Arc<World>, T, usize, Rng) -> F + Clone + Send + 'static,
) {
    let run = &world.run;
    let mut rng = run.rng(Purpose::Operator);
    run.spawn(operator::watch_voters(world.clone()));
    while !faults.is_empty() && run.during_faults(rng.exponential(world.plan.host_fault_interval)).await {
        let (fault, slot) = (rng.pick(&faults), rng.index(world.hosts.len()));
        let (world, cause) = (world.clone(), cause.clone());
        run.spawn(async move {
            let rng = world.run.rng(Purpose::Operator);
            cause(world, fault, slot, rng).await;
        });
    }
}

pub(crate) async fn cause(world: Arc<World>, fault: HostFault, slot: usize, mut rng: Rng) {
    let run = &world.run;
    let slot = world.plan.victim.filter(|_| fault != HostFault::LongCut).unwrap_or(slot);
    let host = &world.hosts[slot];
    let tell = |slot: Option<usize>, text: &str| world.event_log.record(slot, Kind::Fault, text);

    run.note(|| format!("fault: {fault:?}, slot {slot}"));
    match fault {
        HostFault::Wipe => lose(&world, slot, DiskChange::Wipe, &mut rng),
        HostFault::LoseStore => lose(&world, slot, DiskChange::LoseStore, &mut rng),
        HostFault::LoseTables => lose(&world, slot, DiskChange::OtherTables(Disk::new()), &mut rng),
        HostFault::OldTables => {
            let copy = host.server.drive.copy();
            if run.during_faults(rng.below(6_000_000)).await {
                lose(&world, slot, DiskChange::OtherTables(copy), &mut rng);
            }
        }
        HostFault::RotTables => {
            tell(Some(slot), "bits flip in the file of its tables");
            lock(&host.state).may_be_damaged = true;
            for _ in 0..rng.between(1, 8) {
                host.server.drive.rot("/tables");
            }
        }
        HostFault::FillDisks => {
            let full = world.some_hosts(&mut rng);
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
        HostFault::WipeAll => {
            for slot in rng.sample(world.hosts.len(), world.hosts.len()) {
                if run.during_faults(rng.magnitude(1_000, 1_000_000)).await {
                    lose(&world, slot, DiskChange::Wipe, &mut rng);
                }
            }
        }
        HostFault::OldCopy => {
            let directory = lock(&world.history).directory(slot).clone();
            let copy = DirectoryCopy { disk: host.server.drive.copy(), directory, taken: run.now() };
            // Peers can tell the copy from the store once they have met a later run.
            if run.during_faults(rng.below(2_000_000)).await {
                end(&world, slot, &mut rng);
            }
            while run.during_faults(rng.below(3_000_000)).await {
                if is_detectable(&world, slot, &copy) {
                    return lose(&world, slot, DiskChange::OldCopy(copy), &mut rng);
                }
            }
        }
        HostFault::Move => relocate(&world, slot, &mut rng),
        HostFault::Blackout => {
            let until = run.now() + rng.between(5_000_000, 8_000_000);
            *lock(&world.blackout_until) = until;
            world.ports.stall_until(until + rng.below(10_000_000));
            (0..world.hosts.len()).for_each(|slot| end(&world, slot, &mut rng));
        }
        HostFault::LongCut => {
            let others = (0..world.hosts.len()).filter(|other| *other != slot && rng.chance(0.6));
            let links: Vec<_> = others.flat_map(|other| [(slot, other), (other, slot)]).collect();
            run.note(|| format!("cut: {links:?}"));
            run.count(Count::Cuts);
            let cut = describe_links(&links);
            if !links.is_empty() {
                tell(None, &format!("the network is cut {cut}"));
            }

            world.harness.network.set_cut(&links, true);
            run.during_faults(rng.between(4_000_000, 12_000_000)).await;
            world.harness.network.set_cut(&links, false);

            run.note(|| format!("healed: {links:?}"));
            if !links.is_empty() {
                tell(None, &format!("the network is no longer cut {cut}"));
            }
        }
    }
}

pub(crate) fn relocate(world: &World, slot: usize, rng: &mut Rng) {
    // The letter decides which host comes first in the peer list.
    let address = format!("{}{slot}-{}:7000", rng.pick(&['a', 'z']), world.run.now() / 1000);
    lock(&world.hosts[slot].state).address = address;
    // A host that has moved contacts only the peers that it lists.
    world.lists_all.set();
    world.run.add_named(MOVES, 1);
    end(world, slot, rng);
}

/// Sometimes crashes or wipes a host soon after `slot` has taken a step of formation or replacement.
pub(crate) fn strike_after_step(world: &Arc<World>, slot: usize) {
    if !lock(&world.step_rng).chance(world.plan.step_faults) {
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
        if rng.chance(0.6) && world.plan.host_faults.contains(&HostFault::Wipe) {
            lose(&world, victim, DiskChange::Wipe, &mut rng);
        } else {
            end(&world, victim, &mut rng);
        }
    });
}

/// Ends the process in `slot`, if there is one.
pub(crate) fn end(world: &World, slot: usize, rng: &mut Rng) {
    if let Some(process) = world.hosts[slot].server.process() {
        world.run.count(Count::Crashes);
        process.end(rng.pick(&[Exit::Killed, Exit::PowerLoss]));
    }
}

/// Ends the process in `slot`, and changes its disk before the next start.
pub(crate) fn lose(world: &World, slot: usize, disk_change: DiskChange, rng: &mut Rng) {
    let is_pending = || world.hosts.iter().any(|host| lock(&host.state).disk_change.is_some());
    if !world.plan.careful || !is_pending() && lock(&world.history).is_viable(Some(slot)) {
        lock(&world.hosts[slot].state).disk_change = Some(disk_change);
        end(world, slot, rng);
    }
}

/// Returns whether restoring `copy` in `slot` is within what `docs/faults.md` promises to detect: all of at least
/// two other hosts are intact members, and have met a later run of the node in that slot.
pub(crate) fn is_detectable(world: &World, slot: usize, copy: &DirectoryCopy) -> bool {
    let (history, slots) = (lock(&world.history), world.in_service());
    let Some(node) = history.intact(slot) else { return false };
    let remembers = |other: &usize| {
        history.intact(*other).is_some_and(|witness| world.ports.has_met(witness, node, copy.taken))
    };
    slots.len() >= 3
        && history.is_repaired(node.cluster)
        && copy.directory.node().is_none_or(|copied| copied.cluster == node.cluster)
        && slots.iter().filter(|other| **other != slot).all(remembers)
}
