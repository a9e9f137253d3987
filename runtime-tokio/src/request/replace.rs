//! Replaces the state of a running node with a peer's (decision 67).
//!
//! The log is sound, so the core goes on as before. Only the state machine goes back to the peer's snapshot, and applies
//! the entries after it again.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use quorate_core::{Index, LogId, NodeId, Snapshot};
use tokio::sync::oneshot;

use super::{Shared, feed_log::NodeLog};
use crate::{
    snapshot::{
        AnyReader, Rewind, SnapshotEvent,
        transfer::{
            frame::{ANY_TERM, Frame},
            outgoing::request_snapshot,
            receive::blocking,
        },
    },
    types::error::StopReason,
};

/// How much of the log is loaded at a time.
pub(crate) const LOAD_BYTES: usize = 1 << 20;

impl Shared {
    /// Implements [`Node::replace_state`](crate::Node::replace_state).
    pub(crate) async fn replace_state(
        self: Arc<Self>,
        sources: Vec<NodeId>,
        least: Index,
    ) -> Result<(), String> {
        let node = self.clone();
        self.while_replacing(async move {
            let snapshot = node.fetch(&sources, least).await?;
            let reader = node.open_when_applied(&snapshot).await?;
            node.rewind(snapshot.last, Rewind::Restore(reader)).await
        })
        .await
    }

    /// Runs `replace`. The log is not compacted meanwhile.
    pub(super) async fn while_replacing(
        self: Arc<Self>,
        replace: impl Future<Output = Result<(), String>> + Send + 'static,
    ) -> Result<(), String> {
        let was_replacing = self.is_replacing_state.swap(true, Relaxed);
        if was_replacing {
            return Err("the state is already being replaced".into());
        }

        // The state machine does nothing else between two steps of a rewind. So this runs in a task of its own,
        // which the caller cannot cancel halfway.
        let task = self.host.runtime.clone().spawn(async move {
            let replaced = tokio::select! {
                biased;
                stopped = self.until_stopped() => Err(stopped.to_string()),
                replaced = replace => replaced,
            };
            self.is_replacing_state.store(false, Relaxed);
            replaced
        });
        task.await.map_err(|error| error.to_string())?
    }

    /// Fetches a snapshot at or after `least` from one of `sources`. If none has one stored, asks them to take one.
    async fn fetch(&self, sources: &[NodeId], least: Index) -> Result<Snapshot, String> {
        let connector = self.connector().ok_or("the node has no peers")?;
        let status = self.driver_status().await.map_err(|stopped| stopped.to_string())?.raft;
        let applied = self.read_internal(1, |_, at| at.last).await.map_err(|error| error.to_string())?;

        // The store takes only a snapshot that is newer than its own.
        let least = least.max(status.snapshot.index.next());
        let stored = Frame::Relay { target: self.id(), least, term: ANY_TERM };
        let fresh = Frame::Prepare { base: applied, term: status.term };

        let mut errors = Vec::new();
        for request in [stored, fresh] {
            errors.clear();
            for peer in sources {
                match request_snapshot(&*connector, &self.host.scheduler, *peer, &request, least).await {
                    Ok(snapshot) => return Ok(snapshot),
                    Err(error) => errors.push(format!("node {peer}: {error}")),
                }
            }
        }
        Err(errors.join("; "))
    }

    /// Verifies and opens a fetched snapshot, once this node has applied its last entry.
    async fn open_when_applied(&self, snapshot: &Snapshot) -> Result<Box<dyn AnyReader>, String> {
        let last = snapshot.last;
        let mut progress = self.progress.subscribe();
        let _has_stopped = progress.wait_for(|progress| progress.applied >= last.index).await.is_err();

        let store = self.host.queues().ok_or("the node has stopped")?.snapshots;
        let group = self.group;
        let open = move || {
            // Verify first, because a restore that fails would stop the node.
            store.quarantine_damaged(group, Some(last))?;
            store.open(group, last)
        };
        let opened = blocking(&self.host.runner, open).await.map_err(|error| error.to_string())?;

        // If this node has written a newer marker during the transfer, that is what the peer reports it to hold.
        let opened = opened.filter(|reader| !reader.info().is_marker());
        opened.ok_or_else(|| format!("the fetched snapshot at {last} is damaged, or has been replaced"))
    }

    /// Takes the state machine back to `at` with the first `step`, and then gives it the entries that it asks for.
    pub(super) async fn rewind(self: &Arc<Self>, at: LogId, mut step: Rewind) -> Result<(), String> {
        let log = NodeLog::new(Arc::downgrade(self));
        loop {
            let (answer, answered) = oneshot::channel();
            self.inbox.snapshot_event(SnapshotEvent::Rewind(step, answer));
            let wanted = answered.await.map_err(|_dropped| self.why().to_string())?;
            let Some(wanted) = wanted else { return Ok(()) };

            // The log is only gone if the leader has meanwhile sent a snapshot, from which the next start continues.
            let Some(entries) = log.entries(wanted, LOAD_BYTES).await else {
                let message = "the log after it was replaced meanwhile; start the node again";
                self.inbox.stop(StopReason::Restore { at, message: message.into() });
                return Err(message.into());
            };
            step = Rewind::Replay(entries);
        }
    }
}
