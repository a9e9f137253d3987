//! The multi-Raft host: the store, store threads, transport and clock that a process's groups share.

mod reader;
mod sampler;
#[cfg(test)]
mod stub;
mod table;
mod verifier;
mod writer;

use std::{
    fmt, io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use quorate_core::{GroupId, Input, Membership, Message, NodeId, Reclaimed, Store};
use tokio::{runtime::Handle, sync::oneshot, task::JoinSet};

use crate::{
    exec::{
        clock::Clock,
        serial::{self, Kind, Runner, ThreadUse},
        thread::{Alive, Ended, track_threads},
    },
    snapshot::{AnyReader, AnySnapshots, SnapshotCounts, SnapshotProgress, SnapshotScheduler},
    telemetry::metrics::{Gauges, GroupSample, Meters, MetricsLevel, StoreMeter},
    transport::{BoxFuture, BoxStream, ForwardError, Transport},
    types::{
        config::SnapshotLimits,
        error::{GroupError, StartError, StopReason},
        status::Counters,
    },
};

pub(crate) use reader::{LoadRequest, Requester};
use table::GroupTable;
pub(crate) use table::{GroupSlot, SlotError};
use verifier::Verifier;
pub(crate) use writer::{Job, Open, Opening};

/// A multi-Raft host: runs one node's replicas of many groups. The groups share a store, which persists all
/// their writes with one commit; a transport, with one connection per peer; and a clock. Cheap to clone.
///
/// ```
/// # use bytes::Bytes;
/// # use quorate_core::{Entry, GroupId, Membership, NodeId, StateMachine};
/// # use quorate_runtime_tokio::{Host, MemoryStore};
/// # struct Latest(Bytes);
/// # impl StateMachine for Latest {
/// #     type Command = Bytes;
/// #     type Reply = Bytes;
/// #     fn apply(&mut self, entry: &Entry) -> Bytes { std::mem::replace(&mut self.0, entry.payload.clone()) }
/// # }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let host = Host::builder(NodeId(1)).start(MemoryStore::default())?;
/// for group in [GroupId(1), GroupId(2)] {
///     host.create(group, Membership::of_voters([NodeId(1)])).await?;
///     let node = host.group(group).start(Latest(Bytes::new())).await?;
///     node.propose("hello").await?;
/// }
/// host.shutdown().await;
/// # Ok(())
/// # }
/// ```
///
/// Groups can be created, opened and stopped while others run. Everything stops when the last handle to the
/// host and its nodes is dropped. Use [`Host::shutdown`] to stop gracefully.
#[doc(alias = "multi_raft")]
#[doc(alias = "MultiRaft")]
#[derive(Clone)]
pub struct Host {
    pub(crate) shared: Arc<Shared>,
}

/// Configures and starts a host. Create one with [`Host::builder`], and finish with [`HostBuilder::start`].
#[must_use = "a builder starts nothing before `start` is called"]
#[derive(Clone)]
pub struct HostBuilder {
    id: NodeId,
    transport: Option<Arc<dyn Transport>>,
    metrics: MetricsLevel,
    snapshots: SnapshotLimits,
    max_snapshot_speedup: u32,
    #[cfg(feature = "virtual-time")]
    duration: Option<serial::WorkDuration>,
    #[cfg(feature = "virtual-time")]
    job_delay: Option<serial::JobDelay>,
    #[cfg(feature = "virtual-time")]
    drift: i32,
    /// Random unless a test in virtual time sets it.
    run: Option<u64>,
    on_repair: Option<OnRepair>,
}

type OnRepair = Arc<dyn Fn(&str) + Send + Sync>;

impl HostBuilder {
    pub(crate) const fn new(id: NodeId) -> Self {
        Self {
            id,
            transport: None,
            metrics: MetricsLevel::PerHost,
            snapshots: SnapshotLimits::standard(),
            max_snapshot_speedup: 1,
            #[cfg(feature = "virtual-time")]
            duration: None,
            #[cfg(feature = "virtual-time")]
            job_delay: None,
            #[cfg(feature = "virtual-time")]
            drift: 0,
            run: None,
            on_repair: None,
        }
    }

    /// Sets the label granularity of [metrics](crate::metrics). Default [`MetricsLevel::PerHost`].
    pub const fn metrics(mut self, level: MetricsLevel) -> Self {
        self.metrics = level;
        self
    }

    /// Sets the snapshot rate and concurrency limits that all groups share.
    pub fn snapshot_limits(mut self, limits: SnapshotLimits) -> Self {
        self.snapshots = limits;
        self
    }

    /// Lets snapshot transfers run at up to `factor` times [`SnapshotLimits::send_rate`] and
    /// [`SnapshotLimits::receive_rate`], for as long as the 99th percentile of this host's proposal latency stays
    /// within twice its value before the transfer. Otherwise they slow down again, but not below those rates.
    ///
    /// Set it on both the sender and the receiver. Default 1, which keeps the rates fixed, as does 0.
    pub const fn max_snapshot_speedup(mut self, factor: u32) -> Self {
        self.max_snapshot_speedup = factor;
        self
    }

    /// Sets the transport for reaching peers. A host without peers needs none.
    pub fn transport(mut self, transport: Arc<dyn Transport>) -> Self {
        self.transport = Some(transport);
        self
    }

    /// Runs the host on its tokio runtime's clock, without threads. Work that would run on a thread runs on
    /// the runtime instead, after the delay that `duration` returns.
    ///
    /// With a paused current-thread runtime, an in-memory store and a seeded network, the same seed
    /// reproduces the same run, and a run takes only its CPU time.
    #[cfg(feature = "virtual-time")]
    pub fn in_virtual_time(
        mut self,
        duration: impl Fn(serial::Kind) -> std::time::Duration + Send + Sync + 'static,
    ) -> Self {
        self.duration = Some(Arc::new(duration));
        self
    }

    /// Adds a delay before and after each background job, such as a checkpoint or a snapshot, for the simulator.
    #[cfg(feature = "virtual-time")]
    #[doc(hidden)]
    pub fn delay_jobs(mut self, delay: impl Fn() -> std::time::Duration + Send + Sync + 'static) -> Self {
        self.job_delay = Some(Arc::new(delay));
        self
    }

    /// Makes the host's clock run fast, or slow if negative, by this many parts per million. Elections,
    /// heartbeats and leases follow that clock. Only applies [in virtual time](HostBuilder::in_virtual_time).
    #[cfg(feature = "virtual-time")]
    pub const fn virtual_drift(mut self, parts_per_million: i32) -> Self {
        self.drift = parts_per_million;
        self
    }

    /// Replaces the random id by which peers [recognize](crate::Handshake) this run of the host, so that a test
    /// stores and sends the same bytes every time. Every start of a host needs a different id.
    #[cfg(feature = "virtual-time")]
    pub const fn virtual_run_id(mut self, id: u64) -> Self {
        self.run = Some(id);
        self
    }

    /// Calls `observer` with a description whenever a group finds a snapshot damaged or missing, for the simulator.
    #[cfg(feature = "virtual-time")]
    #[doc(hidden)]
    pub fn on_repair(mut self, observer: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.on_repair = Some(Arc::new(observer));
        self
    }

    /// Starts the store's threads and the transport. No group is opened yet.
    ///
    /// # Errors
    /// If a thread can't be started, the limits are invalid, the call is made outside a tokio runtime, or an
    /// earlier run found a [`StateMismatch`](crate::StateMismatch) in this store.
    pub fn start<St: Store>(self, store: St) -> Result<Host, StartError> {
        let runtime = Handle::try_current().map_err(|_| StartError::NoRuntime)?;
        self.snapshots.validate()?;
        let verifier = Verifier::load(self.id, self.run, &store).map_err(StartError::Store)?;

        let (alive, ended) = track_threads();
        let runner = self.runner(&runtime);
        let clock = self.clock();
        let meters = Meters::new(self.id, self.metrics);
        let queues = start_workers(self.id, &runner, store, &alive, meters.store())?;
        let scheduler =
            SnapshotScheduler::with_speedup(self.snapshots, self.max_snapshot_speedup, runner.clone());

        let shared = Arc::new(Shared {
            id: self.id,
            transport: self.transport,
            clock,
            scheduler,
            runner,
            runtime,
            groups: GroupTable::default(),
            meters,
            verifier,
            on_repair: self.on_repair,
            queues: Mutex::new(Some(queues)),
            alive: Mutex::new(Some(alive)),
            ended: tokio::sync::Mutex::new(ended),
        });
        shared.verifier.attach(&shared);

        // Start the transport before any group opens, because it must be started before the first send.
        if let Some(transport) = &shared.transport {
            transport.start(Arc::new(table::Dispatcher::new(&shared)));
        }

        if self.metrics != MetricsLevel::Off {
            let gauges = Gauges::new(self.id, self.metrics);
            shared.runtime.spawn(sampler::run(Arc::downgrade(&shared), gauges));
        }
        Ok(Host { shared })
    }

    fn runner(&self, runtime: &Handle) -> Runner {
        #[cfg(feature = "virtual-time")]
        if let Some(duration) = &self.duration {
            return Runner::Inline(runtime.clone(), duration.clone(), self.job_delay.clone());
        }
        Runner::Threads(runtime.clone())
    }

    fn clock(&self) -> Clock {
        #[cfg(feature = "virtual-time")]
        if self.duration.is_some() {
            return Clock::in_virtual_time(self.drift);
        }
        Clock::Boot
    }
}

impl fmt::Debug for HostBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostBuilder")
            .field("id", &self.id)
            .field("transport", &self.transport)
            .field("metrics", &self.metrics)
            .field("snapshot_limits", &self.snapshots)
            .field("max_snapshot_speedup", &self.max_snapshot_speedup)
            .finish_non_exhaustive()
    }
}

