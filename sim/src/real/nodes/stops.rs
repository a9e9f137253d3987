//! The checks of why a node has stopped, or has not started. The operator then does what its error says.

use quorate::{Error, Stopped};
use quorate_storage_conformance::Disk;

use super::{host::DiskChange, world::World};
use crate::real::{
    env::{Process, lock},
    harness::supervisor::Release,
};

// The counters.
pub(crate) const DEFEATS: &str = "stops for another cluster";
const DIVERGED: &str = "stops for a corrupt state";
const OUTDATED: &str = "old releases refused";

/// Fails the run with `what`, unless an injected fault explains the `error` of the node in `slot`.
pub(super) fn check(world: &World, slot: usize, process: &Process, error: &Error, what: String) {
    let is_intact = lock(&world.history).intact(slot).is_some();
    let is_lost = !is_intact && lock(&world.history).directory(slot).node().is_some();
    match error {
        Error::Stopped(Stopped::Removed(_) | Stopped::LostState(_)) if is_intact => {
            world.run.fail("removal", format!("{what}; but its store is intact"));
        }
        Error::Stopped(Stopped::LostState(_)) => {}
        Error::Stopped(Stopped::OtherCluster { .. }) if lock(&world.history).has_had_several_clusters() => {
            world.run.add_named(DEFEATS, 1);
        }
        Error::Stopped(Stopped::Superseded { .. }) => {
            let has_later_timeline = lock(&world.history).supersede(slot);
            if !has_later_timeline {
                world.run.fail("timeline", format!("{what}; but no later timeline has begun"));
            }
            world.run.add_named(DEFEATS, 1);

            // The error says to start with an empty directory. Until then the operator may recover the node.
            if world.run.calm.is_set() {
                lock(&world.hosts[slot].state).disk_change.get_or_insert(DiskChange::Wipe);
            }
        }
        // The error says to start with an empty directory.
        Error::Stopped(Stopped::Removed(_)) => {
            lock(&world.hosts[slot].state).disk_change = Some(DiskChange::Wipe);
        }
        // A node without peers has nobody to ask for a new id.
        Error::Start(_) if is_lost && lock(&world.hosts[slot].state).peers.len() <= 1 => {
            world.lists_all.set();
        }
        Error::Stopped(Stopped::Engine { is_damaged: true, .. })
            if lock(&world.hosts[slot].state).may_be_damaged => {}
        // The error says to move the tables away. They are from before or after a world-replacement.
        Error::Start(why) if world.plan.victim == Some(slot) && why.contains("the state of another node") => {
            lock(&world.hosts[slot].state).disk_change.get_or_insert(DiskChange::OtherTables(Disk::new()));
        }
        Error::Stopped(Stopped::Outdated { .. }) => outdated(world, slot, &what),
        Error::Start(why) if why.contains("the cluster has switched") => outdated(world, slot, &what),
        Error::Stopped(Stopped::Diverged { .. } | Stopped::StateChanged { .. }) => {
            if !lock(&world.hosts[slot].state).may_have_diverged {
                return world.run.fail("version", what);
            }
            world.run.add_named(DIVERGED, 1);
        }
        _ if process.io_failed.is_set() => {}
        _ => world.run.fail("stop", what),
    }
}

/// Checks that the cluster was free to switch without the host in `slot`, and upgrades that host.
fn outdated(world: &World, slot: usize, what: &str) {
    let node = lock(&world.history).intact(slot);
    if node.is_some_and(|node| lock(&world.on_first_release).contains(&node)) {
        world.run.fail("version", format!("{what}; but it has been a member with that release"));
    }
    world.run.add_named(OUTDATED, 1);
    lock(&world.hosts[slot].state).release = Release::Second;
}
