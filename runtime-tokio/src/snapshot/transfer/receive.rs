//! Receives a snapshot from a peer, stages it and publishes it.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{GroupId, Index, LogId, Message, NodeId, SnapshotInfo, Term};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{OwnedMutexGuard, OwnedSemaphorePermit},
    time::{Instant, MissedTickBehavior, interval_at, timeout},
};

use super::{
    frame::{self, Frame, Reason, SnapshotHeader},
    send::{Purpose, with_stall_timeout},
};
use crate::{
    exec::serial::Runner,
    snapshot::{
        erased::{AnySnapshots, AnyWriter, StoreError},
        error::{FrameError, TransferError},
        progress::{ProgressGuard, SnapshotActivity, add},
        scheduler::{SnapshotScheduler, StagingClaim},
    },
    telemetry::metrics::Meter,
    transport::BoxFuture,
};

/// The receiving node, as the staging code sees it.
pub(crate) trait Recipient: Send + Sync + 'static {
    /// Returns the applied index. A snapshot at or before it need not be transferred.
    fn applied(&self) -> Index;

    /// Returns whether the node has asked for a snapshot to store, although it has applied its entries.
    fn is_fetching(&self) -> bool {
        false
    }

    /// Returns whether the stored snapshot at `at` may be sent to a peer.
    fn may_send(&self, _at: Index) -> bool {
        true
    }

    /// See [`SnapshotGuard::prioritizes_recovery`](crate::SnapshotGuard::prioritizes_recovery).
    fn prioritizes_recovery(&self) -> bool {
        false
    }

    /// Passes a message from `from` to the core. Its snapshot must be durably staged or already applied.
    fn deliver(&self, from: NodeId, message: Message);

    /// Stops the node if the store is no longer usable. A node that waits for a snapshot writes nothing else, so it would
    /// never find out.
    fn check_store(&self) {}

    /// Takes a snapshot that includes `base`, which `peer` in `term` knows to be committed.
    fn prepare(self: Arc<Self>, _peer: NodeId, _term: Term, _base: LogId) -> BoxFuture<Result<(), String>> {
        Box::pin(async { Err("the node has no state to take a snapshot of".to_owned()) })
    }
}

/// An offered snapshot, at the receiver.
pub(super) struct Offer<'a> {
    pub(super) scheduler: &'a Arc<SnapshotScheduler>,
    pub(super) meter: &'a Meter,
    pub(super) store: &'a Arc<dyn AnySnapshots>,
    pub(super) recipient: &'a dyn Recipient,
    pub(super) group: GroupId,
    pub(super) from: NodeId,
    pub(super) purpose: Purpose,
    pub(super) header: SnapshotHeader,
}

/// Receives an offered snapshot. On success it is published, the core has been notified if the offer asks for
/// that, and then the sender has.
pub(super) async fn receive<R, W>(
    offer: Offer<'_>,
    reader: &mut R,
    writer: &mut W,
) -> Result<(), TransferError>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let scheduler = offer.scheduler;
    let header = &offer.header;

    let held = offer.keep_alive(writer, None, offer.held()).await??;
    if let Some(held) = held {
        return offer.answer_held(held, reader, writer).await;
    }

    let Some(claim) = scheduler.claim_staging(offer.group, header.term) else {
        return Err(refusing(Reason::Stale, "a snapshot from the leader of a later term is being received"));
    };
    let activity = SnapshotActivity::Receiving { from: offer.from };
    let last = header.info.snapshot.last;
    let progress = scheduler.tracker.list(offer.meter, offer.group, activity, last, Some(header.info.bytes));
    let staging = tokio::select! {
        biased;
        () = claim.superseded() => return Err(TransferError::Superseded),
        staging = offer.open_staging(&claim, writer) => staging?,
    };

    // Another transfer may have delivered it while this one waited.
    let held = offer.keep_alive(writer, None, offer.held()).await??;
    if let Some(held) = held {
        staging.close().await;
        offer.answer_held(held, reader, writer).await?;
        progress.finish();
        return Ok(());
    }

    let result = tokio::select! {
        biased;
        () = claim.superseded() => Err(TransferError::Superseded),
        result = offer.stage(&staging, &progress, reader, writer) => result,
    };
    // If the transfer was interrupted, the next one resumes from here.
    staging.close().await;

    if result.is_ok() {
        progress.finish();
    }
    result
}

