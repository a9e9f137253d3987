//! The ring buffer of recently applied entries, shared by all feeds.

use std::{collections::VecDeque, fmt, sync::Mutex};

use quorate_core::{Few, Index, LogId, Run};
use tokio::sync::watch;

use crate::{host::lock, transport::BoxFuture, types::error::Stopped};

/// The memory charged for each entry batch on top of its bytes.
const RUN_OVERHEAD: usize = 128;

/// Reads the log for feeds that are behind the ring.
pub(crate) trait LoadLog: Send + Sync + 'static {
    /// Reads entries `first` to `last`, up to `max_bytes` but at least one. They are all applied, so they
    /// never change. Each feed has at most one read in flight.
    fn load(&self, first: Index, last: Index, max_bytes: usize) -> BoxFuture<Result<FromLog, Stopped>>;
}

/// The result of a log read.
#[derive(Debug)]
pub(crate) enum FromLog {
    /// One or more consecutive entries, starting at the requested index.
    Entries(Few<Run>),
    /// The log starts after `base`, which is at or after the requested index. `snapshot` covers `base`.
    Compacted { base: Index, snapshot: LogId },
}

/// References to the most recently applied entries, up to a byte limit, and the applied index.
///
/// Without feeds it holds nothing, and the apply worker only checks a counter.
pub(crate) struct Recent {
    ring: Mutex<Ring>,
    progress: watch::Sender<Progress>,
    log: Box<dyn LoadLog>,
    max_bytes: usize,
}

/// The state whose changes wake a feed.
#[derive(Debug)]
pub(super) struct Progress {
    pub(super) stopped: Option<Stopped>,
}

#[derive(Default)]
struct Ring {
    /// Consecutive entries ending at `last`; may be empty.
    runs: VecDeque<Run>,
    bytes: usize,
    /// The last applied index.
    last: Index,
    /// See [`Recent::retain`].
    retained_bytes: usize,
}

/// Where the entry at an index can be found.
#[derive(Debug)]
pub(super) enum Position {
    /// In the ring, which holds these entries from that index.
    Here(Few<Run>),
    /// Before the ring. Entries up to `last` must be read from the log.
    InLog { last: Index },
    /// Not applied yet.
    Ahead,
}

impl Recent {
    /// Creates the ring for a node that has applied everything up to `applied`.
    pub(crate) fn new(applied: Index, max_bytes: usize, log: impl LoadLog) -> Self {
        Self {
            ring: Mutex::new(Ring { last: applied, ..Ring::default() }),
            progress: watch::Sender::new(Progress { stopped: None }),
            log: Box::new(log),
            max_bytes,
        }
    }

    /// Adds entries. The caller must have applied them already, and must push them in order.
    pub(crate) fn push(&self, runs: &Few<Run>) {
        let mut ring = lock(&self.ring);
        let has_feeds = self.progress.receiver_count() > 0;
        let keeps_entries = has_feeds || ring.retained_bytes > 0;
        if keeps_entries {
            let max_bytes = self.max_bytes.max(ring.retained_bytes);
            for run in runs {
                ring.push(run, max_bytes);
            }
        } else {
            let last = runs.last().map_or(ring.last, Run::last);
            ring.skip(last);
        }
        drop(ring);

        if has_feeds {
            self.progress.send_modify(|_| {});
        }
    }

    /// Holds at least `bytes` from now on, also while there is no feed.
    pub(crate) fn retain(&self, bytes: usize) {
        lock(&self.ring).retained_bytes = bytes;
    }

    /// Notes a restore from the snapshot at `to`. The entries that it skips were never applied on this node.
    pub(crate) fn restored(&self, to: LogId) {
        lock(&self.ring).skip(to.index);
        self.progress.send_modify(|_| {});
    }

    /// Notes that the node has stopped. Feeds deliver what is in the ring, then end.
    pub(crate) fn stop(&self, stopped: Stopped) {
        self.progress.send_modify(|progress| progress.stopped = Some(stopped));
    }

