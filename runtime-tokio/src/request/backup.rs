//! Provides the state for a backup that may take long to write.

use std::sync::{Arc, Mutex};

use quorate_core::{Frozen, Index, Sink, Snapshot, StateError};

use super::Shared;
use crate::{
    host::lock,
    snapshot::{erased::AnyReader, transfer::receive::blocking},
    types::consistency::Consistency,
};

const CHUNK_BYTES: usize = 64 << 10;

/// A state, and its position in the log.
pub(crate) type BackupState = (Snapshot, Box<dyn Frozen>);

impl Shared {
    /// Implements [`Node::state_for_backup`](crate::Node::state_for_backup).
    pub(crate) async fn state_for_backup(self: Arc<Self>, least: Index) -> Result<BackupState, String> {
        // A snapshot of a state on disk would double its size there.
        if self.takes_checkpoints() {
            let frozen = self.freeze(Consistency::Linearizable).await.map_err(|error| error.to_string())?;
            let (snapshot, state) = frozen.ok_or("the state machine takes no snapshots")?;
            if let Some(guard) = self.guard.get() {
                guard.approve(snapshot.last.index, false).await?;
            }
            return Ok((snapshot, state));
        }

        if let Some(stored) = self.open_newest_snapshot(least).await? {
            return Ok(stored);
        }

        self.snapshot().await.map_err(|error| error.to_string())?;
        let stored = self.open_newest_snapshot(least).await?;
        stored.ok_or_else(|| format!("this node has no usable snapshot at or after index {least}"))
    }

    /// Opens the newest stored snapshot, if it is at or after `least` and the guard lets it leave the node.
    async fn open_newest_snapshot(self: &Arc<Self>, least: Index) -> Result<Option<BackupState>, String> {
        let store = self.monitored(self.host.queues().ok_or("the node has stopped")?.snapshots);
        let group = self.group;

        let opened = blocking(&self.host.runner, move || {
            let newest =
                store.list(group)?.into_iter().map(|info| info.snapshot.last).max_by_key(|id| id.index);
            match newest {
                Some(id) if id.index >= least => store.open(group, id),
                _ => Ok(None),
            }
        });
        let Some(reader) = opened.await.map_err(|error| error.to_string())? else { return Ok(None) };

        let snapshot = reader.info().snapshot.clone();
        let is_trusted = self.guard.get().is_none_or(|guard| guard.may_send(snapshot.last.index));
        if !is_trusted {
            return Ok(None);
        }

        let state = StoredState(Mutex::new(reader));
        Ok(Some((snapshot, Box::new(state))))
    }
}

/// Presents a stored snapshot as a frozen state.
struct StoredState(Mutex<Box<dyn AnyReader>>);

impl Frozen for StoredState {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        let mut reader = lock(&self.0);
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut offset = 0;

        loop {
            let length = reader.read_at(offset, &mut chunk)?;
            if length == 0 {
                return Ok(());
            }
            out.put(&chunk[..length])?;
            offset += length as u64;
        }
    }
}
