//! Validates a node's settings, recovers its group and starts its driver.

use std::{
    num::NonZeroU64,
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_core::{Config, GroupId, Index, NodeId, Raft, Recovered, Run, Snapshot, driver::Screen};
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
        serial::{self, Kind, ThreadUse},
        thread::{Abandonable, Alive, track_threads},
    },
    host::{self, GroupSlot, Host, HostBuilder, Open, Opening, SlotError},
    request::{
        Resend, Shared, Stamp, feed_log::NodeLog, inbox::Limits, replace::LOAD_BYTES, tickets::Tickets,
    },
    snapshot::{SnapshotGuard, scrub::DEFAULT_SCRUB_INTERVAL},
    transport::BoxFuture,
    types::{
        config::{
            DEFAULT_FEED_BYTES, DEFAULT_MAX_PENDING, DEFAULT_REQUEST_TIMEOUT, DEFAULT_SHUTDOWN_TIMEOUT,
            NodeConfigError, SnapshotPolicy, validate_driver,
        },
        error::{StartError, StopReason},
        machine::AnyMachine,
        status::{Leadership, Progress},
    },
};

/// What a [`Builder`](crate::Builder) holds, whatever its state machine is.
pub(super) struct Settings {
    pub(super) config: Config,
    pub(super) home: Home,
    pub(super) request_timeout: Duration,
    pub(super) shutdown_timeout: Duration,
    pub(super) max_pending: usize,
    pub(super) snapshots: SnapshotPolicy,
    pub(super) scrub_interval: Duration,
    pub(super) disk_stall_timeout: Option<Duration>,
    pub(super) feed_bytes: usize,
    pub(super) compare_state_every: Option<NonZeroU64>,
    pub(super) stamp: Option<Stamp>,
    pub(super) resend: Resend,
    pub(super) abandon_after: Option<Duration>,
    pub(super) guard: Option<Arc<dyn SnapshotGuard>>,
    pub(super) leader_preference: u8,
    /// The validation error from [`Builder::with_config`](crate::Builder::with_config), reported at start.
    pub(super) config_error: Option<NodeConfigError>,
    #[cfg(feature = "record")]
    pub(super) recording: Option<Recording>,
}

/// The host that the node will run on.
#[allow(
    clippy::large_enum_variant,
    reason = "there is one for each start, and its size depends on the features"
)]
pub(super) enum Home {
    /// An existing host.
    Host(Host),
    /// A host created for this node alone.
    Own { host: HostBuilder, store: Option<OpenStore> },
}

type OpenStore = Box<dyn FnOnce(HostBuilder) -> Result<Host, StartError> + Send>;

