//! `Builder::leader_preference`.

use quorate_core::NodeId;
use tokio::time::{Instant, sleep};

use crate::support::{Cluster, ELECTION, until, within};

async fn start(preferences: [u8; 3]) -> Cluster {
    let mut cluster = Cluster::in_virtual_time(3);
    for (id, preference) in cluster.ids().into_iter().zip(preferences) {
        cluster.start_node(id, |builder| builder.leader_preference(preference)).await;
    }
    cluster
}

async fn until_leads(cluster: &Cluster, id: NodeId) {
    until(|| (cluster.node(id).leadership().borrow().leader == Some(id)).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn preferred_node_takes_over_with_backoff() {
    let began = Instant::now();
    let cluster = start([0, 0, 1]).await;
    until_leads(&cluster, NodeId(3)).await;
    assert!(began.elapsed() >= ELECTION * 10);

    let began = Instant::now();
    within(cluster.node(NodeId(3)).transfer_leadership(Some(NodeId(1)))).await.unwrap();
    until(|| (cluster.node(NodeId(3)).leadership().borrow().leader == Some(NodeId(1))).then_some(())).await;
    until_leads(&cluster, NodeId(3)).await;
    assert!(began.elapsed() >= ELECTION * 20);
}

#[tokio::test(start_paused = true)]
async fn preferred_node_takes_over_a_quiescent_group() {
    let mut cluster = Cluster::in_virtual_time(3);
    for id in cluster.ids() {
        let preference = u8::from(id == NodeId(3));
        cluster.start_node(id, |builder| builder.leader_preference(preference).quiesce_after(ELECTION)).await;
    }
    assert_ne!(cluster.leader().await, NodeId(3));
    until_leads(&cluster, NodeId(3)).await;
}

#[tokio::test(start_paused = true)]
async fn equal_preferences_cause_no_transfer() {
    let cluster = start([7, 7, 7]).await;
    let leader = cluster.leader().await;
    sleep(ELECTION * 14).await;
    assert_eq!(cluster.leader().await, leader);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_cannot_keep_up_does_not_take_over() {
    let cluster = start([0, 0, 1]).await;
    let leader = cluster.node(cluster.leader().await);
    cluster.set_store_time(NodeId(3), ELECTION * 2);
    let (began, term) = (Instant::now(), leader.leadership().borrow().term);
    while began.elapsed() < ELECTION * 26 {
        // A transfer would refuse this, even if it then failed.
        within(leader.try_propose("load")).await.unwrap();
        sleep(ELECTION / 4).await;
    }
    assert_eq!(leader.leadership().borrow().term, term);
}