impl Offer<'_> {
    /// Returns whether the node has applied the snapshot's entries, and has no other use for it.
    fn is_unnecessary(&self) -> bool {
        let is_wanted = self.purpose == Purpose::Stage && self.recipient.is_fetching();
        !is_wanted && self.recipient.applied() >= self.header.info.snapshot.last.index
    }

    /// Returns what the node already has of this snapshot or a later one.
    async fn held(&self) -> Result<Option<Held>, TransferError> {
        if self.is_unnecessary() {
            return Ok(Some(Held::Applied));
        }

        let store = self.store.clone();
        let group = self.group;
        let offered = self.header.info.clone();
        let found = blocking(&self.scheduler.runner, move || find_intact(&*store, group, &offered)).await?;
        let Some(info) = found else { return Ok(None) };

        let is_offer_stale = info.snapshot.last.term > self.header.term;
        if is_offer_stale {
            return Err(refusing(Reason::Stale, "the node holds a snapshot of a later term"));
        }
        Ok(Some(Held::Published(info)))
    }

    /// Completes a transfer that needs no bytes, because of what the node already has.
    async fn answer_held<R, W>(&self, held: Held, reader: &mut R, writer: &mut W) -> Result<(), TransferError>
    where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        let stall = self.scheduler.limits.stall_timeout;
        let info = match held {
            // The core then needs nothing from the store.
            Held::Applied => return self.conclude(writer).await,
            Held::Published(info) => info,
        };

        let held = SnapshotHeader { term: self.header.term, info };
        with_stall_timeout(stall, frame::write(writer, &Frame::Holds(held.clone()))).await?;
        if self.purpose == Purpose::Stage {
            return Ok(());
        }

        // The core must see only a message that the leader has sent, so wait for the leader to name this snapshot.
        match with_stall_timeout(stall, frame::read(reader)).await? {
            Frame::Adopt(adopted) if adopted == held => {}
            other => return Err(other.unexpected().into()),
        }

        self.recipient.deliver(self.from, held.message());
        with_stall_timeout(stall, frame::write(writer, &Frame::Done(held))).await
    }

    /// Completes the transfer: notifies the core, then the sender.
    async fn conclude<W: AsyncWrite + Unpin>(&self, writer: &mut W) -> Result<(), TransferError> {
        if self.purpose == Purpose::Install {
            self.recipient.deliver(self.from, self.header.message());
        }

        let done = Frame::Done(self.header.clone());
        with_stall_timeout(self.scheduler.limits.stall_timeout, frame::write(writer, &done)).await
    }

    /// Waits for a free slot, and opens the store's writer.
    async fn open_staging<W: AsyncWrite + Unpin>(
        &self,
        claim: &StagingClaim,
        writer: &mut W,
    ) -> Result<Arc<Staging>, TransferError> {
        let scheduler = self.scheduler;
        let waiting = async {
            let permit = scheduler.receiving.clone().acquire_owned().await;
            let slot = claim.staging.clone().lock_owned().await;
            permit.map(|permit| (permit, slot))
        };
        let queue_timeout = scheduler.limits.queue_timeout;
        let waiting = timeout(queue_timeout, waiting);
        let (permit, slot) = match self.keep_alive(writer, None, waiting).await? {
            Ok(Ok(both)) => both,
            Ok(Err(_closed)) => return Err(refusing(Reason::Stopping, "the node is stopping")),
            Err(_elapsed) => {
                let why = format!("no slot to receive a snapshot became free within {queue_timeout:?}");
                return Err(refusing(Reason::Busy, &why));
            }
        };

        let store = self.store.clone();
        let group = self.group;
        let info = self.header.info.clone();
        let runner = scheduler.runner.clone();
        // The slot and the permit move into the closure, so that they are not released before the store's writer is.
        let open = move || {
            let writer = store.receive(group, &info)?;
            Ok(Staging { runner, writer: Mutex::new(Some(writer)), _slot: slot, _permit: permit })
        };
        self.keep_alive(writer, None, blocking(&scheduler.runner, open)).await?.map(Arc::new)
    }

    /// Stages the missing bytes and publishes the snapshot.
    async fn stage<R, W>(
        &self,
        staging: &Arc<Staging>,
        progress: &ProgressGuard,
        reader: &mut R,
        writer: &mut W,
    ) -> Result<(), TransferError>
    where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        let scheduler = self.scheduler;
        let total = self.header.info.bytes;
        let stall = scheduler.limits.stall_timeout;

        // A node that is behind the log cannot know which voters are missing, so it leaves the pace to the sender.
        let is_urgent = self.recipient.prioritizes_recovery();

        let mut staged = staging.staged();
        let mut unsynced = 0;
        let mut last_keepalive = Instant::now();
        progress.resume(staged);
        with_stall_timeout(stall, frame::write(writer, &Frame::Accept { offset: staged })).await?;

        loop {
            let (offset, bytes) = match with_stall_timeout(stall, frame::read(reader)).await? {
                Frame::Chunk { offset, bytes } => (offset, bytes),
                Frame::End if staged == total => break,
                other => return Err(other.unexpected().into()),
            };
            let len = bytes.len() as u64;
            let is_next_chunk = offset == staged && len <= total - staged;
            if !is_next_chunk {
                return Err(FrameError::Offset { expected: staged, found: offset, total }.into());
            }

            scheduler.pacer.pass(&scheduler.receive_throttle, bytes.len(), is_urgent).await;
            unsynced += len;
            let is_sync_due = unsynced >= scheduler.limits.sync_bytes;
            staging.write(bytes, is_sync_due).await?;
            if is_sync_due {
                unsynced = 0;
            }

            staged += len;
            progress.set(staged);
            add(&scheduler.tracker.received_bytes, len);

            // Send keepalives: the sender may have finished, and be waiting while its data is buffered.
            if last_keepalive.elapsed() >= stall / 4 {
                last_keepalive = Instant::now();
                with_stall_timeout(stall, frame::write(writer, &Frame::Alive { bytes: staged })).await?;
            }

            // Log replication has made the snapshot unnecessary.
            if self.is_unnecessary() {
                return self.conclude(writer).await;
            }
        }

        // Verifying and syncing the whole snapshot may take a while.
        let info = self.keep_alive(writer, Some(progress), staging.publish()).await??;
        debug_assert_eq!(info, self.header.info, "the store has verified length and checksum");
        add(&scheduler.tracker.received, 1);

        // The core may hear of the snapshot only now that it is durable.
        self.conclude(writer).await
    }

    /// Sends keepalives for this offer during a slow operation.
    async fn keep_alive<W: AsyncWrite + Unpin, T>(
        &self,
        writer: &mut W,
        progress: Option<&ProgressGuard>,
        work: impl Future<Output = T>,
    ) -> Result<T, TransferError> {
        let bytes_done = || progress.map_or(0, ProgressGuard::done);
        with_keepalive(writer, self.scheduler.limits.stall_timeout, bytes_done, work).await
    }
}

