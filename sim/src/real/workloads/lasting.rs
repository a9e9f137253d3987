//! The `lasting` workload: one fault that does not go away. Its checks apply while the fault lasts.
//!
//! - `progress`: Every deposit through a sound host succeeds. After a while, it does so soon, and no useless member votes.
//! - `churn`: The fault causes a bounded number of elections and membership changes.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quorate_core::Membership;
use quorate_runtime_tokio::NodeStatus;

use super::common::{bank::Bank, releases};
use crate::{
    Options, Trace,
    real::{
        env::{Run, Traced, lock, sleep},
        harness::simulate,
        nodes::{
            deployment::{self, Launch},
            faults,
            host::{DiskChange, FULL_DISK},
            operator::POLL,
            plan::Plan,
            world::{Running, World},
        },
    },
    rng::{Purpose, Rng},
};

/// When the host that becomes a standby starts, in µs. The cluster has formed by then.
const STANDBY_STARTS: u64 = 5_000_000;

// These times are in election timeouts.

/// How long the cluster has to adapt.
const SETTLE: u64 = 20;

/// How long it is then watched.
const WATCH: u64 = 40;

/// How long it may take until a dead voter has lost its vote.
const REPLACE: u64 = 28;

/// How long it may take until a dead standby is removed.
const FORGET: u64 = 60;

/// How long a deposit may take while the cluster adapts.
const ADAPTING: u64 = 20;

/// The terms that one fault may cost.
const MAX_TERMS: u64 = 3;

/// The changes of the voters that one lost voter may cost: a swap with its joint step, or a promotion and a demotion.
const MAX_CHANGES: usize = 2;

#[derive(Clone, Copy, Debug)]
enum Fault {
    SlowLeader,
    HungLeader,
    /// The leader's state machine takes seconds for each piece of work.
    StuckLeader,
    SlowDisks,
    /// Between the leader and one follower.
    CutLink,
    /// A follower's disk hangs, beside a standby.
    HungVoter,
    /// A follower is cut off again and again, beside a standby.
    FlappingVoter,
    /// A follower's disk hangs, beside a standby whose full disk would make the cluster refuse deposits.
    FullStandby,
    /// Each machine dies twice, and is replaced by an empty one at a new address.
    Replacements,
}

impl Fault {
    const ALL: [Self; 9] = [
        Self::SlowLeader,
        Self::HungLeader,
        Self::StuckLeader,
        Self::SlowDisks,
        Self::CutLink,
        Self::HungVoter,
        Self::FlappingVoter,
        Self::FullStandby,
        Self::Replacements,
    ];

    const fn has_standby(self) -> bool {
        self.costs_a_vote() || matches!(self, Self::FullStandby)
    }

    const fn costs_a_vote(self) -> bool {
        matches!(self, Self::HungVoter | Self::FlappingVoter)
    }
}

pub(crate) fn run(options: &Options, trace: Trace) -> Traced {
    simulate(options.seed, trace, |run| play(run, plan(options)))
}

/// Draws the settings for a cluster whose only fault is the one that lasts.
fn plan(options: &Options) -> Plan {
    let founders = options.nodes.unwrap_or(Rng::new(options.seed, Purpose::Rare).pick(&[3, 3, 5])).max(3);
    let plan = Plan::for_service(&Options { nodes: Some(founders), ..options.clone() });
    Plan { faults: Vec::new(), host_faults: Vec::new(), has_slow_jobs: false, wrong_clock: None, ..plan }
}

async fn play(run: Arc<Run>, mut plan: Plan) {
    let mut rng = run.rng(Purpose::Operator);
    let fault = rng.pick(&Fault::ALL);
    let voters = plan.founders;
    plan.starts.extend(fault.has_standby().then_some(STANDBY_STARTS));
    let forgets = matches!(fault, Fault::Replacements) && rng.chance(0.5);
    run.note(|| format!("{fault:?}"));

    let bank = Bank::new(&run, plan, releases::ALL);
    let world = &bank.world;
    world.start(&deployment::from_fn(move |mut builder, Launch { slot, release, .. }| {
        if fault.has_standby() {
            builder = builder.voters(voters);
        }
        if matches!(fault, Fault::FullStandby) && slot == voters {
            builder = builder.hooks(|hooks| hooks.measure_space(|| FULL_DISK));
        }
        if forgets {
            builder = builder.forget_after(Duration::from_secs(1));
        }
        Box::pin(releases::start(builder, release, slot))
    }));
    world.until_formed().await;
    let clients = bank.start_clients();

    match fault {
        Fault::Replacements => {
            replace_all_twice(&bank, &mut rng).await;
            expect_members(world, if forgets { voters } else { voters * 3 }).await;
        }
        _ => endure(&bank, fault, &mut rng).await,
    }
    world.harness.end_faults();

    world.within_limit("no working cluster after the fault", bank.finish(clients)).await;
}

