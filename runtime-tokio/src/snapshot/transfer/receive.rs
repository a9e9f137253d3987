//! Receives a snapshot from a peer, stages it and publishes it.

use std::{
    sync::{Arc, Mutex, PoisonError},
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
pub(super) async fn receive<R, W>(offered: Offer<'_>, stream: &mut R, to: &mut W) -> Result<(), TransferError>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let (scheduler, header) = (offered.scheduler, &offered.header);
    if let Some(held) = offered.alive(to, None, offered.held()).await?? {
        return offered.hand_over(held, stream, to).await;
    }
    let Some(claim) = scheduler.claim_staging(offered.group, header.term) else {
        return Err(refusing(Reason::Stale, "a snapshot from the leader of a later term is being received"));
    };
    let activity = SnapshotActivity::Receiving { from: offered.from };
    let (last, bytes) = (header.info.snapshot.last, header.info.bytes);
    let listed = scheduler.tracker.list(offered.meter, offered.group, activity, last, Some(bytes));
    let staging = tokio::select! {
        biased;
        () = claim.superseded() => return Err(TransferError::Superseded),
        staging = offered.begin(&claim, to) => staging?,
    };
    // Another transfer may have delivered it while this one waited.
    if let Some(held) = offered.alive(to, None, offered.held()).await?? {
        staging.close().await;
        return offered.hand_over(held, stream, to).await.inspect(|()| listed.finish());
    }
    let ended = tokio::select! {
        biased;
        () = claim.superseded() => Err(TransferError::Superseded),
        ended = offered.stage(&staging, &listed, stream, to) => ended,
    };
    // If the transfer was interrupted, the next one resumes from here.
    staging.close().await;
    ended.inspect(|()| listed.finish())
}

impl Offer<'_> {
    /// Returns whether the node has applied the snapshot's entries, and has no other use for it.
    fn is_unnecessary(&self) -> bool {
        let is_wanted = self.purpose == Purpose::Stage && self.recipient.is_fetching();
        !is_wanted && self.recipient.applied() >= self.header.info.snapshot.last.index
    }

    /// Returns what the node already has of this snapshot or a later one.
    async fn held(&self) -> Result<Option<Held>, TransferError> {
        let (last, group, store) = (self.header.info.snapshot.last, self.group, self.store.clone());
        if self.is_unnecessary() {
            return Ok(Some(Held::Applied));
        }
        // Treat a damaged snapshot as absent, because this transfer may be its replacement.
        let offered = self.header.info.clone();
        let find = move || {
            for info in store.list(group).unwrap_or_default().into_iter().rev() {
                let at = info.snapshot.last;
                // Verified now, because a restore that fails stops the node. Listed again, because only one of
                // several concurrent checks reports the damage.
                if (info == offered || at.index > last.index)
                    && store.quarantine_damaged(group, Some(at))?.iter().all(|(damaged, _)| *damaged != at)
                    && store.list(group).unwrap_or_default().contains(&info)
                {
                    return Ok(Some(info));
                }
            }
            Ok(None)
        };
        let held = blocking(&self.scheduler.runner, find).await?;
        match held {
            Some(held) if held.snapshot.last.term > self.header.term => {
                Err(refusing(Reason::Stale, "the node holds a snapshot of a later term"))
            }
            held => Ok(held.map(Held::Published)),
        }
    }

    async fn hand_over<R, W>(&self, held: Held, stream: &mut R, to: &mut W) -> Result<(), TransferError>
    where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        let stall = self.scheduler.limits.stall_timeout;
        let info = match held {
            // The core then needs nothing from the store.
            Held::Applied => return self.conclude(to).await,
            Held::Published(info) => info,
        };
        let held = SnapshotHeader { term: self.header.term, info };
        with_stall_timeout(stall, frame::write(to, &Frame::Holds(held.clone()))).await?;
        if self.purpose == Purpose::Stage {
            return Ok(());
        }
        match with_stall_timeout(stall, frame::read(stream)).await? {
            Frame::Adopt(adopted) if adopted == held => {}
            other => return Err(other.unexpected().into()),
        }
        self.recipient.deliver(self.from, held.message());
        with_stall_timeout(stall, frame::write(to, &Frame::Done(held))).await
    }

    /// Completes the transfer: notifies the core, then the sender.
    async fn conclude<W: AsyncWrite + Unpin>(&self, to: &mut W) -> Result<(), TransferError> {
        if self.purpose == Purpose::Install {
            self.recipient.deliver(self.from, self.header.message());
        }
        let done = Frame::Done(self.header.clone());
        with_stall_timeout(self.scheduler.limits.stall_timeout, frame::write(to, &done)).await
    }

    /// Waits for a free slot, and opens the store's writer.
    async fn begin<W: AsyncWrite + Unpin>(
        &self,
        claim: &StagingClaim,
        to: &mut W,
    ) -> Result<Arc<Staging>, TransferError> {
        let scheduler = self.scheduler;
        let waiting = async {
            let permit = scheduler.receiving.clone().acquire_owned().await;
            let slot = claim.staging.clone().lock_owned().await;
            permit.map(|permit| (permit, slot))
        };
        let waiting = timeout(scheduler.limits.queue_timeout, waiting);
        let (permit, slot) = match self.alive(to, None, waiting).await? {
            Ok(Ok(both)) => both,
            Ok(Err(_closed)) => return Err(refusing(Reason::Stopping, "the node is stopping")),
            Err(_elapsed) => {
                let waited = scheduler.limits.queue_timeout;
                return Err(refusing(
                    Reason::Busy,
                    &format!("no slot to receive a snapshot became free within {waited:?}"),
                ));
            }
        };
        let (store, group, info) = (self.store.clone(), self.group, self.header.info.clone());
        let runner = scheduler.runner.clone();
        // Moved into the closure, so that they are not released before the writer is.
        let open = move || {
            let writer = store.receive(group, &info)?;
            Ok(Staging { runner, writer: Mutex::new(Some(writer)), _slot: slot, _permit: permit })
        };
        self.alive(to, None, blocking(&scheduler.runner, open)).await?.map(Arc::new)
    }

    /// Stages the missing bytes and publishes the snapshot.
    async fn stage<R, W>(
        &self,
        staging: &Arc<Staging>,
        listed: &ProgressGuard,
        stream: &mut R,
        to: &mut W,
    ) -> Result<(), TransferError>
    where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        let (scheduler, total) = (self.scheduler, self.header.info.bytes);
        let stall = scheduler.limits.stall_timeout;

        // A node that is behind the log cannot know which voters are missing, so it leaves the pace to the sender.
        let is_urgent = self.recipient.prioritizes_recovery();

        let mut expected = staging.staged();
        let mut unsynced = 0;
        let mut signed = Instant::now();
        listed.resume(expected);
        with_stall_timeout(stall, frame::write(to, &Frame::Accept { offset: expected })).await?;
        loop {
            match with_stall_timeout(stall, frame::read(stream)).await? {
                Frame::Chunk { offset, bytes } => {
                    let len = bytes.len() as u64;
                    if offset != expected || len > total - expected {
                        return Err(FrameError::Offset { expected, found: offset, total }.into());
                    }
                    scheduler.pacer.pass(&scheduler.receive_throttle, bytes.len(), is_urgent).await;
                    unsynced += len;
                    let sync = unsynced >= scheduler.limits.sync_bytes;
                    staging.write(bytes, sync).await?;
                    if sync {
                        unsynced = 0;
                    }
                    expected += len;
                    listed.set(expected);
                    add(&scheduler.tracker.received_bytes, len);
                }
                Frame::End if expected == total => break,
                other => return Err(other.unexpected().into()),
            }
            // Send keepalives: the sender may have finished, and be waiting while its data is buffered.
            if signed.elapsed() >= stall / 4 {
                signed = Instant::now();
                with_stall_timeout(stall, frame::write(to, &Frame::Alive { bytes: expected })).await?;
            }
            // Log replication has made the snapshot unnecessary.
            if self.is_unnecessary() {
                return self.conclude(to).await;
            }
        }
        // Verifying and syncing the whole snapshot may take a while.
        let info = self.alive(to, Some(listed), staging.publish()).await??;
        debug_assert_eq!(info, self.header.info, "the store has verified length and checksum");
        add(&scheduler.tracker.received, 1);
        self.conclude(to).await
    }

    /// Sends keepalives for this offer during a slow operation.
    async fn alive<W: AsyncWrite + Unpin, T>(
        &self,
        to: &mut W,
        listed: Option<&ProgressGuard>,
        work: impl Future<Output = T>,
    ) -> Result<T, TransferError> {
        with_keepalive(
            to,
            self.scheduler.limits.stall_timeout,
            || listed.map_or(0, ProgressGuard::done),
            work,
        )
        .await
    }
}