impl Host {
    /// Returns a builder for the host of node `id`.
    pub const fn builder(id: NodeId) -> HostBuilder {
        HostBuilder::new(id)
    }

    /// Durably creates `group` in the store, without opening it. Pass the same membership on every initial
    /// member. On a node that joins later, pass any membership that excludes that node.
    ///
    /// # Errors
    /// See [`GroupError`].
    pub async fn create(&self, group: GroupId, membership: Membership) -> Result<(), GroupError> {
        self.shared.ask(|answer| Job::Create { group, membership, answer }).await
    }

    /// Removes `group` and all its durable state. This node can never rejoin the group under the same id, so
    /// remove it from the membership first.
    ///
    /// # Errors
    /// See [`GroupError`]. Fails if the group is open.
    pub async fn remove(&self, group: GroupId) -> Result<(), GroupError> {
        // Holding the slot keeps the group from being opened meanwhile.
        let _slot = GroupSlot::take(&self.shared, group).map_err(|why| match why {
            SlotError::Taken => GroupError::Open(group),
            SlotError::Closed => GroupError::Closed,
        })?;
        self.shared.ask(|answer| Job::Remove { group, answer }).await
    }

    /// Returns the groups in the store, sorted by id.
    ///
    /// # Errors
    /// See [`GroupError`].
    pub async fn groups(&self) -> Result<Vec<GroupId>, GroupError> {
        self.shared.ask(|answer| Job::Groups { answer }).await
    }

