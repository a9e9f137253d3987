//! Serves a snapshot stream that a peer has opened.

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use quorate_core::{GroupId, Index, LogId, NodeId, SnapshotInfo, Term};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, split};
use tracing::{debug, warn};

use super::{
    frame::{self, ANY_TERM, Frame, Reason, SnapshotHeader},
    outgoing::{Connector, open_snapshot},
    receive::{Offer, Recipient, blocking, receive, refusal, refusing, with_keepalive},
    send::{self, Purpose, close, with_stall_timeout},
};
use crate::{
    snapshot::{
        erased::AnySnapshots,
        error::TransferError,
        progress::{SnapshotActivity, add},
        scheduler::SnapshotScheduler,
    },
    telemetry::metrics::Meter,
    transport::BoxStream,
};

/// What serving one group's snapshot streams needs from the node.
pub(crate) struct ServeContext {
    pub(crate) scheduler: Arc<SnapshotScheduler>,
    pub(crate) meter: Arc<Meter>,
    pub(crate) id: NodeId,
    pub(crate) group: GroupId,
    pub(crate) store: Arc<dyn AnySnapshots>,
    pub(crate) recipient: Arc<dyn Recipient>,
    /// Opens streams to peers.
    pub(crate) connector: Arc<dyn Connector>,
}

/// Serves a stream to its end: stages an offered snapshot, or sends one on another node's behalf. Drop the
/// future when the node stops.
pub(crate) async fn serve(context: &ServeContext, from: NodeId, stream: BoxStream) {
    // Bounded, so that a peer can't open unlimited streams.
    let Ok(opening) = context.scheduler.opening.clone().try_acquire_owned() else {
        debug!(node = %context.id, group = %context.group, %from, "stream dropped: too many are being opened");
        return;
    };
    let (mut reader, mut writer) = split(stream);
    let stall = context.scheduler.limits.stall_timeout;
    let first = with_stall_timeout(stall, frame::read_opening(&mut reader)).await;
    drop(opening);

    let is_offer = matches!(first, Ok(Frame::Install(_) | Frame::Stage(_)));
    let result = match first {
        Ok(Frame::Install(header)) => {
            receive(context.offer(from, Purpose::Install, header), &mut reader, &mut writer).await
        }
        Ok(Frame::Stage(header)) => {
            receive(context.offer(from, Purpose::Stage, header), &mut reader, &mut writer).await
        }
        Ok(Frame::Relay { target, least, term }) => {
            report(context.relay(target, least, term), &mut reader, &mut writer, stall).await
        }
        Ok(Frame::Prepare { base, term }) => {
            report(context.prepare_and_relay(from, base, term), &mut reader, &mut writer, stall).await
        }
        Ok(other) => Err(other.unexpected().into()),
        Err(error) => Err(error),
    };

    if let Err(error) = &result {
        if is_offer {
            add(&context.scheduler.tracker.receives_failed, 1);
        }
        context.on_failure(from, error);

        if let Some(frame) = refusal(error) {
            let _best_effort = with_stall_timeout(stall, frame::write(&mut writer, &frame)).await;
        }
    }
    close(&mut writer).await;
}

