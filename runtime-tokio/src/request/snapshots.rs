//! Connects a group to the snapshot code: snapshot requests, streams to peers and damage reports.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use quorate_core::{Body, GroupId, Index, LogId, Message, NodeId, Snapshot, StateMachine, Term};
use tokio::{sync::oneshot, time::timeout};
use tracing::warn;

use super::Shared;
use crate::{
    host::Job,
    snapshot::{AnySnapshots, Connector, FrozenAt, Recipient, SnapshotEvent, monitor},
    telemetry::metrics::RepairSource,
    transport::{BoxFuture, BoxStream, ForwardError, Transport},
    types::{
        consistency::Consistency,
        error::{ReadError, Refusal, SnapshotError},
        machine::AnyMachine,
    },
};

/// How long `snapshot_for` waits for the state machine. The peer asks again if this is not enough.
const APPLY_TIMEOUT: Duration = Duration::from_millis(500);

impl Shared {
    /// Returns a connector to the group's other nodes, if there is a transport.
    pub(crate) fn connector(&self) -> Option<Arc<dyn Connector>> {
        let transport = self.host.transport.clone()?;
        Some(Arc::new(GroupConnector { transport, group: self.group }))
    }

    /// Freezes a state that is at least as recent as `consistency` requires.
    pub(crate) async fn freeze(&self, consistency: Consistency) -> Result<FrozenAt, ReadError> {
        if !self.takes_checkpoints() {
            return self.read(Self::freeze_now, consistency, None, false).await;
        }

        // An empty read waits until the state is recent enough.
        if consistency != Consistency::Stale {
            self.read(|_, _| (), consistency, None, false).await?;
        }

        let (answer, frozen) = oneshot::channel();
        self.inbox.snapshot_event(SnapshotEvent::Freeze(answer));
        frozen.await.map_err(|_dropped| ReadError::Stopped(self.why()))
    }

    pub(crate) fn freeze_now(machine: &AnyMachine, at: &Snapshot) -> FrozenAt {
        machine.freeze().map(|frozen| (at.clone(), frozen))
    }

    /// Implements [`Node::snapshot`](crate::Node::snapshot).
    pub(crate) async fn snapshot(&self) -> Result<LogId, SnapshotError> {
        let (answer, outcome) = oneshot::channel();
        match self.inbox.snapshot(answer) {
            Ok(()) => {}
            Err(Refusal::Stopped(stopped)) => return Err(SnapshotError::Stopped(stopped)),
            Err(Refusal::Overloaded(what)) => {
                self.overloaded();
                return Err(SnapshotError::Overloaded { what });
            }
            Err(refusal) => return Err(SnapshotError::Failed { why: format!("{refusal:?}") }),
        }

        outcome.await.unwrap_or_else(|_dropped| Err(SnapshotError::Stopped(self.why())))
    }

    /// Takes a snapshot for a peer whose log starts after all snapshots of this node.
    async fn snapshot_for(&self, peer: NodeId, term: Term, base: LogId) -> Result<(), String> {
        let mut progress = self.progress.subscribe();
        let now = *progress.borrow();
        if now.last < base.index {
            return Err(format!("its log ends at index {}", now.last));
        }

        if now.commit < base.index {
            // The peer compacted `base`, so it is committed. There may be no leader to say so, because the
            // peer cannot vote yet. A denied vote carries a commit index and promises nothing.
            let body = Body::VoteReply { granted: false, commit: base };
            self.deliver(peer, Message { term: term.max(now.leadership.term), body });
        }

        let applied = progress.wait_for(|progress| progress.applied >= base.index);
        if timeout(APPLY_TIMEOUT, applied).await.is_err() {
            return Err(format!("it has not applied index {}", base.index));
        }

        self.snapshot_for_peer().await.map(drop).map_err(|error| error.to_string())
    }

    /// Like [`Shared::snapshot`], when a peer cannot go on without it.
    pub(crate) async fn snapshot_for_peer(&self) -> Result<LogId, SnapshotError> {
        let _waiting = self.waiting_peers.clone();
        self.snapshot().await
    }

    /// Waits until the guard lets the state that was frozen at `at` become a snapshot.
    pub(crate) async fn approve_snapshot(&self, at: Index) -> Result<(), String> {
        let Some(guard) = self.guard.get() else { return Ok(()) };
        let is_peer_waiting = Arc::strong_count(&self.waiting_peers) > 1;
        guard.approve(at, is_peer_waiting).await
    }

    /// Returns a view of `store` that quarantines damaged snapshots and notifies the driver.
    pub(crate) fn monitored(self: &Arc<Self>, store: Arc<dyn AnySnapshots>) -> Arc<dyn AnySnapshots> {
        let shared = self.clone();
        monitor::monitored(store, move |at, reason| {
            shared.report_damage(at, reason);
            shared.inbox.snapshot_event(SnapshotEvent::Damaged);
        })
    }

    pub(crate) fn report_damage(&self, at: LogId, reason: &str) {
        warn!(node = %self.id(), group = %self.group, %at, %reason, "quarantined a damaged snapshot");
        if let Some(observer) = &self.host.on_repair {
            observer("quarantines a snapshot");
        }
    }

    pub(crate) fn report_repair(&self, source: RepairSource) {
        self.meter.repaired(source);

        let node = self.id();
        let group = self.group;
        let source = source.name();
        warn!(%node, %group, %source, "repaired a damaged snapshot; check this node's disk");

        if let Some(observer) = &self.host.on_repair {
            observer("has repaired a snapshot");
        }
    }
}

impl Recipient for Shared {
    fn applied(&self) -> Index {
        // While the state is being replaced, the node needs even a snapshot of entries that it has applied.
        if self.is_replacing_state.load(Relaxed) { Index(0) } else { Index(self.applied.load(Relaxed)) }
    }

    fn is_fetching(&self) -> bool {
        Arc::strong_count(&self.snapshot_fetches) > 1
    }

    fn may_send(&self, at: Index) -> bool {
        self.guard.get().is_none_or(|guard| guard.may_send(at))
    }

    fn prioritizes_recovery(&self) -> bool {
        self.guard.get().is_some_and(|guard| guard.prioritizes_recovery())
    }

    fn check_store(&self) {
        if let Some(queues) = self.host.queues() {
            let _has_failed = queues.writes.send(Job::Settle);
        }
    }

    fn prepare(self: Arc<Self>, peer: NodeId, term: Term, base: LogId) -> BoxFuture<Result<(), String>> {
        Box::pin(async move { self.snapshot_for(peer, term, base).await })
    }

    fn deliver(&self, from: NodeId, message: Message) {
        let is_queued = self.inbox.receive(from, message);
        if !is_queued {
            // The leader notices on its next probe, and offers the snapshot again.
            self.message_dropped();
        }
    }
}

/// Opens streams over the transport for one group.
struct GroupConnector {
    transport: Arc<dyn Transport>,
    group: GroupId,
}

impl Connector for GroupConnector {
    fn open(&self, to: NodeId) -> BoxFuture<Result<BoxStream, ForwardError>> {
        self.transport.open(self.group, to)
    }
}
