//! The leader's side of a transfer. Retries on new streams, and delegates to another node when the leader is
//! busy.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_core::{GroupId, Index, LogId, Message, NodeId, SnapshotInfo};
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
    /// One to this node.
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
    /// What its core is to be told, of this node's own newest snapshot.
    pub(crate) message: Message,
    /// From where on this node's log stays: a snapshot from there on helps.
    pub(crate) least: Index,
    /// Nodes that have caught up, and so could send theirs; the best first.
    pub(crate) helpers: Vec<NodeId>,
}

/// So often in a row is tried again without a byte more having got there.
const ATTEMPTS: u32 = 4;
/// Before the second attempt; then twice as long each time.
const PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// So many others are asked.
const HELPERS: usize = 2;

impl OutgoingSnapshot {
    /// Runs until the peer has it (and its core was told), or it is given up. Returns the last entry that it includes: another
    /// node's own snapshot may end elsewhere than this one's. To be dropped when it is not wanted any more: when this node leads no
    /// longer, or the peer has got what it lacked otherwise.
    pub(crate) async fn run(self) -> Result<Index, TransferError> {
        let (node, group, to) = (self.id, self.group, self.to);
        let result = self.bring().await;
        match &result {
            Ok(header) => {
                add(&self.scheduler.tracker.sent, 1);
                info!(%node, %group, %to, last = %header.info.snapshot.last, "a snapshot was sent");
            }
            Err(error) => {
                add(&self.scheduler.tracker.sends_failed, 1);
                info!(%node, %group, %to, %error, "a snapshot could not be sent");
                // The core asks again as soon as it hears of it, which should not be at once.
                sleep(MAX_PAUSE / 5).await;
            }
        }
        result.map(|header| header.info.snapshot.last.index)
    }

    async fn bring(&self) -> Result<SnapshotHeader, TransferError> {
        let source = self.scheduler.limits.source;
        let permit = match source {
            SnapshotSourcing::WhenBusy => self.scheduler.sending.clone().try_acquire_owned().ok(),
            SnapshotSourcing::Never | SnapshotSourcing::Always => None,
        };
        let ask = match source {
            SnapshotSourcing::Never => false,
            SnapshotSourcing::WhenBusy => permit.is_none(),
            SnapshotSourcing::Always => true,
        };
        if ask && let Some(header) = self.ask_others().await {
            return Ok(header);
        }
        let permit = match permit {
            Some(permit) => permit,
            None => self
                .scheduler
                .sending
                .clone()
                .acquire_owned()
                .await
                .map_err(|_closed| TransferError::Abandoned("the node stops".into()))?,
        };
        match self.send_own(permit).await {
            // Its own can't be read: another's may well be whole.
            Err(error @ (TransferError::Store(_) | TransferError::Gone(_)))
                if source == SnapshotSourcing::WhenBusy && !ask =>
            {
                self.ask_others().await.ok_or(error)
            }
            result => result,
        }
    }

    async fn ask_others(&self) -> Option<SnapshotHeader> {
        for helper in self.helpers.iter().copied().filter(|helper| *helper != self.to).take(HELPERS) {
            match self.ask(helper).await {
                Ok(header) => {
                    add(&self.scheduler.tracker.relayed, 1);
                    return Some(header);
                }
                Err(error) => {
                    debug!(node = %self.id, group = %self.group, to = %self.to, %helper, %error, "no help with a snapshot");
                }
            }
        }
        None
    }

    /// Asks another node to send its newest snapshot, and then tells the peer's core of it.
    async fn ask(&self, helper: NodeId) -> Result<SnapshotHeader, TransferError> {
        let stall = self.scheduler.limits.stall_timeout;
        let activity = SnapshotActivity::Relaying { to: self.to, source: helper };
        let last = self.last()?;
        let listed = self.scheduler.tracker.list(&self.meter, self.group, activity, last, None);
        let (mut from, mut to) = split(with_stall_timeout(stall, self.open(helper)).await?);
        let relay = Frame::Relay { target: self.to, least: self.least, term: self.message.term };
        with_stall_timeout(stall, frame::open(&mut to, &relay)).await?;
        let header = match answer(&mut from, stall).await? {
            Frame::Done(header) if header.term == self.message.term => header,
            other => return Err(other.unexpected().into()),
        };
        if header.info.snapshot.last.index < self.least {
            return Err(Frame::Done(header).unexpected().into());
        }
        let _best_effort = to.shutdown().await;
        let stream = with_stall_timeout(stall, self.open(self.to)).await?;
        send::send(&self.scheduler, stream, Purpose::Install, &header, None, &listed).await
    }

    async fn send_own(&self, _permit: OwnedSemaphorePermit) -> Result<SnapshotHeader, TransferError> {
        let last = self.last()?;
        let (store, group) = (self.store.clone(), self.group);
        let listed = blocking(&self.scheduler.runner, move || store.list(group)).await?;
        let info =
            listed.into_iter().find(|info| info.snapshot.last == last).ok_or(TransferError::Gone(last))?;
        let bytes = open_snapshot(&self.scheduler, &self.store, group, &info).await?;
        let activity = SnapshotActivity::Sending { to: self.to };
        let listed = self.scheduler.tracker.list(&self.meter, group, activity, last, Some(info.bytes));
        let header = SnapshotHeader { term: self.message.term, info };
        let (mut failures, mut pause) = (0, PAUSE);
        loop {
            let before = listed.done();
            let error = match self.attempt(&header, &bytes, &listed).await {
                Ok(header) => {
                    listed.finish();
                    return Ok(header);
                }
                Err(error) => error,
            };
            // As long as something moves it is worth going on with the same bytes: the next ones would begin anew.
            if listed.done() > before {
                (failures, pause) = (0, PAUSE);
            }
            failures += 1;
            if !error.is_passing() || failures >= ATTEMPTS {
                return Err(error);
            }
            debug!(node = %self.id, group = %self.group, to = %self.to, %error, "sending a snapshot again in {pause:?}");
            sleep(pause).await;
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }

    async fn attempt(
        &self,
        header: &SnapshotHeader,
        bytes: &SharedReader,
        listed: &ProgressGuard,
    ) -> Result<SnapshotHeader, TransferError> {
        let stream = with_stall_timeout(self.scheduler.limits.stall_timeout, self.open(self.to)).await?;
        send::send(&self.scheduler, stream, Purpose::Install, header, Some(bytes), listed).await
    }

    async fn open(&self, to: NodeId) -> Result<BoxStream, TransferError> {
        Ok(self.connector.open(to).await?)
    }

    /// Which one the core means.
    fn last(&self) -> Result<LogId, TransferError> {
        match &self.message.body {
            quorate_core::Body::InstallSnapshot { snapshot } => Ok(snapshot.last),
            _ => Err(TransferError::Refusing {
                reason: Reason::None,
                text: "what should announce a snapshot is another message".into(),
            }),
        }
    }
}

/// Opens one for reading.
pub(crate) async fn open_snapshot(
    scheduler: &SnapshotScheduler,
    store: &Arc<dyn AnySnapshots>,
    group: GroupId,
    info: &SnapshotInfo,
) -> Result<SharedReader, TransferError> {
    let (store, wanted) = (store.clone(), info.clone());
    let opened = blocking(&scheduler.runner, move || {
        // Another with other bytes may have taken its place since the look.
        Ok(store.open(group, wanted.snapshot.last)?.filter(|reader| *reader.info() == wanted))
    });
    let reader = opened.await?.ok_or(TransferError::Gone(info.snapshot.last))?;
    Ok(Arc::new(Mutex::new(reader)))
}
