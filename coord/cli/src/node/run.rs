//! Runs a node and its listeners until the process is asked to stop.

use std::{future::pending, sync::Arc, time::Duration};

use quorate::cluster::Member;
use quorate_coord_machine::Machine;
use quorate_coord_server::{
    self as server, Limits, Monitor, Settings, TOKEN_LIFETIME, Tls, WATCH_PROGRESS,
    expiry::Expiries,
    metrics::{self, Endpoint, Page},
    upkeep::Upkeep,
};
use quorate_runtime_tokio::Node;
use quorate_storage_redb::DirectoryLock;
use quorate_transport_quic::QuicTransport;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{sync::oneshot, task::JoinSet};
use tracing::{info, warn};

use super::{
    automatic::{self, Automatic},
    certificates::{self, Reload, Renewals},
    listen::Reserved,
    logs,
    manual::{self, Manual},
    otel::Otel,
    plan::{Mode, Plan},
    protocols::ReservedProtocols,
    recording::Requests,
    stop::Stop,
    supervise::{self, Event},
    systemd, warnings,
};
use crate::{Failure, Result, admin::etcd::refuse_data_dir, failure::Context as _};

/// The shortest interval of watch progress notifications, as in etcd.
const MIN_WATCH_PROGRESS: Duration = Duration::from_millis(100);

/// A started node and its background controllers.
pub(super) struct Running {
    pub(super) node: Node<Machine>,
    pub(super) cluster: server::Cluster,
    pub(super) transport: Option<Arc<QuicTransport>>,
    pub(super) upkeep: Upkeep,
    /// The owner of the node in [`Mode::Automatic`].
    pub(super) member: Option<Arc<Member<Machine>>>,
    /// The lock on the data directory in [`Mode::Manual`].
    pub(super) _lock: Option<DirectoryLock>,
}

/// Why a node no longer serves clients.
pub(super) enum End {
    /// The process was asked to stop.
    Stopped,
    /// The node's data is stale, or belongs to a cluster that has given way. Starting it again makes it a new member.
    LostState,
    Failed(Failure),
}

/// Sets up logging, and runs the node.
///
/// # Errors
/// If the node can't start, or stops by itself.
pub(crate) async fn run(plan: Plan) -> Result {
    let otel = plan.logs.otlp.as_ref().map(|endpoint| Otel::new(endpoint, instance(&plan))).transpose()?;
    logs::start(&plan.logs, otel.as_ref())?;
    for notice in &plan.notices {
        warn!("{notice}");
    }
    let served = serve(&plan, Stop::watch(plan.supervised)?).await;
    if let Some(otel) = otel {
        otel.end().await;
    }
    served
}

/// Names the process in traces. In [`Mode::Automatic`], its id is not known yet.
fn instance(plan: &Plan) -> String {
    plan.name.clone().unwrap_or_else(|| match &plan.mode {
        Mode::Manual(config, _) => format!("node-{}", config.id),
        Mode::Automatic(Some(peering)) => peering.advertise.clone(),
        Mode::Automatic(None) => "node-1".to_owned(),
    })
}

async fn serve(plan: &Plan, stop: Stop) -> Result {
    // Do everything that can reveal a configuration error first, so that no store is created in that case.
    refuse_data_dir(&plan.data)?;
    let mut reserved = reserve(plan)?;
    // Install the handler first: opening the store can be slow, and an unhandled SIGUSR1 ends the process.
    let dumps = plan.record.requests()?;
    let renewals = Renewals::watch(plan)?;
    let starter = Starter::new(plan)?;
    let tls = certificates::load_clients(&plan.clients)?;
    let (monitors, _socket_files) = Reserved::new("metrics", &plan.metrics.listen)?.listen(tls.as_ref())?;
    // Install the metrics recorder first, so that it sees the node's start.
    let (page, _endpoint) = record_metrics(plan)?;
    let (expiries, monitor) = (Expiries::default(), Monitor::default());
    let mut tasks = JoinSet::new();
    tasks.spawn(renewals.serve(starter.reload(), tls.clone(), &expiries));
    tasks.spawn(monitor.clone().serve(monitors, page.clone(), plan.hosts()));
    let limits = connections(plan.clients.limits);
    let mut process = Process { plan, stop, dumps, tls, page, limits, expiries, monitor };
    while let Some(running) = starter.start(plan, &mut process.stop).await? {
        let id = running.node.id();
        process.page.iter().for_each(|page| page.resume(id.0));
        let end = process.serve_clients(&running, reserved).await.unwrap_or_else(End::Failed);
        running.shutdown().await;
        info!(node = %id, "stopped");
        match end {
            End::Stopped => break,
            End::Failed(failure) => return Err(failure),
            End::LostState => process.page.iter().for_each(|page| page.retire(id.0)),
        }
        reserved = reserve(plan)?;
    }
    Ok(())
}

