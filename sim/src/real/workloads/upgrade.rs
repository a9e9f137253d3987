//! The `upgrade` workload: hosts are upgraded to a second release of the bank and rolled back, while they also lose data.
//!
//! In the end all get the second release, and the cluster must switch to it. The check `version` is in
//! [`migrations`](crate::real::checks::migrations).

use std::sync::Arc;

use super::common::bank::{self, Bank};
use crate::{
    Options, Trace,
    real::{
        env::{Run, Traced, lock},
        harness::simulate,
        nodes::{plan::Plan, rollout},
    },
};

pub(crate) fn run(options: &Options, trace: Trace) -> Traced {
    simulate(options.seed, trace, |run| play(run, Plan::draw(options)))
}

async fn play(run: Arc<Run>, plan: Plan) {
    run.declare(bank::MEMBER_COUNTERS);
    let bank = Bank::start(&run, plan);
    let world = &bank.world;

    world.start_faults();
    run.spawn(roll(bank.clone()));
    let clients = bank.start_clients();
    world.harness.fault_phase().await;

    let recovery = async {
        rollout::upgrade_all(world);
        bank.until_recovered().await;
        rollout::until_switched(world, 2).await;
        bank.finish(clients).await;
    };
    world.within_limit("no working cluster of all hosts", recovery).await;
}

async fn roll(bank: Arc<Bank>) {
    rollout::roll(bank.world.clone()).await;
    bank.world.run.add_named(rollout::SWITCHES, lock(&bank.migrations).switched() as u64);
}
