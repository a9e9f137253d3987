//! The leader's side of a transfer. Retries on new streams, and delegates to another node when the leader is
//! busy.

use std::{
    sync::{Arc, Mutex, atomic::AtomicBool},
    time::Duration,
};

use quorate_core::{GroupId, Index, LogId, Message, NodeId, Snapshot, SnapshotInfo};
use tokio::{
    io::{AsyncWriteExt, split},
    sync::OwnedSemaphorePermit,
    time::sleep,
};
use tracing::{debug, info};

use super::{
    frame::{self, Frame, Reason, SnapshotHeader},
    receive::blocking,
    send::{self, Purpose, SharedReader, answer, with_stall_timeout},
};
use crate::{
    snapshot::{
        erased::AnySnapshots,
        error::TransferError,
        progress::{ProgressGuard, SnapshotActivity, add},
        scheduler::SnapshotScheduler,
    },
    telemetry::metrics::Meter,
    transport::{BoxFuture, BoxStream, ForwardError},
    types::config::SnapshotSourcing,
};

/// Opens streams to the other nodes of a group.
pub(crate) trait Connector: Send + Sync + 'static {
    /// Opens a stream to `to`.
    fn open(&self, to: NodeId) -> BoxFuture<Result<BoxStream, ForwardError>>;
}

/// A snapshot that a leader's core wants a peer to have.
pub(crate) struct OutgoingSnapshot {
    pub(crate) scheduler: Arc<SnapshotScheduler>,
    pub(crate) meter: Arc<Meter>,
    pub(crate) id: NodeId,
    pub(crate) group: GroupId,
    pub(crate) store: Arc<dyn AnySnapshots>,
    pub(crate) connector: Arc<dyn Connector>,
    pub(crate) to: NodeId,
    /// The message for the peer's core, describing this node's newest snapshot.
    pub(crate) message: Message,
    /// The index from which this node keeps its log. Any snapshot at or after it will do.
    pub(crate) least: Index,
    /// Up-to-date nodes that could send their own snapshot, best first.
    pub(crate) helpers: Vec<NodeId>,
    /// Whether this node's own snapshot may be sent. Otherwise only a helper's is.
    pub(crate) may_send_own: bool,
    /// Whether the group lacks a voter. The driver keeps it current.
    pub(crate) is_urgent: Arc<AtomicBool>,
}

/// The maximum number of consecutive attempts without progress.
const MAX_ATTEMPTS: u32 = 4;
/// The pause before the second attempt. It doubles each time.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// The maximum number of helpers to ask.
const MAX_HELPERS: usize = 2;
/// Keeps an unreachable peer from delaying a request to the others.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

impl OutgoingSnapshot {
    /// Runs until the peer has the snapshot and its core was notified, or the transfer fails. Returns the
    /// snapshot's last index, which may differ if a helper sent its own. Drop the future to cancel, for
    /// example when this node loses leadership or the peer catches up by other means.
    pub(crate) async fn run(self) -> Result<Index, TransferError> {
        let node = self.id;
        let group = self.group;
        let to = self.to;

        let result = self.transfer().await;
        match &result {
            Ok(header) => {
                add(&self.scheduler.tracker.sent, 1);
                info!(%node, %group, %to, last = %header.info.snapshot.last, "snapshot sent");
            }
            Err(error) => {
                add(&self.scheduler.tracker.sends_failed, 1);
                info!(%node, %group, %to, %error, "snapshot could not be sent");
                // The core retries as soon as it learns of the failure, so delay the report.
                sleep(MAX_PAUSE / 5).await;
            }
        }
        result.map(|header| header.info.snapshot.last.index)
    }

