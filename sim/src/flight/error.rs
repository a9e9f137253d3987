//! Errors from replaying recordings.

use std::{io, path::PathBuf};

use quorate_core::recording::VERSION;

/// The reason why recordings could not be replayed to their end.
#[derive(Debug, thiserror::Error)]
pub enum FlightError {
    /// A file cannot be read.
    #[error("{}: {source}", file.display())]
    Io {
        /// The file or directory.
        file: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The path is not a recording.
    #[error("{} is not a recording: {found}; create one with `quorate serve --record DIR`", file.display())]
    NotARecording {
        /// The file or directory.
        file: PathBuf,
        /// A description of what was found instead.
        found: String,
    },
    /// The recording has an unsupported format version.
    #[error(
        "{}: unsupported format {found} (expected {VERSION}); replay it with the release that recorded it",
        file.display()
    )]
    UnknownVersion {
        /// The segment file.
        file: PathBuf,
        /// The version in the file.
        found: u32,
    },
    /// The recording is corrupt.
    #[error("{}, note {note}: {what}", file.display())]
    Malformed {
        /// The segment file.
        file: PathBuf,
        /// The number of the note (record) in the file, starting at 1.
        note: u64,
        /// What is wrong, and what to do.
        what: String,
    },
    /// The recordings do not belong together.
    #[error("{what}")]
    Unrelated {
        /// The reason.
        what: String,
    },
    /// The recording violates an invariant, or the replay diverges from it.
    #[error(transparent)]
    Violated(Box<FlightViolation>),
}

/// An invariant violation found in a recording.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, thiserror::Error)]
#[error(
    "{invariant} violated by node {node} at step {step} of incarnation {incarnation}, {:.6} s ({}, note \
     {note}): {what}",
    *at as f64 / 1e6, file.display()
)]
pub struct FlightViolation {
    /// The invariant's id, or `replay` if the core's behaviour differs from the recording.
    pub invariant: &'static str,
    /// The id of the node whose recording shows the violation.
    pub node: u64,
    /// The node's incarnation.
    pub incarnation: u64,
    /// The number of steps taken in that incarnation.
    pub step: u64,
    /// The time in µs since the start of the earliest recording.
    pub at: u64,
    /// The segment file.
    pub file: PathBuf,
    /// The number of the note (record) in the file, starting at 1.
    pub note: u64,
    /// A description of what went wrong.
    pub what: String,
}
