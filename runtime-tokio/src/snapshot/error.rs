//! Errors from taking and transferring snapshots.

use std::{io, time::Duration};

use quorate_core::{LogId, StateError, wire::DecodeError};

use super::{erased::StoreError, transfer::frame::Reason};
use crate::transport::ForwardError;

/// Why a snapshot was not written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TakeError {
    /// The node is stopping, or received a newer snapshot from the leader.
    #[error("the snapshot was cancelled")]
    Cancelled,
    /// The store failed.
    #[error("storage error: {0}")]
    Store(#[source] StoreError),
    /// The state machine failed to serialize its state.
    #[error("the state machine can't serialize its state: {0}")]
    State(#[source] StateError),
    /// The state machine panicked.
    #[error("the state machine panicked while serializing its state: {0}")]
    Panicked(String),
}

/// Why a snapshot transfer failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    /// The stream could not be opened.
    #[error(transparent)]
    Open(#[from] ForwardError),
    /// The stream was lost.
    #[error("the stream was lost: {0}")]
    Broken(#[from] io::Error),
    /// The transfer made no progress for too long.
    #[error("no progress for {0:?}")]
    Stalled(Duration),
    /// An invalid or unexpected frame arrived.
    #[error("{0}")]
    Frame(#[from] FrameError),
    /// The peer refused the snapshot.
    #[error("refused by the peer ({reason}): {text}")]
    Refused {
        /// The reason code.
        reason: Reason,
        /// The explanation.
        text: String,
    },
    /// This node refused the snapshot, and told the peer.
    #[error("refused ({reason}): {text}")]
    Refusing {
        /// The reason code.
        reason: Reason,
        /// The explanation.
        text: String,
    },
    /// The local store failed.
    #[error("storage error: {0}")]
    Store(#[source] StoreError),
    /// The snapshot is missing from the local store.
    #[error("this node has no snapshot at {0}")]
    Gone(LogId),
    /// The peer needs bytes that only the delegated sender had.
    #[error("the peer no longer has the snapshot that another node sent it")]
    Lost,
    /// Another transfer to this node superseded this one.
    #[error("superseded by a newer transfer")]
    Superseded,
    /// A thread has panicked, or the runtime is being shut down.
    #[error("a background task did not finish: {0}")]
    Abandoned(String),
}

impl TransferError {
    /// Returns whether retrying the same snapshot could succeed.
    pub(crate) const fn is_passing(&self) -> bool {
        match self {
            Self::Open(_) | Self::Broken(_) | Self::Stalled(_) => true,
            // The bytes may have been corrupted in transit. A retry resumes from what was staged.
            Self::Frame(_) => true,
            Self::Refused { reason, .. } => reason.is_passing(),
            Self::Refusing { .. }
            | Self::Store(_)
            | Self::Gone(_)
            | Self::Lost
            | Self::Superseded
            | Self::Abandoned(_) => false,
        }
    }
}

/// An invalid or unexpected frame.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("not a snapshot stream")]
    Magic,
    #[error("unknown version {found} of the snapshot stream format; this node supports version 1")]
    Version { found: u8 },
    #[error("a frame of {len} bytes exceeds the limit of {most}")]
    Long { len: usize, most: usize },
    #[error("a frame is damaged: its checksum is {found:08x} and should be {expected:08x}")]
    Checksum { expected: u32, found: u32 },
    #[error("unknown frame kind {0}")]
    Kind(u8),
    #[error("a frame of kind {0} is truncated or too long")]
    Size(u8),
    #[error("the snapshot message can't be decoded: {0}")]
    Message(#[from] DecodeError),
    #[error("expected a snapshot message, found another kind")]
    NotInstall,
    #[error("unexpected frame: {what}")]
    Unexpected { what: &'static str },
    #[error("received a chunk at offset {found}, expected offset {expected} (snapshot size {total})")]
    Offset { expected: u64, found: u64, total: u64 },
}
