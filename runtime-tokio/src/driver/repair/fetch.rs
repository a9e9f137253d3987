//! Fetches a snapshot from a peer for a node that cannot start without one.
//!
//! The node sends a `Relay` request with itself as the target, which every release serves. Only if no peer
//! has a recent enough snapshot does it send `Prepare`. Neither needs a leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{Index, Input, LogId, Message, NodeId, Recovered, Snapshot, Term};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep},
};
use tracing::warn;

use crate::{
    host::{GroupHandle, lock},
    request::Shared,
    snapshot::{
        AnyReader, Recipient, ServeContext,
        error::TransferError,
        transfer::{
            frame::{ANY_TERM, Frame, Reason},
            outgoing::request_snapshot,
            serve::serve,
        },
    },
    telemetry::metrics::GroupSample,
    transport::{BoxFuture, BoxStream, ForwardError},
    types::{
        error::{StartError, StopReason},
        status::Counters,
    },
};

/// The pause between rounds of asking every peer.
const PAUSE: Duration = Duration::from_millis(200);
/// Incoming streams that may wait to be served. Further ones are dropped.
const BACKLOG: usize = 16;

/// Receives the group's traffic during the fetch. It answers no Raft message.
pub(super) struct Fetcher {
    shared: Arc<Shared>,
    base: LogId,
    term: Term,
    /// The known members, and nodes that have sent a message: the membership may have changed.
    peers: Mutex<BTreeSet<NodeId>>,
    streams: mpsc::Sender<(NodeId, BoxStream)>,
    stop: watch::Sender<Option<StopReason>>,
}

type Streams = mpsc::Receiver<(NodeId, BoxStream)>;

impl Fetcher {
    pub(super) fn new(shared: Arc<Shared>, recovered: &Recovered) -> (Arc<Self>, Streams) {
        let membership = recovered.memberships.last().map_or(&recovered.base_membership, |(_, last)| last);
        let peers =
            Mutex::new(membership.members().iter().copied().filter(|id| *id != shared.id()).collect());

        // The store would refuse a snapshot from before its marker.
        let base = recovered.snapshot.as_ref().map_or(recovered.base, |marker| marker.last);
        let term = recovered.hard_state.term;

        let (streams, incoming) = mpsc::channel(BACKLOG);
        let fetcher = Self { shared, base, term, peers, streams, stop: watch::Sender::new(None) };
        (Arc::new(fetcher), incoming)
    }

    /// Completes when the host shuts down or fails the group.
    pub(super) async fn stopped(&self) -> StartError {
        let mut stop = self.stop.subscribe();
        let why = stop.wait_for(Option::is_some).await.ok().and_then(|why| why.clone());

        match why {
            Some(StopReason::Shutdown) | None => StartError::HostClosed,
            Some(why) => match self.shared.host.verifier.fenced() {
                // The caller can tell lost state by the error's type.
                Some(mismatch) => StartError::Store(mismatch.into()),
                None => StartError::Store(why.to_string().into()),
            },
        }
    }

    /// Returns a snapshot at or after the base, now published in the local store, and the peer that sent it.
    pub(super) async fn fetch(&self, mut streams: Streams) -> Result<(NodeId, Snapshot), String> {
        let Shared { host, group, meter, .. } = &*self.shared;
        let connector = self.shared.connector().filter(|_| !lock(&self.peers).is_empty());
        let context = Arc::new(ServeContext {
            scheduler: host.scheduler.clone(),
            meter: meter.clone(),
            id: host.id,
            group: *group,
            store: host.queues().ok_or("the host is closed")?.snapshots,
            recipient: Arc::new(NotStarted),
            connector: connector.ok_or("there is no other member")?,
        });
        warn!(node = %host.id, %group, base = %self.base, "no intact snapshot; fetching one from a peer");

        // A peer sends its snapshot on a stream of its own, so incoming streams are served while asking.
        let mut serving = JoinSet::new();
        let mut asking = std::pin::pin!(self.ask_until_timeout(&context));
        let fetched = loop {
            tokio::select! {
                biased;
                fetched = &mut asking => break fetched,
                Some(_) = serving.join_next() => {}
                Some((from, stream)) = streams.recv() => {
                    let context = context.clone();
                    serving.spawn(async move { serve(&context, from, stream).await });
                }
            }
        };

        serving.shutdown().await;
        fetched
    }

