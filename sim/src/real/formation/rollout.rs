//! Upgrades hosts and rolls them back, and checks the initial state and the switch to the second version.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{
    ROLLBACKS, SWITCHES,
    history::NodeKey,
    hosts::World,
    operator,
    releases::{Release, Second},
};
use crate::{
    real::env::{lock, sleep},
    rng::{Purpose, Rng},
};

/// The mean time between two changes of a host's release, and how often to look for the switch, in µs.
const INTERVAL: u64 = 900_000;
const POLL: u64 = 250_000;

/// What reads have shown of each cluster.
#[derive(Default)]
pub(super) struct Rollout {
    founders: BTreeMap<u64, usize>,
    /// The number of deposits at the switch.
    switches: BTreeMap<u64, usize>,
    /// The nodes that have started with the first release and not been given the second since. Their clusters must
    /// not switch.
    pub(super) holdouts: BTreeSet<NodeKey>,
}

impl Rollout {
    pub(super) fn has_switched(&self, cluster: u64) -> bool {
        self.switches.contains_key(&cluster)
    }

    /// Checks the result of a read. `had_switched` is what was known when it began.
    pub(super) fn check(&mut self, cluster: u64, state: &Second, had_switched: bool) -> Result<(), String> {
        let founder = *self.founders.entry(cluster).or_insert(state.founder);
        if founder != state.founder {
            return Err(format!(
                "a read finds the initial state of slot {}, after that of slot {founder}",
                state.founder
            ));
        }
        let deposits = state.deposits.len();
        match state.migrations[..] {
            [] if had_switched || self.switches.get(&cluster).is_some_and(|at| deposits > *at) => {
                Err("a read finds version 1 after the switch".to_owned())
            }
            [] => Ok(()),
            [at] if *self.switches.entry(cluster).or_insert(at) == at && at + state.later == deposits => {
                Ok(())
            }
            _ => Err(format!(
                "a read finds migrations after {:?} of {deposits} deposits, and {} later ones; the switch was after {:?}",
                state.migrations,
                state.later,
                self.switches.get(&cluster)
            )),
        }
    }
}

/// Changes the releases of random hosts until the faults stop.
pub(super) async fn roll(world: Arc<World>) {
    let (run, mut rng) = (&world.run, world.run.rng(Purpose::Operator));
    while run.during_faults(rng.exponential(INTERVAL)).await {
        let release = if rng.chance(0.75) { Release::Second } else { Release::First };
        install(&world, rng.index(world.hosts.len()), release, &mut rng);
    }
    run.add_named(SWITCHES, lock(&world.rollout).switches.len() as u64);
}

/// Gives every host the second release.
pub(super) fn upgrade_all(world: &World) {
    let mut rng = world.run.rng(Purpose::Operator);
    (0..world.hosts.len()).for_each(|slot| install(world, slot, Release::Second, &mut rng));
}

pub(super) async fn until_switched(world: &World, version: u32) {
    while world.running().iter().filter(|running| running.node.version() == version).count()
        < world.hosts.len()
    {
        sleep(POLL).await;
    }
}

/// Restarts a host with `release`, gracefully or not.
pub(super) fn install(world: &World, slot: usize, release: Release, rng: &mut Rng) {
    let host = &world.hosts[slot];
    if std::mem::replace(&mut lock(&host.state).release, release) == release {
        return;
    }
    world.run.note(|| format!("slot {slot} gets the release {release:?}"));
    world.run.add_named(ROLLBACKS, (release == Release::First).into());
    if rng.chance(0.5) {
        host.server.process().inspect(|process| process.terminate.set());
    } else {
        operator::end(world, slot, rng);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_wrong_initial_state_or_migration() {
        let state = |founder, migrations: &[usize], later| Second {
            founder,
            deposits: vec![7, 8, 9],
            migrations: migrations.into(),
            later,
        };
        let check = |state: Second| {
            let mut rollout =
                Rollout { founders: [(1, 0)].into(), switches: [(1, 2)].into(), ..Rollout::default() };
            rollout.check(1, &state, false)
        };
        assert_eq!(check(state(0, &[2], 1)), Ok(()));
        for wrong in
            [state(1, &[2], 1), state(0, &[], 0), state(0, &[3], 0), state(0, &[2], 0), state(0, &[2, 2], 1)]
        {
            assert!(check(wrong).is_err());
        }
    }
}
