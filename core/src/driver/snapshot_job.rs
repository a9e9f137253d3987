//! [`SnapshotJob`]: moves snapshot data between a state machine or a peer and the store.

use alloc::{boxed::Box, vec};
use core::fmt;

use bytes::Bytes;

use super::{Input, io::JobResult, packet::Chunk};
use crate::{
    Frozen, GroupId, Index, NodeId, SendId, Sink, Snapshot, SnapshotInfo, SnapshotReader, SnapshotWriter,
    Snapshots, Source, StateError, Term,
};

/// A received snapshot is synced each time that it has grown by this much, so that a transfer can resume after a crash.
const SYNC_BYTES: u64 = 16 << 20;

/// Work on the store's snapshots: writing this node's state, or one part of a transfer between two nodes.
#[derive(Debug)]
#[must_use = "the log is not compacted, or a follower cannot catch up, until this job has run"]
pub struct SnapshotJob {
    pub(super) run: u64,
    pub(super) group: GroupId,
    pub(super) work: Box<SnapshotWork>,
}

#[derive(Debug)]
pub(super) enum SnapshotWork {
    /// Write a state.
    Take(FrozenState),
    /// Open the newest snapshot that ends at or before `commit`, in order to send it.
    Open { id: SendId, commit: Index },
    /// Read a part of a snapshot that is being sent.
    Read { id: SendId, reader: Reader, offset: u64, max_bytes: usize },
    /// Stage a part of a leader's snapshot. `writer` is that of the previous part.
    Stage { from: NodeId, chunk: Chunk, writer: Option<Writer> },
}

#[derive(Debug)]
pub(super) enum SnapshotResult {
    /// `None` if the store already has a snapshot that is as new.
    Taken(Result<Option<SnapshotInfo>, StateError>),
    Read {
        id: SendId,
        part: Result<Part, StateError>,
    },
    Staged {
        from: NodeId,
        term: Term,
        progress: Result<Staged, StateError>,
    },
}

/// A part of a snapshot that is being sent. It is empty if the snapshot was only opened.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) reader: Reader,
    pub(super) offset: u64,
    pub(super) data: Bytes,
}

#[derive(Debug)]
pub(super) enum Staged {
    /// More data is needed.
    Partly(Writer),
    /// This snapshot is durable: the leader's, or a later one that the store already had.
    Wholly(Snapshot),
}

impl SnapshotJob {
    /// Does the work on [`Store::snapshots`](crate::Store::snapshots). Pass the result to
    /// [`Driver::step`](super::Driver::step), also if it has failed.
    pub fn run(self, snapshots: &impl Snapshots) -> Input {
        let group = self.group;
        let result = match *self.work {
            SnapshotWork::Take(state) => {
                let taken = take(snapshots, group, &state);
                SnapshotResult::Taken(taken)
            }
            SnapshotWork::Open { id, commit } => {
                let part = open(snapshots, group, commit);
                SnapshotResult::Read { id, part }
            }
            SnapshotWork::Read { id, reader, offset, max_bytes } => {
                let part = read(reader, offset, max_bytes);
                SnapshotResult::Read { id, part }
            }
            SnapshotWork::Stage { from, chunk, writer } => {
                let progress = stage(snapshots, group, &chunk, writer);
                SnapshotResult::Staged { from, term: chunk.term, progress }
            }
        };

        JobResult::Snapshot(Box::new(result)).into_input(self.run)
    }
}

fn take(
    snapshots: &impl Snapshots,
    group: GroupId,
    state: &FrozenState,
) -> Result<Option<SnapshotInfo>, StateError> {
    let is_superseded = newest_from(snapshots, group, state.at.last.index)?.is_some();
    if is_superseded {
        return Ok(None);
    }

    let mut sink = WriterSink(snapshots.take(group, &state.at)?);
    state.frozen.write(&mut sink)?;
    let info = sink.0.publish()?;
    Ok(Some(info))
}

fn open(snapshots: &impl Snapshots, group: GroupId, commit: Index) -> Result<Part, StateError> {
    // The store may have replaced the snapshot that the core knows with a newer one.
    let listed = snapshots.list(group)?;
    let newest = listed.iter().rev().find(|info| info.snapshot.last.index <= commit && !info.is_marker());

    let reader = match newest {
        Some(info) => snapshots.open(group, info.snapshot.last)?,
        None => None,
    };
    let reader = reader.ok_or("the store has no snapshot")?;
    Ok(Part { reader: Reader::new(reader), offset: 0, data: Bytes::new() })
}

fn read(mut reader: Reader, offset: u64, max_bytes: usize) -> Result<Part, StateError> {
    let mut data = vec![0; max_bytes];
    let len = reader.inner.read_at(offset, &mut data)?;
    data.truncate(len);
    Ok(Part { reader, offset, data: data.into() })
}

