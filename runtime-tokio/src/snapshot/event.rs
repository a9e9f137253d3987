//! The notifications that snapshot tasks send to the driver.

use std::ops::RangeInclusive;

use quorate_core::{Few, Frozen, Index, LogId, Run, SendId, Snapshot, Source};
use tokio::sync::oneshot;

use super::AnyReader;
use crate::types::error::SnapshotError;

/// The outcome of background work on a snapshot.
pub(crate) enum SnapshotEvent {
    /// An attempt to take a snapshot has ended.
    Taken(Result<Taken, SnapshotError>),
    /// A transfer has ended. `arrived` is the last index of the snapshot that the peer now has.
    Sent { id: SendId, arrived: Option<Index> },
    /// The state machine was restored from an installed snapshot.
    Restored { at: Index, bytes: u64 },
    /// A snapshot was quarantined, or the node started without one.
    Damaged,
    /// The node started from before a damaged snapshot, and should take a new one soon.
    FellBack,
    /// A scrub has finished.
    Scrubbed,
    /// A checkpoint has ended. Holds its index, unless nothing new is durable.
    Checkpointed(Option<Index>),
    /// The state must be frozen at the next checkpoint.
    Freeze(FreezeResponder),
    /// The apply worker must take this step of replacing its state.
    Rewind(Rewind, RewindResponder),
}

/// A step of replacing a running node's state with an earlier snapshot, and applying the log again from there.
pub(crate) enum Rewind {
    /// Restore this snapshot, which the store has published.
    Restore(Box<dyn AnyReader>),
    /// Restore this state, which is the node's own.
    Own(Box<Snapshot>, Box<dyn Source + Send>),
    /// Apply the entries that the last step has asked for, or the first of them.
    Replay(Few<Run>),
}

/// Gets the entries that the state machine needs next, or `None` once it is back where it was.
pub(crate) type RewindResponder = oneshot::Sender<Option<RangeInclusive<Index>>>;

/// A frozen state and its position, or `None` if the state machine takes no snapshots.
pub(crate) type FrozenAt = Option<(Snapshot, Box<dyn Frozen>)>;

pub(crate) type FreezeResponder = oneshot::Sender<FrozenAt>;

/// A durable snapshot.
pub(crate) struct Taken {
    pub(crate) last: LogId,
    /// `None` if the snapshot already existed.
    pub(crate) bytes: Option<u64>,
}
