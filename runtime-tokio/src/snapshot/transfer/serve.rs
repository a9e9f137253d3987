//! Serves a snapshot stream that a peer has opened.

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use quorate_core::{GroupId, Index, NodeId, Term};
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
    let (node, group) = (context.id, context.group);
    // Bounded, so that a peer can't open unlimited streams.
    let Ok(opening) = context.scheduler.opening.clone().try_acquire_owned() else {
        return debug!(%node, %group, %from, "stream dropped: too many are being opened");
    };
    let (mut stream, mut to) = split(stream);
    let stall = context.scheduler.limits.stall_timeout;
    let first = with_stall_timeout(stall, frame::read_opening(&mut stream)).await;
    drop(opening);
    let receiving = matches!(first, Ok(Frame::Install(_) | Frame::Stage(_)));
    let ended = match first {
        Ok(Frame::Install(header)) => {
            receive(context.offered(from, Purpose::Install, header), &mut stream, &mut to).await
        }
        Ok(Frame::Stage(header)) => {
            receive(context.offered(from, Purpose::Stage, header), &mut stream, &mut to).await
        }
        Ok(Frame::Relay { target, least, term }) => {
            report(context.relay(target, least, term), &mut stream, &mut to, stall).await
        }
        Ok(Frame::Prepare { base, term }) => {
            let relay = async {
                let prepared = context.recipient.clone().prepare(from, term, base).await;
                prepared.map_err(|why| refusing(Reason::None, &why))?;
                context.relay(from, base.index, ANY_TERM).await
            };
            report(relay, &mut stream, &mut to, stall).await
        }
        Ok(other) => Err(other.unexpected().into()),
        Err(error) => Err(error),
    };
    if let Err(error) = &ended {
        if receiving {
            add(&context.scheduler.tracker.receives_failed, 1);
        }
        match error {
            // A bug or an attack, because TLS would have detected corruption.
            TransferError::Frame(_) => warn!(%node, %group, %from, %error, "unreadable snapshot stream"),
            TransferError::Store(_) => {
                warn!(%node, %group, %from, %error, "received snapshot could not be stored");
                context.recipient.check_store();
            }
            _ => debug!(%node, %group, %from, %error, "snapshot transfer ended early"),
        }
        if let Some(frame) = refusal(error) {
            let _best_effort = with_stall_timeout(stall, frame::write(&mut to, &frame)).await;
        }
    }
    close(&mut to).await;
}

impl ServeContext {
    fn offered(&self, from: NodeId, purpose: Purpose, header: SnapshotHeader) -> Offer<'_> {
        let Self { scheduler, meter, store, recipient, group, .. } = self;
        Offer { scheduler, meter, store, recipient: &**recipient, group: *group, from, purpose, header }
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
        let (store, group, applied) = (self.store.clone(), self.group, self.recipient.applied());
        let listed = blocking(&self.scheduler.runner, move || store.list(group)).await?;
        // Skip snapshots that were received but not installed. They may be ahead of this node, which can't
        // vouch for them.
        let info = listed.into_iter().rev().find(|info| {
            let last = info.snapshot.last;
            let fits = (least..=applied).contains(&last.index) && last.term <= term;
            fits && !info.is_marker() && self.recipient.may_send(last.index)
        });
        let Some(info) = info else {
            let why = format!("the node has no snapshot at or after index {least}");
            return Err(refusing(Reason::None, &why));
        };
        let bytes = open_snapshot(&self.scheduler, &self.store, group, &info).await?;
        let activity = SnapshotActivity::Sending { to: target };
        let listed =
            self.scheduler.tracker.list(&self.meter, group, activity, info.snapshot.last, Some(info.bytes));

        // Only a leader knows which voters answer. But a voter that needs a snapshot is itself missing.
        let is_for_voter = info.snapshot.membership.is_voter(target);
        let is_urgent = AtomicBool::new(is_for_voter && self.recipient.prioritizes_recovery());

        let header = SnapshotHeader { term, info };
        let sent = async {
            let stream = self.connector.open(target).await?;
            send::send(&self.scheduler, stream, Purpose::Stage, &header, Some(&bytes), &listed, &is_urgent)
                .await
        };
        let sent = sent.await.inspect(|_which| listed.finish());
        let tracker = &self.scheduler.tracker;
        add(if sent.is_ok() { &tracker.sent } else { &tracker.sends_failed }, 1);
        sent
    }
}

/// Runs a requested transfer and reports its completion. The requester cancels it by closing the stream.
async fn report<R: AsyncRead + Unpin, W: AsyncWrite + Unpin>(
    relay: impl Future<Output = Result<SnapshotHeader, TransferError>>,
    from: &mut R,
    to: &mut W,
    stall: Duration,
) -> Result<(), TransferError> {
    let header = tokio::select! {
        biased;
        gone = hung_up(from) => return Err(gone),
        sent = with_keepalive(to, stall, || 0, relay) => sent??,
    };
    with_stall_timeout(stall, frame::write(to, &Frame::Done(header))).await
}

/// Waits until the peer closes the stream or sends unexpected data.
async fn hung_up<R: AsyncRead + Unpin>(stream: &mut R) -> TransferError {
    match stream.read(&mut [0]).await {
        Ok(0) => TransferError::Broken(std::io::ErrorKind::UnexpectedEof.into()),
        Ok(_) => frame::Frame::End.unexpected().into(),
        Err(error) => error.into(),
    }
}
