//! [`SnapshotGuard`]: lets the layer above keep a doubtful state from being stored or passed on (decision 67).

use std::{future::ready, time::Duration};

use quorate_core::{Frozen, Index, NodeId};

use crate::transport::BoxFuture;

/// Decides which states of a replica may replace its log, or reach a peer. Not a stable interface.
///
/// The driver calls the methods that return no future in each of its iterations, so they must be quick.
pub trait SnapshotGuard: Send + Sync + 'static {
    /// Completes once the state that was just frozen at `at` may be written, or says why it must not be. With
    /// `is_for_peer`, a peer waits for the snapshot, and may be needed for a quorum.
    fn approve(&self, at: Index, is_for_peer: bool) -> BoxFuture<Result<(), String>>;

    /// Returns whether the current state may be wrong. The node then starts no snapshot or marker by itself.
    fn is_in_doubt(&self) -> bool;

    /// Returns whether the stored snapshot at `at` may be sent to a peer.
    fn may_send(&self, _at: Index) -> bool {
        true
    }

    /// Returns the last entry that no replica should apply again. The node takes a snapshot that includes it, and keeps
    /// no log behind that snapshot.
    fn obsolete_through(&self) -> Index {
        Index(0)
    }

    /// Returns how much log may be held for peers that lag, if the disk is too full for the usual amount (decision 58).
    /// With `is_transferring`, one of them is receiving a snapshot, or the log after it.
    fn max_held_bytes(&self, _is_transferring: bool) -> Option<u64> {
        None
    }

    /// Wraps a state that is about to become a snapshot, so that writing it fails before the disk is full.
    fn leave_room(&self, state: Box<dyn Frozen>) -> Box<dyn Frozen> {
        state
    }

    /// Returns the time that each follower gets for an automatic snapshot of about `bytes`, if the state is so large that
    /// followers take turns and the leader fetches its snapshot (decision 59). It must not be zero.
    fn turn_length(&self, _bytes: u64) -> Option<Duration> {
        None
    }

    /// Returns the time until this follower's next turn of this `length` begins.
    fn time_until_turn(&self, _length: Duration) -> Duration {
        Duration::ZERO
    }

    /// Returns the peers whose snapshot the leader may store as its own. If there are none, it takes one at once.
    fn snapshot_sources(&self) -> BoxFuture<Vec<NodeId>> {
        Box::pin(ready(Vec::new()))
    }

    /// Returns whether transfers run at half of the [maximum speed](crate::HostBuilder::max_snapshot_speedup) or more
    /// while the group lacks a voter, even if that slows proposals down.
    fn prioritizes_recovery(&self) -> bool {
        false
    }
}
