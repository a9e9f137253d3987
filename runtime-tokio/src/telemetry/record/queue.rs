//! The non-blocking queue between the driver and the recorder's thread.

use std::{
    fmt, mem,
    path::PathBuf,
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quorate_core::NodeId;
use tokio::sync::oneshot;

use super::{DumpError, RecordingDump, RecordingEnded, RecordingStatus};

/// The bytes that may be queued before inputs are dropped. The writer holds at most as many again. The core
/// state at the start of a segment may come on top.
const MAX_WAITING: usize = 16 << 20;

/// A buffer that grows beyond this releases its memory.
const MAX_SPARE_BYTES: usize = 4 << 20;

/// How long the writer sleeps after being woken, so that it writes in batches under any
/// load.
const BATCH_DELAY: Duration = Duration::from_millis(5);

/// State shared by the driver, the writer and status readers.
#[derive(Default, Debug)]
pub(crate) struct RecordQueue {
    waiting: Mutex<Waiting>,
    wake: Condvar,
}

/// Pending work and progress so far.
#[derive(Default, Debug)]
pub(super) struct Waiting {
    /// The encoded notes, concatenated.
    pub(super) notes: Vec<u8>,
    /// The offsets in `notes` at which segments start.
    pub(super) begins: Vec<usize>,
    /// How many bytes of `notes` are core state.
    pub(super) begin_bytes: usize,
    pub(super) dumps: Vec<Dump>,
    /// Set once no more notes will arrive.
    pub(super) over: Option<Over>,
    pub(super) status: RecordingStatus,
    /// The writer sleeps until it is woken.
    asleep: bool,
    pub(super) sink: Option<Sink>,
}

/// Takes notes as soon as they are added, in place of the writer.
pub(super) struct Sink(pub(super) Box<TakeNotes>);

type TakeNotes = dyn FnMut(&[u8]) + Send;

impl fmt::Debug for Sink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sink")
    }
}

/// A request to copy the ring.
#[derive(Debug)]
pub(super) struct Dump {
    pub(super) dir: PathBuf,
    pub(super) answer: oneshot::Sender<Result<RecordingDump, DumpError>>,
}

/// The node has stopped.
#[derive(Clone, Copy, Debug)]
pub(super) struct Over {
    /// The stop was abnormal, so the ring must be saved.
    pub(super) keep: bool,
}

impl RecordQueue {
    pub(crate) fn status(&self) -> RecordingStatus {
        self.lock().status.clone()
    }

    /// Copies the ring, including all inputs so far, into a directory that must not exist yet.
    pub(crate) async fn dump(&self, dir: PathBuf) -> Result<RecordingDump, DumpError> {
        let (answer, answered) = oneshot::channel();
        {
            let mut waiting = self.lock();
            if let Some(why) = &waiting.status.ended {
                return Err(DumpError::Ended { why: why.clone() });
            }
            if waiting.sink.is_some() {
                return Err(DumpError::NotRecorded);
            }
            waiting.dumps.push(Dump { dir, answer });
        }
        self.wake.notify_one();

        answered.await.unwrap_or_else(|_| {
            let why = self.status().ended.unwrap_or(RecordingEnded::Stopped);
            Err(DumpError::Ended { why })
        })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes the writer after work was added.
    #[inline]
    pub(super) fn added(&self, mut waiting: MutexGuard<'_, Waiting>) {
        if let Waiting { sink: Some(Sink(sink)), notes, begin_bytes, .. } = &mut *waiting {
            sink(notes);
            notes.clear();
            *begin_bytes = 0;
            return;
        }

        if waiting.asleep {
            waiting.asleep = false;
            drop(waiting);
            self.wake.notify_one();
        }
    }

    /// Notes that the node has stopped.
    pub(super) fn over(&self, keep: bool) {
        self.lock().over = Some(Over { keep });
        self.wake.notify_one();
    }

    /// Waits for work and takes all of it, for the writer. Clears and reuses `notes`.
    pub(super) fn take(&self, mut notes: Vec<u8>) -> Taken {
        let must_sleep = |waiting: &mut Waiting| {
            waiting.asleep = waiting.notes.is_empty() && !waiting.is_urgent();
            waiting.asleep
        };
        let mut waiting =
            self.wake.wait_while(self.lock(), must_sleep).unwrap_or_else(PoisonError::into_inner);

        // Let more notes arrive, so that they share one write.
        if !waiting.is_urgent() {
            let waited = self.wake.wait_timeout_while(waiting, BATCH_DELAY, |waiting| !waiting.is_urgent());
            waiting = waited.unwrap_or_else(PoisonError::into_inner).0;
        }

        notes.clear();
        notes.shrink_to(MAX_SPARE_BYTES);
        waiting.begin_bytes = 0;
        Taken {
            notes: mem::replace(&mut waiting.notes, notes),
            begins: mem::take(&mut waiting.begins),
            dumps: mem::take(&mut waiting.dumps),
            over: waiting.over,
        }
    }

    /// Stops recording. Keeps the first reason given.
    pub(super) fn end(&self, node: NodeId, why: RecordingEnded) {
        let mut waiting = self.lock();
        if waiting.status.ended.is_none() && why != RecordingEnded::Stopped {
            tracing::warn!(%node, %why, "recording stopped; the node continues without it");
        }
        waiting.status.ended.get_or_insert(why);

        // Dropping the requests tells their callers that no copy will be made.
        waiting.dumps.clear();
        waiting.notes = Vec::new();
        waiting.begins = Vec::new();
    }
}

impl Waiting {
    /// Returns whether the queue is too full for more notes.
    pub(super) const fn is_full(&self) -> bool {
        self.notes.len() - self.begin_bytes >= MAX_WAITING
    }

    /// Returns whether there is room to start a segment.
    pub(super) const fn has_room(&self) -> bool {
        self.notes.len() < MAX_WAITING / 2
    }

    const fn is_urgent(&self) -> bool {
        self.over.is_some() || !self.dumps.is_empty()
    }
}

/// A batch of work for the writer.
pub(super) struct Taken {
    pub(super) notes: Vec<u8>,
    pub(super) begins: Vec<usize>,
    pub(super) dumps: Vec<Dump>,
    pub(super) over: Option<Over>,
}
