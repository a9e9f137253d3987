//! The `rollback` workload: some hosts get a [faulty release](Defect) during the faults, and are then rolled back.
//!
//! - `confirmed`, `shown`: See [`credits`].
//! - `release`: A release that cannot outvote the sound one leaves no trace in the state, and stops no sound node. Otherwise
//!   a sound node may stop, with an error that names the step by which it goes on from the faulty release's state.
//! - `panic`: No read shows what a step has done before it panicked.
//! - `deploy`: Without faults, a deploy by the manual needs nothing else from the operator, however many commands panic.

use std::{mem::take, sync::Arc, time::Duration};

use quorate::{Error, Stopped};
use tokio::{sync::Notify, time::timeout};

use super::{
    bank, brittle,
    credits::{self, CONFIRMED},
    hosts::{Running, World},
    operator::{self, POLL},
    plan::{Plan, Trouble},
    releases::Release,
    rollout,
    till::{self, CREDIT, Defect},
};
use crate::{
    real::env::{Exit, Flag, Run, lock, sleep},
    rng::Purpose,
};

// The workload's own counters.
const REFUSED: &str = "stops of a faulty release";
const KEPT: &str = "rollbacks that needed a step";
const DEPLOYED: &str = "deploys by the manual";
const RETURNED: &str = "returns to a faulty release";
const SWITCHED: &str = "migrations that succeeded";

/// The mean time between two steps of the rollout, and between two looks at a confirmed state, in µs.
const INTERVAL: u64 = 1_200_000;

/// How long the operator waits for a host before going on with the next.
const HOST_PATIENCE: Duration = Duration::from_secs(15);

/// The mean pause of a client that retries in a loop, in µs.
const RETRY_INTERVAL: u64 = 40_000;

/// The call that errors must name.
const STEP: &str = "keep_state_for_rollback";

/// The faulty release of a run.
#[derive(Clone, Debug)]
pub(super) struct BadRelease {
    pub(super) defect: Defect,
    /// The hosts that get it.
    pub(super) slots: Vec<usize>,
    /// They have it from their first start, so that the sound release is its fix.
    pub(super) is_first: bool,
    /// Nothing else goes wrong, and each host is stopped gracefully once the previous one serves.
    pub(super) is_deployed_by_the_manual: bool,
    pub(super) has_tables: bool,
}

/// What a run has shown so far.
#[derive(Default)]
pub(super) struct Rollback {
    is_under_way: bool,
    /// An error has told the operator to take the step.
    is_step_due: bool,
    has_taken_the_step: bool,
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
            | Defect::PanicsByChance
            | Defect::PanicsInBoth => false,
        }
    }
}

