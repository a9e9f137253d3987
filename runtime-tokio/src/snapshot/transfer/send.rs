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
    snapshot: Option<&SharedReader>,
    progress: &ProgressGuard,
    is_urgent: &AtomicBool,
) -> Result<SnapshotHeader, TransferError> {
    let stall = scheduler.limits.stall_timeout;
    let (mut reader, mut writer) = split(stream);

    let first = match purpose {
        Purpose::Install => Frame::Install(header.clone()),
        Purpose::Stage => Frame::Stage(header.clone()),
    };
    with_stall_timeout(stall, frame::open(&mut writer, &first)).await?;

    let offset = match answer(&mut reader, stall).await? {
        Frame::Accept { offset } if offset <= header.info.bytes => offset,
        Frame::Holds(held) => return adopt(&mut reader, &mut writer, stall, purpose, header, held).await,
        Frame::Done(done) => return check_covers(header, done),
        other => return Err(other.unexpected().into()),
    };
    // The leader has no bytes for a snapshot that another node has sent.
    let snapshot = snapshot.ok_or(TransferError::Lost)?;

    // Except for keepalives, the receiver's next frame is final. It may arrive before everything is sent.
    let keepalives = AtomicU64::new(0);
    let mut final_frame = pin!(read_final_frame(&mut reader, &keepalives));
    let sent = tokio::select! {
        biased;
        early = &mut final_frame => return expect_done(header, early?),
        sent = send_chunks(scheduler, &mut writer, header, snapshot, offset, progress, is_urgent) => sent,
    };

    match sent {
        Ok(()) => {}
        // The peer may have sent a reason before it closed the stream.
        Err(error @ (TransferError::Broken(_) | TransferError::Stalled(_))) => {
            return match timeout(Duration::from_secs(1), final_frame).await {
                Ok(Ok(frame)) => expect_done(header, frame),
                Ok(Err(refused @ TransferError::Refused { .. })) => Err(refused),
                Ok(Err(_)) | Err(_) => Err(error),
            };
        }
        Err(error) => return Err(error),
    }

    // The receiver may still be staging buffered chunks, or publishing. Wait for as long as it sends keepalives.
    loop {
        let keepalives_before = keepalives.load(Relaxed);
        if let Ok(frame) = timeout(stall, &mut final_frame).await {
            return expect_done(header, frame?);
        }

        let is_alive = keepalives.load(Relaxed) > keepalives_before;
        if !is_alive {
            return Err(TransferError::Stalled(stall));
        }
    }
}

/// Handles a receiver that already has the offered snapshot or a later one.
async fn adopt<R, W>(
    reader: &mut R,
    writer: &mut W,
    stall: Duration,
    purpose: Purpose,
    header: &SnapshotHeader,
    held: SnapshotHeader,
) -> Result<SnapshotHeader, TransferError>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let held = check_covers(header, held)?;
    if purpose == Purpose::Stage {
        return Ok(held);
    }

    with_stall_timeout(stall, frame::write(writer, &Frame::Adopt(held.clone()))).await?;
    let final_frame = answer(reader, stall).await?;
    expect_done(&held, final_frame)
}

/// Checks that the receiver's final frame confirms `header` or a later snapshot.
fn expect_done(header: &SnapshotHeader, frame: Frame) -> Result<SnapshotHeader, TransferError> {
    match frame {
        Frame::Done(done) => check_covers(header, done),
        other => Err(other.unexpected().into()),
    }
}

/// Checks that the receiver's snapshot is for the same term, and no older than the one offered.
fn check_covers(header: &SnapshotHeader, found: SnapshotHeader) -> Result<SnapshotHeader, TransferError> {
    let offered = header.info.snapshot.last;
    let last = found.info.snapshot.last;
    let covers_offer = last == offered || last.index > offered.index;

    if found.term == header.term && covers_offer {
        Ok(found)
    } else {
        Err(Frame::Done(found).unexpected().into())
    }
}

/// Sends the snapshot from `offset` on, and then the end frame.
async fn send_chunks<W: AsyncWrite + Unpin>(
    scheduler: &SnapshotScheduler,
    writer: &mut W,
    header: &SnapshotHeader,
    snapshot: &SharedReader,
    mut offset: u64,
    progress: &ProgressGuard,
    is_urgent: &AtomicBool,
) -> Result<(), TransferError> {
    let total = header.info.bytes;
    let stall = scheduler.limits.stall_timeout;
    progress.resume(offset);

    while offset < total {
        let left = usize::try_from(total - offset).unwrap_or(usize::MAX);
        let len = left.min(scheduler.limits.chunk_bytes);
        let chunk = read_chunk(scheduler, snapshot, offset, len).await?;

        scheduler.pacer.pass(&scheduler.send_throttle, len, is_urgent.load(Relaxed)).await;
        let frame = Frame::Chunk { offset, bytes: chunk };
        with_stall_timeout(stall, frame::write(writer, &frame)).await?;

        offset += len as u64;
        progress.set(offset);
        add(&scheduler.tracker.sent_bytes, len as u64);
    }

    with_stall_timeout(stall, frame::write(writer, &Frame::End)).await
}

/// Reads from the store on a blocking thread.
async fn read_chunk(
    scheduler: &SnapshotScheduler,
    snapshot: &SharedReader,
    offset: u64,
    len: usize,
) -> Result<Bytes, TransferError> {
    let snapshot = snapshot.clone();
    let read = move || -> Result<Bytes, StoreError> {
        let mut reader = snapshot.lock().unwrap_or_else(PoisonError::into_inner);
        let mut out = vec![0; len];
        let found = reader.read_at(offset, &mut out)?;
        if found < len {
            let last = reader.info().snapshot.last;
            let total = reader.info().bytes;
            return Err(format!("the snapshot at {last} ends before its {total} bytes").into());
        }
        Ok(out.into())
    };

    scheduler.runner.blocking(read).await.map_err(TransferError::Abandoned)?.map_err(TransferError::Store)
}

/// Returns the next frame that is not a keepalive.
pub(crate) async fn answer<R: AsyncRead + Unpin>(
    reader: &mut R,
    stall: Duration,
) -> Result<Frame, TransferError> {
    loop {
        let frame = with_stall_timeout(stall, frame::read(reader)).await?;
        if let Some(frame) = skip_keepalive(frame)? {
            return Ok(frame);
        }
    }
}

/// Returns the next frame that is not a keepalive, without a timeout. Counts the keepalives.
async fn read_final_frame<R: AsyncRead + Unpin>(
    reader: &mut R,
    keepalives: &AtomicU64,
) -> Result<Frame, TransferError> {
    loop {
        let frame = frame::read(reader).await?;
        match skip_keepalive(frame)? {
            Some(frame) => return Ok(frame),
            None => add(keepalives, 1),
        }
    }
}

/// Returns `None` for a keepalive, and an error for a refusal.
fn skip_keepalive(frame: Frame) -> Result<Option<Frame>, TransferError> {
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
pub(crate) async fn close<W: AsyncWrite + Unpin>(writer: &mut W) {
    let _best_effort = timeout(Duration::from_secs(1), writer.shutdown()).await;
}