impl Settings {
    pub(super) fn new(id: NodeId, group: GroupId, home: Home) -> Self {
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
            resend: Resend::Never,
            abandon_after: None,
            guard: None,
            leader_preference: 0,
            config_error: None,
            #[cfg(feature = "record")]
            recording: None,
        }
    }

    /// Implements [`Builder::start`](crate::Builder::start). The future is boxed, because an `async fn` is compiled
    /// again in each crate that awaits it.
    pub(super) fn start(self, machine: AnyMachine) -> BoxFuture<Result<Node<AnyMachine>, StartError>> {
        Box::pin(self.run(machine))
    }

    async fn run(mut self, machine: AnyMachine) -> Result<Node<AnyMachine>, StartError> {
        Handle::try_current().map_err(|_| StartError::NoRuntime)?;
        self.validate()?;

        let owns_host = matches!(self.home, Home::Own { .. });
        let host = self.take_host()?;

        let (alive, mut ended) = track_threads();
        match self.assemble(&host, owns_host, machine, alive).await {
            Ok((shared, driver)) => {
                tokio::spawn(Box::new(driver).run(ended));
                Ok(Node::new(shared))
            }
            Err(error) => {
                // Wait until everything is closed, so that the caller can reopen it.
                ended.wait().await;
                if owns_host {
                    host.shutdown().await;
                }
                Err(error)
            }
        }
    }

    fn validate(&mut self) -> Result<(), StartError> {
        if let Some(config_error) = self.config_error.take() {
            return Err(config_error.into());
        }

        self.config.validate()?;
        let disk_stall_timeout = self.disk_stall_timeout.unwrap_or(self.config.election_timeout);
        validate_driver(self.request_timeout, self.shutdown_timeout, disk_stall_timeout, self.max_pending)?;
        self.snapshots.validate()?;
        Ok(())
    }

    /// Takes the host out of the settings, and starts it if it is the node's own.
    fn take_host(&mut self) -> Result<Host, StartError> {
        let placeholder = Home::Own { host: HostBuilder::new(self.config.id), store: None };
        match std::mem::replace(&mut self.home, placeholder) {
            Home::Host(host) => Ok(host),
            Home::Own { host, store } => {
                let open_store = store.ok_or(StartError::NoStore)?;
                open_store(host)
            }
        }
    }

    /// Opens the group in the store, restores the state machine, and builds the core and its driver.
    async fn assemble(
        self,
        host: &Host,
        owns_host: bool,
        machine: AnyMachine,
        alive: Alive,
    ) -> Result<(Arc<Shared>, Driver), StartError> {
        let id = host.id();
        let group = self.config.group;
        let slot = GroupSlot::take(&host.shared, group).map_err(|why| match why {
            SlotError::Taken => StartError::AlreadyOpen(group),
            SlotError::Closed => StartError::HostClosed,
        })?;
        let queues = host.shared.queues().ok_or(StartError::HostClosed)?;

        let shared = Shared::new(
            group,
            self.limits(),
            host.shared.clone(),
            self.request_timeout,
            self.feed_bytes,
            machine.decode_reply,
        );
        if let Some(stamp) = self.stamp {
            shared.stamp.get_or_init(|| stamp);
        }
        if let Some(guard) = self.guard {
            shared.guard.get_or_init(|| guard);
        }

        // From here on the store thread may have the group open. The guard closes it, even if this future is
        // dropped.
        let mut guard = ShutdownGuard::new(shared.clone(), slot, owns_host.then(|| host.clone()));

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
            info!(node = %id, %group, "this node is not a member of its group; waiting to be added");
        }

        match self.resend {
            Resend::Never => {}
            Resend::ByCaller => shared.callers_resend.store(true, Relaxed),
            Resend::WithTicket(prefix) => {
                // The group may be opened several times in one run of its host.
                let issuer = host.shared.verifier.run().wrapping_add(recovered.incarnation.0);
                shared.tickets.get_or_init(|| Tickets::new(prefix, issuer));
            }
        }

        let base = Snapshot { last: recovered.base, membership: recovered.base_membership.clone() };
        if base.last.index == Index(0) {
            shared.origin.get_or_init(|| base.clone());
        }

        // Start the apply worker.
        let quit = Arc::new(AtomicBool::new(false));
        let (applying, abandon) = Abandonable::new(alive.clone());
        let worker = apply::Applier::new(machine, base, shared.clone(), quit.clone(), applying);
        let name = || format!("quorate-{id}-apply-{group}");
        // A lone group gets a dedicated thread. Among thousands of groups most are idle, so they share a
        // pool.
        let usage = if owns_host { ThreadUse::Dedicated } else { ThreadUse::Pooled };
        let jobs = host.shared.runner.spawn_serial(name, Kind::Apply, usage, worker)?;

        // Restore the state machine.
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

        if shared.guard.get().is_some() {
            Box::pin(show_log(&shared, &jobs, at.last.index.next()..=recovered.last)).await;
        }

        let queues = host.shared.queues().ok_or(StartError::HostClosed)?;
        recovered.applied = at.last.index;
        shared.applied.store(at.last.index.0, Relaxed);
        if let Some(every) = self.compare_state_every {
            enable_state_comparison(&shared, every, &recovered, &at);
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

        // Build the core. It consumes the configuration and the recovered state, so a recording needs copies.
        let disk_stall_timeout = self.disk_stall_timeout.unwrap_or(self.config.election_timeout);
        let now = host.shared.clock.now();
        #[cfg(feature = "record")]
        let to_record = self.recording.map(|recording| (recording, self.config.clone(), recovered.clone()));
        let screen = Screen::new(id, &recovered, commit_hint);
        let raft = Raft::new(self.config, recovered, now)?;

        // Start recording only after the core has validated the recovered state.
        #[cfg(feature = "record")]
        let recorder = match to_record {
            Some((recording, config, recovered)) => {
                let (recorder, record_queue) = recording.start(&config, &recovered, now, snapshots.alive());
                shared.record_queue.get_or_init(|| record_queue);
                Some(recorder)
            }
            None => None,
        };

        shared.leadership.update(Leadership::of(&raft));
        shared.progress.update(Progress::of(&raft, at.last.index));

        guard.open().map_err(|_closed| StartError::HostClosed)?;
        // Checked after the group is open, so that a concurrent fence cannot miss it.
        if let Some(why) = host.shared.verifier.fenced() {
            shared.inbox.stop(StopReason::Storage(why.to_string().into()));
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
            disk_stall_timeout,
            leader_preference: self.leader_preference,
            abandon: self.abandon_after.map(|timeout| (timeout, Box::new(abandon) as _)),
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

/// Sets up divergence detection for a state machine that starts at `at`.
fn enable_state_comparison(shared: &Shared, every: NonZeroU64, recovered: &Recovered, at: &Snapshot) {
    let restored = recovered.snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.last.index);
    let origin = Origin { incarnation: recovered.incarnation, restored };

    let detector = DivergenceDetector::new(
        shared.group,
        Stride::new(every),
        origin,
        at.membership.members(),
        shared.host.clone(),
        shared.meter.clone(),
        shared.findings.clone(),
    );
    shared.detector.get_or_init(|| detector);
}

/// Shows the state machine the entries that it is going to replay.
async fn show_log(shared: &Arc<Shared>, jobs: &serial::Sender<apply::Job>, mut range: RangeInclusive<Index>) {
    let log = NodeLog::new(Arc::downgrade(shared));
    while !range.is_empty() {
        let Some(entries) = log.entries(range.clone(), LOAD_BYTES).await else { return };
        let Some(last) = entries.iter().last().map(Run::last) else { return };

        range = last.next()..=*range.end();
        drop(jobs.send(apply::Job::LookAhead(entries)));
    }
}