    pub(super) fn watch(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    pub(super) fn load(
        &self,
        first: Index,
        last: Index,
        max_bytes: usize,
    ) -> BoxFuture<Result<FromLog, Stopped>> {
        self.log.load(first, last, max_bytes)
    }

    /// Finds the entry at `next`. If it is in the ring, returns up to `max_bytes` of entries from there.
    pub(super) fn at(&self, next: Index, max_bytes: usize) -> Position {
        let ring = lock(&self.ring);
        if next > ring.last {
            return Position::Ahead;
        }
        let Some(oldest) = ring.runs.front() else { return Position::InLog { last: ring.last } };
        if next < oldest.first() {
            return Position::InLog { last: oldest.first().prev() };
        }

        let whole = ring.runs_from(next, max_bytes);
        // Slice outside the lock, because slicing a batch scans it.
        drop(ring);
        Position::Here(slice(whole, next, max_bytes))
    }

    #[cfg(test)]
    pub(super) fn ring_bytes(&self) -> usize {
        let ring = lock(&self.ring);
        assert_eq!(ring.bytes, ring.runs.iter().map(cost).sum::<usize>());
        ring.bytes
    }
}

impl Ring {
    fn push(&mut self, run: &Run, max_bytes: usize) {
        // Entries are applied once and in order. Should there be a gap anyway, feeds fall back to the log.
        if run.first() != self.last.next() {
            self.skip(self.last.max(run.last()));
            return;
        }

        self.last = run.last();
        self.bytes += cost(run);
        self.runs.push_back(run.clone());

        while self.bytes > max_bytes
            && let Some(run) = self.runs.pop_front()
        {
            self.bytes -= cost(&run);
        }
    }

    /// Empties the ring, so that entries up to `last` come from the log.
    fn skip(&mut self, last: Index) {
        // Replacing the ring also frees its memory.
        *self = Self { last, retained_bytes: self.retained_bytes, ..Self::default() };
    }

    /// Returns batches that hold `next` and later entries, totalling `max_bytes` or slightly more.
    fn runs_from(&self, next: Index, max_bytes: usize) -> Vec<Run> {
        let first = self.runs.partition_point(|run| run.last() < next);

        let mut runs = Vec::new();
        let mut bytes = 0_usize;
        for run in self.runs.iter().skip(first) {
            if bytes > max_bytes {
                break;
            }
            // The first batch may start long before `next`. Its size then does not count.
            if run.first() >= next {
                bytes += run.bytes();
            }
            runs.push(run.clone());
        }
        runs
    }
}

impl fmt::Debug for Recent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ring = lock(&self.ring);
        f.debug_struct("Recent")
            .field("last", &ring.last)
            .field("runs", &ring.runs.len())
            .field("bytes", &ring.bytes)
            .field("feeds", &self.progress.receiver_count())
            .finish_non_exhaustive()
    }
}

/// Returns the entries of `whole` from `next` on, up to `max_bytes` but at least one.
fn slice(whole: Vec<Run>, next: Index, max_bytes: usize) -> Few<Run> {
    let mut runs = Few::new();
    let mut remaining_bytes = max_bytes;

    for run in whole.into_iter().filter_map(|run| run.starting_at(next)) {
        // Only the first batch is cut to size. A later one must fit whole.
        let is_first = runs.is_empty();
        if !is_first && run.bytes() > remaining_bytes {
            break;
        }

        let part = run.within(remaining_bytes);
        let was_cut = part.last() < run.last();
        remaining_bytes = remaining_bytes.saturating_sub(part.bytes());
        runs.push(part);
        if was_cut {
            break;
        }
    }
    runs
}

/// Returns the memory that is charged for `run`.
fn cost(run: &Run) -> usize {
    run.bytes() + RUN_OVERHEAD
}