    /// Decides whether this node or a helper sends the snapshot, and falls back on the other (decision 14).
    async fn transfer(&self) -> Result<SnapshotHeader, TransferError> {
        if !self.may_send_own {
            let relayed = self.ask_helpers().await;
            return relayed.ok_or_else(|| {
                TransferError::Abandoned("this node's state is disputed, and no other has a snapshot".into())
            });
        }

        let source = self.scheduler.limits.source;
        let permit = match source {
            SnapshotSourcing::WhenBusy => self.scheduler.sending.clone().try_acquire_owned().ok(),
            SnapshotSourcing::Never | SnapshotSourcing::Always => None,
        };
        let asks_helpers_first = match source {
            SnapshotSourcing::Never => false,
            SnapshotSourcing::WhenBusy => permit.is_none(),
            SnapshotSourcing::Always => true,
        };
        if asks_helpers_first {
            let relayed = self.ask_helpers().await;
            if let Some(header) = relayed {
                return Ok(header);
            }
        }

        let permit = match permit {
            Some(permit) => permit,
            None => self.wait_for_permit().await?,
        };
        let may_still_ask = source == SnapshotSourcing::WhenBusy && !asks_helpers_first;
        match self.send_own(permit).await {
            // The local snapshot is unreadable, but a helper's may be intact.
            Err(error @ (TransferError::Store(_) | TransferError::Gone(_))) if may_still_ask => {
                self.ask_helpers().await.ok_or(error)
            }
            result => result,
        }
    }

    async fn wait_for_permit(&self) -> Result<OwnedSemaphorePermit, TransferError> {
        let permit = self.scheduler.sending.clone().acquire_owned().await;
        permit.map_err(|_closed| TransferError::Abandoned("the node is stopping".into()))
    }

    /// Asks the best helpers in turn, until one has sent its snapshot.
    async fn ask_helpers(&self) -> Option<SnapshotHeader> {
        for helper in self.helpers.iter().copied().filter(|helper| *helper != self.to).take(MAX_HELPERS) {
            match self.ask(helper).await {
                Ok(header) => {
                    add(&self.scheduler.tracker.relayed, 1);
                    return Some(header);
                }
                Err(error) => {
                    debug!(
                        node = %self.id, group = %self.group, to = %self.to, %helper, %error,
                        "delegated snapshot transfer failed"
                    );
                }
            }
        }
        None
    }

    /// Asks `helper` to send its newest snapshot, and then notifies the peer's core.
    async fn ask(&self, helper: NodeId) -> Result<SnapshotHeader, TransferError> {
        let stall = self.scheduler.limits.stall_timeout;
        let activity = SnapshotActivity::Relaying { to: self.to, source: helper };
        let last = self.last()?;
        let progress = self.scheduler.tracker.list(&self.meter, self.group, activity, last, None);

        let (mut reader, mut writer) = split(self.open(helper).await?);
        let relay = Frame::Relay { target: self.to, least: self.least, term: self.message.term };
        with_stall_timeout(stall, frame::open(&mut writer, &relay)).await?;

        let header = match answer(&mut reader, stall).await? {
            Frame::Done(header) if header.term == self.message.term => header,
            other => return Err(other.unexpected().into()),
        };
        // This node's log could not continue from an older snapshot.
        if header.info.snapshot.last.index < self.least {
            return Err(Frame::Done(header).unexpected().into());
        }
        let _best_effort = writer.shutdown().await;

        // The helper has only staged the bytes. The message for the peer's core must come from the leader, because the
        // transport authenticates only the node that sends it (decision 14).
        let stream = self.open(self.to).await?;
        send::send(&self.scheduler, stream, Purpose::Install, &header, None, &progress, &self.is_urgent).await
    }

    /// Sends this node's own snapshot, holding the permit through all attempts.
    async fn send_own(&self, _permit: OwnedSemaphorePermit) -> Result<SnapshotHeader, TransferError> {
        let last = self.last()?;
        let store = self.store.clone();
        let group = self.group;
        let snapshots = blocking(&self.scheduler.runner, move || store.list(group)).await?;
        let info =
            snapshots.into_iter().find(|info| info.snapshot.last == last).ok_or(TransferError::Gone(last))?;
        let snapshot = open_snapshot(&self.scheduler, &self.store, group, &info).await?;

        let activity = SnapshotActivity::Sending { to: self.to };
        let progress = self.scheduler.tracker.list(&self.meter, group, activity, last, Some(info.bytes));
        let header = SnapshotHeader { term: self.message.term, info };
        self.send_with_retries(&header, &snapshot, &progress).await
    }

