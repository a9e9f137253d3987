//! [`Guard`]: lets only a confirmed state become a snapshot or a backup (decision 67).

use std::{
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_core::{Index, NodeId};
use quorate_runtime_tokio::{BoxFuture, SnapshotGuard};

use super::{
    confirmation::{TICKS_PER_COMPARISON, Unconfirmed},
    large_state::{self, LARGE_STATE_BYTES},
    shared::{CheckPolicy, NodeShared},
};
use crate::apply::Monitor;

/// The runtime needs its guard before the node exists, which is therefore attached later.
pub(crate) struct Guard {
    pub(super) monitor: Arc<Monitor>,
    policy: CheckPolicy,
    node: OnceLock<Weak<NodeShared>>,
    /// This node alone must not apply the entries up to here again.
    obsolete: AtomicU64,
}

impl Guard {
    pub(crate) fn new(monitor: Arc<Monitor>, policy: CheckPolicy) -> Arc<Self> {
        Arc::new(Self { monitor, policy, node: OnceLock::new(), obsolete: AtomicU64::new(0) })
    }

    pub(super) fn attach(&self, node: &Arc<NodeShared>) {
        self.node.get_or_init(|| Arc::downgrade(node));
    }

    pub(super) fn drop_log_through(&self, index: Index) {
        self.obsolete.fetch_max(index.0, Relaxed);
    }

    fn node(&self) -> Option<Arc<NodeShared>> {
        self.node.get().and_then(Weak::upgrade)
    }
}

impl SnapshotGuard for Guard {
    fn approve(&self, at: Index, is_for_peer: bool) -> BoxFuture<Result<(), String>> {
        let node = self.node();
        Box::pin(async move {
            let node = node.ok_or("the node is starting")?;

            // The chosen member writes its snapshot first. Only then does its report confirm that state.
            let hold = node.monitor.standing().hold().cloned();
            let is_chosen = hold
                .is_some_and(|hold| hold.keeps_state && hold.node == node.raft.id().0 && hold.index <= at.0);
            if is_chosen {
                return Ok(());
            }

            match node.confirm(at, node.check_interval() * TICKS_PER_COMPARISON).await {
                // The peer may be the one that a quorum lacks.
                Err(Unconfirmed::NoQuorum) if is_for_peer => Ok(()),
                // Or the one that a confirmation lacks, because its state is being replaced. This node has matched
                // every confirmation so far, and none is disputed.
                Err(Unconfirmed::Unanswered)
                    if is_for_peer && node.monitor.standing().count.verdicts.aside().next().is_some() =>
                {
                    Ok(())
                }
                result => result.map_err(|why| why.to_string()),
            }
        })
    }

    fn is_in_doubt(&self) -> bool {
        if self.monitor.is_withdrawn.get() {
            return true;
        }
        self.monitor.standing().is_in_doubt()
    }

    fn obsolete_through(&self) -> Index {
        let obsolete = self.monitor.standing().count.obsolete;
        Index(obsolete.max(self.obsolete.load(Relaxed)))
    }

    fn turn_length(&self, bytes: u64) -> Option<Duration> {
        let is_large = bytes >= self.policy.large_state_bytes.unwrap_or(LARGE_STATE_BYTES);
        is_large.then(|| large_state::turn_length(bytes))
    }

    fn time_until_turn(&self, length: Duration) -> Duration {
        self.node().map_or(Duration::ZERO, |node| node.time_until_turn(length))
    }

    fn snapshot_sources(&self) -> BoxFuture<Vec<NodeId>> {
        let node = self.node();
        Box::pin(async move {
            let Some(node) = node else { return Vec::new() };
            node.snapshot_sources().await
        })
    }

    fn prioritizes_recovery(&self) -> bool {
        true
    }
}
