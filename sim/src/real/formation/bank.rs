//! The clients, and the check that no deposit is lost or doubled.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate::Error;

use super::{
    TOO_EARLY,
    hosts::{Running, World},
    releases,
};
use crate::{
    Count,
    real::env::{lock, sleep},
    rng::Purpose,
};

/// A counter of the `rollback` workload.
pub(super) const PANICKED: &str = "commands that panicked";

/// A client's mean pause between two calls, in µs.
const THINK: u64 = 400_000;

/// What the clients have been told.
#[derive(Default)]
pub(super) struct Ledger {
    deposits: u64,
    /// The deposits that were acknowledged or read, by cluster and position.
    known: BTreeMap<u64, BTreeMap<usize, u64>>,
    refused: BTreeSet<u64>,
}

impl Ledger {
    /// Returns the fewest deposits that `cluster` can have.
    fn len(&self, cluster: u64) -> usize {
        self.known.get(&cluster).and_then(BTreeMap::last_key_value).map_or(0, |(last, _)| last + 1)
    }

    /// Notes that `cluster` was restored from a backup that has at least these deposits.
    pub(super) fn restored(&mut self, cluster: u64, deposits: &[u64]) {
        self.known.insert(cluster, deposits.iter().copied().enumerate().collect());
    }

    fn record(&mut self, cluster: u64, position: usize, deposit: u64) -> Result<(), String> {
        let known = self.known.entry(cluster).or_default();
        match known.insert(position, deposit) {
            Some(before) if before == deposit => Ok(()),
            Some(before) => Err(format!("deposit {before} is lost: {deposit} has its position {position}")),
            None if self.refused.contains(&deposit) => {
                Err(format!("deposit {deposit} was refused, and is applied"))
            }
            None if known.values().filter(|other| **other == deposit).count() > 1 => {
                Err(format!("deposit {deposit} is applied twice"))
            }
            None => Ok(()),
        }
    }
}

/// Makes deposits and reads on random nodes until the faults stop.
pub(super) async fn client(world: Arc<World>) {
    let mut rng = world.run.rng(Purpose::Clients);
    while world.run.during_faults(rng.exponential(THINK)).await {
        let Some(running) = world.any_running(&mut rng) else { continue };
        if rng.chance(0.75) {
            running.process.ended.unless(deposit(&world, &running)).await;
        } else {
            running.process.ended.unless(audit(&world, &running)).await;
        }
    }
}

/// Makes a deposit through every host, and checks the state of each.
pub(super) async fn use_every_node(world: &World) {
    for host in &world.hosts {
        loop {
            let running = lock(&host.state).running.clone();
            if let Some(running) = running
                && deposit(world, &running).await
                && audit(world, &running).await
            {
                break;
            }
            sleep(THINK).await;
        }
    }
}

/// Returns whether the deposit was acknowledged.
pub(super) async fn deposit(world: &World, running: &Running) -> bool {
    let (number, least) = {
        let mut ledger = lock(&world.ledger);
        ledger.deposits += 1;
        (ledger.deposits, ledger.len(running.key.cluster))
    };
    let had_switched = lock(&world.rollout).has_switched(running.key.cluster);
    let result = releases::deposit(&running.node, number).await;
    if let Err(error @ Error::NeedsVersion { .. }) = &result {
        world.run.add_named(TOO_EARLY, 1);
        if had_switched {
            world.run.fail("version", format!("{}: after the switch, {error}", running.key));
        }
    }
    if matches!(result, Err(Error::Panicked { .. })) {
        world.run.add_named(PANICKED, 1);
    }
    world.run.note(|| format!("deposit {number} at {}: {result:?}", running.key));
    world.run.digest(&(world.run.now(), number, result.as_ref().ok()));
    let mut ledger = lock(&world.ledger);
    let verdict = match result {
        Ok(position) if position < least => {
            Err(format!("a deposit gets position {position}, after {least} others"))
        }
        Ok(position) => {
            world.run.count(Count::Acknowledged);
            ledger.record(running.key.cluster, position, number)
        }
        Err(Error::Unknown(_)) => {
            world.run.count(Count::Unknown);
            Ok(())
        }
        Err(ref error) if ledger.known.values().flatten().any(|(_, known)| *known == number) => {
            Err(format!("deposit {number} is applied, and fails with: {error}"))
        }
        Err(_) => {
            world.run.count(Count::Refused);
            ledger.refused.insert(number);
            Ok(())
        }
    };
    report(world, running, verdict);
    result.is_ok()
}

/// Reads a node's state and checks it. Returns whether the read succeeded.
async fn audit(world: &World, running: &Running) -> bool {
    let cluster = running.key.cluster;
    let least = lock(&world.ledger).len(cluster);
    let had_switched = lock(&world.rollout).has_switched(cluster);
    let Ok(state) = releases::read(&running.node).await else { return false };
    world.run.count(Count::Reads);
    if let Err(what) = lock(&world.rollout).check(cluster, &state, had_switched) {
        world.run.fail("version", format!("{}: {what}", running.key));
    }
    let deposits = state.deposits;
    let verdict = if deposits.len() < least {
        Err(format!("a read finds {} deposits, after {least} were made", deposits.len()))
    } else {
        let mut ledger = lock(&world.ledger);
        deposits
            .iter()
            .enumerate()
            .try_for_each(|(position, deposit)| ledger.record(cluster, position, *deposit))
    };
    report(world, running, verdict);
    true
}

fn report(world: &World, running: &Running, verdict: Result<(), String>) {
    if let Err(what) = verdict {
        world.run.fail("deposits", format!("{}: {what}", running.key));
    }
}

#[cfg(test)]
mod tests {
    use super::Ledger;

    #[test]
    fn detects_lost_duplicated_and_refused_deposits() {
        let record = |cluster, position, deposit| {
            let mut ledger = Ledger { refused: [9].into(), ..Ledger::default() };
            ledger.record(1, 0, 7)?;
            ledger.record(cluster, position, deposit)
        };
        assert_eq!([record(1, 0, 7), record(1, 1, 8), record(2, 0, 8)], [Ok(()), Ok(()), Ok(())]);
        for (position, deposit, why) in [(0, 8, "lost"), (1, 7, "twice"), (1, 9, "refused")] {
            assert!(record(1, position, deposit).unwrap_err().contains(why));
        }
    }
}