/// Returns the newest intact snapshot in the store that is `offered` or a later one. Blocks on the disk.
fn find_intact(
    store: &dyn AnySnapshots,
    group: GroupId,
    offered: &SnapshotInfo,
) -> Result<Option<SnapshotInfo>, StoreError> {
    for info in store.list(group).unwrap_or_default().into_iter().rev() {
        let last = info.snapshot.last;
        let covers_offer = info == *offered || last.index > offered.snapshot.last.index;
        if !covers_offer {
            continue;
        }

        // Verify it now, because a restore that fails stops the node. Treat a damaged snapshot as absent, because this
        // transfer may be its replacement.
        let damaged = store.quarantine_damaged(group, Some(last))?;
        if damaged.iter().any(|(at, _)| *at == last) {
            continue;
        }

        // List it again, because only one of several concurrent checks reports the damage.
        let is_still_stored = store.list(group).unwrap_or_default().contains(&info);
        if is_still_stored {
            return Ok(Some(info));
        }
    }
    Ok(None)
}

/// Sends periodic keepalives during a slow operation.
pub(super) async fn with_keepalive<W: AsyncWrite + Unpin, T>(
    writer: &mut W,
    stall: Duration,
    bytes_done: impl Fn() -> u64,
    work: impl Future<Output = T>,
) -> Result<T, TransferError> {
    let mut work = std::pin::pin!(work);
    let period = stall / 4;
    let mut ticks = interval_at(Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        tokio::select! {
            biased;
            result = &mut work => return Ok(result),
            _ = ticks.tick() => {
                let keepalive = Frame::Alive { bytes: bytes_done() };
                with_stall_timeout(stall, frame::write(writer, &keepalive)).await?;
            }
        }
    }
}

