//! [`WithinLedger`]: adds the ledger's limits to the [`SnapshotGuard`] of any state.

use std::{
    future::ready,
    sync::{Arc, OnceLock, atomic::Ordering::Relaxed},
    time::Duration,
};

use quorate_core::{Frozen, Index, NodeId};
use quorate_runtime_tokio::{BoxFuture, SnapshotGuard};

use super::{DiskSpace, LeavingRoom, ledger::MIN_HELD_LOG};

pub(crate) struct WithinLedger {
    space: Arc<DiskSpace>,
    state: OnceLock<Arc<dyn SnapshotGuard>>,
}

/// The guard of a state that has none of its own.
struct Trusted;

impl DiskSpace {
    /// Returns the guard of a node, whose `state` may have one too.
    pub(crate) fn guard(self: &Arc<Self>, state: Option<Arc<dyn SnapshotGuard>>) -> Arc<WithinLedger> {
        let state = state.map(OnceLock::from).unwrap_or_default();
        Arc::new(WithinLedger { space: self.clone(), state })
    }
}

impl WithinLedger {
    /// Sets the state's guard, unless it has one.
    pub(crate) fn add(&self, state: Arc<dyn SnapshotGuard>) {
        self.state.get_or_init(|| state);
    }

    fn state(&self) -> &dyn SnapshotGuard {
        self.state.get().map_or(&Trusted, |guard| &**guard)
    }
}

impl SnapshotGuard for WithinLedger {
    fn obsolete_through(&self) -> Index {
        self.state().obsolete_through().max(Index(self.space.dropped_log.load(Relaxed)))
    }

    fn max_held_bytes(&self, is_transferring: bool) -> Option<u64> {
        // Without any log behind the snapshot that it receives, a peer would need the next one, and so on.
        let least = if is_transferring { MIN_HELD_LOG } else { 0 };
        Some(self.space.held_log.load(Relaxed).max(least))
    }

    fn leave_room(&self, state: Box<dyn Frozen>) -> Box<dyn Frozen> {
        // A snapshot may use most of the reserve, because it lets the log go.
        let disk = self.space.clone();
        let has_room = move || disk.log_space().is_none_or(|space| space.free >= space.reserve() / 4);
        Box::new(LeavingRoom::new(state, has_room))
    }

    // The rest depends on the state alone.

    fn approve(&self, at: Index, is_for_peer: bool) -> BoxFuture<Result<(), String>> {
        self.state().approve(at, is_for_peer)
    }

    fn is_in_doubt(&self) -> bool {
        self.state().is_in_doubt()
    }

    fn may_send(&self, at: Index) -> bool {
        self.state().may_send(at)
    }

    fn turn_length(&self, bytes: u64) -> Option<Duration> {
        self.state().turn_length(bytes)
    }

    fn time_until_turn(&self, length: Duration) -> Duration {
        self.state().time_until_turn(length)
    }

    fn snapshot_sources(&self) -> BoxFuture<Vec<NodeId>> {
        self.state().snapshot_sources()
    }

    fn prioritizes_recovery(&self) -> bool {
        self.state().prioritizes_recovery()
    }
}

impl SnapshotGuard for Trusted {
    fn approve(&self, _: Index, _: bool) -> BoxFuture<Result<(), String>> {
        Box::pin(ready(Ok(())))
    }

    fn is_in_doubt(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_holds_no_log_for_absent_peers_still_holds_some_for_a_transfer() {
        let space = DiskSpace::new(None, None);
        space.held_log.store(0, Relaxed);
        let held = [false, true].map(|is_transferring| space.guard(None).max_held_bytes(is_transferring));
        assert_eq!(held, [Some(0), Some(MIN_HELD_LOG)]);
    }
}
