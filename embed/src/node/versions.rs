//! Proposes the cluster's initial state, and the switch to each new version (decision 41).

use bytes::Bytes;
use tokio::time::Instant;
use tracing::{debug, warn};

use super::{divergence::TICKS_PER_COMPARISON, shared::NodeShared};
use crate::{
    cluster::JOIN_TIMEOUT,
    replica::{Control, Due, InitialPiece},
};

/// The size of a piece of the initial state, if commands may be that large.
const PIECE_BYTES: usize = 1 << 20;

/// An upper bound of the bytes that an entry adds to a piece.
const PIECE_OVERHEAD: usize = 32;

impl NodeShared {
    /// Proposes the initial state or a migration. The caller retries if it is still due afterwards.
    pub(super) async fn propose_due(&self, due: Due) {
        let Due::Migrate(to) = due else {
            self.propose_initial_state().await;
            return;
        };
        let deadline = Instant::now() + self.policy.tick * TICKS_PER_COMPARISON;
        if let Err(error) = self.submitter.submit_alone(Control::Migrate(to).into(), deadline).await {
            debug!(node = %self.raft.id(), %error, "the switch to version {to} will be retried");
        }
        // The leader may have replied before this node applied the entry.
        let _retried_anyway = self.raft.read(|_| ()).await;
    }

    /// On the leader, replicates its state, to which no command has been applied. Gives up at the first failure.
    async fn propose_initial_state(&self) -> Option<()> {
        let term = self.term_as_leader()?;
        let state = self.read_slowly(|replica| replica.export()).await?.unwrap_or_else(|error| {
            warn!(%error, "the initial state cannot be replicated, so every node must be started with the same one");
            Bytes::new()
        });
        let size = self.submitter.limits().entry_bytes.saturating_sub(PIECE_OVERHEAD).clamp(1, PIECE_BYTES);
        for offset in (0..state.len().max(1)).step_by(size) {
            let bytes = state.slice(offset..state.len().min(offset + size));
            let piece =
                InitialPiece { term: term.0, offset: offset as u64, bytes, total: state.len() as u64 };
            self.raft.propose(Control::Initial(piece)).await.ok()?;
        }
        Some(())
    }

    /// Proposes what no starting node has, such as the switch after the last old member was removed. Returns since
    /// when something has been due.
    pub(super) async fn propose_overdue(&self, since: Option<Instant>, is_leader: bool) -> Option<Instant> {
        let since = since.unwrap_or_else(Instant::now);
        let Ok(due) = self.inspect(|replica| replica.due()).await else { return Some(since) };
        let due = due?;
        // A member that replaces itself is absent for a moment, and may return with its old release.
        if is_leader && since.elapsed() > JOIN_TIMEOUT {
            self.propose_due(due).await;
        }
        Some(since)
    }
}
