//! Reports that the leader's process has ended.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use quorate_core::{Config, NodeId, Term};
use tokio::time::sleep;

use crate::support::{Cluster, LONG, until, within};
use crate::tap::Tap;

/// No test waits this long, so every election has another cause.
const NEVER: Duration = Duration::from_secs(3600);

const HEARTBEAT: Duration = Duration::from_millis(400);

fn timing(config: &mut Config) {
    config.election_timeout = NEVER;
    config.heartbeat_interval = HEARTBEAT;
}

struct Reporting {
    cluster: Cluster,
    reporters: BTreeMap<NodeId, Arc<Tap>>,
    leader: NodeId,
    followers: Vec<NodeId>,
    term: Term,
}

async fn start(mut cluster: Cluster) -> Reporting {
    let mut reporters = BTreeMap::new();
    for id in cluster.ids() {
        let reporter = Arc::new(Tap::new(cluster.network.transport(id)));
        reporters.insert(id, reporter.clone());
        cluster.start_over(id, reporter, |builder| builder.config(timing).request_timeout(LONG)).await;
    }
    within(cluster.node(cluster.first_leader().await).propose("before")).await.unwrap();
    cluster.converged().await;
    let leader = cluster.leader().await;
    let term = cluster.node(leader).leadership().borrow().term;
    Reporting { followers: cluster.others(leader), cluster, reporters, leader, term }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_replace_an_ended_leader_without_a_timeout() {
    for nodes in [3, 5] {
        let Reporting { cluster, reporters, leader, followers, .. } = start(Cluster::of(nodes)).await;
        cluster.network.isolate(leader);
        for follower in &followers {
            reporters[follower].report(leader);
        }
        within(cluster.node(followers[0]).propose("after")).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_candidate_makes_the_others_probe_the_leader() {
    let Reporting { cluster, reporters, leader, followers, .. } = start(Cluster::of(3)).await;
    cluster.network.isolate(leader);
    reporters[&followers[0]].confirms.store(true, Relaxed);
    reporters[&followers[1]].report(leader);
    within(cluster.node(followers[1]).propose("after")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_false_report_causes_no_election() {
    let Reporting { cluster, reporters, leader, followers, term } = start(Cluster::in_virtual_time(3)).await;
    let mistaken = cluster.node(followers[0]);
    cluster.network.cut_one_way(leader, mistaken.id());
    reporters[&mistaken.id()].report(leader);
    until(|| mistaken.leadership().borrow().leader.is_none().then_some(())).await;
    // Its log is up to date, so only the others' contact with the leader stops it during these turns.
    sleep(Duration::from_millis(300)).await;
    cluster.network.heal();
    within(mistaken.propose("after")).await.unwrap();
    assert_eq!((cluster.leader().await, mistaken.leadership().borrow().term), (leader, term));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_disks_do_not_prevent_the_election() {
    let Reporting { cluster, reporters, leader, followers, term } = start(Cluster::of(3)).await;
    cluster.network.isolate(leader);
    for follower in &followers {
        cluster.stores[follower].set_commit_time(HEARTBEAT * 3 / 4);
        reporters[follower].report(leader);
    }
    within(cluster.node(followers[0]).propose("after")).await.unwrap();
    assert!(cluster.node(followers[0]).leadership().borrow().term.0 <= term.0 + 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_restarts_unnoticed_needs_no_timeout() {
    let Reporting { mut cluster, leader, .. } = start(Cluster::of(3)).await;
    cluster.network.isolate(leader);
    within(cluster.node(leader).shutdown()).await;
    cluster.network.heal();
    cluster.start_node(leader, |builder| builder.config(timing)).await;
    within(cluster.node(leader).propose("after")).await.unwrap();
}