    async fn send_with_retries(
        &self,
        header: &SnapshotHeader,
        snapshot: &SharedReader,
        progress: &ProgressGuard,
    ) -> Result<SnapshotHeader, TransferError> {
        let mut failures = 0;
        let mut pause = FIRST_PAUSE;
        loop {
            let done_before = progress.done();
            let error = match self.attempt(header, snapshot, progress).await {
                Ok(header) => {
                    progress.finish();
                    return Ok(header);
                }
                Err(error) => error,
            };

            // Keep retrying this snapshot while it makes progress, because a newer one would start from zero.
            if progress.done() > done_before {
                failures = 0;
                pause = FIRST_PAUSE;
            }
            failures += 1;
            if !error.is_passing() || failures >= MAX_ATTEMPTS {
                return Err(error);
            }

            debug!(
                node = %self.id, group = %self.group, to = %self.to, %error,
                "retrying the snapshot transfer in {pause:?}"
            );
            sleep(pause).await;
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }

    async fn attempt(
        &self,
        header: &SnapshotHeader,
        snapshot: &SharedReader,
        progress: &ProgressGuard,
    ) -> Result<SnapshotHeader, TransferError> {
        let stream = self.open(self.to).await?;
        send::send(
            &self.scheduler,
            stream,
            Purpose::Install,
            header,
            Some(snapshot),
            progress,
            &self.is_urgent,
        )
        .await
    }

    async fn open(&self, to: NodeId) -> Result<BoxStream, TransferError> {
        let opening = async { Ok(self.connector.open(to).await?) };
        with_stall_timeout(self.scheduler.limits.stall_timeout, opening).await
    }

    /// Returns the last entry of the snapshot that the core asked for.
    fn last(&self) -> Result<LogId, TransferError> {
        match &self.message.body {
            quorate_core::Body::InstallSnapshot { snapshot } => Ok(snapshot.last),
            _ => Err(TransferError::Refusing {
                reason: Reason::None,
                text: "expected a snapshot message, found another kind".into(),
            }),
        }
    }
}

/// Opens a snapshot for reading.
pub(crate) async fn open_snapshot(
    scheduler: &SnapshotScheduler,
    store: &Arc<dyn AnySnapshots>,
    group: GroupId,
    info: &SnapshotInfo,
) -> Result<SharedReader, TransferError> {
    let store = store.clone();
    let wanted = info.clone();
    let opened = blocking(&scheduler.runner, move || {
        let reader = store.open(group, wanted.snapshot.last)?;
        // A snapshot with different bytes may have replaced it since it was listed.
        Ok(reader.filter(|reader| *reader.info() == wanted))
    });

    let reader = opened.await?.ok_or(TransferError::Gone(info.snapshot.last))?;
    Ok(Arc::new(Mutex::new(reader)))
}

/// Asks `peer` to stage a snapshot at or after `least` on this node, and returns it once it is published here.
pub(crate) async fn request_snapshot(
    connector: &dyn Connector,
    scheduler: &SnapshotScheduler,
    peer: NodeId,
    request: &Frame,
    least: Index,
) -> Result<Snapshot, TransferError> {
    let stall = scheduler.limits.stall_timeout;
    let mut stream = with_stall_timeout(OPEN_TIMEOUT, async { Ok(connector.open(peer).await?) }).await?;
    with_stall_timeout(stall, frame::open(&mut stream, request)).await?;

    let answer = answer(&mut stream, stall).await;
    send::close(&mut stream).await;
    match answer? {
        Frame::Done(header) if header.info.snapshot.last.index >= least => Ok(header.info.snapshot),
        other => Err(other.unexpected().into()),
    }
}
