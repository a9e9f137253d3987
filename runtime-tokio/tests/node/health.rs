//! Leaders whose disk is stuck, and groups that sleep.

use std::time::Duration;

use quorate_core::{NodeId, StateMachine};
use quorate_runtime_tokio::{MemoryNetwork, Node};

use crate::{
    quiescence::{replaced, start},
    support::{Cluster, ELECTION, WORK, Words, until_status, within},
};

/// Longer than the stall timeout, and shorter than the request timeout.
const STUCK: Duration = Duration::from_secs(4);

#[tokio::test(start_paused = true)]
async fn leader_with_a_stalled_disk_transfers_leadership() {
    let cluster = Cluster::in_virtual_time(3).started(|builder| builder).await;
    let leader = cluster.leader().await;
    within(cluster.node(leader).propose("before")).await.unwrap();
    cluster.set_store_time(leader, STUCK);
    let other = cluster.others(leader)[0];
    // What it sends out is committed by the others, without its disk.
    within(cluster.node(other).propose("meanwhile")).await.unwrap();
    let next =
        within(cluster.node(other).until(|now| now.leadership.leader.is_some_and(|now| now != leader)));
    let next = next.await.unwrap().leadership.leader.unwrap();
    within(cluster.node(next).propose("after")).await.unwrap();
    assert!(cluster.node(leader).status().await.unwrap().counts.disk_stalls > 0);
    cluster.set_store_time(leader, WORK);
    assert_eq!(within(cluster.converged()).await, ["before", "meanwhile", "after"]);
}

#[tokio::test(start_paused = true)]
async fn stalled_leader_stays_if_no_disk_is_better() {
    let cluster = Cluster::in_virtual_time(3).started(|builder| builder).await;
    let leader = cluster.node(cluster.leader().await);
    within(leader.propose("before")).await.unwrap();
    let before = *leader.leadership().borrow();

    cluster.ids().into_iter().for_each(|id| cluster.set_store_time(id, ELECTION * 2));
    for _ in 0..10 {
        within(leader.propose("slow")).await.unwrap();
    }
    assert_eq!(*leader.leadership().borrow(), before);
}

#[tokio::test(start_paused = true)]
async fn stalled_leader_stays_if_all_disks_hang() {
    let cluster =
        Cluster::in_virtual_time(3).started(|builder| builder.disk_stall_timeout(ELECTION / 4)).await;
    let leader = cluster.node(cluster.leader().await);
    within(leader.propose("before")).await.unwrap();
    let before = *leader.leadership().borrow();

    cluster.ids().into_iter().for_each(|id| cluster.set_store_time(id, STUCK));
    within(leader.propose("stuck")).await.unwrap();
    assert_eq!(*leader.leadership().borrow(), before);
}

#[tokio::test(start_paused = true)]
async fn leader_hands_over_to_the_node_that_reaches_everybody() {
    let cluster = Cluster::in_virtual_time(3).started(|builder| builder).await;
    let leader = cluster.leader().await;
    let term = cluster.node(leader).leadership().borrow().term;
    let [cut_off, bridge] = cluster.others(leader)[..] else { panic!() };

    cluster.network.cut(leader, cut_off);
    within(cluster.node(cut_off).propose("word")).await.unwrap();
    tokio::time::sleep(ELECTION * 100).await;
    let now = *cluster.node(cut_off).leadership().borrow();
    assert_eq!((now.leader, now.term.0), (Some(bridge), term.0 + 1));
}

#[tokio::test(start_paused = true)]
async fn leader_with_a_slow_disk_hands_over_once() {
    let cluster = Cluster::in_virtual_time(3).started(|builder| builder).await;
    let slow = cluster.leader().await;
    let term = cluster.node(slow).leadership().borrow().term;
    cluster.set_store_time(slow, Duration::from_millis(100));

    let client = cluster.node(cluster.others(slow)[0]);
    for _ in 0..100 {
        within(client.propose("word")).await.unwrap();
        tokio::time::sleep(ELECTION / 4).await;
    }
    assert_ne!(cluster.leader().await, slow);
    assert_eq!(client.leadership().borrow().term.0, term.0 + 1);
}

#[tokio::test(start_paused = true)]
async fn sole_voter_keeps_leading_with_a_stalled_disk() {
    let cluster = Cluster::in_virtual_time(1).started(|builder| builder).await;
    let node = cluster.node(NodeId(1));
    within(node.propose("before")).await.unwrap();
    cluster.set_store_time(NodeId(1), STUCK);
    within(node.propose("slow")).await.unwrap();
    assert_eq!(node.leadership().borrow().leader, Some(NodeId(1)));
    assert_eq!(node.status().await.unwrap().counts.disk_stalls, 0);
}

/// Three nodes that may sleep.
async fn sleepers() -> (MemoryNetwork, Vec<Node<Words>>) {
    let (network, ids) = (MemoryNetwork::new(), [1, 2, 3].map(NodeId));
    let mut nodes = Vec::new();
    for id in ids {
        nodes.push(start(id, network.transport(id)).await);
    }
    (network, nodes)
}

pub(crate) async fn all_asleep<S: StateMachine>(nodes: &[Node<S>]) {
    for node in nodes {
        until_status(node, |status| status.raft.asleep).await;
    }
}

#[tokio::test(start_paused = true)]
async fn idle_group_quiesces_and_wakes_for_requests() {
    let (_network, nodes) = sleepers().await;
    within(nodes[0].propose("work")).await.unwrap();
    all_asleep(&nodes).await;
    let messages = async |at: usize| nodes[at].status().await.unwrap().counts.messages;
    let before = messages(0).await + messages(1).await + messages(2).await;
    tokio::time::sleep(3 * ELECTION).await;
    assert_eq!(messages(0).await + messages(1).await + messages(2).await, before, "nobody says anything");
    let term = nodes[0].leadership().borrow().term;
    for node in &nodes {
        within(node.propose(format!("by {}", node.id()))).await.unwrap();
        all_asleep(&nodes).await;
        assert_eq!(within(node.read(|words| words.words.len())).await.unwrap(), node.id().0 as usize + 1);
        all_asleep(&nodes).await;
    }
    assert_eq!(nodes[0].leadership().borrow().term, term, "the leader stays");
}

#[tokio::test(start_paused = true)]
async fn quiescent_group_replaces_a_dropped_leader() {
    let (_network, mut nodes) = sleepers().await;
    within(nodes[0].propose("work")).await.unwrap();
    all_asleep(&nodes).await;
    let leader = nodes[0].leadership().borrow().leader.unwrap();
    let gone = nodes.iter().position(|node| node.id() == leader).unwrap();
    // Without handing over: its handle is dropped.
    drop(nodes.remove(gone));
    replaced(&nodes, leader).await;
    within(nodes[0].propose("on")).await.unwrap();
}