fn reserve(plan: &Plan) -> Result<(Reserved, ReservedProtocols)> {
    Ok((Reserved::new("clients", &plan.clients.listen)?, plan.protocols.reserve(plan.clients.tls.is_some())?))
}

/// Installs the metrics recorder if anything serves metrics.
fn record_metrics(plan: &Plan) -> Result<(Option<Page>, Option<Endpoint>)> {
    let installed = match plan.metrics.address {
        Some(address) => {
            Endpoint::open_for(address, plan.hosts()).map(|endpoint| (Some(endpoint.page()), Some(endpoint)))
        }
        None if plan.metrics.enabled || !plan.metrics.listen.is_empty() => {
            Page::install().map(|page| (Some(page), None))
        }
        None => Ok((None, None)),
    };
    installed.map_err(|error| Failure::new(error.to_string()))
}

/// Starts a node in the plan's mode.
enum Starter<'a> {
    Manual(Manual<'a>),
    Automatic(Automatic<'a>),
}

impl<'a> Starter<'a> {
    fn new(plan: &'a Plan) -> Result<Self> {
        match &plan.mode {
            Mode::Manual(config, first_start) => Manual::new(config, *first_start).map(Self::Manual),
            Mode::Automatic(peering) => Automatic::new(peering.as_ref()).map(Self::Automatic),
        }
    }

    fn reload(&self) -> Option<Reload> {
        match self {
            Self::Manual(manual) => manual.reload(),
            Self::Automatic(automatic) => automatic.reload(),
        }
    }

    async fn start(&self, plan: &Plan, stop: &mut Stop) -> Result<Option<Running>> {
        let start = async {
            match self {
                Self::Manual(manual) => manual.start(plan, stop).await,
                Self::Automatic(automatic) => automatic.start(plan, stop).await,
            }
        };
        tokio::select! {
            started = start => started,
            never = systemd::extend_timeout() => match never {},
        }
    }
}

impl Running {
    async fn ended(&self, plan: &Plan) -> End {
        match &self.member {
            Some(member) => automatic::ended(plan, member).await,
            None => manual::ended(plan, self).await,
        }
    }

    async fn shutdown(self) {
        drop((self.upkeep, self.transport));
        match self.member {
            Some(member) => member.shutdown().await,
            None => self.node.shutdown().await,
        }
    }
}

/// The parts that outlive a node that replaces itself.
struct Process<'a> {
    plan: &'a Plan,
    stop: Stop,
    dumps: Requests,
    tls: Option<Tls>,
    page: Option<Page>,
    limits: Limits,
    expiries: Expiries,
    monitor: Monitor,
}