impl ServeContext {
    fn offer(&self, from: NodeId, purpose: Purpose, header: SnapshotHeader) -> Offer<'_> {
        let Self { scheduler, meter, store, recipient, group, .. } = self;
        Offer { scheduler, meter, store, recipient: &**recipient, group: *group, from, purpose, header }
    }

    /// Logs why a stream failed, and has the node check its store if that was the cause.
    fn on_failure(&self, from: NodeId, error: &TransferError) {
        let node = self.id;
        let group = self.group;
        match error {
            // A bug or an attack, because TLS would have detected corruption.
            TransferError::Frame(_) => warn!(%node, %group, %from, %error, "unreadable snapshot stream"),
            TransferError::Store(_) => {
                warn!(%node, %group, %from, %error, "received snapshot could not be stored");
                self.recipient.check_store();
            }
            _ => debug!(%node, %group, %from, %error, "snapshot transfer ended early"),
        }
    }

    /// Takes a snapshot that includes `base`, and sends it to `peer`, which has no intact one.
    async fn prepare_and_relay(
        &self,
        peer: NodeId,
        base: LogId,
        term: Term,
    ) -> Result<SnapshotHeader, TransferError> {
        let prepared = self.recipient.clone().prepare(peer, term, base).await;
        prepared.map_err(|why| refusing(Reason::None, &why))?;
        self.relay(peer, base.index, ANY_TERM).await
    }

    /// Sends this node's newest snapshot to `target`, for the leader of `term`.
    async fn relay(&self, target: NodeId, least: Index, term: Term) -> Result<SnapshotHeader, TransferError> {
        if target == self.id {
            return Err(refusing(Reason::None, "the node is itself the target"));
        }
        // Do not queue: the requester can ask other nodes.
        let Ok(_permit) = self.scheduler.sending.clone().try_acquire_owned() else {
            return Err(refusing(Reason::Busy, "the node is at its limit of concurrent snapshot sends"));
        };

        let info = self.newest_to_relay(least, term).await?;
        let snapshot = open_snapshot(&self.scheduler, &self.store, self.group, &info).await?;
        let tracker = &self.scheduler.tracker;
        let activity = SnapshotActivity::Sending { to: target };
        let progress = tracker.list(&self.meter, self.group, activity, info.snapshot.last, Some(info.bytes));

        // Only a leader knows which voters answer. But a voter that needs a snapshot is itself missing.
        let is_for_voter = info.snapshot.membership.is_voter(target);
        let is_urgent = AtomicBool::new(is_for_voter && self.recipient.prioritizes_recovery());

        let header = SnapshotHeader { term, info };
        let transfer = async {
            let stream = self.connector.open(target).await?;
            send::send(
                &self.scheduler,
                stream,
                Purpose::Stage,
                &header,
                Some(&snapshot),
                &progress,
                &is_urgent,
            )
            .await
        };
        let result = transfer.await;

        if result.is_ok() {
            progress.finish();
            add(&tracker.sent, 1);
        } else {
            add(&tracker.sends_failed, 1);
        }
        result
    }

    /// Returns the newest snapshot at or after `least` that this node may send for the leader of `term`.
    async fn newest_to_relay(&self, least: Index, term: Term) -> Result<SnapshotInfo, TransferError> {
        let store = self.store.clone();
        let group = self.group;
        let applied = self.recipient.applied();
        let snapshots = blocking(&self.scheduler.runner, move || store.list(group)).await?;

        let newest = snapshots.into_iter().rev().find(|info| {
            let last = info.snapshot.last;
            let fits_request = last.index >= least && last.term <= term;
            // Skip snapshots that were received but not installed. They may be ahead of this node, which can't
            // vouch for them.
            let is_applied = last.index <= applied;
            // A marker holds no state: that is in the state machine's own storage.
            fits_request && is_applied && !info.is_marker() && self.recipient.may_send(last.index)
        });
        newest.ok_or_else(|| {
            refusing(Reason::None, &format!("the node has no snapshot at or after index {least}"))
        })
    }
}

/// Runs a requested transfer and reports its completion. The requester cancels it by closing the stream.
async fn report<R: AsyncRead + Unpin, W: AsyncWrite + Unpin>(
    relay: impl Future<Output = Result<SnapshotHeader, TransferError>>,
    reader: &mut R,
    writer: &mut W,
    stall: Duration,
) -> Result<(), TransferError> {
    let header = tokio::select! {
        biased;
        gone = hung_up(reader) => return Err(gone),
        sent = with_keepalive(writer, stall, || 0, relay) => sent??,
    };
    with_stall_timeout(stall, frame::write(writer, &Frame::Done(header))).await
}

/// Waits until the peer closes the stream or sends unexpected data.
async fn hung_up<R: AsyncRead + Unpin>(stream: &mut R) -> TransferError {
    match stream.read(&mut [0]).await {
        Ok(0) => TransferError::Broken(std::io::ErrorKind::UnexpectedEof.into()),
        Ok(_) => frame::Frame::End.unexpected().into(),
        Err(error) => error.into(),
    }
}
