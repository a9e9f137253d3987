//! The `rollback` workload: some hosts get a [faulty release](Defect) during the faults, and are then rolled back.
//!
//! - `confirmed`, `shown`: See [`credits`](crate::real::checks::credits).
//! - `release`: A release that cannot outvote the sound one leaves no trace in the state, and stops no sound node. Otherwise
//!   a sound node may stop, with an error that names the step by which it goes on from the faulty release's state.
//! - `panic`: No read shows what a step has done before it panicked.
//! - `deploy`: Without faults, a deploy by the manual needs nothing else from the operator, however many commands panic.

mod panicking;
mod releases;

use std::{
    mem::take,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate::{Builder, Error, Stopped};
use tokio::{sync::Notify, time::timeout};

use super::common::{
    accounts::CREDIT,
    bank::{self, Bank},
};
use crate::{
    Options, Trace, Without,
    real::{
        env::{Exit, Flag, Run, Traced, lock, sleep},
        harness::{simulate, supervisor::Release},
        nodes::{
            deployment::{Deployment, Launch, Starting},
            faults::{self, HostFault},
            operator::{self, POLL},
            plan::Plan,
            rollout,
            world::{Running, World},
        },
    },
    rng::{Purpose, Rng},
};
use releases::Defect;

// The workload's own counters.
const REFUSED: &str = "stops of a faulty release";
const KEPT: &str = "rollbacks that needed a step";
const DEPLOYED: &str = "deploys by the manual";
const RETURNED: &str = "returns to a faulty release";
const SWITCHED: &str = "migrations that succeeded";

/// The mean time between two steps of the rollout, and between two looks at a confirmed state, in µs.
const INTERVAL: u64 = 1_200_000;

/// How long the operator waits for a host before going on with the next.
const HOST_LIMIT: Duration = Duration::from_secs(15);

/// The mean pause of a client that retries in a loop, in µs.
const RETRY_INTERVAL: u64 = 40_000;

/// The founders have this long to form their cluster before a host joins, in µs.
const JOINERS_AFTER: u64 = 5_000_000;

/// The call that errors must name.
const STEP: &str = "keep_state_for_rollback";

/// The faulty release of a run.
#[derive(Clone, Debug)]
struct BadRelease {
    defect: Defect,
    /// The hosts that get it.
    slots: Vec<usize>,
    /// They have it from their first start, so that the sound release is its fix.
    is_first: bool,
    /// Nothing else goes wrong, and each host is stopped gracefully once the previous one serves.
    is_deployed_by_the_manual: bool,
    has_tables: bool,
}

/// What the tasks of a run share.
struct Workload {
    world: Arc<World>,
    bank: Arc<Bank>,
    bad: BadRelease,
    rollback: Mutex<Rollback>,
}

/// How far the rollback has got.
#[derive(Default)]
struct Rollback {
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
        let wiped = if plan.host_faults.contains(&HostFault::Wipe) { (hosts - 1) / 2 } else { 0 };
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

pub(crate) fn run(options: &Options, trace: Trace) -> Traced {
    let (plan, bad) = plan(options);
    simulate(options.seed, trace, |run| play(run, plan, bad))
}

/// Draws a faulty release, and the founders and joiners that get it.
fn plan(options: &Options) -> (Plan, BadRelease) {
    let rng = &mut Rng::new(options.seed, Purpose::Rare);
    let defect = rng.pick(&Defect::ALL);

    // A sole voter confirms whatever its memory holds, and has nobody to tell that a panic was by chance.
    let fewest = if matches!(defect, Defect::CorruptMemory | Defect::PanicsByChance) { 3 } else { 1 };
    let founders = options.nodes.unwrap_or(rng.pick(&[1, 1, 1, 2, 3, 3, 3, 5])).max(fewest);
    let mut plan = Plan::for_service(&Options { nodes: Some(founders), ..options.clone() });

    if plan.founders <= 3 && !options.without.contains(&Without::Changes) {
        let joiners = rng.pick(&[0, 0, 0, 1, 2, 2]);
        plan.starts.extend((0..joiners).map(|_| JOINERS_AFTER + rng.below(plan.duration)));
    }
    let hosts = plan.starts.len();
    let count = 1 + rng.index(hosts + 1);
    let mut bad = BadRelease {
        defect,
        slots: rng.sample(hosts, if defect == Defect::PanicsByChance { 1 } else { count.min(hosts) }),
        is_first: false,
        is_deployed_by_the_manual: false,
        has_tables: defect.panics() && rng.chance(0.5),
    };

    // Otherwise a sound node would apply most commands, and few would fail.
    if defect == Defect::PanicsInBoth || (defect == Defect::Panics && rng.chance(0.6)) {
        bad.slots = (0..hosts).collect();
        bad.is_first = true;
        bad.is_deployed_by_the_manual = defect == Defect::PanicsInBoth || rng.chance(0.3);
    }

    if bad.is_deployed_by_the_manual {
        plan.faults.clear();
        plan.host_faults.clear();
        plan.has_slow_jobs = false;
    } else if defect.panics() {
        plan.step_faults = Plan::draw(options).step_faults / 4.0;
    }
    (Plan { lists_grow: false, wrong_clock: None, ..plan }, bad)
}

async fn play(run: Arc<Run>, plan: Plan, bad: BadRelease) {
    run.declare(&[bank::CONFIRMED, REFUSED, KEPT, DEPLOYED, RETURNED, SWITCHED, bank::PANICKED]);
    run.note(|| format!("{bad:?}"));
    let has_panicked = panicking::prepare(bad.defect);
    let bank = Bank::new(&run, plan, if bad.defect.panics() { panicking::ALL } else { releases::ALL });
    let world = &bank.world;
    if bad.is_first {
        world.hosts.iter().for_each(|host| lock(&host.state).release = Release::Second);
    }

    let workload =
        Arc::new(Workload { world: world.clone(), bank: bank.clone(), bad, rollback: Mutex::default() });
    world.start(&workload);
    world.within_limit("the cluster has not formed", workload.make_a_past()).await;

    let is_over = Arc::new(Flag::default());
    world.start_faults();
    let rollout = if workload.bad.is_deployed_by_the_manual {
        run.spawn(workload.clone().retry_in_a_loop());
        run.spawn(workload.clone().deploy_by_the_manual())
    } else {
        run.spawn(workload.clone().roll_out())
    };
    run.spawn(workload.clone().crash_after_panics(has_panicked));
    let clients = bank.start_clients();
    let auditor = run.spawn(workload.clone().audit_until(is_over.clone()));
    world.harness.fault_phase().await;
    if workload.bad.is_deployed_by_the_manual {
        drop(rollout.await);
    }

    world.within_limit("the rollback has not ended", workload.roll_back()).await;
    world.within_limit("no working cluster after the rollback", operator::until_whole(world)).await;
    is_over.set();

    let second_start = async {
        for task in clients.into_iter().chain([auditor]) {
            drop(task.await);
        }
        workload.restart_without_the_step().await;
        operator::until_whole(world).await;
        bank.use_every_node().await;
        workload.check_final_state().await;
        world.stop().await;
    };
    world.within_limit("no working cluster after a second start", second_start).await;
}

impl Deployment for Workload {
    fn launch(self: Arc<Self>, builder: Builder, launch: Launch) -> Starting {
        let BadRelease { defect, has_tables, .. } = self.bad;
        Box::pin(releases::start(builder, defect, has_tables, launch.release == Release::Second))
    }

    /// Also does what the error says.
    fn explains(&self, slot: usize, release: Release, error: &Error) -> bool {
        let world = &self.world;
        let bad = &self.bad;
        if bad.is_deployed_by_the_manual {
            return false;
        }

        let text = error.to_string();
        if bad.defect == Defect::PanicsByChance && matches!(error, Error::Stopped(Stopped::NotUndone { .. }))
        {
            return release == Release::Second;
        }

        let is_lossy = release == Release::Second
            && matches!(error, Error::Stopped(Stopped::StateChanged { index: None, .. }));
        if !text.contains(STEP) && !is_lossy && !matches!(error, Error::Stopped(Stopped::Incompatible { .. }))
        {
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

        let mut rollback = lock(&self.rollback);
        rollback.is_step_due = rollback.is_under_way;
        true
    }

    fn lost_power(&self) {
        lock(&self.bank.credits).lose_record();
    }
}

impl Workload {
    // ---- the operator ----

    /// Waits until the founders have confirmed a deposit.
    async fn make_a_past(&self) {
        let world = &self.world;
        let mut rng = world.run.rng(Purpose::Clients);
        while world.running().len() < world.plan.founders || !lock(&self.bank.credits).is_any_confirmed() {
            sleep(POLL).await;
            if let Some(running) = world.any_running(&mut rng) {
                self.bank.deposit(&running).await;
                self.audit(&running).await;
            }
        }
    }

    /// Gives the faulty release to its hosts, until the faults stop.
    async fn roll_out(self: Arc<Self>) {
        let world = &self.world;
        let bad = &self.bad;
        let mut rng = world.run.rng(Purpose::Operator);
        for joiner in bad.slots.iter().filter(|slot| **slot >= world.plan.founders) {
            rollout::install(world, *joiner, Release::Second, &mut rng);
        }

        while world.run.during_faults(rng.exponential(INTERVAL)).await {
            // A release that can prevail is rolled back with more care.
            let is_undone =
                !bad.can_prevail(&world.plan) && rng.chance(if bad.is_first { 0.3 } else { 0.15 });
            let slot = rng.pick(&bad.slots);
            if world.hosts.len() == 1 && bad.defect == Defect::ChangedApply && rng.chance(0.7) {
                self.kill_after_a_reply().await;
            }
            rollout::install(world, slot, if is_undone { Release::First } else { Release::Second }, &mut rng);

            let running = lock(&world.hosts[slot].state).running.clone();
            if let Some(running) = running.filter(|it| it.release == Release::Second)
                && bad.defect == Defect::CorruptMemory
            {
                world.run.note(|| format!("the state of slot {slot} is corrupted"));
                running.process.ended.unless(self.bank.node(&running).corrupt(world.run.now())).await;
            }
        }
    }

    /// Leaves a sole node with a result that it has shown, and not confirmed.
    async fn kill_after_a_reply(&self) {
        let Some(running) = self.world.running().pop() else { return };

        // Without this snapshot, an earlier confirmation in the log would show the change too.
        running.process.ended.unless(self.bank.node(&running).snapshot()).await;
        running.process.ended.unless(self.bank.deposit(&running)).await;
        running.process.ended.unless(self.bank.read_credits(&running)).await;
        running.process.end(Exit::Killed);
    }

    /// Gives all hosts the other release, again and again. A fix is deployed only once.
    async fn deploy_by_the_manual(self: Arc<Self>) {
        let world = &self.world;
        let mut rng = world.run.rng(Purpose::Operator);
        self.until_all_serve().await;

        for release in [Release::First, Release::Second].into_iter().cycle() {
            sleep(rng.exponential(INTERVAL)).await;
            for slot in rng.sample(world.hosts.len(), world.hosts.len()) {
                world.restart(slot, release);
                if timeout(HOST_LIMIT, self.until_answers(slot)).await.is_err() {
                    return world.run.fail("deploy", format!("slot {slot} does not serve after its restart"));
                }
            }

            world.run.add_named(DEPLOYED, 1);
            let is_last = world.run.calm.is_set() || self.bad.defect != Defect::PanicsInBoth;
            if is_last && release == Release::First {
                return;
            }
        }
    }

    async fn until_answers(&self, slot: usize) {
        loop {
            let running = lock(&self.world.hosts[slot].state).running.clone();
            if let Some(running) = running.filter(|_| self.world.serves(slot))
                && self.bank.node(&running).credits().await.is_some()
            {
                return;
            }
            sleep(POLL).await;
        }
    }

    /// Makes it likely that a command has just panicked when a host stops.
    async fn retry_in_a_loop(self: Arc<Self>) {
        let world = &self.world;
        let mut rng = world.run.rng(Purpose::Clients);
        while world.run.during_faults(rng.exponential(RETRY_INTERVAL)).await {
            if let Some(running) = world.any_running(&mut rng) {
                running.process.ended.unless(self.bank.deposit(&running)).await;
            }
        }
    }

    /// Crashes hosts while a panic is being undone or decided.
    async fn crash_after_panics(self: Arc<Self>, has_panicked: Arc<Notify>) {
        let world = &self.world;
        let mut rng = world.run.rng(Purpose::Faults);
        while world.run.calm.unless(has_panicked.notified()).await.is_some() {
            faults::strike_after_step(world, rng.index(world.hosts.len()));
        }
    }

    /// Gives the sound release to one host after another, beginning with those that do not serve.
    async fn roll_back(&self) {
        let world = &self.world;
        let mut rng = world.run.rng(Purpose::Operator);
        let _some_may_be_stuck = timeout(HOST_LIMIT, self.until_all_serve()).await;
        lock(&self.rollback).is_under_way = true;

        // A hasty operator rolls all hosts back at once.
        let mut is_hasty = rng.chance(0.25);
        loop {
            // A switch is final.
            if world.running().iter().any(|running| running.node.version() > 1) {
                world.run.add_named(SWITCHED, 1);
                return rollout::upgrade_all(world);
            }

            if take(&mut lock(&self.rollback).is_step_due) {
                is_hasty = false;
                self.take_the_step().await;
            }

            let is_faulty = |slot: &usize| lock(&world.hosts[*slot].state).release == Release::Second;
            let faulty = (0..world.hosts.len()).filter(is_faulty);
            let Some(slot) = faulty.min_by_key(|slot| world.serves(*slot)) else {
                if !self.bad.can_prevail(&world.plan) {
                    return;
                }

                let is_any_ready = self.is_any_ready_soon().await;
                if is_any_ready && timeout(HOST_LIMIT, self.until_all_serve()).await.is_ok() {
                    return;
                }

                // If no node has the confirmed state, each says to start a voter with the release that has computed it.
                lock(&self.rollback).is_step_due |= !is_any_ready;
                continue;
            };

            if lock(&self.rollback).has_taken_the_step {
                world.restart(slot, Release::First);
            } else {
                rollout::install(world, slot, Release::First, &mut rng);
            }
            if !is_hasty {
                let _may_need_the_others = timeout(HOST_LIMIT, world.until_serves(slot)).await;
            }
        }
    }

    /// Keeps the state of a member that has the confirmed one. If none does, the hosts return to the faulty release first.
    async fn take_the_step(&self) {
        let world = &self.world;
        for attempt in 0.. {
            let mut all = world.running();
            all.sort_by_key(|running| running.release == Release::First);
            for running in all {
                let keep = self.bank.node(&running).keep_state_for_rollback();
                if let Some(Ok(())) = running.process.ended.unless(keep).await {
                    world.run.note(|| format!("the state of slot {} is kept for a rollback", running.slot));
                    let mut rollback = lock(&self.rollback);
                    (rollback.has_taken_the_step, rollback.is_step_due) = (true, false);
                    return;
                }
            }

            if attempt == 0 {
                world.run.add_named(RETURNED, 1);
                for slot in &self.bad.slots {
                    world.restart(*slot, Release::Second);
                }
            }
            sleep(POLL).await;
        }
    }

    /// Returns whether a node that was rolled back answers a read.
    async fn is_any_ready_soon(&self) -> bool {
        let until_ready = async {
            loop {
                for running in
                    self.world.running().into_iter().filter(|running| running.release == Release::First)
                {
                    let credits = self.bank.node(&running).credits();
                    if running.process.ended.unless(credits).await.flatten().is_some() {
                        return;
                    }
                }
                sleep(POLL).await;
            }
        };
        timeout(2 * HOST_LIMIT, until_ready).await.is_ok()
    }

    /// Checks that the step was needed only once.
    async fn restart_without_the_step(&self) {
        let world = &self.world;
        lock(&self.rollback).is_under_way = false;

        for slot in 0..world.hosts.len() {
            let release = lock(&world.hosts[slot].state).release;
            world.restart(slot, release);
            world.until_serves(slot).await;
        }
        world.run.add_named(KEPT, lock(&self.rollback).has_taken_the_step.into());
    }

    async fn until_all_serve(&self) {
        for slot in 0..self.world.hosts.len() {
            self.world.until_serves(slot).await;
        }
    }

    // ---- checks ----

    /// Uses random nodes and checks their confirmed states, during the faults and the rollback.
    async fn audit_until(self: Arc<Self>, is_over: Arc<Flag>) {
        let mut rng = self.world.run.rng(Purpose::Clients);
        while is_over.unless(sleep(rng.exponential(INTERVAL))).await.is_some() {
            let Some(running) = self.world.any_running(&mut rng) else { continue };
            running.process.ended.unless(self.audit(&running)).await;
            running.process.ended.unless(self.bank.deposit(&running)).await;
            running.process.ended.unless(self.bank.read_credits(&running)).await;
        }
    }

    /// Checks a node's credits against the confirmed ones, if the node gets them confirmed. Returns them in that case.
    async fn audit(&self, running: &Running) -> Option<Vec<u64>> {
        let credits = self.bank.read_credits(running).await?;
        if self.bad.defect.panics() && credits.iter().any(|credit| *credit != CREDIT) {
            let what = format!("{} shows a step that was not undone: {credits:?}", running.key);
            self.world.run.fail("panic", what);
        }
        self.bank.confirm_credits(running, credits).await
    }

    async fn check_final_state(&self) {
        let world = &self.world;
        for slot in 0..world.hosts.len() {
            let credits = loop {
                let running = lock(&world.hosts[slot].state).running.clone();
                if let Some(running) = running
                    && let Some(credits) = self.audit(&running).await
                {
                    break credits;
                }
                sleep(POLL).await;
            };

            let has_trace = credits.iter().any(|credit| *credit != CREDIT);
            if has_trace && !self.bad.can_prevail(&world.plan) {
                world.run.fail("release", format!("a minority has changed the credits to {credits:?}"));
            }
            if !has_trace && lock(&self.rollback).has_taken_the_step {
                world.run.fail("release", "the rollback has needed a step, but has kept nothing".to_owned());
            }
        }
    }
}
