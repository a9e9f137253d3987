//! The `formation` workload: nodes form, grow and repair a cluster, while hosts start late, move and lose their data.
//!
//! In some runs the operator also makes mistakes that lead to copies or to several clusters. The checks of the
//! [disks](crate::real::checks::disks), the bank and [`splits`] apply.

use std::sync::Arc;

use super::common::{
    backups,
    bank::{self, Bank},
    copies::Copies,
};
use crate::{
    Options, Profile, Trace, Without,
    real::{
        env::{Run, Traced, lock, sleep},
        harness::simulate,
        nodes::{
            faults::{self, HostFault, end, lose},
            host::DiskChange,
            plan::Plan,
            world::World,
        },
    },
    rng::{Purpose, Rng},
};

/// What may happen to the hosts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Event {
    Fault(HostFault),
    /// Restarts every host at a new address.
    MoveAll,
    /// Runs copies of some directories at other addresses.
    Copy,
    /// Starts a host without its peer list, and usually without its data.
    OmitPeers,
    /// Wipes some hosts and has them list only each other, and later one of the rest.
    Regroup,
    /// Wipes every host, and restores one of two backups on some.
    Restore,
}

pub(crate) fn run(options: &Options, trace: Trace) -> Traced {
    let (plan, events) = plan(options);
    simulate(options.seed, trace, |run| play(run, plan, events))
}

/// Also returns the events to draw from.
fn plan(options: &Options) -> (Plan, Vec<Event>) {
    let mut plan = Plan::draw(options);
    let rng = &mut Rng::new(options.seed, Purpose::Rare);
    let disk = !matches!(options.profile, Profile::Calm | Profile::Network);
    let loses = disk && !options.without.contains(&Without::Rot);

    let mut rare = Vec::new();
    for (event, is_allowed) in [
        (Event::MoveAll, disk && !options.without.contains(&Without::Changes)),
        (Event::Copy, disk),
        (Event::OmitPeers, loses),
        (Event::Regroup, loses && !plan.careful),
        (Event::Restore, loses && !plan.careful),
    ] {
        if rng.chance(if plan.careful { 0.2 } else { 0.35 }) && is_allowed {
            rare.extend([event; 2]);
        }
    }

    plan.may_split =
        rare.iter().any(|event| matches!(event, Event::OmitPeers | Event::Regroup | Event::Restore));
    if plan.may_split {
        // An old copy of a single voter serves without asking anyone.
        plan.host_faults.retain(|fault| *fault != HostFault::OldCopy);
    }
    let events = plan.host_faults.iter().copied().map(Event::Fault).chain(rare).collect();
    (plan, events)
}

async fn play(run: Arc<Run>, plan: Plan, events: Vec<Event>) {
    run.declare(&[bank::MEMBER_COUNTERS, bank::CLUSTER_COUNTERS].concat());
    run.note(|| format!("{events:?}"));
    let bank = Bank::start(&run, plan);
    let world = &bank.world;
    let copies = Arc::new(Copies::new(world));
    let has_copies = events.contains(&Event::Copy);

    let shared = (bank.clone(), copies.clone());
    world.start_faults_from(events, move |_, event, slot, rng| {
        cause(shared.0.clone(), shared.1.clone(), event, slot, rng)
    });
    let clients = bank.start_clients();
    world.harness.fault_phase().await;

    let recovery = async {
        bank.until_recovered().await;
        if has_copies {
            copies.run_beside_originals().await;
        }
        bank.finish(clients).await;
    };
    world.within_limit("no working cluster of all hosts", recovery).await;
}

async fn cause(bank: Arc<Bank>, copies: Arc<Copies>, event: Event, slot: usize, mut rng: Rng) {
    let world = &bank.world;
    if !matches!(event, Event::Fault(_)) {
        world.run.note(|| format!("fault: {event:?}, slot {slot}"));
    }

    match event {
        Event::Fault(fault) => faults::cause(world.clone(), fault, slot, rng).await,
        Event::MoveAll => (0..world.hosts.len()).for_each(|slot| faults::relocate(world, slot, &mut rng)),
        Event::Copy => copies.run_apart().await,
        Event::OmitPeers => omit_peers(world, slot, &mut rng),
        Event::Regroup => regroup(world, &mut rng).await,
        Event::Restore => restore(&bank, &mut rng).await,
    }
}

fn omit_peers(world: &World, slot: usize, rng: &mut Rng) {
    lock(&world.hosts[slot].state).own_list = Some(if rng.chance(0.5) { Vec::new() } else { vec![slot] });
    if rng.chance(0.7) {
        lose(world, slot, DiskChange::Wipe, rng);
    }
    end(world, slot, rng);
}

async fn regroup(world: &World, rng: &mut Rng) {
    let mut group = world.some_hosts(rng);
    for &slot in &group {
        lock(&world.hosts[slot].state).own_list = Some(group.clone());
        lose(world, slot, DiskChange::Wipe, rng);
    }
    if world.run.during_faults(rng.below(6_000_000)).await {
        let slot = rng.pick(&group);
        group.extend(Some(rng.index(world.hosts.len())).filter(|other| !group.contains(other)));
        lock(&world.hosts[slot].state).own_list = Some(group);
        end(world, slot, rng);
    }
}

async fn restore(bank: &Arc<Bank>, rng: &mut Rng) {
    let world = &bank.world;
    let mut taken = Vec::new();
    for _ in 0..rng.pick(&[1, 1, 1, 2]) {
        if let Some(running) = world.running().pop() {
            taken.extend(running.process.ended.unless(bank.back_up(&running)).await.flatten().map(Arc::new));
        }
        sleep(rng.below(500_000)).await;
    }

    let (restored, gap) = (world.some_hosts(rng), rng.pick(&[2_000, 100_000, 1_000_000]));
    for slot in rng.sample(world.hosts.len(), world.hosts.len()) {
        if taken.is_empty() || !world.run.during_faults(rng.below(gap)).await {
            return;
        }

        let (bank, backup) = (bank.clone(), taken[rng.index(taken.len())].clone());
        let restore = move || {
            let node = backups::restore(&bank.world, slot, &backup.backup);
            bank.note_restore(node.cluster, &backup);
        };
        let change =
            if restored.contains(&slot) { DiskChange::Command(Box::new(restore)) } else { DiskChange::Wipe };
        lose(world, slot, change, rng);
    }
}
