//! Proposals that are in flight when a connection or the leader is lost.

use std::sync::Arc;

use quorate_core::NodeId;
use quorate_runtime_tokio::Resend;
use tokio::time::sleep;

use crate::{
    cluster::{Fault, Unreliable},
    support::{Cluster, ELECTION, Place, WORK, spawn_propose, within},
};

async fn start(faults: &'static [Fault]) -> (Cluster, NodeId, [NodeId; 2]) {
    let mut cluster = Cluster::in_virtual_time(3);
    for id in cluster.ids() {
        let transport = Unreliable { inner: cluster.network.transport(id), faults, requests: Arc::default() };
        cluster.start_over(id, Arc::new(transport), |builder| builder.resend(Resend::WithTicket(b"#"))).await;
    }
    let leader = cluster.leader().await;
    within(cluster.node(leader).propose("first")).await.unwrap();

    let followers = cluster.others(leader).try_into().unwrap();
    (cluster, leader, followers)
}

/// Returns the commands that every node has applied, without their tickets.
async fn words(cluster: &Cluster) -> Vec<String> {
    within(cluster.converged()).await.iter().map(|word| word.split('#').next().unwrap().to_owned()).collect()
}

#[tokio::test(start_paused = true)]
async fn duplicated_requests_with_lost_answers_are_applied_once() {
    let (cluster, _, [follower, _]) = start(&[Fault::Duplicate]).await;
    for place in [2, 3] {
        assert_eq!(within(cluster.node(follower).propose("same")).await.unwrap(), Place(place));
    }
    assert_eq!(words(&cluster).await, ["first", "same", "same"]);
}

/// With `is_replicated`, the new leader has the entries and commits them. Otherwise they are lost, and sent again.
async fn depose_leader_with_proposals(is_replicated: bool) {
    let (cluster, leader, followers) = start(&[Fault::Nothing]).await;
    for follower in followers {
        cluster.set_store_time(follower, ELECTION / 4);
        if !is_replicated {
            cluster.network.cut_one_way(leader, follower);
        }
    }
    let local = spawn_propose(cluster.node(leader), "local");
    sleep(WORK * 10).await;
    let forwarded = spawn_propose(cluster.node(followers[0]), "forwarded");
    sleep(WORK * 10).await;

    cluster.network.isolate(leader);
    cluster.leader_of(&followers).await;
    let forwarded = within(forwarded).await.unwrap().unwrap();
    cluster.network.heal();
    let local = within(local).await.unwrap().unwrap();

    let words = words(&cluster).await;
    assert_eq!(words.len(), 3, "{words:?}");
    assert_eq!([&words[local.0 as usize - 1], &words[forwarded.0 as usize - 1]], ["local", "forwarded"]);
    assert_eq!(words[1] == "local", is_replicated);
}

#[tokio::test(start_paused = true)]
async fn proposals_that_the_new_leader_commits_get_their_replies() {
    depose_leader_with_proposals(true).await;
}

#[tokio::test(start_paused = true)]
async fn proposals_that_the_new_leader_lacks_are_sent_again() {
    depose_leader_with_proposals(false).await;
}