impl Process<'_> {
    async fn serve_clients(
        &mut self,
        running: &Running,
        reserved: (Reserved, ReservedProtocols),
    ) -> Result<End> {
        let (plan, node, id) = (self.plan, &running.node, running.node.id());
        let (listeners, _socket_files) = reserved.0.listen(self.tls.as_ref())?;
        let protocols = reserved.1.listen(self.tls.as_ref())?;
        let mut tasks = JoinSet::new();
        self.announce(node, &mut tasks);
        let _sampler = self.page.as_ref().map(|_| metrics::watch(node.clone(), running.transport.clone()));
        let _backups = plan.backups.as_ref().map(|backups| backups.start(node, running.cluster.id));
        let (quit, quitting) = oneshot::channel::<()>();
        let served = tokio::spawn(server::serve_with_settings(
            node.clone(),
            running.cluster.clone(),
            listeners,
            self.page.clone(),
            self.limits,
            self.settings(protocols, running),
            async {
                let _dropped = quitting.await;
            },
        ));
        let others = plan.protocols.urls(self.tls.is_some());
        let chores = async {
            tokio::join!(self.dumps.serve(node), warnings::open_ports(&plan.clients, &others, node));
            pending().await
        };
        let end = tokio::select! {
            biased;
            why = self.stop.wait() => {
                info!(node = %id, %why, "stopping");
                End::Stopped
            }
            end = running.ended(plan) => end,
            never = chores => never,
        };
        if !matches!(end, End::LostState) {
            systemd::notify("STOPPING=1");
        }
        let _gone = quit.send(());
        // In-flight requests get a short grace period before the node aborts them.
        let served = served.await;
        if !matches!(end, End::Failed(_)) {
            served.context("serving clients")?.context("serving clients")?;
        }
        Ok(end)
    }

    /// Tells the log and the process's manager that clients are served.
    fn announce(&self, node: &Node<Machine>, tasks: &mut JoinSet<()>) {
        let (plan, id) = (self.plan, node.id());
        self.expiries.export_as(id.0);
        if plan.supervised {
            Event::Ready.report();
            tasks.spawn(supervise::report_leaders(node.leadership()));
        }
        for url in &plan.clients.listen {
            info!(node = %id, address = %url.address, tls = url.tls, "serving clients");
        }
        for (what, url) in ["SQS", "Redis"].iter().zip(plan.protocols.urls(self.tls.is_some())) {
            url.inspect(
                |url| info!(node = %id, address = %url.address, tls = url.tls, "serving {what} clients"),
            );
        }
        if let Some(address) = plan.protocols.listen_dns {
            info!(node = %id, %address, "serving DNS");
        }
        if let Some(address) = plan.metrics.address {
            info!(node = %id, %address, "serving metrics");
        }
        for url in &plan.metrics.listen {
            info!(node = %id, address = %url.address, tls = url.tls, "serving metrics and health checks");
        }
        systemd::notify("READY=1");
    }

    fn settings(&self, protocols: server::Protocols, running: &Running) -> Settings {
        let ttl = self.plan.clients.token_ttl.filter(|seconds| *seconds > 0);
        let progress = self.plan.clients.watch_progress.filter(|interval| !interval.is_zero());
        Settings {
            token_lifetime: ttl.map_or(TOKEN_LIFETIME, Duration::from_secs),
            watch_progress: progress.map_or(WATCH_PROGRESS, |interval| interval.max(MIN_WATCH_PROGRESS)),
            expiries: self.expiries.clone(),
            monitor: self.monitor.clone(),
            message_quota: self.plan.protocols.message_quota(),
            service_prefix: self.plan.protocols.service_prefix().into(),
            protocols,
            hosts: self.plan.hosts(),
            transport: running.transport.clone(),
        }
    }
}

/// Raises the open-file limit to its maximum, and caps client connections so that the node keeps enough
/// descriptors. Refusing clients is better than failing to open a snapshot or to reach peers.
fn connections(mut limits: Limits) -> Limits {
    const OWN: u64 = 256;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let Some(files) = (if raised.is_ok() { maximum } else { current }) else { return limits };
    let most = usize::try_from(files.saturating_sub(OWN).max(files / 2)).unwrap_or(usize::MAX).max(1);
    if limits.connections > most {
        warn!(
            files,
            "limiting client connections to {most} instead of {}: raise the limit on open files",
            limits.connections
        );
    }
    limits.connections = limits.connections.min(most);
    limits
}
