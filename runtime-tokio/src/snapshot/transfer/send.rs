//! Sends one snapshot over one stream.

use std::{
    pin::pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, split},
    time::timeout,
};

use super::frame::{self, Frame, SnapshotHeader};
use crate::{
    snapshot::{
        erased::{AnyReader, StoreError},
        error::TransferError,
        progress::{ProgressGuard, add},
        scheduler::SnapshotScheduler,
    },
    transport::BoxStream,
};

/// A snapshot reader, shared by a transfer and its retries.
pub(crate) type SharedReader = Arc<Mutex<Box<dyn AnyReader>>>;

/// How a snapshot is offered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// By the leader, for the receiver's core.
    Install,
    /// By another node on the leader's behalf, only to be staged.
    Stage,
}

/// Offers `header` and sends the bytes that the receiver lacks. Returns the snapshot that the receiver then
/// has durably, which may be a later one. Its core has been notified if the purpose asks for that. `is_urgent` is
/// read for each chunk.
///
/// # Errors
/// If the transfer did not complete. The next attempt resumes from the bytes that arrived.
pub(crate) async fn send(
    scheduler: &SnapshotScheduler,
    stream: BoxStream,
    purpose: Purpose,
    header: &SnapshotHeader,
    bytes: Option<&SharedReader>,
    listed: &ProgressGuard,
    is_urgent: &AtomicBool,
) -> Result<SnapshotHeader, TransferError> {
    let stall = scheduler.limits.stall_timeout;
    let (mut from, mut to) = split(stream);
    let first = match purpose {
        Purpose::Install => Frame::Install(header.clone()),
        Purpose::Stage => Frame::Stage(header.clone()),
    };
    with_stall_timeout(stall, frame::open(&mut to, &first)).await?;
    let offset = match answer(&mut from, stall).await? {
        Frame::Accept { offset } if offset <= header.info.bytes => offset,
        Frame::Holds(held) => return adopt(&mut from, &mut to, stall, purpose, header, held).await,
        Frame::Done(done) => return checked(header, done),
        other => return Err(other.unexpected().into()),
    };
    let bytes = bytes.ok_or(TransferError::Lost)?;
    // Except for keepalives, the receiver's next frame is final. It may arrive before everything is sent.
    let signs = AtomicU64::new(0);
    let mut guard = pin!(guard(&mut from, &signs));
    let sent = tokio::select! {
        biased;
        early = &mut guard => return done(header, early?),
        sent = chunks(scheduler, &mut to, header, bytes, offset, listed, is_urgent) => sent,
    };
    match sent {
        Ok(()) => {}
        // The peer may have sent a reason before it closed the stream.
        Err(error @ (TransferError::Broken(_) | TransferError::Stalled(_))) => {
            return match timeout(Duration::from_secs(1), guard).await {
                Ok(Ok(frame)) => done(header, frame),
                Ok(Err(refused @ TransferError::Refused { .. })) => Err(refused),
                Ok(Err(_)) | Err(_) => Err(error),
            };
        }
        Err(error) => return Err(error),
    }
    loop {
        let before = signs.load(Relaxed);
        match timeout(stall, &mut guard).await {
            Ok(last) => return done(header, last?),
            Err(_) if signs.load(Relaxed) > before => {}
            Err(_) => return Err(TransferError::Stalled(stall)),
        }
    }
}

/// Handles a receiver that already has the offered snapshot or a later one.
async fn adopt<R, W>(
    from: &mut R,
    to: &mut W,
    stall: Duration,
    purpose: Purpose,
    header: &SnapshotHeader,
    held: SnapshotHeader,
) -> Result<SnapshotHeader, TransferError>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let held = checked(header, held)?;
    if purpose == Purpose::Stage {
        return Ok(held);
    }
    with_stall_timeout(stall, frame::write(to, &Frame::Adopt(held.clone()))).await?;
    let last = answer(from, stall).await?;
    done(&held, last)
}

fn done(header: &SnapshotHeader, frame: Frame) -> Result<SnapshotHeader, TransferError> {
    match frame {
        Frame::Done(done) => checked(header, done),
        other => Err(other.unexpected().into()),
    }
}

