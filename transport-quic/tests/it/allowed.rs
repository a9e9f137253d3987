//! Restrictions on which nodes of a cluster may communicate.

use std::{collections::BTreeSet, time::Duration};

use quorate_core::NodeId;
use quorate_runtime_tokio::Transport as _;

use crate::common::{
    Cluster, GROUP, assert_closed, eventually, heartbeat, met, raw_client, raw_connection, warned,
};

fn only(nodes: &[u64]) -> Option<BTreeSet<NodeId>> {
    Some(nodes.iter().copied().map(NodeId).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refuses_a_peer_that_is_not_on_the_allow_list() {
    let cluster = Cluster::of(3);
    let a = cluster.start_with(1, |options| options.allow = only(&[2]));
    let (b, c) = (cluster.start(2), cluster.start(3));
    a.exchanges_with(&b).await;
    let why = "node 3 is not on the allow-list";
    warned(&["refusing a connection", &format!("from={}", c.address()), "address_of=3", why]).await;
    warned(&["the peer refuses this node", "peer=1", &format!("from={}", a.address()), why]).await;
    // Nor does it dial them, or take anything from them.
    assert_eq!(a.peer(c.id).connections, 0);
    assert!(a.inbox.from(c.id).is_empty() && a.transport.stats().refused.not_allowed > 0);
    assert!(a.transport.forward(GROUP, c.id, "x".into()).await.is_err());

    let client = raw_client(&cluster.ca, Some(&cluster.ca.issue(NodeId(9)).unwrap()));
    assert_closed(&raw_connection(&cluster, &client, &a).await, 9).await;
    assert!(a.transport.stats().peers.iter().all(|peer| peer.peer != NodeId(9)), "no account is kept");

    a.transport.set_allowed(only(&[2, 3]));
    a.exchanges_with(&c).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_from_the_allow_list_closes_the_connection() {
    let cluster = Cluster::of(3);
    // Nobody waits for the next look.
    let a = cluster.start_with(1, |options| options.limits.recheck = Duration::from_secs(3600));
    let (b, c) = (cluster.start(2), cluster.start(3));
    met(&[&a, &b, &c]).await;
    let connections = a.peer(c.id).connections;
    a.transport.set_allowed(only(&[3]));
    eventually("it is cut off", || !a.peer(b.id).connected).await;
    assert_eq!(a.transport.stats().disallowed, 1);
    warned(&["the peer refuses this node", "peer=1", &format!("from={}", a.address()), "node 2 is not on"])
        .await;
    eventually("it is refused", || a.transport.stats().refused.not_allowed > 0).await;
    eventually("it knows why", || b.peer(a.id).disallows && !b.peer(c.id).disallows).await;
    let heard = a.inbox.from(b.id).len();
    b.send(&a, heartbeat(1));
    a.exchanges_with(&c).await;
    assert_eq!(a.peer(c.id).connections, connections, "the others are left alone");
    assert_eq!(a.inbox.from(b.id).len(), heard);

    a.transport.set_allowed(None);
    a.exchanges_with(&b).await;
    assert!(!b.peer(a.id).disallows);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_learns_of_its_admission_without_a_message() {
    let cluster = Cluster::of(2);
    let (a, b) = (cluster.start_with(1, |options| options.allow = only(&[])), cluster.start(2));
    eventually("it is refused, and knows why", || b.peer(a.id).disallows).await;
    a.transport.set_allowed(None);
    let is_let_in = || b.peer(a.id).connected && !b.peer(a.id).disallows;
    eventually("it is let in, and knows it", is_let_in).await;
    assert!(b.inbox.all().is_empty());
}
