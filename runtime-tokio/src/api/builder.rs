//! [`Builder`]: validates a node's settings, recovers its group and starts its driver.

use std::{
    fmt,
    marker::PhantomData,
    num::NonZeroU64,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{Config, GroupId, Index, NodeId, Raft, Snapshot, StateMachine, Store, driver::Screen};
use tokio::{runtime::Handle, sync::oneshot};
use tracing::{info, warn};

use super::node::Node;
#[cfg(feature = "record")]
use crate::telemetry::record::Recording;
use crate::{
    divergence::{DivergenceDetector, Origin, Stride},
    driver::{
        Driver, Parts, Queues, apply, recorded::RecordedRaft, shutdown::ShutdownGuard,
        snapshot_manager::SnapshotManager,
    },
    exec::{
        serial::{Kind, ThreadUse},
        thread::{Alive, track_threads},
    },
    host::{self, GroupSlot, Host, HostBuilder, Open, Opening, SlotError},
    request::{Shared, Stamp, inbox::Limits},
    snapshot::scrub::DEFAULT_SCRUB_INTERVAL,
    telemetry::metrics::MetricsLevel,
    transport::Transport,
    types::{
        config::{
            DEFAULT_FEED_BYTES, DEFAULT_MAX_PENDING, DEFAULT_REQUEST_TIMEOUT, DEFAULT_SHUTDOWN_TIMEOUT,
            NodeConfig, NodeConfigError, SnapshotLimits, SnapshotPolicy, validate_driver,
        },
        error::{StartError, StopReason},
        status::{Leadership, Progress},
    },
};

/// Configures and starts a node. Create one with [`Node::builder`] or [`Host::group`], and finish with
/// [`Builder::start`]. Every setting except the store has a default.
#[must_use = "a builder starts nothing before `start` is called"]
pub struct Builder<S> {
    config: Config,
    home: Home,
    request_timeout: Duration,
    shutdown_timeout: Duration,
    max_pending: usize,
    snapshots: SnapshotPolicy,
    scrub_interval: Duration,
    disk_stall_timeout: Option<Duration>,
    feed_bytes: usize,
    compare_state_every: Option<NonZeroU64>,
    stamp: Option<Stamp>,
    leader_preference: u8,
    /// The validation error from [`Builder::with_config`], reported at start.
    config_error: Option<NodeConfigError>,
    machine: PhantomData<fn(S)>,
    #[cfg(feature = "record")]
    recording: Option<Recording>,
}

/// The host that the node will run on.
enum Home {
    /// An existing host.
    Host(Host),
    /// A host created for this node alone.
    Own { host: HostBuilder, store: Option<OpenStore> },
}

type OpenStore = Box<dyn FnOnce(HostBuilder) -> Result<Host, StartError> + Send>;

impl<S: StateMachine> Builder<S> {
    pub(crate) fn new(id: NodeId) -> Self {
        Self::at(id, GroupId(0), Home::Own { host: HostBuilder::new(id), store: None })
    }

    fn on(host: Host, group: GroupId) -> Self {
        Self::at(host.id(), group, Home::Host(host))
    }

    fn at(id: NodeId, group: GroupId, home: Home) -> Self {
        let mut config = Config::new(id);
        config.group = group;
        Self {
            config,
            home,
            request_timeout: DEFAULT_REQUEST_TIMEOUT,
            shutdown_timeout: DEFAULT_SHUTDOWN_TIMEOUT,
            max_pending: DEFAULT_MAX_PENDING,
            snapshots: SnapshotPolicy::default(),
            scrub_interval: DEFAULT_SCRUB_INTERVAL,
            disk_stall_timeout: None,
            feed_bytes: DEFAULT_FEED_BYTES,
            compare_state_every: None,
            stamp: None,
            leader_preference: 0,
            config_error: None,
            machine: PhantomData,
            #[cfg(feature = "record")]
            recording: None,
        }
    }

    /// Selects which of the store's groups to open. Default 0, or the group passed to [`Host::group`].
    pub const fn group(mut self, group: GroupId) -> Self {
        self.config.group = group;
        self
    }

    /// Replaces all settings with those in `config`, which may come from a file. This overrides earlier
    /// builder calls, and later calls override it. The node's identity and metrics level are unchanged.
    /// [`Builder::start`] reports invalid settings. A node of a [`Host`] must leave `snapshot_limits` out,
    /// because the host owns those limits.
    ///
    #[cfg_attr(feature = "serde", doc = "```")]
    #[cfg_attr(not(feature = "serde"), doc = "```ignore")]
    /// # use bytes::Bytes;
    /// # use quorate_core::{Entry, Membership, NodeId, StateMachine};
    /// # use quorate_runtime_tokio::{MemoryStore, Node, NodeConfig};
    /// # struct Latest(Bytes);
    /// # impl StateMachine for Latest {
    /// #     type Command = Bytes;
    /// #     type Reply = Bytes;
    /// #     fn apply(&mut self, entry: &Entry) -> Bytes { std::mem::replace(&mut self.0, entry.payload.clone()) }
    /// # }
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let config: NodeConfig = toml::from_str(r#"
    ///     election_timeout = "500ms"
    ///     state_hash_every = 1000
    ///
    ///     [snapshots]
    ///     bytes = "32MiB"
    ///     min_pause = "1m"
    ///
    ///     [snapshot_limits]
    ///     send_rate = "unlimited"
    /// "#)?;
    /// let store = MemoryStore::new(Membership::of_voters([NodeId(1)]));
    /// let node = Node::builder(NodeId(1)).with_config(config).store(store).start(Latest(Bytes::new())).await?;
    /// node.propose("one").await?;
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn with_config(mut self, config: NodeConfig) -> Self {
        let valid = config.validate().and_then(|()| match &self.home {
            Home::Host(_) => config.validate_at_host(),
            Home::Own { .. } => Ok(()),
        });
        self.config_error = valid.err();
        config.apply_to(&mut self.config);
        // The core's settings were applied above.
        let NodeConfig {
            request_timeout,
            shutdown_timeout,
            max_pending,
            disk_stall_timeout,
            state_hash_every,
            feed_bytes,
            snapshots,
            snapshot_limits,
            ..
        } = config;
        self.request_timeout = request_timeout;
        self.shutdown_timeout = shutdown_timeout;
        self.max_pending = max_pending;
        self.disk_stall_timeout = disk_stall_timeout;
        self.compare_state_every = state_hash_every.and_then(NonZeroU64::new);
        self.feed_bytes = feed_bytes;
        self.snapshots = snapshots;
        self.snapshot_limits(snapshot_limits)
    }

    /// Modifies the Raft configuration directly. The node's identity comes from [`Node::builder`] or
    /// [`Host::group`].
    pub fn config(mut self, change: impl FnOnce(&mut Config)) -> Self {
        let (id, group) = (self.config.id, self.config.group);
        change(&mut self.config);
        (self.config.id, self.config.group) = (id, group);
        self
    }

    /// Sets the election timeout. A follower starts an election after one to two timeouts without hearing
    /// from a leader, and a leader sends five heartbeats per timeout. Default 1 s.
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.config.election_timeout = timeout;
        self.config.heartbeat_interval = timeout / 5;
        self
    }

    /// Enables leader leases for [`Consistency::Lease`](crate::Consistency::Lease) reads. Enable this on
    /// every node, with the same election timeout, or on none. Default off.
    ///
    /// The lease clock counts time during which the machine is suspended (CLOCK_BOOTTIME on Linux). No guest
    /// clock can detect that a virtual machine was paused and resumed together with its clocks.
    pub const fn lease_reads(mut self, on: bool) -> Self {
        self.config.lease_reads = on;
        self
    }

    /// Sets the election priority (`Config::priority`), which decides who campaigns first when the leader is
    /// lost. Default 255, the highest. To make leadership return to a node, use [`Builder::leader_preference`].
    pub const fn priority(mut self, priority: u8) -> Self {
        self.config.priority = priority;
        self
    }

    /// Makes this voter take over from a leader with a lower preference, once it has been up to date for ten election
    /// timeouts. The wait doubles after each attempt. Default 0, which never takes over.
    pub const fn leader_preference(mut self, preference: u8) -> Self {
        self.leader_preference = preference;
        self
    }

    /// Sets the timeout for a request, including all of its retries. Default 5 s.
    pub const fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = timeout;
        self
    }

    /// Passes each command through `stamp` just before this node tries to append it to its own log, whether it was
    /// proposed here or forwarded. Use it to write the leader's clock into a command. It must be quick, and should not
    /// lengthen the command.
    pub fn stamp_proposals(mut self, stamp: impl Fn(Bytes) -> Bytes + Send + Sync + 'static) -> Self {
        self.stamp = Some(Box::new(stamp));
        self
    }

    /// Sets how long [`Node::shutdown`] may spend finishing in-flight requests and then transferring
    /// leadership. Requests still pending after that fail with an unknown outcome. Default 1 s.
    pub const fn shutdown_timeout(mut self, timeout: Duration) -> Self {
        self.shutdown_timeout = timeout;
        self
    }

    /// Limits the number of pending proposals and, separately, of pending reads. Further requests are
    /// rejected as overloaded. Default 65,536 each.
    pub const fn max_pending(mut self, count: usize) -> Self {
        self.max_pending = count;
        self
    }

    /// Sets when to take snapshots and how much of the log to keep afterwards.
    pub fn snapshots(mut self, policy: SnapshotPolicy) -> Self {
        self.snapshots = policy;
        self
    }

    /// Sets the pause between background scrubs, which read the group's snapshots to find damage. A host scrubs
    /// at most 1 MiB per second. Zero disables scrubbing. Default 1 minute.
    pub const fn snapshot_scrub_interval(mut self, interval: Duration) -> Self {
        self.scrub_interval = interval;
        self
    }

    /// Sets the process-wide snapshot rate and concurrency limits. A node of a [`Host`] uses the host's.
    pub fn snapshot_limits(mut self, limits: SnapshotLimits) -> Self {
        self.home = match self.home {
            Home::Own { host, store } => Home::Own { host: host.snapshot_limits(limits), store },
            home @ Home::Host(_) => home,
        };
        self
    }

    /// Lets snapshot transfers exceed their rate limits while proposals stay fast; see
    /// [`HostBuilder::max_snapshot_speedup`]. A node of a [`Host`] uses the host's setting.
    pub fn max_snapshot_speedup(mut self, factor: u32) -> Self {
        self.home = match self.home {
            Home::Own { host, store } => Home::Own { host: host.max_snapshot_speedup(factor), store },
            home @ Home::Host(_) => home,
        };
        self
    }

    /// Sets how long a leader's store may leave pending writes unpersisted before the leader transfers
    /// leadership or steps down. Default: one election timeout.
    pub const fn disk_stall_timeout(mut self, timeout: Duration) -> Self {
        self.disk_stall_timeout = Some(timeout);
        self
    }

    /// Enables divergence detection, which finds replicas whose states differ after applying the same
    /// entries, for example because of a nondeterministic state machine or faulty memory. Default: disabled.
    ///
    /// Every `entries` entries, each replica sends its [state hash](StateMachine::state_hash) to the others
    /// in a small, separate request. The first mismatch with each peer is logged as an error, counted in
    /// [`DIVERGENCES`](crate::metrics::names::DIVERGENCES) and reported by [`Node::divergences`]. If
    /// the state machine has no hash although it is [tidy](StateMachine::is_tidy), the node warns once.
    ///
    /// Use the same interval on all nodes: two replicas compare only indexes that both have hashed. A node
    /// whose version does not support these requests rejects them and logs a warning.
    pub const fn compare_state_every(mut self, entries: NonZeroU64) -> Self {
        self.compare_state_every = Some(entries);
        self
    }

    /// Sets how many bytes of recently applied entries are cached for all [feeds](Node::subscribe) together.
    /// The cache shares the log's buffers and is empty while there are no feeds. With 0, feeds always read
    /// from the log. Default 1 MiB.
    pub const fn feed_bytes(mut self, bytes: usize) -> Self {
        self.feed_bytes = bytes;
        self
    }

    /// Quiesces the group after it has been idle this long. A quiescent group sends no heartbeats and does no
    /// work until there is new activity, and it relies on the transport to detect a lost leader.
    ///
    /// Enable this on every node or on none. `idle` must be at least one election timeout, or zero (the
    /// default) to disable quiescence.
    pub const fn quiesce_after(mut self, idle: Duration) -> Self {
        self.config.quiesce_after = idle;
        self
    }

    /// Sets the store for the node's durable state. A node of a [`Host`] uses the host's.
    pub fn store(mut self, store: impl Store) -> Self {
        if let Home::Own { store: slot, .. } = &mut self.home {
            *slot = Some(Box::new(|host| host.start(store)));
        }
        self
    }

    /// Sets the transport for reaching peers. A single-node group needs none, and a node of a [`Host`] uses
    /// the host's.
    pub fn transport(mut self, transport: Arc<dyn Transport>) -> Self {
        self.home = match self.home {
            Home::Own { host, store } => Home::Own { host: host.transport(transport), store },
            home @ Home::Host(_) => home,
        };
        self
    }

    /// Sets the label granularity of [metrics](crate::metrics). A node of a [`Host`] uses the host's. Default
    /// [`MetricsLevel::PerHost`].
    pub fn metrics(mut self, level: MetricsLevel) -> Self {
        self.home = match self.home {
            Home::Own { host, store } => Home::Own { host: host.metrics(level), store },
            home @ Home::Host(_) => home,
        };
        self
    }

    /// Replaces the builder of the node's own host, for example with one that runs
    /// [in virtual time](HostBuilder::in_virtual_time). It must have this node's id. Call this before setting a
    /// transport, metrics or snapshot limits, which belong to the host. Ignored for a group of a [`Host`].
    #[cfg(feature = "virtual-time")]
    pub fn virtual_host(mut self, builder: HostBuilder) -> Self {
        if let Home::Own { host, .. } = &mut self.home {
            *host = builder;
        }
        self
    }

    /// Records every input to the node's core for replay with `quorate-sim flight`. A recording failure never
    /// stops the node: see [`Recording`].
    #[cfg(feature = "record")]
    pub fn record(mut self, recording: Recording) -> Self {
        self.recording = Some(recording);
        self
    }

    /// Opens the group and starts the node. `machine` is either empty or holds the state it has
    /// [applied](StateMachine::applied) and persisted itself. It is restored from the newest snapshot if
    /// necessary, and then the rest of the log is applied.
    ///
    /// If the snapshot is damaged and cannot be rebuilt locally, this fetches one from a peer, and waits up to
    /// [`SnapshotLimits::stall_timeout`] for a peer that can provide it.
    ///
    /// Dropping this future does not interrupt a restore in progress. A state machine with its own storage
    /// must not be reopened until it has been dropped.
    ///
    /// # Errors
    /// If the configuration or the stored state is invalid, the store fails, or a thread can't be started.
    pub async fn start(mut self, machine: S) -> Result<Node<S>, StartError> {
        Handle::try_current().map_err(|_| StartError::NoRuntime)?;
        if let Some(config_error) = self.config_error.take() {
            return Err(config_error.into());
        }
        self.config.validate()?;
        let stall = self.disk_stall_timeout.unwrap_or(self.config.election_timeout);
        validate_driver(self.request_timeout, self.shutdown_timeout, stall, self.max_pending)?;
        self.snapshots.validate()?;
        let (host, own) = match std::mem::replace(
            &mut self.home,
            Home::Own { host: HostBuilder::new(self.config.id), store: None },
        ) {
            Home::Host(host) => (host, false),
            Home::Own { host, store } => (store.ok_or(StartError::NoStore)?(host)?, true),
        };
        let (alive, mut ended) = track_threads();
        match self.assemble(&host, own, machine, alive).await {
            Ok((shared, driver)) => {
                tokio::spawn(Box::new(driver).run(ended));
                Ok(Node::new(shared))
            }
            Err(error) => {
                // Wait until everything is closed, so that the caller can reopen it.
                ended.wait().await;
                if own {
                    host.shutdown().await;
                }
                Err(error)
            }
        }
    }

    async fn assemble(
        self,
        host: &Host,
        own: bool,
        machine: S,
        alive: Alive,
    ) -> Result<(Arc<Shared<S>>, Driver<S>), StartError> {
        let (id, group) = (host.id(), self.config.group);
        let slot = GroupSlot::take(&host.shared, group).map_err(|why| match why {
            SlotError::Taken => StartError::AlreadyOpen(group),
            SlotError::Closed => StartError::HostClosed,
        })?;
        let queues = host.shared.queues().ok_or(StartError::HostClosed)?;
        let (requests, feeds) = (self.request_timeout, self.feed_bytes);
        let shared = Shared::new(group, self.limits(), host.shared.clone(), requests, feeds);
        if let Some(stamp) = self.stamp {
            shared.stamp.get_or_init(|| stamp);
        }

        // From here on the store thread may have the group open. The guard closes it, even if this future is
        // dropped.
        let mut guard = ShutdownGuard::new(shared.clone(), slot, own.then(|| host.clone()));
        let (answer, opened) = oneshot::channel();
        let job = host::Job::Open(Opening { group, handle: shared.clone(), answer });
        queues.writes.send(job).map_err(|_| StartError::HostClosed)?;
        // Closing the host waits for all queue handles to drop, and this future may stay unpolled
        // indefinitely.
        drop(queues);
        // The sender is dropped if the store failed before it reached this request.
        let Open { mut recovered, commit_hint } = opened.await.map_err(|_| StartError::HostClosed)??;

        let membership = recovered.memberships.last().map_or(&recovered.base_membership, |(_, last)| last);
        let members = membership.members().len();
        if members > 1 && host.shared.transport.is_none() {
            return Err(StartError::NoTransport { members });
        }
        if !membership.contains(id) {
            warn!(
                node = %id, %group, ?membership,
                "this node is not a member of its group; waiting to be added"
            );
        }

        let quit = Arc::new(AtomicBool::new(false));
        let base = Snapshot { last: recovered.base, membership: recovered.base_membership.clone() };
        let worker = apply::Applier::new(machine, base, shared.clone(), quit.clone(), alive.clone());
        let name = || format!("quorate-{id}-apply-{group}");
        // A lone group gets a dedicated thread. Among thousands of groups most are idle, so they share a
        // pool.
        let usage = if own { ThreadUse::Dedicated } else { ThreadUse::Pooled };
        let jobs = host.shared.runner.spawn_serial(name, Kind::Apply, usage, worker)?;
        let snapshot = Box::pin(shared.open_intact_snapshot(&mut recovered, &jobs, &guard)).await?;
        let snapshot_bytes = snapshot.as_ref().map_or(0, |reader| reader.info().bytes);
        let (answer, started) = oneshot::channel();
        let start = apply::Start { recovered: recovered.clone(), snapshot, answer };
        // The worker has just started, so the send succeeds.
        drop(jobs.send(apply::Job::Start(Box::new(start))));
        let apply::Started { at, cannot_restore } = started.await.map_err(|_| StartError::Restore {
            at: recovered.snapshot.as_ref().map_or(recovered.base, |snapshot| snapshot.last),
            source: "the state machine panicked".into(),
        })??;
        let queues = host.shared.queues().ok_or(StartError::HostClosed)?;
        recovered.applied = at.last.index;
        shared.applied.store(at.last.index.0, Relaxed);
        if let Some(every) = self.compare_state_every {
            let restored = recovered.snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.last.index);
            let origin = Origin { incarnation: recovered.incarnation, restored };
            let (host, meter, found) = (host.shared.clone(), shared.meter.clone(), shared.findings.clone());
            let members = at.membership.members();
            let detector =
                DivergenceDetector::new(group, Stride::new(every), origin, members, host, meter, found);
            shared.detector.get_or_init(|| detector);
        }
        let mut snapshots =
            SnapshotManager::new(&self.snapshots, &shared, &queues, alive, &recovered, snapshot_bytes)
                .scrub_every(self.scrub_interval);
        if let Some(error) = cannot_restore {
            warn!(
                node = %id, %group, %error,
                "the state machine cannot restore its own snapshot, so the log is not compacted and will \
                 grow without bound; implement or fix `restore`"
            );
            snapshots.keep_log();
        }
        info!(
            node = %id, %group, members,
            incarnation = %recovered.incarnation, last = %recovered.last, applied = %recovered.applied,
            "starting"
        );

        let stall = self.disk_stall_timeout.unwrap_or(self.config.election_timeout);
        let now = host.shared.clock.now();
        #[cfg(feature = "record")]
        let origin = self.recording.map(|recording| (recording, self.config.clone(), recovered.clone()));
        let screen = Screen::new(id, &recovered, commit_hint);
        let raft = Raft::new(self.config, recovered, now)?;
        // Start recording only after the core has validated the recovered state.
        #[cfg(feature = "record")]
        let recorder = origin.map(|(recording, config, recovered)| {
            let (recorder, record_queue) = recording.start(&config, &recovered, now, snapshots.alive());
            shared.record_queue.get_or_init(|| record_queue);
            recorder
        });
        shared.leadership.update(Leadership::of(&raft));
        shared.progress.update(Progress::of(&raft, at.last.index));

        guard.open().map_err(|_closed| StartError::HostClosed)?;
        // Checked after the group is open, so that a concurrent fence cannot miss it.
        if let Some(why) = host.shared.verifier.fenced() {
            shared.inbox.stop(StopReason::Storage(why.to_string().into()));
        }
        if self.leader_preference > 0 {
            shared.prefer(self.leader_preference, raft.config().election_timeout);
        }
        let driver = Driver::new(Parts {
            guard,
            raft: RecordedRaft::new(
                raft,
                #[cfg(feature = "record")]
                recorder,
            ),
            shared: shared.clone(),
            queues: Queues { store: queues, jobs, quit },
            snapshots,
            screen,
            applied: at.last.index,
            now,
            shutdown_timeout: self.shutdown_timeout,
            disk_stall_timeout: stall,
        });
        Ok((shared, driver))
    }

    const fn limits(&self) -> Limits {
        Limits {
            pending: self.max_pending,
            proposal_bytes: self.config.max_uncommitted_bytes,
            message_bytes: self.config.max_unpersisted_bytes,
        }
    }
}

impl Host {
    /// Returns a builder for `group`, which must exist in the store. [`Builder::start`] opens it.
    pub fn group<S: StateMachine>(&self, group: GroupId) -> Builder<S> {
        Builder::on(self.clone(), group)
    }
}

impl<S> fmt::Debug for Builder<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let home: &dyn fmt::Debug = match &self.home {
            Home::Host(host) => host,
            Home::Own { host, .. } => host,
        };
        f.debug_struct("Builder")
            .field("config", &self.config)
            .field("host", home)
            .field("request_timeout", &self.request_timeout)
            .field("shutdown_timeout", &self.shutdown_timeout)
            .field("max_pending", &self.max_pending)
            .field("snapshots", &self.snapshots)
            .field("disk_stall_timeout", &self.disk_stall_timeout)
            .field("feed_bytes", &self.feed_bytes)
            .field("compare_state_every", &self.compare_state_every)
            .finish_non_exhaustive()
    }
}