/// Checks that the receiver's snapshot is for the same term, and no older than the one offered.
fn checked(header: &SnapshotHeader, found: SnapshotHeader) -> Result<SnapshotHeader, TransferError> {
    let (offered, last) = (header.info.snapshot.last, found.info.snapshot.last);
    if found.term == header.term && (last == offered || last.index > offered.index) {
        Ok(found)
    } else {
        Err(Frame::Done(found).unexpected().into())
    }
}

async fn chunks<W: AsyncWrite + Unpin>(
    scheduler: &SnapshotScheduler,
    to: &mut W,
    header: &SnapshotHeader,
    bytes: &SharedReader,
    mut offset: u64,
    listed: &ProgressGuard,
    is_urgent: &AtomicBool,
) -> Result<(), TransferError> {
    let (total, stall) = (header.info.bytes, scheduler.limits.stall_timeout);
    listed.resume(offset);
    while offset < total {
        let left = usize::try_from(total - offset).unwrap_or(usize::MAX);
        let len = left.min(scheduler.limits.chunk_bytes);
        let chunk = read(scheduler, bytes, offset, len).await?;
        scheduler.pacer.pass(&scheduler.send_throttle, len, is_urgent.load(Relaxed)).await;
        let frame = Frame::Chunk { offset, bytes: chunk };
        with_stall_timeout(stall, frame::write(to, &frame)).await?;
        offset += len as u64;
        listed.set(offset);
        add(&scheduler.tracker.sent_bytes, len as u64);
    }
    with_stall_timeout(stall, frame::write(to, &Frame::End)).await
}

/// Reads from the store on a blocking thread.
async fn read(
    scheduler: &SnapshotScheduler,
    bytes: &SharedReader,
    offset: u64,
    len: usize,
) -> Result<Bytes, TransferError> {
    let bytes = bytes.clone();
    let read = move || -> Result<Bytes, StoreError> {
        let mut reader = bytes.lock().unwrap_or_else(PoisonError::into_inner);
        let mut out = vec![0; len];
        let found = reader.read_at(offset, &mut out)?;
        if found < len {
            let (last, total) = (reader.info().snapshot.last, reader.info().bytes);
            return Err(format!("the snapshot at {last} ends before its {total} bytes").into());
        }
        Ok(out.into())
    };
    scheduler.runner.blocking(read).await.map_err(TransferError::Abandoned)?.map_err(TransferError::Store)
}

/// Returns the next frame that is not a keepalive.
pub(crate) async fn answer<R: AsyncRead + Unpin>(
    from: &mut R,
    stall: Duration,
) -> Result<Frame, TransferError> {
    loop {
        if let Some(frame) = more(with_stall_timeout(stall, frame::read(from)).await?)? {
            return Ok(frame);
        }
    }
}

/// Returns the next frame that is not a keepalive, without a timeout. Counts the keepalives.
async fn guard<R: AsyncRead + Unpin>(from: &mut R, signs: &AtomicU64) -> Result<Frame, TransferError> {
    loop {
        match more(frame::read(from).await?)? {
            Some(frame) => return Ok(frame),
            None => add(signs, 1),
        }
    }
}

/// Filters out keepalives.
fn more(frame: Frame) -> Result<Option<Frame>, TransferError> {
    match frame {
        Frame::Alive { .. } => Ok(None),
        Frame::Refused { reason, text } => Err(TransferError::Refused { reason, text }),
        frame => Ok(Some(frame)),
    }
}

/// Runs a future with the stall timeout.
pub(crate) async fn with_stall_timeout<T>(
    stall: Duration,
    future: impl Future<Output = Result<T, TransferError>>,
) -> Result<T, TransferError> {
    timeout(stall, future).await.unwrap_or(Err(TransferError::Stalled(stall)))
}

/// Closes a stream gracefully, so that its last frame is not lost.
pub(crate) async fn close<W: AsyncWrite + Unpin>(to: &mut W) {
    let _best_effort = timeout(Duration::from_secs(1), to.shutdown()).await;
}
