//! Progress and counters of snapshot work.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_core::{GroupId, LogId, NodeId};
use tokio::time::Instant;

use crate::telemetry::metrics::{self, SnapshotKind, SnapshotMeter};

/// A snapshot that is being taken, sent or received.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotProgress {
    /// The group.
    pub group: GroupId,
    /// The operation in progress.
    pub activity: SnapshotActivity,
    /// The last entry that it includes.
    pub last: LogId,
    /// Bytes written, passed to the transport or staged so far. A resumed transfer starts at its offset.
    pub done: u64,
    /// The total size, or `None` while the snapshot is being taken.
    pub total: Option<u64>,
    /// The time since the operation started, including time in queues.
    pub elapsed: Duration,
}

/// An operation on a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum SnapshotActivity {
    /// This node is writing its own state.
    Taking,
    /// This node is sending one of its snapshots.
    Sending {
        /// The recipient.
        to: NodeId,
    },
    /// This node has asked another node to send that node's own snapshot.
    Relaying {
        /// The recipient.
        to: NodeId,
        /// The node that was asked.
        source: NodeId,
    },
    /// This node is staging a snapshot from a peer.
    Receiving {
        /// The sender.
        from: NodeId,
    },
}

/// Snapshot counters since the host started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SnapshotCounts {
    /// Snapshots taken and published.
    pub taken: u64,
    /// Total bytes of the snapshots taken.
    pub taken_bytes: u64,
    /// Attempts to take a snapshot that were cancelled, or failed in the store or the state machine.
    pub takes_failed: u64,
    /// Snapshots that a peer received in full, including those sent by another node on this node's behalf. A
    /// transfer is abandoned, and not counted, if the peer's log catches up before the transfer is confirmed.
    pub sent: u64,
    /// Of [`SnapshotCounts::sent`], those that another node has sent.
    pub relayed: u64,
    /// Bytes of chunks passed to the transport, including those of interrupted transfers.
    pub sent_bytes: u64,
    /// Sends that were abandoned.
    pub sends_failed: u64,
    /// Snapshots received and published.
    pub received: u64,
    /// Bytes staged from peers, including those of interrupted transfers.
    pub received_bytes: u64,
    /// Receives that were interrupted, refused or invalid. A resumed transfer counts once per interruption.
    pub receives_failed: u64,
}

/// Tracks all snapshot operations in a process.
#[derive(Debug, Default)]
pub(crate) struct ProgressTracker {
    active: Mutex<Active>,
    pub(crate) taken: AtomicU64,
    pub(crate) taken_bytes: AtomicU64,
    pub(crate) takes_failed: AtomicU64,
    pub(crate) sent: AtomicU64,
    pub(crate) relayed: AtomicU64,
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) sends_failed: AtomicU64,
    pub(crate) received: AtomicU64,
    pub(crate) received_bytes: AtomicU64,
    pub(crate) receives_failed: AtomicU64,
}

#[derive(Debug, Default)]
struct Active {
    next_number: u64,
    /// Keyed by number, and so oldest first.
    entries: BTreeMap<u64, Arc<Meter>>,
}

/// The progress of one operation.
#[derive(Debug)]
pub(crate) struct Meter {
    group: GroupId,
    activity: SnapshotActivity,
    last: LogId,
    done: AtomicU64,
    total: Option<u64>,
    started: Instant,
}

/// Keeps an operation listed while it lives. Dropping it before [finishing](ProgressGuard::finish) counts as
/// a failure in the metrics.
#[derive(Debug)]
pub(crate) struct ProgressGuard {
    tracker: Arc<ProgressTracker>,
    number: u64,
    meter: Arc<Meter>,
    /// `None` for work that another node performs and counts.
    metrics: Option<SnapshotMeter>,
}

impl ProgressTracker {
    /// Lists a new operation and reports it to the group's metrics.
    pub(crate) fn list(
        self: &Arc<Self>,
        metrics: &metrics::Meter,
        group: GroupId,
        activity: SnapshotActivity,
        last: LogId,
        total: Option<u64>,
    ) -> ProgressGuard {
        let started = Instant::now();
        let meter = Arc::new(Meter { group, activity, last, done: AtomicU64::new(0), total, started });

        let mut active = self.active.lock().unwrap_or_else(PoisonError::into_inner);
        let number = active.next_number;
        active.next_number += 1;
        active.entries.insert(number, meter.clone());

        let kind = match activity {
            SnapshotActivity::Taking => Some(SnapshotKind::Taken),
            SnapshotActivity::Sending { .. } => Some(SnapshotKind::Sent),
            SnapshotActivity::Receiving { .. } => Some(SnapshotKind::Received),
            SnapshotActivity::Relaying { .. } => None,
        };
        let metrics = kind.map(|kind| metrics.snapshot(kind, total));
        ProgressGuard { tracker: self.clone(), number, meter, metrics }
    }

    /// Returns the operations in progress, oldest first.
    pub(crate) fn progress(&self) -> Vec<SnapshotProgress> {
        let active = self.active.lock().unwrap_or_else(PoisonError::into_inner);
        active.entries.values().map(|meter| meter.read()).collect()
    }

    /// Returns the counters.
    pub(crate) fn counts(&self) -> SnapshotCounts {
        SnapshotCounts {
            taken: self.taken.load(Relaxed),
            taken_bytes: self.taken_bytes.load(Relaxed),
            takes_failed: self.takes_failed.load(Relaxed),
            sent: self.sent.load(Relaxed),
            relayed: self.relayed.load(Relaxed),
            sent_bytes: self.sent_bytes.load(Relaxed),
            sends_failed: self.sends_failed.load(Relaxed),
            received: self.received.load(Relaxed),
            received_bytes: self.received_bytes.load(Relaxed),
            receives_failed: self.receives_failed.load(Relaxed),
        }
    }
}

/// Adds `n` to a counter.
pub(crate) fn add(counter: &AtomicU64, n: u64) {
    counter.fetch_add(n, Relaxed);
}

impl Meter {
    fn read(&self) -> SnapshotProgress {
        SnapshotProgress {
            group: self.group,
            activity: self.activity,
            last: self.last,
            done: self.done.load(Relaxed),
            total: self.total,
            elapsed: self.started.elapsed(),
        }
    }
}

impl ProgressGuard {
    /// Sets the number of bytes done.
    pub(crate) fn set(&self, done: u64) {
        self.meter.done.store(done, Relaxed);
        if let Some(metrics) = &self.metrics {
            metrics.reached(done);
        }
    }

    /// Sets the number of bytes already done by an interrupted transfer.
    pub(crate) fn resume(&self, done: u64) {
        self.meter.done.store(done, Relaxed);
        if let Some(metrics) = &self.metrics {
            metrics.resume(done);
        }
    }

    /// Marks the operation as successful.
    pub(crate) fn finish(&self) {
        if let Some(metrics) = &self.metrics {
            metrics.done();
        }
    }

    /// Returns the number of bytes done.
    pub(crate) fn done(&self) -> u64 {
        self.meter.done.load(Relaxed)
    }
}

impl Drop for ProgressGuard {
    fn drop(&mut self) {
        let mut active = self.tracker.active.lock().unwrap_or_else(PoisonError::into_inner);
        active.entries.remove(&self.number);
    }
}