async fn endure(bank: &Bank, fault: Fault, rng: &mut Rng) {
    let world = &bank.world;
    let timeout = timeouts(world, 1);
    if fault.has_standby() {
        sleep(timeouts(world, SETTLE)).await;
    }
    let (leader, before) = until_led(world).await;
    let founders = world.plan.founders;
    let follower = (leader + 1 + rng.index(founders - 1)) % founders;
    let follower_id = world.running().iter().find(|it| it.slot == follower).map(|it| it.node.id());

    // A deposit takes a few syncs and round trips.
    let mut limit = 100_000 + 12 * world.plan.latency;
    let forever = timeouts(world, SETTLE + WATCH + ADAPTING);
    let server = &world.hosts[leader].server;
    let link = [(leader, follower), (follower, leader)];
    let cut = rng.pick(&[&link[..], &link[..1], &link[1..]]);
    let mut flapping = None;
    match fault {
        Fault::SlowLeader => server.set_sync_time(rng.between(150_000, 300_000)),
        Fault::HungLeader => server.set_sync_time(forever),
        Fault::StuckLeader => server.slow_apply(Some(timeouts(world, 20))),
        Fault::SlowDisks => {
            let time = rng.between(timeout / 4, timeout * 3 / 2);
            world.hosts.iter().for_each(|host| host.server.set_sync_time(time));
            limit += 8 * time;
        }
        Fault::CutLink => world.harness.network.set_cut(cut, true),
        Fault::HungVoter | Fault::FullStandby => world.hosts[follower].server.set_sync_time(forever),
        Fault::FlappingVoter => flapping = Some(world.run.spawn(flap(world.clone(), follower))),
        Fault::Replacements => {}
    }

    let impaired = match fault {
        Fault::SlowLeader | Fault::HungLeader | Fault::StuckLeader => Some(leader),
        Fault::HungVoter | Fault::FlappingVoter | Fault::FullStandby => Some(follower),
        Fault::SlowDisks | Fault::CutLink | Fault::Replacements => None,
    };
    let mut memberships = vec![before.raft.membership.clone()];
    for (length, limit) in [(SETTLE, limit + timeouts(world, ADAPTING)), (WATCH, limit + timeout / 2)] {
        let until = world.run.now() + timeouts(world, length);
        while world.run.now() < until {
            for running in world.running().iter().filter(|running| Some(running.slot) != impaired) {
                expect_deposit(bank, running, limit).await;
            }
            memberships.push(until_led(world).await.1.raft.membership);
            sleep(timeout).await;
        }
    }

    let after = until_led(world).await.1.raft;
    expect_few_terms(world, after.term.0 - before.raft.term.0);
    expect_few_changes(world, memberships, if fault.costs_a_vote() { MAX_CHANGES } else { 0 });

    let has_lost_vote = follower_id.is_some_and(|id| !after.membership.is_voter(id));
    if after.membership.voters().len() != founders || has_lost_vote != fault.costs_a_vote() {
        world.run.fail("progress", format!("after {fault:?} in slot {follower}: {:?}", after.membership));
    }
    world.run.add_named("voters replaced by a standby", has_lost_vote.into());

    if matches!(fault, Fault::CutLink) {
        world.harness.network.set_cut(cut, false);
    }
    for host in &world.hosts {
        host.server.set_sync_time(0);
        host.server.slow_apply(None);
    }
    if let Some(flapping) = flapping {
        world.run.calm.set();
        drop(flapping.await);
    }
}