    /// Releases unused store space to the file system, if the store retains any, and reports the store's
    /// size. All groups' writes wait meanwhile, so a leader with healthy followers may transfer leadership.
    ///
    /// # Errors
    /// See [`GroupError`]. A store error stops all groups.
    #[doc(alias = "defragment")]
    pub async fn reclaim(&self) -> Result<Option<Reclaimed>, GroupError> {
        self.shared.reclaim().await
    }

    /// Returns the open groups, sorted by id.
    #[must_use]
    pub fn open_groups(&self) -> Vec<GroupId> {
        self.shared.groups.open()
    }

    /// Returns the snapshots of all groups that are being taken, sent or received, oldest first.
    #[must_use]
    pub fn snapshot_progress(&self) -> Vec<SnapshotProgress> {
        self.shared.scheduler.tracker.progress()
    }

    /// Returns snapshot counters for all groups since the host started.
    #[must_use]
    pub fn snapshot_counts(&self) -> SnapshotCounts {
        self.shared.scheduler.tracker.counts()
    }

    /// Returns the node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.shared.id
    }

    /// Gracefully stops all groups concurrently, as [`Node::shutdown`](crate::Node::shutdown) does, then the
    /// transport and the store. On return, all threads have exited. A group that is still being opened fails
    /// to start with [`StartError::HostClosed`].
    pub async fn shutdown(&self) {
        let mut stopping = JoinSet::new();
        for handle in self.shared.groups.close() {
            stopping.spawn(handle.shutdown());
        }
        while stopping.join_next().await.is_some() {}

        self.shared.close().await;
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host")
            .field("id", &self.shared.id)
            .field("transport", &self.shared.transport)
            .field("groups", &self.open_groups())
            .finish_non_exhaustive()
    }
}

/// What a host and its groups share.
pub(crate) struct Shared {
    pub(crate) id: NodeId,
    pub(crate) transport: Option<Arc<dyn Transport>>,
    pub(crate) clock: Clock,
    /// What the snapshots of all groups share.
    pub(crate) scheduler: Arc<SnapshotScheduler>,
    pub(crate) runner: Runner,
    pub(crate) runtime: Handle,
    pub(crate) groups: GroupTable,
    pub(crate) meters: Meters,
    pub(crate) verifier: Verifier,
    pub(crate) on_repair: Option<OnRepair>,
    /// `None` after shutdown.
    queues: Mutex<Option<StoreQueues>>,
    alive: Mutex<Option<Alive>>,
    ended: tokio::sync::Mutex<Ended>,
}

