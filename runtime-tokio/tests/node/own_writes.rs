//! A node's local reads include the writes that it has acknowledged.

use std::{sync::Arc, time::Duration};

use quorate_core::{Index, NodeId};
use quorate_runtime_tokio::{Consistency, ReadError};
use tokio::time::Instant;

use crate::{
    support::{Cluster, Words},
    tap::Tap,
};

const SLOW_SYNC: Duration = Duration::from_millis(100);

/// Returns a cluster, and a follower that applies each entry well after the leader has replied.
async fn with_slow_follower() -> (Cluster, NodeId) {
    let mut cluster = Cluster::in_virtual_time(3);
    for id in cluster.ids() {
        let tap = Tap::new(cluster.network.transport(id));
        cluster.start_over(id, Arc::new(tap), |builder| builder).await;
    }
    let follower = cluster.others(cluster.leader().await)[0];
    cluster.converged().await;
    cluster.set_store_time(follower, SLOW_SYNC);
    (cluster, follower)
}

#[tokio::test(start_paused = true)]
async fn the_reader_waits_and_the_writer_does_not() {
    let (cluster, follower) = with_slow_follower().await;
    let node = cluster.node(follower);
    let last = |words: &Words| words.texts().pop().unwrap_or_default();

    for consistency in [Consistency::Stale, Consistency::AtLeast(Index(1))] {
        let began = Instant::now();
        node.propose("a").await.unwrap();
        assert!(began.elapsed() < SLOW_SYNC);
        assert_eq!(node.read_with(consistency, last).await.unwrap(), "a");

        node.propose("b").await.unwrap();
        assert_eq!(node.glance(consistency, last).await.unwrap(), "b");
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_is_cut_off_fails_reads_but_can_be_inspected() {
    let (cluster, follower) = with_slow_follower().await;
    let node = cluster.node(follower);
    node.propose("a").await.unwrap();
    cluster.network.isolate(follower);

    assert!(matches!(node.read_stale(Words::texts).await, Err(ReadError::Behind { .. })));
    assert!(node.inspect(Words::texts).await.unwrap().is_empty());

    cluster.network.heal();
    assert_eq!(node.read_stale(Words::texts).await.unwrap(), ["a"]);
}
