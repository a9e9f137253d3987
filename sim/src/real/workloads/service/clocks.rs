//! An operator who sets most wall clocks ahead for a moment, and then resets the service's clock.

use quorate::tables::Tables;

use super::{
    Oracle,
    command::{Clocks, Op},
    subject::{InMemory, OnTables, Subject},
    writes,
};
use crate::{
    Options, Profile,
    real::{
        env::{Fault, lock, sleep},
        nodes::{faults::HostFault, node::AnyNode, operator::POLL, plan::Plan, world::World},
    },
    report::timeline::Kind,
    rng::{Purpose, Rng},
};

pub(super) const RESETS: &str = "clock resets";

#[derive(Clone, Copy)]
enum Call {
    /// Tells the model of a stage.
    Announce(Clocks),
    Reset,
}

/// Adds the faults that test a service's clock. Returns whether the wall clocks jump.
pub(super) fn draw_faults(plan: &mut Plan, options: &Options) -> bool {
    let rng = &mut Rng::new(options.seed, Purpose::Disk);
    if Fault::allowed(options.profile, &options.without).contains(&Fault::Crash) && rng.chance(0.4) {
        plan.host_faults.extend([HostFault::Blackout; 2]);
    }
    options.profile != Profile::Calm && plan.wrong_clock.is_none() && rng.chance(0.5)
}

pub(super) async fn jump_and_reset(oracle: &Oracle, world: &World) {
    let mut rng = world.run.rng(Purpose::Operator);
    sleep(rng.below(world.plan.duration / 2)).await;
    insist(oracle, world, Call::Announce(Clocks::Jumping)).await;

    world.event_log.record(None, Kind::Fault, "most wall clocks are a day ahead");
    *lock(&world.fast_clocks) = rng.sample(world.hosts.len(), world.hosts.len() / 2 + 1);
    sleep(rng.below(5_000_000)).await;
    lock(&world.fast_clocks).clear();

    insist(oracle, world, Call::Reset).await;
    world.event_log.record(
        None,
        Kind::Fault,
        "the wall clocks are right again, and the service's clock is reset",
    );
    world.run.add_named(RESETS, 1);
    insist(oracle, world, Call::Announce(Clocks::Reset)).await;
}

/// Repeats a call on random nodes until it succeeds.
async fn insist(oracle: &Oracle, world: &World, call: Call) {
    let mut rng = world.run.rng(Purpose::Operator);
    loop {
        if let Some(running) = world.any_running(&mut rng)
            && running.process.ended.unless(on_any_release(oracle, &running.node, call)).await == Some(true)
        {
            return;
        }
        sleep(POLL).await;
    }
}

/// Returns whether the call has succeeded.
async fn on_any_release(oracle: &Oracle, node: &AnyNode, call: Call) -> bool {
    on::<InMemory<1>>(oracle, node, call).await
        || on::<InMemory<2>>(oracle, node, call).await
        || on::<Tables<OnTables<1>>>(oracle, node, call).await
        || on::<Tables<OnTables<2>>>(oracle, node, call).await
}

async fn on<S: Subject>(oracle: &Oracle, node: &AnyNode, call: Call) -> bool {
    if !node.is::<S>() {
        return false;
    }
    match call {
        Call::Announce(stage) => {
            writes::propose(oracle, node.typed::<S>(), vec![Op::Clocks(stage)]).await.is_ok()
        }
        Call::Reset => node.typed::<S>().reset_clock().await.is_ok(),
    }
}