    /// Asks all peers in rounds, until one supplies a snapshot or none has been busy for the stall timeout.
    async fn ask_until_timeout(&self, context: &ServeContext) -> Result<(NodeId, Snapshot), String> {
        let relay = Frame::Relay { target: context.id, least: self.base.index, term: ANY_TERM };
        let prepare = Frame::Prepare { base: self.base, term: self.term };

        // Peers of a release without `Prepare` log a warning for each one, so they get only one.
        let mut outdated = BTreeSet::new();
        let mut waiting_since = Instant::now();
        loop {
            // Checked before the round, so that a long transfer that breaks is resumed at least once.
            let has_expired = waiting_since.elapsed() >= context.scheduler.limits.stall_timeout;

            // Ask for a snapshot that a peer has already.
            let mut errors = BTreeMap::new();
            let peers = lock(&self.peers).clone();
            for peer in peers {
                match self.ask(context, peer, &relay).await {
                    Ok(snapshot) => return Ok((peer, snapshot)),
                    Err(error) => {
                        errors.insert(peer, error);
                    }
                }
            }

            // Ask the peers that have none to take one.
            for (peer, error) in &mut errors {
                let can_prepare = is_refusal(error, Reason::None) && !outdated.contains(peer);
                if !can_prepare {
                    continue;
                }

                match self.ask(context, *peer, &prepare).await {
                    Ok(snapshot) => return Ok((*peer, snapshot)),
                    Err(latest) if is_refusal(&latest, Reason::Unreadable) => {
                        outdated.insert(*peer);
                    }
                    Err(latest) => *error = latest,
                }
            }

            // A busy peer may supply a snapshot later, so the timeout starts again.
            let is_any_busy = errors.values().any(|error| is_refusal(error, Reason::Busy));
            if is_any_busy {
                waiting_since = Instant::now();
            } else if has_expired {
                let errors: Vec<_> =
                    errors.iter().map(|(peer, error)| format!("node {peer}: {error}")).collect();
                return Err(errors.join("; "));
            }

            sleep(PAUSE).await;
        }
    }

    async fn ask(
        &self,
        context: &ServeContext,
        peer: NodeId,
        request: &Frame,
    ) -> Result<Snapshot, TransferError> {
        request_snapshot(&*context.connector, &context.scheduler, peer, request, self.base.index).await
    }
}

fn is_refusal(error: &TransferError, wanted: Reason) -> bool {
    matches!(error, TransferError::Refused { reason, .. } if *reason == wanted)
}

/// A node without a state or a core.
struct NotStarted;

impl Recipient for NotStarted {
    fn applied(&self) -> Index {
        Index(0)
    }

    fn deliver(&self, _: NodeId, _: Message) {}
}

impl GroupHandle for Fetcher {
    fn receive(&self, from: NodeId, _: Message) {
        lock(&self.peers).insert(from);
    }

    fn unreachable(&self, _: NodeId) {}

    fn reachable(&self, _: NodeId) {}

    fn forwarded(self: Arc<Self>, _: NodeId, _: Bytes) -> BoxFuture<Result<Bytes, ForwardError>> {
        let error =
            ForwardError::NotDelivered { to: self.shared.id(), why: "it is fetching a snapshot".into() };
        Box::pin(async { Err(error) })
    }

    fn opened(self: Arc<Self>, from: NodeId, stream: BoxStream) {
        drop(self.streams.try_send((from, stream)));
    }

    fn input(&self, _: Input) {}

    fn installed(&self, _: Box<dyn AnyReader>) {}

    fn fail(&self, why: StopReason) {
        // The fetch may be over already, and the node about to run.
        self.shared.fail(why.clone());
        self.stop.send_replace(Some(why));
    }

    fn shutdown(self: Arc<Self>) -> BoxFuture<()> {
        self.stop.send_replace(Some(StopReason::Shutdown));
        Box::pin(async {})
    }

    fn counters(&self) -> &Counters {
        &self.shared.counters
    }

    fn version(&self) -> u64 {
        0
    }

    fn sample(self: Arc<Self>) -> BoxFuture<Option<GroupSample>> {
        Box::pin(async { None })
    }
}
