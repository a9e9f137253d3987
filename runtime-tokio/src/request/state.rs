//! The state that a group's handles, driver, workers and transport share.

use std::{
    ops::RangeInclusive,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{GroupId, Index, Message, NodeId, RoleKind, Snapshot, Term, driver::internal::Report};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::{
    acknowledged::Acknowledged,
    admission::Admission,
    feed_log::NodeLog,
    inbox::{Inbox, Limits},
    published::Published,
    tickets::Tickets,
};
use crate::{
    divergence::{DivergenceDetector, Findings},
    exec::{serial::Runner, sync::atomic::AtomicUsize},
    feed::{Feed, Recent},
    host,
    snapshot::SnapshotGuard,
    telemetry::metrics::Meter,
    transport::forward::Kind,
    types::{
        error::{StopReason, Stopped},
        reply::DecodeReply,
        status::{Counters, Leadership, Progress, Stalled, count},
    },
};

/// See [`Builder::stamp_proposals`](crate::Builder::stamp_proposals).
pub(crate) type Stamp = Box<dyn Fn(Bytes) -> Bytes + Send + Sync>;

/// See [`Node::follow_log`](crate::Node::follow_log).
pub(crate) type CommitObserver = Box<dyn Fn(RangeInclusive<Index>, Option<Instant>) + Send + Sync>;

/// See [`Node::answer_peers`](crate::Node::answer_peers).
pub(crate) type Answerer = Box<dyn Fn(&[u8]) -> bytes::Bytes + Send + Sync>;

/// The state that a group's handles, driver, workers and transport share.
pub(crate) struct Shared {
    pub(crate) host: Arc<host::Shared>,
    pub(crate) group: GroupId,
    pub(crate) inbox: Inbox,
    pub(crate) counters: Counters,
    pub(crate) meter: Arc<Meter>,
    /// Incremented whenever the driver does work, so that the metrics sampler can skip idle groups.
    pub(super) version: AtomicU64,
    pub(crate) leadership: Published<Leadership>,
    /// Wakes requests that wait for a new leader, in FIFO order. A `watch` channel wakes in arbitrary order,
    /// which would make runs in virtual time nondeterministic.
    pub(crate) leader_changed: Notify,
    pub(crate) progress: Published<Progress>,
    pub(crate) stopped: watch::Sender<Option<Stopped>>,
    /// Wakes the tasks in [`Shared::until_stopped`], in FIFO order like `leader_changed`.
    pub(crate) on_stop: Notify,
    /// Tracks the pending proposals of local callers.
    pub(crate) admission: Arc<Admission>,
    /// Present if state comparison is enabled. Set before the group receives traffic.
    pub(crate) detector: OnceLock<Arc<DivergenceDetector>>,
    /// Set before the group receives traffic, if at all.
    pub(crate) stamp: OnceLock<Stamp>,
    /// Set before the group receives traffic, if at all.
    pub(crate) guard: Arc<OnceLock<Arc<dyn SnapshotGuard>>>,
    pub(crate) on_commit: OnceLock<CommitObserver>,
    pub(crate) answerer: OnceLock<Answerer>,
    /// Has a clone for each snapshot that a peer waits for.
    pub(super) waiting_peers: Arc<()>,
    /// The time spent writing snapshots, including those that failed.
    pub(crate) writing_time: Mutex<Duration>,
    /// Has a clone while the node fetches a snapshot of entries that it has applied.
    pub(super) snapshot_fetches: Arc<()>,
    /// The state machine is about to go back to a snapshot, or has done so.
    pub(crate) is_replacing_state: AtomicBool,
    /// The position before the first entry, if the log began there at the start.
    pub(crate) origin: OnceLock<Snapshot>,
    pub(crate) stalled: Published<Option<Stalled>>,
    /// Set at startup, if the node sends proposals again.
    pub(crate) tickets: OnceLock<Tickets>,
    /// See [`Resend::ByCaller`](super::Resend::ByCaller).
    pub(crate) callers_resend: AtomicBool,
    /// What `detector` has found.
    pub(crate) findings: Findings,
    /// Recently applied entries, for feeds.
    pub(crate) recent: Arc<Recent>,
    /// The number of pending reads.
    pub(super) reads: Arc<AtomicUsize>,
    /// The bytes of commands that are being forwarded or are waiting for a leader.
    pub(super) forwarding: Arc<AtomicUsize>,
    /// The applied index, as last reported to the core.
    pub(crate) applied: AtomicU64,
    pub(crate) acknowledged: Acknowledged,
    /// Whether the state machine takes checkpoints. Set at startup.
    pub(crate) checkpoints: AtomicBool,
    /// Set once all of the node's threads have ended.
    pub(crate) ended: watch::Sender<bool>,
    pub(super) request_timeout: Duration,
    pub(super) decode_reply: DecodeReply,
    /// Set at startup if the node is recorded.
    #[cfg(feature = "record")]
    pub(crate) record_queue: OnceLock<Arc<crate::telemetry::record::RecordQueue>>,
}

impl Shared {
    pub(crate) fn new(
        group: GroupId,
        limits: Limits,
        host: Arc<host::Shared>,
        request_timeout: Duration,
        feed_bytes: usize,
        decode_reply: DecodeReply,
    ) -> Arc<Self> {
        let leadership = Leadership { term: Term(0), leader: None, role: RoleKind::Follower };
        let progress =
            Progress { leadership, last: Index(0), durable: Index(0), commit: Index(0), applied: Index(0) };
        let meter = host.meters.of(group);
        let is_virtual = !matches!(host.runner, Runner::Threads(_));

        Arc::new_cyclic(|shared| Self {
            host,
            group,
            inbox: Inbox::new(limits),
            counters: Counters::default(),
            meter,
            version: AtomicU64::new(0),
            leadership: Published::new(leadership, is_virtual),
            leader_changed: Notify::new(),
            progress: Published::new(progress, is_virtual),
            stopped: watch::Sender::new(None),
            on_stop: Notify::new(),
            admission: Admission::new(request_timeout),
            detector: OnceLock::new(),
            stamp: OnceLock::new(),
            guard: Arc::default(),
            on_commit: OnceLock::new(),
            answerer: OnceLock::new(),
            waiting_peers: Arc::default(),
            writing_time: Mutex::default(),
            snapshot_fetches: Arc::default(),
            is_replacing_state: AtomicBool::new(false),
            origin: OnceLock::new(),
            stalled: Published::new(None, is_virtual),
            tickets: OnceLock::new(),
            callers_resend: AtomicBool::new(false),
            findings: Findings::default(),
            // The apply worker sets the start index once it has restored the state.
            recent: Arc::new(Recent::new(Index(0), feed_bytes, NodeLog::new(shared.clone()))),
            reads: Arc::default(),
            forwarding: Arc::default(),
            applied: AtomicU64::new(0),
            acknowledged: Acknowledged::default(),
            checkpoints: AtomicBool::new(false),
            ended: watch::Sender::new(false),
            request_timeout,
            decode_reply,
            #[cfg(feature = "record")]
            record_queue: OnceLock::new(),
        })
    }

    pub(crate) fn id(&self) -> NodeId {
        self.host.id
    }

    pub(crate) fn takes_checkpoints(&self) -> bool {
        self.checkpoints.load(Relaxed)
    }

    /// Returns whether a local caller's command is being forwarded or is waiting for a leader.
    pub(crate) fn is_forwarding(&self) -> bool {
        self.forwarding.load(Relaxed) > 0
    }

    /// Records that the driver has done work.
    pub(crate) fn bump_version(&self) {
        self.version.fetch_add(1, Relaxed);
    }

    /// Implements [`Node::subscribe`](crate::Node::subscribe).
    pub(crate) fn subscribe(&self, from: Index) -> Feed {
        Feed::new(self.recent.clone(), from)
    }

    /// Sends a message of this group to a peer.
    pub(crate) fn send(&self, to: NodeId, message: Message) {
        self.meter.sent(message.class());
        if let Some(transport) = &self.host.transport {
            transport.send(self.group, to, message);
        }
    }

    /// Sends a report on this node to a peer, without waiting for the outcome.
    pub(crate) fn send_report(&self, to: NodeId, report: Report) {
        if let Some(transport) = &self.host.transport {
            let request = [&Kind::Fitness.head()[..], &report.to_bytes()].concat();
            drop(self.host.runtime.spawn(transport.forward(self.group, to, request.into())));
        }
    }

    /// Counts a request that was rejected as overloaded. Proposals have their own failure metric.
    pub(super) fn overloaded(&self) {
        count(&self.counters.overloaded, 1);
        self.meter.overloaded();
    }

    /// Counts a message that was dropped because the inbox was full.
    pub(super) fn message_dropped(&self) {
        count(&self.counters.messages_dropped, 1);
        self.meter.message_dropped();
    }

    /// Waits until the node has stopped, and returns the reason.
    pub(crate) async fn until_stopped(&self) -> Stopped {
        loop {
            // Created before the check, so that no wakeup is missed.
            let woken = self.on_stop.notified();
            if let Some(stopped) = self.stopped.borrow().clone() {
                return stopped;
            }
            woken.await;
        }
    }

    /// Returns why the node stopped. Call it only after the node has stopped.
    pub(crate) fn why(&self) -> Stopped {
        self.inbox.closed().unwrap_or(Stopped { why: StopReason::Died })
    }
}
