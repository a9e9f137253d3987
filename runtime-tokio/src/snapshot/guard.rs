//! [`SnapshotGuard`]: lets the layer above keep a doubtful state from being stored or passed on (decision 51).

use quorate_core::Index;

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

    /// Returns whether transfers run at half of the [maximum speed](crate::HostBuilder::max_snapshot_speedup) or more
    /// while the group lacks a voter, even if that slows proposals down.
    fn prioritizes_recovery(&self) -> bool {
        false
    }
}
