//! Compacts the log behind markers, and writes the whole state only for a peer that needs it (decision 46).

use std::sync::Arc;

use quorate_core::{Frozen, Index, Raft, Sink, Snapshot, SnapshotInfo, StateError, driver::SnapshotRules};
use tokio::{sync::Mutex, time::Instant};

use super::checkpoints::CheckpointSchedule;
use crate::{
    host::lock,
    request::Shared,
    snapshot::{AnySnapshots, Recipient as _, transfer::receive::blocking},
};

/// The log that is held for a transfer may reach this multiple of the state's size.
const HOLD_FACTOR: u64 = 4;

/// A snapshot that fails may have filled the disk, so failed attempts take at most 1/`RETRY_FACTOR` of the time.
const RETRY_FACTOR: u32 = 10;

/// What a group needs if its state machine takes checkpoints.
#[derive(Default)]
pub(super) struct Markers {
    pub(super) checkpoints: CheckpointSchedule,
    /// The size of the largest snapshot so far.
    largest: u64,
    /// Whether the newest snapshot has the whole state, unlike a marker.
    pub(super) is_newest_full: bool,
    /// Locked while a snapshot is found or taken for a peer, so that concurrent transfers share one.
    last_failure: Arc<Mutex<Option<Failure>>>,
}

/// A failed attempt to take a snapshot for a peer.
struct Failure {
    error: String,
    /// Until then, transfers fail with `error` instead of making another attempt.
    retry_at: Instant,
}

impl Markers {
    /// Changes `rules` so that a marker is due whenever there can be a new one.
    pub(super) const fn adapt(rules: &mut SnapshotRules) {
        rules.entries = 2;
        rules.size_percent = 0;
    }

    /// Returns the rules during a transfer, which must not lose its snapshot or the log after that.
    pub(super) fn during_transfer(&self, mut rules: SnapshotRules) -> SnapshotRules {
        rules.hold_bytes = rules.hold_bytes.max(self.largest.saturating_mul(HOLD_FACTOR));
        rules.entries = u64::MAX;
        rules.bytes = rules.hold_bytes;
        rules
    }

    /// Records the size of a new snapshot or marker.
    pub(super) fn published(&mut self, bytes: u64) {
        self.largest = self.largest.max(bytes);
        self.is_newest_full = bytes != SnapshotInfo::MARKER.len() as u64;
    }

    /// Returns where the next marker goes: one entry before the checkpoint. A store takes no second snapshot at the
    /// same index, so an idle group could otherwise not replace its marker.
    pub(super) fn position(&self, raft: &Raft) -> Option<Snapshot> {
        let index = self.checkpoints.durable().0.checked_sub(1)?;
        raft.snapshot_at(Index(index))
    }

    /// Returns a stored snapshot of the whole state at or after `least`, and takes one if necessary.
    pub(super) fn full_snapshot(
        &self,
        shared: &Arc<Shared>,
        store: Arc<dyn AnySnapshots>,
        least: Index,
    ) -> impl Future<Output = Result<Snapshot, String>> + use<> {
        let runtime = &shared.host.runtime;
        let shared = shared.clone();
        let last_failure = self.last_failure.clone();

        // The task outlives an aborted transfer, so that the next one waits for the same snapshot.
        let task = runtime.spawn(async move {
            let mut last_failure = last_failure.lock().await;

            let find = async |most: Index| {
                let store = store.clone();
                let group = shared.group;
                let listed = blocking(&shared.host.runner, move || store.list(group)).await.ok()?;
                let full = listed.into_iter().filter(|info| !info.is_marker()).map(|info| info.snapshot);
                full.rev().find(|snapshot| (least..=most).contains(&snapshot.last.index))
            };
            if let Some(snapshot) = find(shared.applied()).await {
                return Ok(snapshot);
            }

            let now = Instant::now();
            if let Some(failure) = &*last_failure
                && now < failure.retry_at
            {
                return Err(failure.error.clone());
            }

            // A wait, as for the guard's approval, fills no disk. So only the writing delays the next attempt.
            let writing_time_before = *lock(&shared.writing_time);
            let taken = shared.snapshot_for_peer().await.map_err(|error| error.to_string());
            let writing_time = lock(&shared.writing_time).saturating_sub(writing_time_before);
            let retry_at = Instant::now() + writing_time * (RETRY_FACTOR - 1);
            *last_failure = taken.clone().err().map(|error| Failure { error, retry_at });

            let last = taken?;
            find(last.index).await.ok_or_else(|| format!("this node has no snapshot at {last}"))
        });

        async { task.await.map_err(|error| error.to_string()).flatten() }
    }
}

/// The data of a marker.
pub(super) struct Marker;

impl Frozen for Marker {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        out.put(SnapshotInfo::MARKER)
    }
}