/// Sends periodic keepalives during a slow operation.
pub(super) async fn with_keepalive<W: AsyncWrite + Unpin, T>(
    to: &mut W,
    stall: Duration,
    done: impl Fn() -> u64,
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
            _ = ticks.tick() => with_stall_timeout(stall, frame::write(to, &Frame::Alive { bytes: done() })).await?,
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
    writer: Mutex<Option<Box<dyn AnyWriter>>>,
    _slot: OwnedMutexGuard<()>,
    _permit: OwnedSemaphorePermit,
}

impl Staging {
    fn with<T>(
        &self,
        act: impl FnOnce(&mut Option<Box<dyn AnyWriter>>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        act(&mut self.writer.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn staged(&self) -> u64 {
        self.writer
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .as_ref()
            .map_or(0, |writer| writer.staged())
    }

    async fn write(self: &Arc<Self>, bytes: Bytes, sync: bool) -> Result<(), TransferError> {
        let this = self.clone();
        blocking(&self.runner, move || {
            this.with(|writer| {
                let writer = writer.as_mut().ok_or("snapshot staging has ended")?;
                writer.write(&bytes)?;
                if sync { writer.sync() } else { Ok(()) }
            })
        })
        .await
    }

    async fn publish(self: &Arc<Self>) -> Result<SnapshotInfo, TransferError> {
        let this = self.clone();
        blocking(&self.runner, move || {
            this.with(|writer| writer.take().ok_or("snapshot staging has ended")?.publish())
        })
        .await
    }

    /// Keeps the staged bytes, so that a later transfer can resume.
    async fn close(self: Arc<Self>) {
        let runner = self.runner.clone();
        let close = move || {
            // If this fails, the next transfer resumes earlier or starts over.
            let _kept = self.with(|writer| writer.take().map_or(Ok(()), |mut writer| writer.sync()));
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
