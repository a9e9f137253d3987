//! [`Builder`]: a node's settings.

use std::{fmt, marker::PhantomData, num::NonZeroU64, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_core::{Config, GroupId, NodeId, StateMachine, Store};

use super::{
    node::Node,
    start::{Home, Settings},
};
#[cfg(feature = "record")]
use crate::telemetry::record::Recording;
use crate::{
    host::{Host, HostBuilder},
    request::Resend,
    snapshot::SnapshotGuard,
    telemetry::metrics::MetricsLevel,
    transport::Transport,
    types::{
        config::{NodeConfig, SnapshotLimits, SnapshotPolicy},
        error::StartError,
        machine::AnyMachine,
    },
};

/// Configures and starts a node. Create one with [`Node::builder`] or [`Host::group`], and finish with
/// [`Builder::start`]. Every setting except the store has a default.
#[must_use = "a builder starts nothing before `start` is called"]
pub struct Builder<S> {
    settings: Settings,
    machine: PhantomData<fn(S)>,
}

impl<S: StateMachine> Builder<S> {
    pub(crate) fn new(id: NodeId) -> Self {
        Self::at(id, GroupId(0), Home::Own { host: HostBuilder::new(id), store: None })
    }

    fn on(host: Host, group: GroupId) -> Self {
        Self::at(host.id(), group, Home::Host(host))
    }

    fn at(id: NodeId, group: GroupId, home: Home) -> Self {
        Self { settings: Settings::new(id, group, home), machine: PhantomData }
    }

    /// Selects which of the store's groups to open. Default 0, or the group passed to [`Host::group`].
    pub const fn group(mut self, group: GroupId) -> Self {
        self.settings.config.group = group;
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
        let valid = config.validate().and_then(|()| match &self.settings.home {
            Home::Host(_) => config.validate_at_host(),
            Home::Own { .. } => Ok(()),
        });
        self.settings.config_error = valid.err();

        config.apply_to(&mut self.settings.config);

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
        self.settings.request_timeout = request_timeout;
        self.settings.shutdown_timeout = shutdown_timeout;
        self.settings.max_pending = max_pending;
        self.settings.disk_stall_timeout = disk_stall_timeout;
        self.settings.compare_state_every = state_hash_every.and_then(NonZeroU64::new);
        self.settings.feed_bytes = feed_bytes;
        self.settings.snapshots = snapshots;
        self.snapshot_limits(snapshot_limits)
    }

    /// Modifies the Raft configuration directly. The node's identity comes from [`Node::builder`] or
    /// [`Host::group`].
    pub fn config(mut self, change: impl FnOnce(&mut Config)) -> Self {
        let Config { id, group, .. } = self.settings.config;
        change(&mut self.settings.config);

        self.settings.config.id = id;
        self.settings.config.group = group;
        self
    }

    /// Sets the election timeout. A follower starts an election after one to two timeouts without hearing
    /// from a leader, and a leader sends five heartbeats per timeout. Default 1 s.
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.settings.config.election_timeout = timeout;
        self.settings.config.heartbeat_interval = timeout / 5;
        self
    }

    /// Enables leader leases for [`Consistency::Lease`](crate::Consistency::Lease) reads. Enable this on
    /// every node, with the same election timeout, or on none. Default off.
    ///
    /// The lease clock counts time during which the machine is suspended (CLOCK_BOOTTIME on Linux). No guest
    /// clock can detect that a virtual machine was paused and resumed together with its clocks.
    pub const fn lease_reads(mut self, on: bool) -> Self {
        self.settings.config.lease_reads = on;
        self
    }

    /// Sets the election priority (`Config::priority`), which decides who campaigns first when the leader is
    /// lost. Default 255, the highest. To make leadership return to a node, use [`Builder::leader_preference`].
    pub const fn priority(mut self, priority: u8) -> Self {
        self.settings.config.priority = priority;
        self
    }

    /// Makes this voter take over from a leader with a lower preference, once it has been as good for ten election
    /// timeouts. Each recent handover doubles the wait. Default 0, which never takes over.
    pub const fn leader_preference(mut self, preference: u8) -> Self {
        self.settings.leader_preference = preference;
        self
    }

    /// Sets the timeout for a request, including all of its retries. Default 5 s.
    pub const fn request_timeout(mut self, timeout: Duration) -> Self {
        self.settings.request_timeout = timeout;
        self
    }

    /// Passes each command through `stamp` just before this node tries to append it to its own log, whether it was
    /// proposed here or forwarded. Use it to write the leader's clock into a command. It must be quick, and should not
    /// lengthen the command.
    pub fn stamp_proposals(mut self, stamp: impl Fn(Bytes) -> Bytes + Send + Sync + 'static) -> Self {
        self.settings.stamp = Some(Box::new(stamp));
        self
    }

    /// Sets what the node does about a forwarded proposal whose leader is lost or replaced.
    #[doc(hidden)]
    pub const fn resend(mut self, resend: Resend) -> Self {
        self.settings.resend = resend;
        self
    }

    /// Lets a node that has stopped wait only this long for a call of its state machine to return.
    #[doc(hidden)]
    pub const fn abandon_state_machine_after(mut self, patience: Duration) -> Self {
        self.settings.abandon_after = Some(patience);
        self
    }

    /// Lets `guard` decide which states may be stored and sent. The state machine is then also
    /// [shown](StateMachine::look_ahead) its log at the start.
    #[doc(hidden)]
    pub fn guard_snapshots(mut self, guard: Arc<dyn SnapshotGuard>) -> Self {
        self.settings.guard = Some(guard);
        self
    }

    /// Sets how long [`Node::shutdown`] may spend finishing in-flight requests and then transferring
    /// leadership. Requests still pending after that fail with an unknown outcome. Default 1 s.
    pub const fn shutdown_timeout(mut self, timeout: Duration) -> Self {
        self.settings.shutdown_timeout = timeout;
        self
    }

    /// Limits the number of pending proposals and, separately, of pending reads. Further requests are
    /// rejected as overloaded. Default 65,536 each.
    pub const fn max_pending(mut self, count: usize) -> Self {
        self.settings.max_pending = count;
        self
    }

    /// Sets when to take snapshots and how much of the log to keep afterwards.
    pub fn snapshots(mut self, policy: SnapshotPolicy) -> Self {
        self.settings.snapshots = policy;
        self
    }

    /// Sets the pause between background scrubs, which read the group's snapshots to find damage. A host scrubs
    /// at most 1 MiB per second. Zero disables scrubbing. Default 1 minute.
    pub const fn snapshot_scrub_interval(mut self, interval: Duration) -> Self {
        self.settings.scrub_interval = interval;
        self
    }

    /// Sets the process-wide snapshot rate and concurrency limits. A node of a [`Host`] uses the host's.
    pub fn snapshot_limits(mut self, limits: SnapshotLimits) -> Self {
        self.settings.home = match self.settings.home {
            Home::Own { host, store } => Home::Own { host: host.snapshot_limits(limits), store },
            home @ Home::Host(_) => home,
        };
        self
    }

    /// Lets snapshot transfers exceed their rate limits while proposals stay fast; see
    /// [`HostBuilder::max_snapshot_speedup`]. A node of a [`Host`] uses the host's setting.
    pub fn max_snapshot_speedup(mut self, factor: u32) -> Self {
        self.settings.home = match self.settings.home {
            Home::Own { host, store } => Home::Own { host: host.max_snapshot_speedup(factor), store },
            home @ Home::Host(_) => home,
        };
        self
    }

    /// Sets how long a leader's store may leave pending writes unpersisted before the leader hands over to a
    /// member whose store works. Default: one election timeout.
    pub const fn disk_stall_timeout(mut self, timeout: Duration) -> Self {
        self.settings.disk_stall_timeout = Some(timeout);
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
        self.settings.compare_state_every = Some(entries);
        self
    }

    /// Sets how many bytes of recently applied entries are cached for all [feeds](Node::subscribe) together.
    /// The cache shares the log's buffers and is empty while there are no feeds. With 0, feeds always read
    /// from the log. Default 1 MiB.
    pub const fn feed_bytes(mut self, bytes: usize) -> Self {
        self.settings.feed_bytes = bytes;
        self
    }

    /// Quiesces the group after it has been idle this long. A quiescent group sends no heartbeats and does no
    /// work until there is new activity, and it relies on the transport to detect a lost leader.
    ///
    /// Enable this on every node or on none. `idle` must be at least one election timeout, or zero (the
    /// default) to disable quiescence.
    pub const fn quiesce_after(mut self, idle: Duration) -> Self {
        self.settings.config.quiesce_after = idle;
        self
    }

    /// Sets the store for the node's durable state. A node of a [`Host`] uses the host's.
    pub fn store(mut self, store: impl Store) -> Self {
        if let Home::Own { store: slot, .. } = &mut self.settings.home {
            *slot = Some(Box::new(|host| host.start(store)));
        }
        self
    }

    /// Sets the transport for reaching peers. A single-node group needs none, and a node of a [`Host`] uses
    /// the host's.
    pub fn transport(mut self, transport: Arc<dyn Transport>) -> Self {
        self.settings.home = match self.settings.home {
            Home::Own { host, store } => Home::Own { host: host.transport(transport), store },
            home @ Home::Host(_) => home,
        };
        self
    }

    /// Sets the label granularity of [metrics](crate::metrics). A node of a [`Host`] uses the host's. Default
    /// [`MetricsLevel::PerHost`].
    pub fn metrics(mut self, level: MetricsLevel) -> Self {
        self.settings.home = match self.settings.home {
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
        if let Home::Own { host, .. } = &mut self.settings.home {
            *host = builder;
        }
        self
    }

    /// Records every input to the node's core for replay with `quorate-sim flight`. A recording failure never
    /// stops the node: see [`Recording`].
    #[cfg(feature = "record")]
    pub fn record(mut self, recording: Recording) -> Self {
        self.settings.recording = Some(recording);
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
    pub async fn start(self, machine: S) -> Result<Node<S>, StartError> {
        let node = self.settings.start(AnyMachine::new(machine)).await?;
        Ok(node.retype())
    }

    /// Changes the type of the state machine. Not a stable interface.
    #[doc(hidden)]
    pub fn retype<T>(self) -> Builder<T> {
        Builder { settings: self.settings, machine: PhantomData }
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
        let home: &dyn fmt::Debug = match &self.settings.home {
            Home::Host(host) => host,
            Home::Own { host, .. } => host,
        };
        f.debug_struct("Builder")
            .field("config", &self.settings.config)
            .field("host", home)
            .field("request_timeout", &self.settings.request_timeout)
            .field("shutdown_timeout", &self.settings.shutdown_timeout)
            .field("max_pending", &self.settings.max_pending)
            .field("snapshots", &self.settings.snapshots)
            .field("disk_stall_timeout", &self.settings.disk_stall_timeout)
            .field("feed_bytes", &self.settings.feed_bytes)
            .field("compare_state_every", &self.settings.compare_state_every)
            .finish_non_exhaustive()
    }
}
