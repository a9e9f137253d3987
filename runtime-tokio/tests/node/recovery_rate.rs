//! The rate of a snapshot transfer while the group lacks a voter.

use std::{future::ready, num::NonZeroU64, sync::Arc, time::Duration};

use quorate_core::{Index, Membership, NodeId};
use quorate_runtime_tokio::{BoxFuture, Builder, MemoryStore, SnapshotGuard, SnapshotLimits, SnapshotPolicy};
use tokio::time::{Instant, sleep};

use crate::support::{Cluster, Words, until, until_status, within};

struct PrioritizesRecovery;

impl SnapshotGuard for PrioritizesRecovery {
    fn approve(&self, _: Index, _: bool) -> BoxFuture<Result<(), String>> {
        Box::pin(ready(Ok(())))
    }

    fn is_in_doubt(&self) -> bool {
        false
    }

    fn prioritizes_recovery(&self) -> bool {
        true
    }
}

fn configure(builder: Builder<Words>) -> Builder<Words> {
    let rate = NonZeroU64::new(64 << 10);
    let limits = SnapshotLimits {
        send_rate: rate,
        receive_rate: rate,
        chunk_bytes: 4 << 10,
        ..SnapshotLimits::default()
    };

    builder
        .snapshots(SnapshotPolicy { keep_entries: 0, ..SnapshotPolicy::manual() })
        .snapshot_limits(limits)
        .max_snapshot_speedup(16)
        .guard_snapshots(Arc::new(PrioritizesRecovery))
}

/// Returns the virtual seconds in which a new learner receives 1 MB at a configured 64 KiB/s, while the proposals on
/// both sides are slow. `silent` of the `voters` do not answer.
async fn transfer_seconds(voters: u64, silent: usize) -> u64 {
    let learner = NodeId(voters + 1);
    let mut cluster = Cluster::in_virtual_time(voters + 1);
    for store in cluster.stores.values_mut() {
        *store = MemoryStore::new(Membership::of_voters((1..=voters).map(NodeId)));
    }
    let mut cluster = cluster.started(configure).await;
    let mut voters = cluster.others(learner);
    let leader = cluster.node(cluster.leader_of(&voters).await).clone();

    for word in 0..1_000 {
        within(leader.propose(format!("{word:-<1000}"))).await.unwrap();
    }
    let snapshot = leader.snapshot().await.unwrap();
    until_status(&leader, |status| status.raft.base == snapshot).await;

    voters.retain(|id| *id != leader.id());
    voters.iter().take(silent).for_each(|id| cluster.network.isolate(*id));
    within(leader.add_learner(learner)).await.unwrap();
    until(|| cluster.node(learner).snapshot_progress().pop()).await;

    cluster.ids().into_iter().for_each(|id| cluster.set_store_time(id, Duration::from_millis(10)));
    let began = Instant::now();
    while cluster.node(learner).snapshot_counts().received == 0 {
        within(cluster.node(learner).propose("meanwhile")).await.unwrap();
        sleep(Duration::from_millis(50)).await;
    }

    let seconds = began.elapsed().as_secs();
    cluster.shutdown().await;
    seconds
}

#[tokio::test(start_paused = true)]
async fn a_learner_gives_way_to_proposals_while_all_voters_answer() {
    let seconds = transfer_seconds(3, 0).await;
    assert!(seconds >= 14, "{seconds} s");
}

#[tokio::test(start_paused = true)]
async fn a_learner_is_hurried_while_a_voter_is_silent() {
    let seconds = transfer_seconds(3, 1).await;
    assert!(seconds <= 4, "{seconds} s");
}

#[tokio::test(start_paused = true)]
async fn a_learner_is_hurried_after_a_voter_was_removed() {
    let seconds = transfer_seconds(2, 0).await;
    assert!(seconds <= 4, "{seconds} s");
}