/// The queues to the store's threads.
#[derive(Clone)]
pub(crate) struct StoreQueues {
    /// The writer's queue. Each core limits its share to `max_unpersisted_bytes`, beyond which a follower
    /// drops appends and a leader rejects proposals.
    pub(crate) writes: serial::Sender<Job>,
    /// The log reader's queue. A core has at most one read in flight per peer and one for apply. A feed has
    /// one.
    pub(crate) loads: serial::Sender<LoadRequest>,
    /// The snapshot store. Its calls may block on the disk.
    pub(crate) snapshots: Arc<dyn AnySnapshots>,
}

fn start_workers<St: Store>(
    id: NodeId,
    runner: &Runner,
    store: St,
    alive: &Alive,
    meter: &Arc<StoreMeter>,
) -> io::Result<StoreQueues> {
    let reader = reader::Reader::new(store.reader(), alive.clone(), meter.clone());
    let loads =
        runner.spawn_serial(|| format!("quorate-{id}-read"), Kind::Read, ThreadUse::Dedicated, reader)?;

    let snapshots: Arc<dyn AnySnapshots> = Arc::new(store.snapshots());

    let writer = writer::Writer::new(store, alive.clone(), meter.clone());
    let writes =
        runner.spawn_serial(|| format!("quorate-{id}-store"), Kind::Store, ThreadUse::Dedicated, writer)?;

    Ok(StoreQueues { writes, loads, snapshots })
}

impl Shared {
    /// Returns the store's queues, or `None` after shutdown.
    pub(crate) fn queues(&self) -> Option<StoreQueues> {
        lock(&self.queues).clone()
    }

    /// Returns the number of jobs queued for the store.
    fn store_queue_len(&self) -> usize {
        self.queues().map_or(0, |queues| queues.writes.len())
    }

    pub(crate) async fn reclaim(&self) -> Result<Option<Reclaimed>, GroupError> {
        self.ask(|answer| Job::Reclaim { answer }).await
    }

    /// Queues a job for the store writer, and waits for its answer.
    async fn ask<T>(
        &self,
        job: impl FnOnce(oneshot::Sender<Result<T, GroupError>>) -> Job,
    ) -> Result<T, GroupError> {
        let (answer, answered) = oneshot::channel();
        let queues = self.queues().ok_or(GroupError::Closed)?;
        queues.writes.send(job(answer)).map_err(|_| GroupError::Closed)?;
        drop(queues);

        answered.await.unwrap_or(Err(GroupError::Closed))
    }

    /// Stops the transport and the store's threads, and waits for them.
    pub(crate) async fn close(&self) {
        if let Some(transport) = &self.transport {
            transport.shutdown().await;
        }

        drop(lock(&self.queues).take());
        drop(lock(&self.alive).take());
        self.ended.lock().await.wait().await;
    }
}

/// Cleans up a host that was dropped without a shutdown. No caller remains to wait for that.
impl Drop for Shared {
    fn drop(&mut self) {
        let was_shut_down = lock(&self.queues).is_none();
        let Some(transport) = self.transport.take() else { return };
        if !was_shut_down {
            drop(self.runtime.spawn(transport.shutdown()));
        }
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An open group, as the host's threads and the transport see it.
pub(crate) trait GroupHandle: Send + Sync {
    /// Delivers a message.
    fn receive(&self, from: NodeId, message: Message);
    /// Reports that a peer is unreachable.
    fn unreachable(&self, peer: NodeId);
    /// Reports that a peer's process has ended.
    fn ended(&self, _peer: NodeId) {}
    /// Reports that a peer has stopped answering.
    fn silent(&self, _peer: NodeId) {}
    /// Reports that a peer is reachable.
    fn reachable(&self, peer: NodeId);
    /// Delivers a forwarded request.
    fn forwarded(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<Result<Bytes, ForwardError>>;
    /// Delivers a stream that a peer opened.
    fn opened(self: Arc<Self>, from: NodeId, stream: BoxStream);
    /// Delivers a result from one of the host's threads.
    fn input(&self, input: Input);
    /// Passes an open reader for the snapshot that was just installed. The write's acknowledgement follows.
    fn installed(&self, snapshot: Box<dyn AnyReader>);
    /// Stops the group because of a failure.
    fn fail(&self, why: StopReason);
    /// Stops the group gracefully. The future completes once it has stopped.
    fn shutdown(self: Arc<Self>) -> BoxFuture<()>;
    /// Returns the group's counters.
    fn counters(&self) -> &Counters;
    /// Returns a number that increases whenever the group's state changes.
    fn version(&self) -> u64;
    /// Samples the group's state, or returns `None` if it is stopping.
    fn sample(self: Arc<Self>) -> BoxFuture<Option<GroupSample>>;
}
