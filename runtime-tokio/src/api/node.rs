//! [`Node`]: the application's handle to a running replica.

use std::{fmt, marker::PhantomData, sync::Arc, time::Duration};

use quorate_core::{
    ChangeOp, Frozen, GroupId, Index, LogId, MembershipChange, NodeId, Outcome, Reclaimed, Snapshot,
    StateMachine, driver::StateMismatch,
};
use tokio::sync::watch;

use super::builder::Builder;
#[cfg(feature = "record")]
use crate::telemetry::record::{DumpError, RecordingDump, RecordingStatus};
use crate::{
    divergence::{Agreement, Divergence},
    feed::Feed,
    request::{
        Answerer, BackupState, CommitObserver, InitialState, Retry, Shared, inbox::DriverStatus,
        pending::AdminOp,
    },
    snapshot::{SnapshotCounts, SnapshotGuard, SnapshotProgress},
    transport::BoxFuture,
    types::{
        consistency::Consistency,
        error::{
            ControlError, FreezeError, GroupError, ProposeError, ReadError, SnapshotError, StopReason,
            Stopped,
        },
        machine::AnyMachine,
        status::{Leadership, NodeStatus, Progress, Stalled},
    },
};

/// A handle to a running replica of one Raft group. It is cheap to clone, and the node stops when the last
/// handle is dropped.
///
/// Any call can be cancelled by dropping its future. Its effect may still take place: a proposal, membership
/// change, leadership transfer, campaign, snapshot or shutdown. Cancellation leaves nothing else behind.
pub struct Node<S: StateMachine> {
    inner: Arc<NodeInner>,
    machine: PhantomData<fn(S) -> S>,
}

impl<S: StateMachine> Node<S> {
    /// Returns a builder for node `id`.
    pub fn builder(id: NodeId) -> Builder<S> {
        Builder::new(id)
    }

    /// Replicates and applies `command`, and returns the state machine's reply.
    ///
    /// Works on any node: a follower forwards the proposal to the leader. Attempts that certainly had no
    /// effect, because there is no leader yet or it changed, are retried until [`Builder::request_timeout`].
    /// An attempt that may have taken effect is never retried.
    ///
    /// # Errors
    /// See [`ProposeError`]. [`ProposeError::Unknown`] means that the command may have been, or may still be,
    /// applied.
    pub async fn propose(&self, command: impl Into<S::Command>) -> Result<S::Reply, ProposeError> {
        Ok(self.shared().propose(&command.into().into(), Retry::UntilTimeout).await?.downcast())
    }

    /// Like [`Node::propose`], but makes one attempt and does not wait for a leader. A caller that waits with
    /// [`Node::leader_changed`] between attempts therefore knows when its command has not left the node.
    ///
    /// # Errors
    /// As [`Node::propose`].
    pub async fn try_propose(&self, command: impl Into<S::Command>) -> Result<S::Reply, ProposeError> {
        Ok(self.shared().propose(&command.into().into(), Retry::Never).await?.downcast())
    }

