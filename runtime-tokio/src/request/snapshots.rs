//! Takes a snapshot for a peer whose log starts after all snapshots of this node.

use std::time::Duration;

use quorate_core::{Body, LogId, Message, NodeId, StateMachine, Term};
use tokio::time::timeout;

use super::Shared;
use crate::snapshot::Inlet;

/// How long to wait for the state machine. The peer asks again if this is not enough.
const APPLY_TIMEOUT: Duration = Duration::from_millis(500);

impl<S: StateMachine> Shared<S> {
    /// Implements [`Inlet::prepare`].
    pub(crate) async fn snapshot_for(&self, peer: NodeId, term: Term, base: LogId) -> Result<(), String> {
        let mut progress = self.progress.subscribe();
        let now = *progress.borrow();
        if now.last < base.index {
            return Err(format!("its log ends at index {}", now.last));
        }
        if now.commit < base.index {
            // The peer compacted `base`, so it is committed. There may be no leader to say so, because the
            // peer cannot vote yet. A denied vote carries a commit index and promises nothing.
            let body = Body::VoteReply { granted: false, commit: base };
            self.deliver(peer, Message { term: term.max(now.leadership.term), body });
        }
        let applied = progress.wait_for(|progress| progress.applied >= base.index);
        if timeout(APPLY_TIMEOUT, applied).await.is_err() {
            return Err(format!("it has not applied index {}", base.index));
        }
        self.snapshot().await.map(drop).map_err(|error| error.to_string())
    }
}
