//! Keeps the snapshot of a large state from stalling the group (decision 59).
//!
//! Freezing such a state holds up the state machine. So a follower waits for its turn, and the leader stores a
//! follower's snapshot as its own. It does not restore that, since it has applied the same entries.

use std::{sync::Arc, time::Duration};

use quorate_core::{Index, NodeId, RoleKind, SnapshotInfo};
use tokio::time::{sleep, timeout};
use tracing::{debug, info};

use super::Shared;
use crate::snapshot::{
    SnapshotGuard,
    transfer::{
        frame::{ANY_TERM, Frame},
        outgoing::request_snapshot,
        receive::blocking,
    },
};

/// The leader waits for one turn per other voter, and for this many more: a follower becomes due a little later than the
/// leader, writes its snapshot, and sends it.
const EXTRA_TURNS: u32 = 4;

/// How often the leader asks its followers during one turn.
const REQUESTS_PER_TURN: u32 = 4;

/// An automatic snapshot of a large state, before the node has begun to take it.
pub(crate) struct LargeSnapshot {
    pub(crate) guard: Arc<dyn SnapshotGuard>,
    /// See [`SnapshotGuard::turn_length`].
    pub(crate) turn: Duration,
    /// The earliest snapshot that is worth a transfer.
    pub(crate) least: Index,
    /// The number of voters.
    pub(crate) voters: usize,
}

impl LargeSnapshot {
    /// Returns a follower's snapshot that this node has stored, or `None` once it is time to take its own.
    pub(crate) async fn wait_or_fetch(&self, shared: &Shared) -> Option<SnapshotInfo> {
        if !shared.leads() {
            sleep(self.guard.time_until_turn(self.turn)).await;
        }

        // Check again, because a follower may have been elected while it waited.
        if !shared.leads() {
            return None;
        }

        // The log grows until this ends, so the time is limited even if a transfer is in progress.
        let followers = u32::try_from(self.voters.saturating_sub(1)).unwrap_or(u32::MAX);
        let time_limit = self.turn.saturating_mul(followers.saturating_add(EXTRA_TURNS));

        match timeout(time_limit, self.fetch(shared)).await {
            Ok(fetched) => fetched,
            Err(_elapsed) => {
                info!(node = %shared.id(), group = %shared.group, "no follower has sent a snapshot within {time_limit:?}");
                None
            }
        }
    }

    /// Asks the followers until one has sent a snapshot, or none is left to ask.
    async fn fetch(&self, shared: &Shared) -> Option<SnapshotInfo> {
        let node = shared.id();
        let group = shared.group;
        let _fetching = shared.snapshot_fetches.clone();

        loop {
            let sources = self.guard.snapshot_sources().await;

            // A deposed leader may be sent a snapshot, which a fetch would supersede.
            if sources.is_empty() || !shared.leads() {
                return None;
            }

            for source in sources {
                match self.fetch_from(shared, source).await {
                    Ok(info) => {
                        info!(%node, %group, %source, at = %info.snapshot.last, "snapshot fetched");
                        return Some(info);
                    }
                    Err(error) => debug!(%node, %group, %source, %error, "snapshot not fetched"),
                }
            }
            sleep(self.turn / REQUESTS_PER_TURN).await;
        }
    }

    async fn fetch_from(&self, shared: &Shared, source: NodeId) -> Result<SnapshotInfo, String> {
        let connector = shared.connector().ok_or("the node has no peers")?;
        let request = Frame::Relay { target: shared.id(), least: self.least, term: ANY_TERM };
        let fetched =
            request_snapshot(&*connector, &shared.host.scheduler, source, &request, self.least).await;
        let last = fetched.map_err(|error| error.to_string())?.last;

        // The follower may be ahead of this node's state machine, which still needs the entries in between.
        let mut progress = shared.progress.subscribe();
        let applied = progress.wait_for(|progress| progress.applied >= last.index).await.map(drop);
        applied.map_err(|_stopped| "the node has stopped")?;

        // The log is about to be removed, so check that the local store has published the snapshot.
        shared
            .stored_snapshot(last.index)
            .await
            .ok_or_else(|| format!("the snapshot at {last} is not stored"))
    }
}

impl Shared {
    fn leads(&self) -> bool {
        self.leadership.get().role == RoleKind::Leader
    }

    /// Returns the snapshot at `index`, if the store has published one.
    pub(crate) async fn stored_snapshot(&self, index: Index) -> Option<SnapshotInfo> {
        let store = self.host.queues()?.snapshots;
        let group = self.group;
        let listed = blocking(&self.host.runner, move || store.list(group)).await.ok()?;
        listed.into_iter().find(|info| info.snapshot.last.index == index)
    }
}