    /// Returns a future that completes at the first change of [`Node::leadership`] after this call.
    pub fn leader_changed(&self) -> impl Future<Output = ()> + Send + '_ {
        self.shared().leader_changed.notified()
    }

    /// Performs a linearizable read (dissertation 6.4): runs `read` once the state machine reflects every
    /// write that any node acknowledged before this call. Works on any node and writes nothing to the log.
    ///
    /// The closure runs on the apply thread, between two entries. It blocks applying, so it should copy what
    /// it needs and return.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn read<F, R>(&self, read: F) -> Result<R, ReadError>
    where
        F: FnOnce(&S) -> R + Send + 'static,
        R: Send + 'static,
    {
        self.read_with(Consistency::Linearizable, read).await
    }

    /// Runs `read` on this node's state, once that includes every write that this node has
    /// [acknowledged](Node::acknowledged). Writes through other nodes may be missing for any length of time.
    ///
    /// # Errors
    /// See [`ReadError`]. It contacts no other node, but fails with [`ReadError::Behind`] if the state machine is
    /// too busy, or an acknowledged write does not arrive from the leader in time.
    pub async fn read_stale<F, R>(&self, read: F) -> Result<R, ReadError>
    where
        F: FnOnce(&S) -> R + Send + 'static,
        R: Send + 'static,
    {
        self.read_with(Consistency::Stale, read).await
    }

    /// Runs `read` on whatever this node has applied, which may lack even its own acknowledged writes. Use it for
    /// health checks and metrics, which must work on a node that is cut off.
    ///
    /// # Errors
    /// See [`ReadError`]. It fails with [`ReadError::Behind`] if the state machine is too busy.
    pub async fn inspect<F, R>(&self, read: F) -> Result<R, ReadError>
    where
        F: FnOnce(&S) -> R + Send + 'static,
        R: Send + 'static,
    {
        self.shared().read(erase(read), Consistency::Stale, None, false).await
    }

    /// Returns a committed index that covers every proposal that has succeeded on this node since it started. A
    /// follower may have yet to apply it. Reads wait for it by themselves; a cache of the state must do the same.
    #[must_use]
    pub fn acknowledged(&self) -> Index {
        self.shared().acknowledged.last()
    }

    /// Like [`Node::read`], but with the given consistency level.
    ///
    /// # Errors
    /// See [`ReadError`]. A read that waits for an index can also fail with [`ReadError::NoLeader`] if the
    /// entries do not arrive from the leader in time.
    pub async fn read_with<F, R>(&self, consistency: Consistency, read: F) -> Result<R, ReadError>
    where
        F: FnOnce(&S) -> R + Send + 'static,
        R: Send + 'static,
    {
        let floor = self.shared().unapplied_write();
        self.shared().read(erase(read), consistency, floor, false).await
    }

    /// Performs a short read that may run inline on the driver task. Like [`Node::read_with`], but for a
    /// closure that returns within tens of microseconds, such as a single-key lookup. If no entries are
    /// waiting to be applied, it runs without waking the apply thread, which lowers latency.
    ///
    /// A slow closure delays everything else the node does, including heartbeats. It may run on a tokio
    /// worker, so it must not block.
    ///
    /// # Errors
    /// Same as [`Node::read_with`].
    #[doc(alias = "read_inline")]
    pub async fn glance<F, R>(&self, consistency: Consistency, read: F) -> Result<R, ReadError>
    where
        F: FnOnce(&S) -> R + Send + 'static,
        R: Send + 'static,
    {
        let floor = self.shared().unapplied_write();
        self.shared().read(erase(read), consistency, floor, true).await
    }

    /// Returns a point-in-time view of the state for the caller to serialize, with its log position and the
    /// membership at that position. The view includes every write that any node acknowledged before this
    /// call. Works on any node.
    ///
    /// [`StateMachine::freeze`] runs on the apply thread, between two entries. The caller may run
    /// [`Frozen::write`] anywhere, but should keep a slow write off tokio's workers.
    ///
    /// # Errors
    /// See [`FreezeError`].
    #[doc(alias = "point_in_time_snapshot")]
    pub async fn freeze(&self) -> Result<(Snapshot, Box<dyn Frozen>), FreezeError> {
        self.shared().freeze(Consistency::Linearizable).await?.ok_or(FreezeError::Unsupported)
    }

    /// Takes a snapshot of everything this node has applied, and returns its log position once it is durable.
    /// The log is then compacted according to the policy ([`Builder::snapshots`]). If nothing was applied
    /// since the last snapshot, returns that one. Works on any node. A process takes one snapshot at a time,
    /// so this may wait for other groups. It writes the whole state, also that of a state machine with checkpoints.
    ///
    /// # Errors
    /// See [`SnapshotError`]. Cancelling the call does not cancel the snapshot.
    pub async fn snapshot(&self) -> Result<LogId, SnapshotError> {
        self.shared().snapshot().await
    }

    /// Like [`Builder::guard_snapshots`], for a node that runs. Does nothing if it has a guard.
    #[doc(hidden)]
    pub fn guard_snapshots(&self, guard: Arc<dyn SnapshotGuard>) {
        self.shared().guard.get_or_init(|| guard);
    }

    /// Waits until the [guard](Builder::guard_snapshots) lets the state that was just frozen at `at` be written.
    ///
    /// # Errors
    /// The guard's reason, if the state must not be written.
    #[doc(hidden)]
    pub async fn approve_backup(&self, at: Index) -> Result<(), String> {
        let Some(guard) = self.shared().guard.get() else { return Ok(()) };
        guard.approve(at, false).await
    }

    /// Returns an approved state at or after `least`. A state in memory comes from a stored snapshot, which is taken
    /// if necessary, so that a slow writer holds no copy in memory.
    ///
    /// # Errors
    /// The reason, if the node cannot provide such a state.
    #[doc(hidden)]
    pub fn state_for_backup(&self, least: Index) -> BoxFuture<Result<BackupState, String>> {
        Box::pin(self.shared().clone().state_for_backup(least))
    }

    /// Keeps the last `bytes` of applied entries in memory for later [feeds](Node::subscribe), and calls `on_commit`
    /// before committed entries are applied. The observer gets their indexes and, if this node has appended them as the
    /// leader, when it was elected. It runs on the driver's task, so it must be quick. Only the first observer counts.
    #[doc(hidden)]
    pub fn follow_log(&self, bytes: usize, on_commit: CommitObserver) {
        self.shared().recent.retain(bytes);
        self.shared().on_commit.get_or_init(|| on_commit);
    }

    /// Sets what answers [`Node::ask_peer`] on this node, with at least one byte. Only the first call counts.
    #[doc(hidden)]
    pub fn answer_peers(&self, answerer: Answerer) {
        self.shared().answerer.get_or_init(|| answerer);
    }

    /// Returns a member's answer to `question`, or `None` if it has none or cannot be reached. The caller sets the timeout.
    #[doc(hidden)]
    pub fn ask_peer(&self, peer: NodeId, question: &[u8]) -> BoxFuture<Option<bytes::Bytes>> {
        self.shared().ask_peer(peer, question)
    }

    /// Replaces the state with a snapshot at or after `least` from one of `sources`, and applies the log again from
    /// there. The [guard](Builder::guard_snapshots) must be in doubt until then, so that the log is kept.
    ///
    /// # Errors
    /// If no source provides a snapshot, which leaves the state as it was, or if the node stops.
    #[doc(hidden)]
    pub fn replace_state(&self, sources: Vec<NodeId>, least: Index) -> BoxFuture<Result<(), String>> {
        Box::pin(self.shared().clone().replace_state(sources, least))
    }

    /// Takes a state in memory back to the node's own snapshot, or else to `initial`, and applies the log again.
    ///
    /// # Errors
    /// If there is neither, which leaves the state as it was, or if the node stops.
    #[doc(hidden)]
    pub fn rebuild_state(&self, initial: Option<InitialState>) -> BoxFuture<Result<(), String>> {
        Box::pin(self.shared().clone().rebuild_state(initial))
    }

    /// Watches whether the node's store or state machine has made no progress for five election timeouts.
    #[doc(hidden)]
    pub fn stalled(&self) -> watch::Receiver<Option<Stalled>> {
        self.shared().stalled.subscribe()
    }

    /// Adds to the metric of failed steps.
    #[doc(hidden)]
    pub fn count_failed_steps(&self, steps: u64) {
        self.shared().meter.steps_failed(steps);
    }

    /// Releases unused store space, like [`Host::reclaim`](crate::Host::reclaim). This affects the whole
    /// store, not only this group.
    ///
    /// # Errors
    /// Same as [`Host::reclaim`](crate::Host::reclaim).
    #[doc(alias = "defragment")]
    pub async fn reclaim(&self) -> Result<Option<Reclaimed>, GroupError> {
        self.shared().host.reclaim().await
    }

    /// Returns this group's snapshots that are being taken, sent or received, oldest first.
    #[must_use]
    pub fn snapshot_progress(&self) -> Vec<SnapshotProgress> {
        let mut progress = self.shared().host.scheduler.tracker.progress();
        progress.retain(|entry| entry.group == self.group());
        progress
    }

    /// Returns snapshot counters for all of the host's groups since the host started.
    #[must_use]
    pub fn snapshot_counts(&self) -> SnapshotCounts {
        self.shared().host.scheduler.tracker.counts()
    }

    /// Changes the membership in one step. Once the change is committed, returns the index of the final
    /// membership, or of the joint one if that is to be left on request. Leader only.
    ///
    /// # Errors
    /// See [`ControlError`]. Neither cancellation nor a timeout ([`Builder::request_timeout`]) undoes the
    /// change.
    pub async fn change_membership(&self, change: MembershipChange) -> Result<Index, ControlError> {
        match self.shared().admin(AdminOp::Change(change)).await? {
            Some(Outcome::Changed { index }) => Ok(index),
            other => Err(unexpected(other)),
        }
    }

    /// Adds a learner, which receives the log but does not vote (dissertation 4.2.1), and returns the index
    /// of the change. Leader only. Once it has caught up, promote it by passing
    /// [`ChangeOp::Promote`](quorate_core::ChangeOp) to [`Node::change_membership`]. For automatic promotion,
    /// add it with [`ChangeOp::Join`](quorate_core::ChangeOp) instead.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub async fn add_learner(&self, id: NodeId) -> Result<Index, ControlError> {
        self.change_membership(MembershipChange::new(vec![ChangeOp::AddLearner(id)])).await
    }

    /// Transfers leadership to `to`, or by default to the most up-to-date voter, and returns the new leader.
    /// Leader only. During the transfer the leader rejects proposals, which are retried. The transfer is
    /// aborted after one election timeout.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<NodeId, ControlError> {
        match self.shared().admin(AdminOp::Transfer(to)).await? {
            Some(Outcome::Transferred { to }) => Ok(to),
            other => Err(unexpected(other)),
        }
    }

    /// Starts an election without waiting for the election timeout. This forces nothing: voters refuse while
    /// they hear from a leader. Returns once the campaign has started; watch [`Node::leadership`] for the
    /// result.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub async fn campaign(&self) -> Result<(), ControlError> {
        self.shared().admin(AdminOp::Campaign).await.map(drop)
    }

    /// Returns the node's Raft state and counters.
    ///
    /// # Errors
    /// If the node has stopped.
    pub async fn status(&self) -> Result<NodeStatus, Stopped> {
        let shared = self.shared();
        let DriverStatus { raft, live_peers: answering, has_damaged_snapshot, .. } =
            shared.driver_status().await?;
        Ok(NodeStatus { raft, answering, has_damaged_snapshot, counts: shared.counters.load() })
    }

    /// Pings every other member over the transport, and returns those that answer within `limit`, sorted. Unlike
    /// [`NodeStatus::answering`], this also works on a follower.
    pub fn reachable_peers(&self, limit: Duration) -> BoxFuture<Vec<NodeId>> {
        Box::pin(self.shared().clone().reachable_peers(limit))
    }

    /// Returns a watch channel with the current term, leader and role. A node that has stopped is a follower
    /// without a leader.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.shared().leadership.subscribe()
    }

    /// Returns a watch channel with the replicas found to differ from this one since it started, at most one
    /// entry per replica. [`Builder::compare_state_every`] enables detection. The node keeps running; the
    /// application or operator decides how to respond.
    #[must_use]
    pub fn divergences(&self) -> watch::Receiver<Vec<Divergence>> {
        self.shared().findings.divergences.subscribe()
    }

    /// Returns a watch channel that tells whether a majority shares this replica's state.
    /// [`Builder::compare_state_every`] enables the comparison.
    #[must_use]
    pub fn agreement(&self) -> watch::Receiver<Agreement> {
        self.shared().findings.agreement.subscribe()
    }

    /// Returns a watch channel with the node's leadership and log indexes.
    #[must_use]
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.shared().progress.subscribe()
    }

    /// Subscribes to a changefeed of applied entries, starting at `from`, for example to maintain data
    /// outside the state machine. Each entry is delivered once, in order. Works on any node.
    ///
    /// A subscriber that keeps up is served from memory ([`Builder::feed_bytes`]), and one that lags from the
    /// log. The node never waits for a feed. Entries that a snapshot has replaced are reported as a gap.
    ///
    /// ```
    /// # use quorate_core::{EntryKind, Index, StateMachine};
    /// # use quorate_runtime_tokio::{FeedError, FeedItem, Node};
    /// # async fn example<S: StateMachine>(node: Node<S>) -> Result<(), FeedError> {
    /// let mut feed = node.subscribe(Index(1));
    /// loop {
    ///     match feed.next().await? {
    ///         FeedItem::Entries(entries) => {
    ///             for command in entries.iter().filter(|entry| entry.kind == EntryKind::Command) {
    ///                 println!("{}: {:?}", command.id, command.payload);
    ///             }
    ///         }
    ///         FeedItem::Gap { to, .. } => println!("up to {to} only the state machine knows"),
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// The feed ends when the node stops, and does not keep it alive.
    #[doc(alias = "changefeed")]
    #[must_use]
    pub fn subscribe(&self, from: Index) -> Feed {
        self.shared().subscribe(from)
    }

    /// Waits until `enough` returns `true` for the node's progress, and returns that progress. Has no
    /// timeout.
    ///
    /// ```
    /// # use quorate_core::StateMachine;
    /// # use quorate_runtime_tokio::{Node, Stopped};
    /// # async fn example<S: StateMachine>(node: Node<S>) -> Result<(), Stopped> {
    /// node.until(|now| now.applied.0 >= 10).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If the node has stopped and its final progress does not satisfy `enough`.
    pub async fn until(&self, mut enough: impl FnMut(&Progress) -> bool) -> Result<Progress, Stopped> {
        let mut progress = self.progress();
        loop {
            let now = *progress.borrow_and_update();
            if enough(&now) {
                return Ok(now);
            }

            if let Some(stopped) = &*self.shared().stopped.borrow() {
                return Err(stopped.clone());
            }

            tokio::select! {
                biased;
                Ok(()) = progress.changed() => {}
                _ = self.shared().until_stopped() => {}
            }
        }
    }

    /// Waits until this node knows a leader, and returns the leader's id.
    ///
    /// # Errors
    /// If the node has stopped.
    #[doc(alias = "wait_for_leader")]
    pub async fn until_led(&self) -> Result<NodeId, Stopped> {
        let led = self.until(|now| now.leadership.leader.is_some()).await?;
        led.leadership.leader.ok_or_else(|| self.shared().why())
    }

    /// Waits until this node knows that `id` is the leader.
    ///
    /// # Errors
    /// If the node has stopped.
    pub async fn until_led_by(&self, id: NodeId) -> Result<(), Stopped> {
        self.until(|now| now.leadership.leader == Some(id)).await.map(drop)
    }

    /// Waits until this node has applied everything up to `index`.
    ///
    /// # Errors
    /// If the node has stopped.
    pub async fn until_applied(&self, index: Index) -> Result<(), Stopped> {
        self.until(|now| now.applied >= index).await.map(drop)
    }

    /// Returns the node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.shared().id()
    }

    /// Returns the node's group id.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.shared().group
    }

    /// Returns the recording's status, or `None` if [`Builder::record`] was not used.
    #[cfg(feature = "record")]
    #[must_use]
    pub fn recording(&self) -> Option<RecordingStatus> {
        self.shared().record_queue.get().map(|record_queue| record_queue.status())
    }

    /// Copies the recording's ring buffer, including all inputs so far, into a directory that must not exist
    /// yet. The node keeps running.
    ///
    /// # Errors
    /// See [`DumpError`].
    #[cfg(feature = "record")]
    pub async fn dump_recording(
        &self,
        dir: impl Into<std::path::PathBuf>,
    ) -> Result<RecordingDump, DumpError> {
        let record_queue = self.shared().record_queue.get().ok_or(DumpError::NotRecorded)?;
        record_queue.dump(dir.into()).await
    }

    /// Shuts the node down gracefully. It rejects new requests, finishes those in flight, and transfers
    /// leadership if it leads and another voter is reachable, all within [`Builder::shutdown_timeout`] of the
    /// first call. It then writes what is queued.
    ///
    /// On return, none of the node's work is running and its state machine has been dropped. If the node has
    /// its own host ([`Node::builder`]), the threads have exited, the store is dropped and the transport is
    /// shut down. A shared [`Host`](crate::Host) keeps running. A state machine or store call that never
    /// returns blocks shutdown.
    pub async fn shutdown(&self) {
        self.shared().stop_and_wait().await;
    }

    /// Returns the mismatch if this node stops because its store is wiped, stale or from the wrong backup.
    /// Restarting such a node does not help.
    #[must_use]
    pub fn state_mismatch(&self) -> Option<StateMismatch> {
        self.shared().host.verifier.fenced()
    }

    /// Waits until the node has stopped for any reason, and returns the reason.
    pub async fn stopped(&self) -> Stopped {
        self.shared().until_stopped().await
    }

    /// Changes the handle's type to [`AnyMachine`], or back to that of its state machine. With any other type, reads
    /// and proposals panic. Not a stable interface.
    #[doc(hidden)]
    #[must_use]
    pub fn retype<T: StateMachine>(self) -> Node<T> {
        Node { inner: self.inner, machine: PhantomData }
    }

    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { inner: Arc::new(NodeInner { shared }), machine: PhantomData }
    }

    fn shared(&self) -> &Arc<Shared> {
        &self.inner.shared
    }
}

impl<S: StateMachine> Clone for Node<S> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), machine: PhantomData }
    }
}

impl<S: StateMachine> fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shared = self.shared();
        f.debug_struct("Node")
            .field("id", &shared.id())
            .field("group", &shared.group)
            .field("leadership", &shared.leadership.get())
            .field("stopped", &*shared.stopped.borrow())
            .finish_non_exhaustive()
    }
}

/// Adapts a read of `S` to the driver, which does not know that type.
fn erase<S: StateMachine, R>(read: impl FnOnce(&S) -> R) -> impl FnOnce(&AnyMachine, &Snapshot) -> R {
    |machine, _| read(machine.downcast_ref())
}

/// Reports an outcome of the wrong kind. The core never produces one.
fn unexpected(outcome: Option<Outcome>) -> ControlError {
    ControlError::Unknown { why: format!("unexpected outcome from the core: {outcome:?}") }
}

/// State shared by all clones of a handle. Dropping it stops the node.
struct NodeInner {
    shared: Arc<Shared>,
}

impl Drop for NodeInner {
    fn drop(&mut self) {
        self.shared.inbox.stop(StopReason::Dropped);
    }
}
