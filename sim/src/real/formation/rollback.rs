//! The `rollback` workload: some hosts get a [faulty release](Defect) during the faults, and are then rolled back.
//!
//! - `confirmed`: A state that has been confirmed is part of every later confirmed state.
//! - `release`: A release that cannot outvote the sound one leaves no trace in the state, and stops no sound node. Otherwise
//!   a sound node may stop, with an error that names the step by which it goes on from the faulty release's state.
//! - `panic`: No read shows what a step has done before it panicked.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quorate::{Error, Stopped};
use tokio::{sync::Notify, time::timeout};

use super::{
    bank, brittle,
    hosts::{Running, World},
    operator::{self, POLL},
    plan::{Plan, Trouble},
    releases::Release,
    rollout,
    till::{self, CREDIT, Defect, TillNode},
};
use crate::{
    real::env::{Flag, Run, lock, sleep},
    rng::Purpose,
};

// The workload's own counters.
const CONFIRMED: &str = "confirmed states checked";
const REFUSED: &str = "stops of a faulty release";
const ADOPTED: &str = "rollbacks that needed a step";
const RETURNED: &str = "returns to a faulty release";
const SWITCHED: &str = "migrations that succeeded";

/// The mean time between two steps of the rollout, and between two looks at a confirmed state, in µs.
const INTERVAL: u64 = 1_200_000;

/// How long the operator waits for a host before going on with the next.
const HOST_PATIENCE: Duration = Duration::from_secs(15);

/// The option that errors must name.
const STEP: &str = "adopt_confirmed_state";

/// The faulty release of a run.
#[derive(Clone, Debug)]
pub(super) struct BadRelease {
    pub(super) defect: Defect,
    /// The hosts that get it.
    pub(super) slots: Vec<usize>,
    /// They have it from their first start, so that the sound release is its fix.
    pub(super) is_first: bool,
    pub(super) has_tables: bool,
}

/// What a run has shown so far.
#[derive(Default)]
pub(super) struct Rollback {
    /// The credits of the latest state that is known to be confirmed.
    confirmed: Vec<u64>,
    is_under_way: bool,
    /// The hosts whose errors have told the operator to take the step.
    adopters: BTreeSet<usize>,
}

impl Rollback {
    pub(super) fn adopts(&self, slot: usize) -> bool {
        self.is_under_way && self.adopters.contains(&slot)
    }

    fn confirm(&mut self, credits: Vec<u64>) -> Result<(), String> {
        if let Some(position) = self.confirmed.iter().zip(&credits).position(|(old, new)| old != new) {
            let old = self.confirmed[position];
            let new = credits[position];
            return Err(format!("credit {position} was confirmed as {old}, and is now {new}"));
        }
        if credits.len() > self.confirmed.len() {
            self.confirmed = credits;
        }
        Ok(())
    }
}

impl BadRelease {
    /// Returns whether the release can get a majority for a state that the sound one does not compute.
    fn can_prevail(&self, plan: &Plan) -> bool {
        // A host that is wiped has no vote until it has replaced itself.
        let hosts = plan.starts.len();
        let wiped = if plan.troubles.contains(&Trouble::Wipe) { (hosts - 1) / 2 } else { 0 };
        let sound_founders = (0..plan.founders).filter(|slot| !self.slots.contains(slot)).count();
        let sound_voters = sound_founders.saturating_sub(wiped);

        match self.defect {
            Defect::ChangedApply => self.slots.len() > sound_voters,
            Defect::UnknownCommand => sound_voters == 0,
            Defect::LostField
            | Defect::FailingMigration
            | Defect::CorruptMemory
            | Defect::Panics
            | Defect::PanicsByChance => false,
        }
    }
}

pub(super) async fn play(run: Arc<Run>, plan: Plan) {
    for name in [CONFIRMED, REFUSED, ADOPTED, RETURNED, SWITCHED, bank::PANICKED] {
        run.add_named(name, 0);
    }
    run.note(|| format!("{plan:?}"));
    let bad = plan.bad_release.clone().expect("this workload draws one");
    let has_panicked = brittle::prepare(bad.defect == Defect::PanicsByChance);
    let launch = move |builder, release, _, _| {
        Box::pin(till::start(builder, bad.clone(), release == Release::Second)) as _
    };
    let world = World::start(&run, plan, Box::new(launch));
    if bad_release(&world).is_first {
        world.hosts.iter().for_each(|host| lock(&host.state).release = Release::Second);
    }
    world.within_patience("the cluster has not formed", make_a_past(&world)).await;

    let is_over = Arc::new(Flag::default());
    world.start_faults();
    run.spawn(roll_out(world.clone()));
    run.spawn(ambush_panics(world.clone(), has_panicked));
    let clients = [(); 2].map(|()| run.spawn(bank::client(world.clone())));
    let auditor = run.spawn(audit_until(world.clone(), is_over.clone()));
    sleep(world.plan.duration).await;
    run.note(|| "the faults stop".to_owned());
    run.calm.set();

    world.within_patience("the rollback has not ended", roll_back(&world)).await;
    world.within_patience("no working cluster after the rollback", operator::until_whole(&world)).await;
    is_over.set();

    let second_start = async {
        for task in clients.into_iter().chain([auditor]) {
            drop(task.await);
        }
        restart_without_the_step(&world).await;
        operator::until_whole(&world).await;
        bank::use_every_node(&world).await;
        check_final_state(&world).await;
        world.stop().await;
    };
    world.within_patience("no working cluster after a second start", second_start).await;
}

