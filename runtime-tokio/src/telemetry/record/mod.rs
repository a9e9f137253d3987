//! The flight recorder. It records every input of a node's core, so that `quorate-sim flight` can replay the
//! run and check all invariants. It is cheap enough to leave on.
//!
//! The core is deterministic, so a recording needs only the initial state, each input with its time, and the
//! points at which actions were polled. A running digest of the actions lets a replay find the first step
//! that differs.
//!
//! A recording is a ring of segment files, of which the oldest are deleted. Each segment starts with the
//! core's full state, or at startup with what the core is built from, so a replay can start at any segment.
//! `quorate_core::recording` defines the format.
//!
//! The driver encodes inputs into a memory buffer, which a dedicated thread writes out every few milliseconds.
//! The node never waits. If the disk is too slow, a range of inputs is dropped and the next segment says so.
//! If writing fails, recording ends, the log and [`Node::recording`](crate::Node::recording) report it, and
//! the node continues. Nothing is synced: a killed process loses the last few milliseconds, and a power loss
//! may lose more.
//!
//! A recording contains payloads and is as confidential as the log, unless [`Recording::payloads`] omits
//! them.

mod folder;
mod queue;
mod recorder;
#[cfg(test)]
mod tests;
mod writer;

use std::{
    fmt,
    fs::File,
    io::{self, Write as _},
    path::PathBuf,
    sync::Arc,
};

use quorate_core::{
    Config, Instant, Recovered,
    recording::{Head, Payloads},
};

pub(crate) use queue::RecordQueue;
use queue::Sink;
pub(crate) use recorder::Recorder;

use crate::exec::{clock, thread::Alive};

/// The location and size of a flight recording. See [`Builder::record`](crate::Builder::record).
#[must_use = "a recording does nothing until it is passed to a node's builder"]
pub struct Recording {
    dir: PathBuf,
    max_bytes: u64,
    payloads: Payloads,
    actions: bool,
    put: Put,
    /// Replaces the directory and the writer thread.
    sink: Option<Sink>,
}

/// Writes bytes to a file.
type Put = Box<dyn FnMut(&mut File, &[u8]) -> io::Result<()> + Send>;

/// The minimum size of a ring.
const MIN_BYTES: u64 = 64 << 10;

impl Recording {
    /// Records into `dir`, creating it if necessary. Each group gets a subdirectory, such as `group-0`. It
    /// holds the segments and up to four copies of the ring, named `kept-…`, saved when a node stopped
    /// abnormally.
    ///
    /// Each node needs its own directory. If two nodes of one group use it at once, the second runs without
    /// recording.
    pub fn to_dir(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            max_bytes: 64 << 20,
            payloads: Payloads::Kept,
            actions: false,
            put: Box::new(File::write_all),
            sink: None,
        }
    }

    /// Passes the encoded [notes](quorate_core::recording::Note) to `sink` as the node produces them, for tests
    /// in virtual time. There is no thread, file or size limit, the wall-clock time is recorded as 0, and
    /// [`Node::dump_recording`](crate::Node::dump_recording) fails.
    #[cfg(feature = "virtual-time")]
    pub fn to_sink(sink: impl FnMut(&[u8]) + Send + 'static) -> Self {
        Self { sink: Some(Sink(Box::new(sink))), ..Self::to_dir("") }
    }

    /// Limits the ring's size on disk, per group and excluding saved copies. Default 64 MiB, at least 64 KiB.
    ///
    /// A segment is a quarter of this size. It starts with the core's state, which takes a few bytes per
    /// entry held (up to the limits in [`Config`]), regardless of payload size. Two segments are always kept,
    /// so the ring exceeds the limit if that is small relative to the core's state.
    pub const fn max_bytes(mut self, bytes: u64) -> Self {
        self.max_bytes = if bytes < MIN_BYTES { MIN_BYTES } else { bytes };
        self
    }

    /// Sets whether to record payloads. Without them a recording is far smaller, is not confidential, and
    /// replays equally well. The default, [`Payloads::Kept`], stores each payload that arrives during
    /// recording once.
    pub const fn payloads(mut self, payloads: Payloads) -> Self {
        self.payloads = payloads;
        self
    }

    /// Also records the core's actions. A replay that diverges can then show both versions, and checks the
    /// invariants against the actions really taken. Uses several times more space and driver time. Default
    /// off.
    pub const fn actions(mut self, on: bool) -> Self {
        self.actions = on;
        self
    }

    #[cfg(test)]
    fn put(mut self, put: impl FnMut(&mut File, &[u8]) -> io::Result<()> + Send + 'static) -> Self {
        self.put = Box::new(put);
        self
    }

    /// Starts the writer thread, unless there is a sink. Never fails, but the recorder may record nothing.
    pub(crate) fn start(
        mut self,
        config: &Config,
        recovered: &Recovered,
        now: Instant,
        alive: &Alive,
    ) -> (Recorder, Arc<RecordQueue>) {
        let head = Head {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            node: config.id,
            group: config.group,
            incarnation: recovered.incarnation,
            segment: 0,
            steps: 0,
            unix_us: if self.sink.is_some() { 0 } else { clock::wall() },
            now,
            payloads: self.payloads,
        };

        let record_queue = Arc::new(RecordQueue::default());
        let to_disk = self.sink.is_none();
        record_queue.lock().sink = self.sink.take();

        let max_bytes = if to_disk { self.max_bytes } else { u64::MAX };
        let recorder =
            Recorder::new(head.clone(), config, recovered, record_queue.clone(), max_bytes, self.actions);
        if to_disk {
            writer::start(self, head, &record_queue, alive);
        }
        (recorder, record_queue)
    }
}

impl fmt::Debug for Recording {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { dir, max_bytes, payloads, actions, put: _, sink: _ } = self;
        f.debug_struct("Recording")
            .field("dir", dir)
            .field("max_bytes", max_bytes)
            .field("payloads", payloads)
            .field("actions", actions)
            .finish_non_exhaustive()
    }
}

/// The status of a node's recording.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct RecordingStatus {
    /// Steps recorded since the node started.
    pub steps: u64,
    /// Steps dropped because the disk couldn't keep up.
    pub missing: u64,
    /// The number of gaps that those steps left.
    pub gaps: u64,
    /// Bytes written since the node started.
    pub bytes: u64,
    /// The ring's size on disk, including earlier runs.
    pub on_disk: u64,
    /// Segments on disk, including earlier runs.
    pub segments: u64,
    /// Why recording has stopped, if it has.
    pub ended: Option<RecordingEnded>,
}

/// Why recording has stopped.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecordingEnded {
    /// The node has stopped, so there is nothing more to record.
    #[error("the node has stopped")]
    Stopped,
    /// The recording can't be written.
    #[error("the recording can't be written: {why}")]
    Failed {
        /// The error message.
        why: Arc<str>,
    },
}

/// A saved copy of a recording's ring.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct RecordingDump {
    /// The number of segments.
    pub segments: u64,
    /// The size in bytes.
    pub bytes: u64,
}

/// Why a recording could not be dumped.
#[derive(Debug, thiserror::Error)]
pub enum DumpError {
    /// The node was started without [`Builder::record`](crate::Builder::record).
    #[error("recording is not enabled on this node")]
    NotRecorded,
    /// Recording has stopped. Its existing segments remain in the recording directory.
    #[error("recording has stopped: {why}")]
    Ended {
        /// The reason.
        why: RecordingEnded,
    },
    /// The copy can't be written, or the destination already exists and was left untouched.
    #[error("{}: {source}", dir.display())]
    Io {
        /// The destination.
        dir: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
}