pub(super) async fn play(run: Arc<Run>, plan: Plan) {
    for name in [CONFIRMED, REFUSED, KEPT, DEPLOYED, RETURNED, SWITCHED, bank::PANICKED] {
        run.add_named(name, 0);
    }
    run.note(|| format!("{plan:?}"));
    let bad = plan.bad_release.clone().expect("this workload draws one");
    let has_panicked = brittle::prepare(bad.defect);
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
    let rollout = if bad_release(&world).is_deployed_by_the_manual {
        run.spawn(retry_in_a_loop(world.clone()));
        run.spawn(deploy_by_the_manual(world.clone()))
    } else {
        run.spawn(roll_out(world.clone()))
    };
    run.spawn(ambush_panics(world.clone(), has_panicked));
    let clients = [(); 2].map(|()| run.spawn(bank::client(world.clone())));
    let auditor = run.spawn(audit_until(world.clone(), is_over.clone()));
    sleep(world.plan.duration).await;
    run.note(|| "the faults stop".to_owned());
    run.calm.set();
    if bad_release(&world).is_deployed_by_the_manual {
        drop(rollout.await);
    }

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

// ---- the operator ----

/// Waits until the founders have confirmed a deposit.
async fn make_a_past(world: &World) {
    let mut rng = world.run.rng(Purpose::Clients);
    while world.running().len() < world.plan.founders || !lock(&world.credits).is_any_confirmed() {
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
        if world.hosts.len() == 1 && bad.defect == Defect::ChangedApply && rng.chance(0.7) {
            kill_after_a_reply(&world).await;
        }
        rollout::install(&world, slot, if is_undone { Release::First } else { Release::Second }, &mut rng);

        let running = lock(&world.hosts[slot].state).running.clone();
        if let Some(running) = running.filter(|it| it.release == Release::Second)
            && bad.defect == Defect::CorruptMemory
        {
            world.run.note(|| format!("the state of slot {slot} is corrupted"));
            running.process.ended.unless(till::in_node(&running).corrupt(world.run.now())).await;
        }
    }
}

/// Leaves a sole node with a result that it has shown, and not confirmed.
async fn kill_after_a_reply(world: &World) {
    let Some(running) = world.running().pop() else { return };

    // Without this snapshot, an earlier confirmation in the log would show the change too.
    running.process.ended.unless(till::in_node(&running).snapshot()).await;
    running.process.ended.unless(bank::deposit(world, &running)).await;
    running.process.ended.unless(credits::read(world, &running)).await;
    running.process.end(Exit::Killed);
}

/// Gives all hosts the other release, again and again. A fix is deployed only once.
async fn deploy_by_the_manual(world: Arc<World>) {
    let mut rng = world.run.rng(Purpose::Operator);
    until_all_serve(&world).await;

    for release in [Release::First, Release::Second].into_iter().cycle() {
        sleep(rng.exponential(INTERVAL)).await;
        for slot in rng.sample(world.hosts.len(), world.hosts.len()) {
            world.restart(slot, release);
            if timeout(HOST_PATIENCE, until_answers(&world, slot)).await.is_err() {
                return world.run.fail("deploy", format!("slot {slot} does not serve after its restart"));
            }
        }

        world.run.add_named(DEPLOYED, 1);
        let is_last = world.run.calm.is_set() || bad_release(&world).defect != Defect::PanicsInBoth;
        if is_last && release == Release::First {
            return;
        }
    }
}

async fn until_answers(world: &World, slot: usize) {
    loop {
        let running = lock(&world.hosts[slot].state).running.clone();
        if let Some(running) = running.filter(|_| world.serves(slot))
            && till::in_node(&running).credits().await.is_some()
        {
            return;
        }
        sleep(POLL).await;
    }
}

/// Makes it likely that a command has just panicked when a host stops.
async fn retry_in_a_loop(world: Arc<World>) {
    let mut rng = world.run.rng(Purpose::Clients);
    while world.run.during_faults(rng.exponential(RETRY_INTERVAL)).await {
        if let Some(running) = world.any_running(&mut rng) {
            running.process.ended.unless(bank::deposit(&world, &running)).await;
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

        if take(&mut lock(&world.rollback).is_step_due) {
            is_hasty = false;
            take_the_step(world).await;
        }

        let is_faulty = |slot: &usize| lock(&world.hosts[*slot].state).release == Release::Second;
        let faulty = (0..world.hosts.len()).filter(is_faulty);
        let Some(slot) = faulty.min_by_key(|slot| world.serves(*slot)) else {
            if !bad_release(world).can_prevail(&world.plan) {
                return;
            }

            let is_any_ready = is_any_ready_soon(world).await;
            if is_any_ready && timeout(HOST_PATIENCE, until_all_serve(world)).await.is_ok() {
                return;
            }

            // If no node has the confirmed state, each says to start a voter with the release that has computed it.
            lock(&world.rollback).is_step_due |= !is_any_ready;
            continue;
        };

        if lock(&world.rollback).has_taken_the_step {
            world.restart(slot, Release::First);
        } else {
            rollout::install(world, slot, Release::First, &mut rng);
        }
        if !is_hasty {
            let _may_need_the_others = timeout(HOST_PATIENCE, world.until_serves(slot)).await;
        }
    }
}

/// Keeps the state of a member that has the confirmed one. If none does, the hosts return to the faulty release first.
async fn take_the_step(world: &World) {
    for attempt in 0.. {
        let mut all = world.running();
        all.sort_by_key(|running| running.release == Release::First);
        for running in all {
            let keep = till::in_node(&running).keep_state_for_rollback();
            if let Some(Ok(())) = running.process.ended.unless(keep).await {
                world.run.note(|| format!("the state of slot {} is kept for a rollback", running.slot));
                let mut rollback = lock(&world.rollback);
                (rollback.has_taken_the_step, rollback.is_step_due) = (true, false);
                return;
            }
        }

        if attempt == 0 {
            world.run.add_named(RETURNED, 1);
            for slot in &bad_release(world).slots {
                world.restart(*slot, Release::Second);
            }
        }
        sleep(POLL).await;
    }
}

/// Returns whether a node that was rolled back answers a read.
async fn is_any_ready_soon(world: &World) -> bool {
    let until_ready = async {
        loop {
            for running in world.running().into_iter().filter(|running| running.release == Release::First) {
                if running.process.ended.unless(till::in_node(&running).credits()).await.flatten().is_some() {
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
        world.restart(slot, release);
        world.until_serves(slot).await;
    }
    world.run.add_named(KEPT, lock(&world.rollback).has_taken_the_step.into());
}

async fn until_all_serve(world: &World) {
    for slot in 0..world.hosts.len() {
        world.until_serves(slot).await;
    }
}

/// Returns whether the faulty release explains why a node of `release` has stopped, and does what the error says.
pub(super) fn explains(world: &World, slot: usize, release: Release, error: &Error) -> bool {
    let Some(bad) = &world.plan.bad_release else { return false };
    if bad.is_deployed_by_the_manual {
        return false;
    }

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
    rollback.is_step_due = rollback.is_under_way;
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
        running.process.ended.unless(credits::read(&world, &running)).await;
    }
}

/// Checks a node's credits against the confirmed ones, if the node gets them confirmed. Returns them in that case.
async fn audit(world: &World, running: &Running) -> Option<Vec<u64>> {
    let credits = credits::read(world, running).await?;
    if bad_release(world).defect.panics() && credits.iter().any(|credit| *credit != CREDIT) {
        world.run.fail("panic", format!("{} shows a step that was not undone: {credits:?}", running.key));
    }
    credits::confirm(world, running, credits).await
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
        if !has_trace && lock(&world.rollback).has_taken_the_step {
            world.run.fail("release", "the rollback has needed a step, but has kept nothing".to_owned());
        }
    }
}