fn bad_release(world: &World) -> &BadRelease {
    world.plan.bad_release.as_ref().expect("this workload draws one")
}

fn till_of(running: &Running) -> &dyn TillNode {
    till::of(&running.node).expect("this workload runs a till")
}

// ---- the operator ----

/// Waits until the founders have confirmed a deposit.
async fn make_a_past(world: &World) {
    let mut rng = world.run.rng(Purpose::Clients);
    while world.running().len() < world.plan.founders || lock(&world.rollback).confirmed.is_empty() {
        sleep(POLL).await;
        if let Some(running) = world.any_running(&mut rng) {
            bank::deposit(world, &running).await;
            audit(world, &running).await;
        }
    }
}

/// Gives the faulty release to its hosts, until the faults stop.
async fn roll_out(world: Arc<World>) {
    let bad = bad_release(&world);
    let mut rng = world.run.rng(Purpose::Operator);
    for joiner in bad.slots.iter().filter(|slot| **slot >= world.plan.founders) {
        rollout::install(&world, *joiner, Release::Second, &mut rng);
    }

    while world.run.during_faults(rng.exponential(INTERVAL)).await {
        // A release that can prevail is rolled back with more care.
        let is_undone = !bad.can_prevail(&world.plan) && rng.chance(if bad.is_first { 0.3 } else { 0.15 });
        let slot = rng.pick(&bad.slots);
        rollout::install(&world, slot, if is_undone { Release::First } else { Release::Second }, &mut rng);

        let running = lock(&world.hosts[slot].state).running.clone();
        if let Some(running) = running.filter(|it| it.release == Release::Second)
            && bad.defect == Defect::CorruptMemory
        {
            world.run.note(|| format!("the state of slot {slot} is corrupted"));
            running.process.ended.unless(till_of(&running).corrupt(world.run.now())).await;
        }
    }
}

/// Crashes hosts while a panic is being undone or decided.
async fn ambush_panics(world: Arc<World>, has_panicked: Arc<Notify>) {
    let mut rng = world.run.rng(Purpose::Faults);
    while world.run.calm.unless(has_panicked.notified()).await.is_some() {
        operator::ambush(&world, rng.index(world.hosts.len()));
    }
}

/// Gives the sound release to one host after another, beginning with those that do not serve.
async fn roll_back(world: &World) {
    let mut rng = world.run.rng(Purpose::Operator);
    let _some_may_be_stuck = timeout(HOST_PATIENCE, until_all_serve(world)).await;
    lock(&world.rollback).is_under_way = true;

    // A hasty operator rolls all hosts back at once.
    let mut is_hasty = rng.chance(0.25);
    loop {
        // A switch is final.
        if world.running().iter().any(|running| running.node.version() > 1) {
            world.run.add_named(SWITCHED, 1);
            return rollout::upgrade_all(world);
        }

        let is_faulty = |slot: &usize| lock(&world.hosts[*slot].state).release == Release::Second;
        let faulty = (0..world.hosts.len()).filter(is_faulty);
        let Some(slot) = faulty.min_by_key(|slot| serves(world, *slot)) else {
            if !bad_release(world).can_prevail(&world.plan) || is_any_ready_soon(world).await {
                return;
            }

            // No node has the confirmed state, and each says to start a voter with the release that has computed it.
            world.run.add_named(RETURNED, 1);
            is_hasty = false;
            for slot in &bad_release(world).slots {
                restart(world, *slot, Release::Second);
            }
            let _some_may_be_stuck = timeout(2 * HOST_PATIENCE, until_all_serve(world)).await;
            continue;
        };

        if lock(&world.rollback).adopts(slot) {
            restart(world, slot, Release::First);
        } else {
            rollout::install(world, slot, Release::First, &mut rng);
        }
        if !is_hasty {
            let _may_need_the_others = timeout(HOST_PATIENCE, until_serves(world, slot)).await;
        }
    }
}

/// Returns whether a node that was rolled back answers a read.
async fn is_any_ready_soon(world: &World) -> bool {
    let until_ready = async {
        loop {
            for running in world.running().into_iter().filter(|running| running.release == Release::First) {
                if running.process.ended.unless(till_of(&running).credits()).await.flatten().is_some() {
                    return;
                }
            }
            sleep(POLL).await;
        }
    };
    timeout(2 * HOST_PATIENCE, until_ready).await.is_ok()
}

/// Checks that the step was needed only once.
async fn restart_without_the_step(world: &World) {
    lock(&world.rollback).is_under_way = false;

    for slot in 0..world.hosts.len() {
        let release = lock(&world.hosts[slot].state).release;
        restart(world, slot, release);
        until_serves(world, slot).await;
    }
    world.run.add_named(ADOPTED, (!lock(&world.rollback).adopters.is_empty()).into());
}