/// Cuts all links of `slot` for long enough that it loses its vote, and heals them for long enough that it could get one.
async fn flap(world: Arc<World>, slot: usize) {
    let others = (0..world.hosts.len()).filter(|other| *other != slot);
    let links: Vec<_> = others.flat_map(|other| [(slot, other), (other, slot)]).collect();
    while !world.run.calm.is_set() {
        world.harness.network.set_cut(&links, true);
        sleep(timeouts(&world, 10)).await;
        world.harness.network.set_cut(&links, false);
        sleep(timeouts(&world, 14)).await;
    }
}

async fn replace_all_twice(bank: &Bank, rng: &mut Rng) {
    let world = &bank.world;
    let hosts = world.hosts.len();
    for slot in [rng.sample(hosts, hosts), rng.sample(hosts, hosts)].concat() {
        let before = until_led(world).await.1.raft;
        world.run.note(|| format!("slot {slot} is replaced"));
        *lock(&world.blackout_until) = world.run.now() + rng.below(timeouts(world, 10));
        lock(&world.hosts[slot].state).disk_change = Some(DiskChange::Wipe);
        faults::relocate(world, slot, rng);

        let deadline = world.run.now() + timeouts(world, REPLACE);
        let mut memberships = vec![before.membership];
        loop {
            sleep(POLL).await;
            if let Some(survivor) = world.any_running(rng).filter(|running| running.slot != slot) {
                expect_deposit(bank, &survivor, timeouts(world, ADAPTING)).await;
            }

            let status = until_led(world).await.1.raft;
            memberships.push(status.membership.clone());

            let running: BTreeSet<_> = world.running().iter().map(|running| running.node.id()).collect();
            let do_all_vote = status.membership.voters().iter().eq(&running) && !status.membership.is_joint();
            if running.len() == hosts && do_all_vote {
                expect_few_terms(world, status.term.0 - before.term.0);
                break;
            }
            if world.run.now() > deadline {
                let what =
                    format!("the nodes {running:?} run, but the membership is {:?}", status.membership);
                return world.run.fail("progress", what);
            }
        }

        world.run.add_named("machines replaced", 1);
        expect_few_changes(world, memberships, MAX_CHANGES);
    }
}

/// Checks the number of members, once the dead ones could have been removed.
async fn expect_members(world: &World, expected: usize) {
    sleep(timeouts(world, FORGET)).await;
    let membership = until_led(world).await.1.raft.membership;
    if membership.members().len() != expected {
        world.run.fail("progress", format!("there should be {expected} members: {membership:?}"));
    }
}

fn expect_few_changes(world: &World, mut samples: Vec<Membership>, limit: usize) {
    samples.dedup_by(|later, earlier| {
        later.voters() == earlier.voters() && later.is_joint() == earlier.is_joint()
    });
    if samples.len() > limit + 1 {
        world.run.fail("churn", format!("one fault has led through the memberships {samples:?}"));
    }
}

fn expect_few_terms(world: &World, terms: u64) {
    world.run.add_named("leaders replaced", terms);
    if terms > MAX_TERMS {
        world.run.fail("churn", format!("one fault has cost {terms} terms"));
    }
}

async fn expect_deposit(bank: &Bank, running: &Running, limit: u64) {
    let world = &bank.world;
    let began = world.run.now();
    let has_succeeded = bank.deposit(running).await;

    let took = world.run.now() - began;
    if !has_succeeded || took > limit {
        let outcome = if has_succeeded { "succeeds" } else { "fails" };
        world.run.fail("progress", format!("a deposit at {} {outcome} after {took} µs", running.key));
    }
}

/// Returns the slot and the status of the leader.
async fn until_led(world: &World) -> (usize, NodeStatus) {
    let mut found = None;
    let search = async {
        while found.is_none() {
            match world.leader() {
                Some(leader) => found = leader.node.status().await.map(|status| (leader.slot, status)),
                None => sleep(POLL).await,
            }
        }
    };
    world.within_limit("there is no leader", search).await;

    // A run that has failed is not polled again.
    match found {
        Some(found) => found,
        None => std::future::pending().await,
    }
}

fn timeouts(world: &World, count: u64) -> u64 {
    world.plan.election_timeout.as_micros() as u64 * count
}
