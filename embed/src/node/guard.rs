//! [`Guard`]: lets only a confirmed state become a snapshot or a backup (decision 51).

use std::sync::{
    Arc, OnceLock, Weak,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use quorate_core::Index;
use quorate_runtime_tokio::{BoxFuture, SnapshotGuard};

use super::{
    confirmation::Unconfirmed,
    divergence::TICKS_PER_COMPARISON,
    shared::{CheckPolicy, NodeShared},
};
use crate::state::Monitor;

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

    /// A node that does not compare, or that keeps a differing state, vouches for itself.
    const fn is_on(&self) -> bool {
        self.policy.compares && self.policy.stops
    }
}

impl SnapshotGuard for Guard {
    fn approve(&self, at: Index, is_for_peer: bool) -> BoxFuture<Result<(), String>> {
        let needs_confirmation = self.is_on() && self.monitor.confirms();
        let node = self.node.get().and_then(Weak::upgrade);

        let is_withdrawn = self.monitor.is_withdrawn.get();

        Box::pin(async move {
            if !needs_confirmation && is_withdrawn {
                return Err(Unconfirmed::Departed.to_string());
            }
            if !needs_confirmation {
                return Ok(());
            }
            let node = node.ok_or("the node is starting")?;

            let hold = node.monitor.standing().hold().cloned();
            if hold
                .is_some_and(|hold| hold.keeps_state && hold.node == node.raft.id().0 && hold.index <= at.0)
            {
                return Ok(());
            }

            match node.confirm(at, node.check_interval() * TICKS_PER_COMPARISON).await {
                // The peer may be the one that a quorum lacks.
                Err(Unconfirmed::NoQuorum) if is_for_peer => Ok(()),
                result => result.map_err(|why| why.to_string()),
            }
        })
    }

    fn is_in_doubt(&self) -> bool {
        self.monitor.is_withdrawn.get() || (self.is_on() && self.monitor.standing().is_in_doubt())
    }

    fn obsolete_through(&self) -> Index {
        let obsolete = self.monitor.standing().count.as_ref().map_or(0, |count| count.obsolete);
        Index(obsolete.max(self.obsolete.load(Relaxed)))
    }

    fn prioritizes_recovery(&self) -> bool {
        true
    }
}
