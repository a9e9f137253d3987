//! Runs a `StateMachine` on the bare runtime: hosts with one or more groups, whose membership an operator manages. The
//! state machine is a user's, or one that the model stack also has, such as `register`.
//!
//! [`plan`] draws the settings, and [`cluster`] starts the hosts on the harness and checks why they stop. Each replica is
//! the [state machine under test](app) inside a [`probe`], which reports what it applies to the check of linearizability.
//! [`clients`] write and read, while the [`operator`] changes the membership and makes mistakes.
//!
//! After the fault phase, all of them must finish and the replicas must converge. The recordings of all nodes are then
//! replayed, which checks the core invariants.

mod app;
mod clients;
mod cluster;
mod operator;
mod plan;
mod probe;

use std::sync::Arc;

use quorate_runtime_tokio::Node;

use app::App;

use crate::{
    Options, Trace,
    real::{
        checks::recordings,
        env::{Run, Traced, sleep},
        harness::simulate,
    },
    workload::custom::Custom,
};
use cluster::Cluster;
use plan::Plan;
use probe::Top;

pub(super) fn run(options: &Options, custom: &Custom, trace: Trace) -> Traced {
    simulate(options.seed, trace, |run| play(run, options.clone(), custom.clone()))
}

async fn play(run: Arc<Run>, options: Options, custom: Custom) {
    let plan = Plan::draw(&options, &custom);
    run.note(|| format!("{plan:?}"));
    let cluster = Cluster::start(&run, App::new(&plan, &custom), plan);

    let leaders = cluster.clone();
    cluster.harness.start_faults(move || leaders.leader(0).map(|leader| leader.slot));
    let (clients, operator) = (clients::start(&cluster), operator::start(&cluster));
    cluster.harness.fault_phase().await;

    let recovered = async {
        for task in operator {
            cluster.within_limit("the operator's last procedure has not finished", task).await?.ok()?;
        }
        for task in clients {
            cluster.within_limit("a client's last call has not returned", task).await?.ok()?;
        }
        cluster
            .within_limit("not every node serves writes and reads", clients::use_every_node(&cluster))
            .await?;
        cluster.within_limit("the replicas have not converged", converge(&cluster)).await?;
        let survivor = cluster.members().pop()?;
        cluster.within_limit("the hosts have not shut down", cluster.stop()).await?;
        if let Err(error) = cluster.force_single(&survivor)
            && !survivor.rotten.is_set()
            && !cluster.has_snapshot_rot(&survivor)
        {
            run.fail("stop", format!("node {} cannot be recovered alone: {error}", survivor.id));
        }
        Some(())
    };
    if recovered.await.is_some() {
        for (group, ledger) in cluster.ledgers.iter().enumerate() {
            run.check(ledger.finish(cluster.app.replica()));
            recordings::replay(&run, cluster.take_recordings(group));
        }
    }
}

/// Waits until every replica has applied every command and has no snapshot in progress. The ledger has compared
/// their states on the way.
async fn converge(cluster: &Cluster) {
    for (group, ledger) in cluster.ledgers.iter().enumerate() {
        for member in cluster.members() {
            loop {
                if let Some(replica) = member.replica(group)
                    && replica.node.read_stale(|top| top.probe().position()).await == Ok(ledger.len())
                    && replica.node.snapshot_progress().is_empty()
                {
                    cluster.run.digest(&replica.node.snapshot_counts().received_bytes);
                    check_membership(&cluster.run, &replica.node).await;
                    break;
                }
                sleep(20_000).await;
            }
        }
    }
}

/// Checks that a snapshot would have the membership of the log, which no longer changes.
async fn check_membership(run: &Run, node: &Node<Top>) {
    let Ok((snapshot, _)) = node.freeze().await else { return };
    let Ok(status) = node.status().await else { return };

    let expected = status.raft.membership;
    if snapshot.membership != expected {
        run.fail(
            "P1",
            format!("a snapshot of node {} has {:?}, and not {expected:?}", node.id(), snapshot.membership),
        );
    }
}