/// What a receiver already has.
enum Held {
    /// The state machine has applied up to the snapshot or beyond.
    Applied,
    /// This snapshot is in its store.
    Published(SnapshotInfo),
}

/// A snapshot being staged. A blocking thread may still hold it after the transfer ends, and its slot is
/// freed only when that thread drops it.
pub(super) struct Staging {
    runner: Runner,
    /// `None` once the snapshot is published or staging is closed.
    writer: Mutex<Option<Box<dyn AnyWriter>>>,
    _slot: OwnedMutexGuard<()>,
    _permit: OwnedSemaphorePermit,
}

impl Staging {
    fn lock(&self) -> MutexGuard<'_, Option<Box<dyn AnyWriter>>> {
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn staged(&self) -> u64 {
        self.lock().as_ref().map_or(0, |writer| writer.staged())
    }

    async fn write(self: &Arc<Self>, bytes: Bytes, sync: bool) -> Result<(), TransferError> {
        let this = self.clone();
        let write = move || {
            let mut locked = this.lock();
            let writer = locked.as_mut().ok_or("snapshot staging has ended")?;
            writer.write(&bytes)?;
            if sync {
                writer.sync()?;
            }
            Ok(())
        };
        blocking(&self.runner, write).await
    }

    async fn publish(self: &Arc<Self>) -> Result<SnapshotInfo, TransferError> {
        let this = self.clone();
        let publish = move || {
            let mut locked = this.lock();
            let writer = locked.take().ok_or("snapshot staging has ended")?;
            writer.publish()
        };
        blocking(&self.runner, publish).await
    }

    /// Keeps the staged bytes, so that a later transfer can resume.
    async fn close(self: Arc<Self>) {
        let runner = self.runner.clone();
        let close = move || {
            let mut locked = self.lock();
            if let Some(mut writer) = locked.take() {
                // If this fails, the next transfer resumes earlier or starts over.
                let _kept = writer.sync();
            }
            drop(locked);
            drop(self);
            Ok(())
        };
        let _abandoned = blocking(&runner, close).await;
    }
}

pub(super) fn refusing(reason: Reason, text: &str) -> TransferError {
    TransferError::Refusing { reason, text: text.to_owned() }
}

/// Runs a store operation on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(
    runner: &Runner,
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, TransferError> {
    runner.blocking(work).await.map_err(TransferError::Abandoned)?.map_err(TransferError::Store)
}

/// Returns the refusal to send to the peer for `error`, if any.
pub(super) fn refusal(error: &TransferError) -> Option<Frame> {
    let text = error.to_string();
    let reason = match error {
        TransferError::Refusing { reason, text } => {
            return Some(Frame::Refused { reason: *reason, text: text.clone() });
        }
        // The stream is gone, or the error came from the peer.
        TransferError::Broken(_) | TransferError::Stalled(_) | TransferError::Open(_) => return None,
        TransferError::Refused { .. } | TransferError::Lost => Reason::Failed,
        TransferError::Frame(_) => Reason::Unreadable,
        TransferError::Store(_) => Reason::Store,
        TransferError::Gone(_) => Reason::None,
        TransferError::Superseded => Reason::Superseded,
        TransferError::Abandoned(_) => Reason::Stopping,
    };
    Some(Frame::Refused { reason, text })
}
