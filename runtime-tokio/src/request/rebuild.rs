//! Takes the state of a running node back to its own snapshot, and applies its log again (decision 67).

use std::sync::{Arc, Mutex, PoisonError};

use quorate_core::{Frozen, Index, Snapshot, Source, StateError};

use super::Shared;
use crate::snapshot::{AnySource, Rewind, transfer::receive::blocking};

/// The state before the first entry, for a node that has no snapshot.
#[doc(hidden)]
pub type InitialState = Arc<Mutex<Box<dyn Frozen>>>;

impl Shared {
    /// Implements [`Node::rebuild_state`](crate::Node::rebuild_state).
    pub(crate) async fn rebuild_state(self: Arc<Self>, initial: Option<InitialState>) -> Result<(), String> {
        let node = self.clone();
        self.while_replacing(async move {
            // Once the driver has answered, it compacts no more.
            let base = node.driver_status().await.map_err(|stopped| stopped.to_string())?.raft.base.index;

            let (at, source) = match node.open_own_snapshot(base).await? {
                Some(opened) => opened,
                None => {
                    // Only a log that was never compacted leads from the initial state to the current one.
                    let is_log_complete = base == Index(0);
                    node.open_initial_state(initial.filter(|_| is_log_complete)).await?
                }
            };

            node.rewind(at.last, Rewind::Own(Box::new(at), source)).await
        })
        .await
    }

    /// Verifies and opens the newest snapshot from which the log leads to the current state.
    async fn open_own_snapshot(&self, base: Index) -> Result<Option<Opened>, String> {
        let store = self.host.queues().ok_or("the node has stopped")?.snapshots;
        let group = self.group;
        let applied = self.progress.get().applied;

        let open = move || {
            // Verify first, because a restore that fails would stop the node.
            store.quarantine_damaged(group, None)?;

            let mut snapshots = store.list(group)?.into_iter().map(|info| info.snapshot);
            let Some(at) = snapshots.rfind(|at| (base..=applied).contains(&at.last.index)) else {
                return Ok(None);
            };

            let reader = store.open(group, at.last)?;
            Ok(reader.map(|reader| (at, Box::new(AnySource::new(reader)) as _)))
        };
        blocking(&self.host.runner, open).await.map_err(|error| error.to_string())
    }

    /// Encodes the state before the first entry, so that it can be restored like a snapshot.
    async fn open_initial_state(&self, initial: Option<InitialState>) -> Result<Opened, String> {
        let (at, state) = self.origin.get().zip(initial).ok_or("the node has no intact snapshot")?;

        let encode = move || {
            let mut bytes = Vec::new();
            let written = state.lock().unwrap_or_else(PoisonError::into_inner).write(&mut bytes);
            written.map(|()| bytes).map_err(|error| error.to_string())
        };
        let bytes = self.host.runner.blocking(encode).await??;
        Ok((at.clone(), Box::new(Encoded { bytes, offset: 0 })))
    }
}

/// A position in the log, and the encoded state at that position.
type Opened = (Snapshot, Box<dyn Source + Send>);

/// An encoded state in memory.
struct Encoded {
    bytes: Vec<u8>,
    offset: usize,
}

impl Source for Encoded {
    fn read(&mut self, out: &mut [u8]) -> Result<usize, StateError> {
        let mut unread = &self.bytes[self.offset..];
        let length = Source::read(&mut unread, out)?;
        self.offset += length;
        Ok(length)
    }
}
