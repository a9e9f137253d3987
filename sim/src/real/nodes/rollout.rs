//! Upgrades hosts and rolls them back.

use std::sync::Arc;

use super::{faults, world::World};
use crate::{
    real::{
        env::{lock, sleep},
        harness::supervisor::Release,
    },
    rng::{Purpose, Rng},
};

// The counters. Only a workload that reads the states can count the switches.
pub(crate) const SWITCHES: &str = "versions switched during faults";
const ROLLBACKS: &str = "hosts rolled back";

/// The mean time between two changes of a host's release, and how often to look for the switch, in µs.
const INTERVAL: u64 = 900_000;
const POLL: u64 = 250_000;

/// Changes the releases of random hosts until the faults stop.
pub(crate) async fn roll(world: Arc<World>) {
    let (run, mut rng) = (&world.run, world.run.rng(Purpose::Operator));
    while run.during_faults(rng.exponential(INTERVAL)).await {
        let release = if rng.chance(0.75) { Release::Second } else { Release::First };
        install(&world, rng.index(world.hosts.len()), release, &mut rng);
    }
    run.declare(&[SWITCHES]);
}

/// Gives every host the second release.
pub(crate) fn upgrade_all(world: &World) {
    let mut rng = world.run.rng(Purpose::Operator);
    (0..world.hosts.len()).for_each(|slot| install(world, slot, Release::Second, &mut rng));
}

pub(crate) async fn until_switched(world: &World, version: u32) {
    while world.running().iter().filter(|running| running.node.version() == version).count()
        < world.hosts.len()
    {
        sleep(POLL).await;
    }
}

/// Restarts a host with `release`, gracefully or not.
pub(crate) fn install(world: &World, slot: usize, release: Release, rng: &mut Rng) {
    let host = &world.hosts[slot];
    if std::mem::replace(&mut lock(&host.state).release, release) == release {
        return;
    }
    world.run.note(|| format!("slot {slot} gets the release {release:?}"));
    world.run.add_named(ROLLBACKS, (release == Release::First).into());
    if rng.chance(0.5) {
        host.server.terminate();
    } else {
        faults::end(world, slot, rng);
    }
}
