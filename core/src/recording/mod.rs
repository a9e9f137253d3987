//! The format in which a run is recorded for step-by-step replay (contract rule 3). [`Recorded`] writes it, and
//! `quorate-sim flight` replays it.
//!
//! A recording is a sequence of *segments*, one per file. A replay can start at any of them.
//!
//! ```text
//! MAGIC  VERSION (u32, little-endian)
//! length (u32)  CRC-32C of the rest (u32)  notes…       a chunk
//! length (u32)  CRC-32C of the rest (u32)  notes…       another chunk
//! …
//! ```
//!
//! A *note* is one record. The first in a segment is a [`Begin`], which holds either the core's startup state
//! or, in the middle of a run, the whole serialized [`Raft`]. Steps and polls follow, and possibly an
//! [`Ended`]. If an incarnation's last segment has no end note, its process was killed or lost power, and the
//! last chunk may be torn.
//!
//! A [`Begin`] always omits payloads, and other notes may (see [`Payloads`]). A recording therefore contains
//! only payloads that arrived while it was being made.
//!
//! Notes are in the [postcard](https://postcard.jamesmunns.com) format, written by [`pack()`].

mod block;
mod digest;
mod pack;
mod recorder;

#[cfg(feature = "replay")]
use alloc::boxed::Box;
use alloc::string::String;

use crate::{Action, Config, GroupId, Incarnation, Input, Instant, NodeId, Raft, Recovered};

pub(crate) use block::Block;
pub use digest::Digest;
pub use pack::{Payloads, pack};
pub use recorder::{Polls, Recorded};

/// The format version, which is the only one that can be read or written.
pub const VERSION: u32 = 3;

/// The bytes that start each segment, before the [`VERSION`].
pub const MAGIC: [u8; 16] = *b"quorate-flight\r\n";

/// The size of a chunk's header: its length and the CRC-32C of its contents.
pub const CHUNK_HEADER: usize = 8;

/// A record, in the form used for writing. It borrows its contents, which cannot be cloned.
#[derive(Debug, serde::Serialize)]
pub enum NoteRef<'a> {
    /// The first note of a segment. It appears nowhere else.
    Begin(&'a Head, Origin<'a>),
    /// An input passed to [`Raft::step`].
    Step(Instant, &'a Input),
    /// A polled action, if the recorder was configured to include actions. It precedes the [`Polled`] that
    /// counts it.
    Action(&'a Action),
    /// The action queue was polled.
    Polled(Polled),
    /// The end of this incarnation's recording.
    End(Ended),
}

/// The state at the start of a segment, in the form used for writing.
#[derive(Debug, serde::Serialize)]
pub enum Origin<'a> {
    /// An incarnation starts, from this configuration and recovered state.
    Start(&'a Config, &'a Recovered),
    /// The previous segment was full. Nothing is missing between the two.
    Full(&'a Raft),
    /// Steps are missing before this segment, because the recorder fell behind.
    Gap(&'a Raft),
}

/// A deserialized [`NoteRef`].
#[cfg(feature = "replay")]
#[derive(Debug, serde::Deserialize)]
pub enum Note {
    /// The first note of a segment. It appears nowhere else.
    Begin(Head, Begin),
    /// An input passed to [`Raft::step`].
    Step(Instant, Input),
    /// A polled action.
    Action(Action),
    /// The action queue was polled.
    Polled(Polled),
    /// The end of this incarnation's recording.
    End(Ended),
}

/// A deserialized [`Origin`].
#[cfg(feature = "replay")]
#[derive(Debug, serde::Deserialize)]
pub enum Begin {
    /// An incarnation starts, from this configuration and recovered state.
    Start(Box<(Config, Recovered)>),
    /// The previous segment was full. Nothing is missing between the two.
    Full(Box<Raft>),
    /// Steps are missing before this segment, because the recorder fell behind.
    Gap(Box<Raft>),
}

/// A segment's header.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct Head {
    /// The release that made the recording. Only the same release is guaranteed to replay it identically.
    pub release: String,
    /// The recorded node.
    pub node: NodeId,
    /// Its group.
    pub group: GroupId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// The segment's number within the incarnation, from 0.
    pub segment: u64,
    /// The number of earlier steps in the incarnation, including those lost in gaps.
    pub steps: u64,
    /// The wall-clock time in µs since the Unix epoch, for roughly aligning recordings from several machines.
    pub unix_us: u64,
    /// The same moment on the core's clock.
    pub now: Instant,
    /// Whether the following notes include payloads.
    pub payloads: Payloads,
}

/// A poll of the action queue. Polls are recorded because they affect the queue's limit and how appends are
/// batched.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct Polled {
    /// The number of actions polled.
    pub count: u64,
    /// Polling stopped before the queue was seen to be empty.
    pub more: bool,
    /// The [`Digest`] of all actions in this segment so far, little-endian.
    pub digest: [u8; 8],
}

/// The reason why an incarnation's recording ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Ended {
    /// The node stopped, and the recording is complete.
    Stopped,
    /// The recorder fell behind, and the node stopped before recording resumed.
    Gap,
}
