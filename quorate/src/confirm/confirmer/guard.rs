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
    Confirmer,
    large_state::{self, LARGE_STATE_BYTES},
    reporting::{TICKS_PER_COMPARISON, Unconfirmed},
};
use crate::confirm::Shared;

/// The runtime needs its guard before the confirmer exists, which is therefore attached later.
pub(crate) struct Guard {
    pub(super) shared: Arc<Shared>,
    /// The size from which a state counts as large.
    large_state_bytes: u64,
    confirmer: OnceLock<Weak<Confirmer>>,
    /// This node alone must not apply the entries up to here again.
    obsolete: AtomicU64,
}

impl Guard {
    /// A test may replace [`LARGE_STATE_BYTES`].
    pub(crate) fn new(shared: Arc<Shared>, large_state_bytes: Option<u64>) -> Arc<Self> {
        let large_state_bytes = large_state_bytes.unwrap_or(LARGE_STATE_BYTES);
        Arc::new(Self { shared, large_state_bytes, confirmer: OnceLock::new(), obsolete: AtomicU64::new(0) })
    }

    pub(super) fn attach(&self, confirmer: &Arc<Confirmer>) {
        self.confirmer.get_or_init(|| Arc::downgrade(confirmer));
    }

    pub(super) fn drop_log_through(&self, index: Index) {
        self.obsolete.fetch_max(index.0, Relaxed);
    }

    fn confirmer(&self) -> Option<Arc<Confirmer>> {
        self.confirmer.get().and_then(Weak::upgrade)
    }
}

impl SnapshotGuard for Guard {
    fn approve(&self, at: Index, is_for_peer: bool) -> BoxFuture<Result<(), String>> {
        let confirmer = self.confirmer();
        Box::pin(async move {
            let confirmer = confirmer.ok_or("the node is starting")?;

            // The chosen member writes its snapshot first. Only then does its report confirm that state.
            let pause = confirmer.shared.findings().pause().cloned();
            let is_chosen = pause.is_some_and(|pause| {
                pause.keeps_state && pause.node == confirmer.node.raft.id().0 && pause.index <= at.0
            });
            if is_chosen {
                return Ok(());
            }

            match confirmer.confirm(at, confirmer.check_interval() * TICKS_PER_COMPARISON).await {
                // The peer may be the one that a quorum lacks.
                Err(Unconfirmed::NoQuorum) if is_for_peer => Ok(()),
                // Or the one that a confirmation lacks, because its state is being replaced. This node has matched
                // every confirmation so far, and none is disputed.
                Err(Unconfirmed::Unanswered)
                    if is_for_peer && confirmer.shared.findings().count.verdicts.aside().next().is_some() =>
                {
                    Ok(())
                }
                result => result.map_err(|why| why.to_string()),
            }
        })
    }

    fn is_in_doubt(&self) -> bool {
        if self.shared.is_withdrawn.get() {
            return true;
        }
        self.shared.findings().is_in_doubt()
    }

    fn obsolete_through(&self) -> Index {
        let obsolete = self.shared.findings().count.obsolete;
        Index(obsolete.max(self.obsolete.load(Relaxed)))
    }

    fn turn_length(&self, bytes: u64) -> Option<Duration> {
        let is_large = bytes >= self.large_state_bytes;
        is_large.then(|| large_state::turn_length(bytes))
    }

    fn time_until_turn(&self, length: Duration) -> Duration {
        self.confirmer().map_or(Duration::ZERO, |confirmer| confirmer.time_until_turn(length))
    }

    fn snapshot_sources(&self) -> BoxFuture<Vec<NodeId>> {
        let confirmer = self.confirmer();
        Box::pin(async move {
            let Some(confirmer) = confirmer else { return Vec::new() };
            confirmer.snapshot_sources().await
        })
    }

    fn prioritizes_recovery(&self) -> bool {
        true
    }
}