/// Shuts a host down gracefully, so that it starts `release`.
fn restart(world: &World, slot: usize, release: Release) {
    let mut host = lock(&world.hosts[slot].state);
    host.release = release;
    host.running = None;
    world.hosts[slot].server.process().inspect(|process| process.terminate.set());
}

/// Returns whether the host serves with the release that it should run.
fn serves(world: &World, slot: usize) -> bool {
    let host = lock(&world.hosts[slot].state);
    host.running.as_ref().is_some_and(|it| it.release == host.release && it.process.is_alive())
}

async fn until_serves(world: &World, slot: usize) {
    while !serves(world, slot) {
        sleep(POLL).await;
    }
}

async fn until_all_serve(world: &World) {
    for slot in 0..world.hosts.len() {
        until_serves(world, slot).await;
    }
}

/// Returns whether the faulty release explains why a node of `release` has stopped, and does what the error says.
pub(super) fn explains(world: &World, slot: usize, release: Release, error: &Error) -> bool {
    let Some(bad) = &world.plan.bad_release else { return false };
    let text = error.to_string();
    if bad.defect == Defect::PanicsByChance && matches!(error, Error::Stopped(Stopped::NotUndone { .. })) {
        return release == Release::Second;
    }

    let is_lossy = release == Release::Second
        && matches!(error, Error::Stopped(Stopped::StateChanged { index: None, .. }));
    if !text.contains(STEP) && !is_lossy && !matches!(error, Error::Stopped(Stopped::Incompatible { .. })) {
        return false;
    }
    if text.contains("empty directory") {
        world.run.fail("release", format!("slot {slot} is told to discard its data: {error}"));
    }

    // A faulty node may also be outvoted by sound ones that have adopted its earlier state.
    let is_harmless = matches!(bad.defect, Defect::UnknownCommand | Defect::FailingMigration)
        || (bad.defect.panics() && !matches!(error, Error::Stopped(Stopped::Incompatible { .. })));
    if release == Release::Second && !is_harmless {
        world.run.add_named(REFUSED, 1);
        return true;
    }
    if release == Release::Second || !bad.can_prevail(&world.plan) {
        return false;
    }

    let mut rollback = lock(&world.rollback);
    let has_taken_the_step = rollback.is_under_way && !rollback.adopters.insert(slot);
    if has_taken_the_step && text.contains("no peer") {
        lock(&world.hosts[slot].state).release = Release::Second;
    }
    true
}

// ---- checks ----

/// Uses random nodes and checks their confirmed states, during the faults and the rollback.
async fn audit_until(world: Arc<World>, is_over: Arc<Flag>) {
    let mut rng = world.run.rng(Purpose::Clients);
    while is_over.unless(sleep(rng.exponential(INTERVAL))).await.is_some() {
        let Some(running) = world.any_running(&mut rng) else { continue };
        running.process.ended.unless(audit(&world, &running)).await;
        running.process.ended.unless(bank::deposit(&world, &running)).await;
    }
}

/// Checks a node's credits against the confirmed ones, if the node gets them confirmed. Returns them in that case.
async fn audit(world: &World, running: &Running) -> Option<Vec<u64>> {
    let till = till_of(running);
    let credits = till.credits().await?;
    if bad_release(world).defect.panics() && credits.iter().any(|credit| *credit != CREDIT) {
        world.run.fail("panic", format!("{} shows a step that was not undone: {credits:?}", running.key));
    }

    // The state may be corrupted or replaced meanwhile.
    let is_confirmed = till.is_confirmed().await && till.credits().await?.starts_with(&credits);
    if is_confirmed {
        world.run.add_named(CONFIRMED, 1);
        let verdict = lock(&world.rollback).confirm(credits.clone());
        verdict.unwrap_or_else(|what| world.run.fail("confirmed", format!("{}: {what}", running.key)));
    }
    is_confirmed.then_some(credits)
}

async fn check_final_state(world: &World) {
    for slot in 0..world.hosts.len() {
        let credits = loop {
            let running = lock(&world.hosts[slot].state).running.clone();
            if let Some(running) = running
                && let Some(credits) = audit(world, &running).await
            {
                break credits;
            }
            sleep(POLL).await;
        };

        let has_trace = credits.iter().any(|credit| *credit != CREDIT);
        if has_trace && !bad_release(world).can_prevail(&world.plan) {
            world.run.fail("release", format!("a minority has changed the credits to {credits:?}"));
        }
        if !has_trace && !lock(&world.rollback).adopters.is_empty() {
            world.run.fail("release", "the rollback has needed a step, but has kept nothing".to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Rollback;

    #[test]
    fn detects_a_changed_credit() {
        let mut rollback = Rollback::default();
        for credits in [vec![100], vec![100, 90, 90], vec![100, 90]] {
            assert_eq!(rollback.confirm(credits), Ok(()));
        }
        assert!(rollback.confirm(vec![100, 90, 100, 100]).unwrap_err().contains("credit 2"));
    }
}