fn stage(
    snapshots: &impl Snapshots,
    group: GroupId,
    chunk: &Chunk,
    writer: Option<Writer>,
) -> Result<Staged, StateError> {
    // The writer of another snapshot is dropped here, because the store receives one at a time.
    let resumed = writer.filter(|writer| writer.info == chunk.info);
    let mut writer = match resumed {
        Some(writer) => writer,
        None => {
            // The store refuses a snapshot that is older than one it has, so that one is installed instead.
            if let Some(newer) = newest_from(snapshots, group, chunk.index().next())? {
                return Ok(Staged::Wholly(newer));
            }

            let inner = snapshots.receive(group, &chunk.info)?;
            Writer { info: chunk.info.clone(), inner: Box::new(inner) }
        }
    };

    // A part at any other offset is a duplicate, or follows a part that was lost.
    let is_next_part = chunk.offset == writer.staged();
    let is_offer = chunk.data.is_empty();
    if is_next_part && !is_offer {
        writer.inner.write(&chunk.data)?;

        let is_sync_due = writer.staged() / SYNC_BYTES > chunk.offset / SYNC_BYTES;
        if is_sync_due {
            writer.inner.sync()?;
        }
    }

    if writer.staged() < writer.info.bytes {
        return Ok(Staged::Partly(writer));
    }

    writer.inner.publish()?;
    Ok(Staged::Wholly(writer.info.snapshot))
}

/// Returns the newest stored snapshot, if it ends at `index` or later.
fn newest_from(
    snapshots: &impl Snapshots,
    group: GroupId,
    index: Index,
) -> Result<Option<Snapshot>, StateError> {
    let newest = snapshots.list(group)?.pop().map(|info| info.snapshot);
    Ok(newest.filter(|snapshot| snapshot.last.index >= index))
}

/// A state that is ready to be written, and its position in the log.
pub(super) struct FrozenState {
    pub(super) at: Snapshot,
    pub(super) frozen: Box<dyn Frozen>,
}

struct WriterSink<W>(W);

impl<W: SnapshotWriter> Sink for WriterSink<W> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), StateError> {
        Ok(self.0.write(bytes)?)
    }
}

// A reader or writer stays open between jobs, and the driver holds it meanwhile without knowing the store's types.

/// An open snapshot of any store. As a [`Source`], it reads from the beginning.
pub struct Reader {
    inner: Box<dyn AnyReader>,
    offset: u64,
}

/// A snapshot that any store is receiving.
pub(super) struct Writer {
    pub(super) info: SnapshotInfo,
    inner: Box<dyn AnyWriter>,
}

impl Reader {
    pub(super) fn new(reader: impl SnapshotReader) -> Self {
        Self { inner: Box::new(reader), offset: 0 }
    }

    pub(super) fn info(&self) -> &SnapshotInfo {
        self.inner.info()
    }

    /// Returns whether it has data, of which none was read as a [`Source`].
    pub(super) fn is_unread(&self) -> bool {
        self.offset == 0 && self.info().bytes > 0
    }
}

impl Source for Reader {
    fn read(&mut self, out: &mut [u8]) -> Result<usize, StateError> {
        let len = self.inner.read_at(self.offset, out)?;
        self.offset = self.offset.saturating_add(len as u64);
        Ok(len)
    }
}

impl Writer {
    pub(super) fn staged(&self) -> u64 {
        self.inner.staged()
    }
}

trait AnyReader: Send {
    fn info(&self) -> &SnapshotInfo;
    fn read_at(&mut self, offset: u64, out: &mut [u8]) -> Result<usize, StateError>;
}

impl<R: SnapshotReader> AnyReader for R {
    fn info(&self) -> &SnapshotInfo {
        SnapshotReader::info(self)
    }

    fn read_at(&mut self, offset: u64, out: &mut [u8]) -> Result<usize, StateError> {
        Ok(SnapshotReader::read_at(self, offset, out)?)
    }
}

trait AnyWriter: Send {
    fn staged(&self) -> u64;
    fn write(&mut self, bytes: &[u8]) -> Result<(), StateError>;
    fn sync(&mut self) -> Result<(), StateError>;
    fn publish(self: Box<Self>) -> Result<SnapshotInfo, StateError>;
}

impl<W: SnapshotWriter> AnyWriter for W {
    fn staged(&self) -> u64 {
        SnapshotWriter::staged(self)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), StateError> {
        Ok(SnapshotWriter::write(self, bytes)?)
    }

    fn sync(&mut self) -> Result<(), StateError> {
        Ok(SnapshotWriter::sync(self)?)
    }

    fn publish(self: Box<Self>) -> Result<SnapshotInfo, StateError> {
        Ok(SnapshotWriter::publish(*self)?)
    }
}

impl fmt::Debug for FrozenState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrozenState").field("at", &self.at).finish_non_exhaustive()
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader").field("info", self.info()).finish_non_exhaustive()
    }
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writer").field("info", &self.info).finish_non_exhaustive()
    }
}
