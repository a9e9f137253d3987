//! The `formation` workload: nodes of the `quorate` crate form, grow and repair a cluster under faults. The
//! `upgrade` workload also moves them to a second release of their application.
//!
//! | module | job |
//! | --- | --- |
//! | `plan` | draws the run's settings |
//! | `hosts` | starts a node on each server, and restarts it whenever it stops |
//! | `buffers` | makes a node's buffers tiny |
//! | `chronicle` | keeps the timeline, and counts commits and elections |
//! | `disk`, `port` | a node's data directory and peer port |
//! | `state_dir` | the directory of its tables |
//! | `node` | a node of any application |
//! | `history` | follows what the disks hold, and checks clusters, ids and removals |
//! | `releases`, `bank` | the application; its clients and their checks |
//! | `rollout` | upgrades hosts and rolls them back, and checks the switch |
//! | `operator` | loses data, moves hosts, and repairs only what the nodes cannot |
//! | `learner`, `divergence`, `restore`, `rollback`, `lasting`, `timelines`, `archive` | the workloads of these names |
//! | `till`, `brittle` | the applications of `rollback`, and their faulty releases |
//! | `careless` | the runs of `divergence` whose application is not deterministic |
//! | `credits` | checks that a till's results never change |
//! | `lab` | runs copies of the hosts' directories at other addresses |
//! | `offline` | restores a backup on a host, or recovers it |
//! | `splits` | omits peers and restores backups, and checks that one cluster remains |
//! | `service` | runs a user's service, or the `service` workload, on the same hosts |
//! | `server` | runs the coordination server on them, with clients |
//! | `logs` | copies the nodes' log messages into the trace |

mod archive;
mod bank;
mod brittle;
mod buffers;
mod careless;
mod chronicle;
mod credits;
mod disk;
mod divergence;
mod history;
mod hosts;
mod lab;
mod lasting;
mod learner;
mod logs;
mod node;
mod offline;
mod operator;
mod plan;
mod port;
mod releases;
mod restore;
mod rollback;
mod rollout;
#[cfg(feature = "server")]
pub(super) mod server;
pub(crate) mod service;
mod splits;
mod state_dir;
mod till;
mod timelines;

use std::{sync::Arc, time::Duration};

use super::env::{Run, sleep};
use crate::{Options, Report, Trace, Violation};
use hosts::World;
use plan::{Plan, Trouble};

// The workload's own counters.
const FORMED: &str = "clusters formed";
const FORMED_AGAIN: &str = "later clusters formed";
const INTERRUPTED: &str = "founders interrupted";
const JOINED: &str = "nodes admitted";
const REPLACED: &str = "self-replacements";
const OLD_COPIES: &str = "old copies restored";
const MOVES: &str = "addresses changed";
const LEFTOVERS: &str = "members removed by hand";
const RESETS: &str = "runs without a surviving quorum";
const COPIES: &str = "copies that ran as a cluster";
const COPIES_REFUSED: &str = "copies refused";
const RESTORES: &str = "backups restored";
const RECOVERIES: &str = "nodes recovered";
const MERGES: &str = "restores that joined another";
const DEFEATS: &str = "stops for another cluster";
const SWITCHES: &str = "versions switched during faults";
const ROLLBACKS: &str = "hosts rolled back";
const OUTDATED: &str = "old releases refused";
const DIVERGED: &str = "stops for a corrupt state";
const REPAIRED: &str = "corrupt states repaired";
const TOO_EARLY: &str = "commands before their version";
const STATES_LOST: &str = "tables deleted or rolled back";
const STATES_DAMAGED: &str = "damaged tables found";

/// How long the recovery may take once the faults have stopped.
const PATIENCE: Duration = Duration::from_secs(120);

pub(super) fn run(options: &Options, trace: Trace) -> (Result<Report, Violation>, Trace) {
    let plan = match options.workload.as_deref() {
        Some("learner") => Plan::for_learner(options),
        Some("divergence") => Plan::for_divergence(options),
        Some("restore") => Plan::for_restore(options),
        Some("rollback") => {
            return simulate(options.seed, trace, |run| rollback::play(run, Plan::for_rollback(options)));
        }
        Some("lasting") => {
            return simulate(options.seed, trace, |run| lasting::play(run, Plan::for_lasting(options)));
        }
        Some("timelines") => {
            return simulate(options.seed, trace, |run| timelines::play(run, Plan::for_timelines(options)));
        }
        Some("archive") => {
            return simulate(options.seed, trace, |run| archive::play(run, Plan::for_archive(options)));
        }
        _ => Plan::draw(options),
    };
    if plan.mistake.is_some() {
        return simulate(options.seed, trace, |run| careless::play(run, plan));
    }
    simulate(options.seed, trace, |run| play(run, plan))
}

/// Like [`Run::simulate`], with the nodes' logs in the trace.
fn simulate<F: Future<Output = ()> + Send + 'static>(
    seed: u64,
    trace: Trace,
    scenario: impl FnOnce(Arc<Run>) -> F,
) -> (Result<Report, Violation>, Trace) {
    let (is_traced, mut logging) = (!matches!(trace, Trace::Off), None);
    let result = Run::simulate(seed, trace, |run| {
        logging = is_traced.then(|| logs::capture(&run));
        scenario(run)
    });
    drop(logging);
    result
}

async fn play(run: Arc<Run>, plan: Plan) {
    for name in [FORMED, FORMED_AGAIN, INTERRUPTED, JOINED, REPLACED, OLD_COPIES, MOVES, LEFTOVERS, RESETS] {
        run.add_named(name, 0);
    }
    if !plan.upgrades {
        for name in [COPIES, COPIES_REFUSED, RESTORES, MERGES, DEFEATS] {
            run.add_named(name, 0);
        }
    }
    run.note(|| format!("{plan:?}"));
    let launch = |builder, release, slot, _| Box::pin(releases::start(builder, release, slot)) as _;
    let world = World::start(&run, plan, Box::new(launch));
    if world.plan.restores {
        restore::begin(&world).await;
    }
    world.start_faults();
    if world.plan.upgrades {
        run.spawn(rollout::roll(world.clone()));
    }
    if let Some(slot) = world.plan.learner {
        run.spawn(learner::operate(world.clone(), slot));
    }
    let corruption = world.plan.diverges.map(|slot| run.spawn(divergence::corrupt(world.clone(), slot)));
    let clients = [(); 2].map(|()| run.spawn(bank::client(world.clone())));
    sleep(world.plan.duration).await;
    run.note(|| "the faults stop".to_owned());
    run.calm.set();

    let recovery = async {
        if world.plan.upgrades {
            rollout::upgrade_all(&world);
        }
        if let Some(corruption) = corruption {
            drop(corruption.await);
        }
        splits::until_one_cluster(&world).await;
        operator::until_whole(&world).await;
        if world.plan.troubles.contains(&Trouble::Copy) {
            lab::run_beside_originals(&world).await;
        }
        if world.plan.upgrades {
            rollout::until_switched(&world, 2).await;
        }
        for client in clients {
            drop(client.await);
        }
        bank::use_every_node(&world).await;
        world.stop().await;
    };
    world.within_patience("no working cluster of all hosts", recovery).await;
}
