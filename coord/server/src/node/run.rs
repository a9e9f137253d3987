//! Runs a node and its listeners until the process is asked to stop.

use std::{future::pending, pin::pin, sync::Arc, time::Duration};

use futures_util::future::maybe_done;
use quorate::{
    Builder, Health, Stopped,
    cluster::{Member, Reload, restarting},
};
use quorate_coord_machine::Machine;
use quorate_runtime_tokio::Node;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    sync::{Mutex, oneshot},
    task::JoinSet,
    time::timeout,
};
use tracing::{info, warn};

use super::{
    Context as _, Error, Event, Extras, Result, Settings, archive,
    automatic::Automatic,
    certificates::{self, Renewals},
    listen::Reserved,
    manual::Manual,
    protocols::{self, ReservedProtocols},
    recording::Requests,
    root::{self, RootPassword},
    stop::Stop,
    supervise, systemd, warnings,
};
use crate::{
    Config, Hosts, Limits, Listener, MESSAGE_QUOTA_BYTES, Monitor, Options, Protocols, Server,
    TOKEN_LIFETIME, Tls, Traffic, WATCH_PROGRESS,
    expiry::Expiries,
    metrics::{self, Endpoint, Page},
    upkeep::Expelled,
};

/// How long a node that stops waits for its threads.
const STOP_PATIENCE: Duration = Duration::from_secs(15);

/// The library derives a heartbeat interval, and so accepts no less. Raft still gets the exact setting.
const MIN_ELECTION_TIMEOUT: Duration = Duration::from_millis(5);

/// The shortest interval of watch progress notifications, as in etcd.
const MIN_WATCH_PROGRESS: Duration = Duration::from_millis(100);

/// Runs a node with [valid](Settings::validate) settings until SIGTERM or SIGINT.
///
/// # Errors
/// If the node can't start, or stops by itself.
pub async fn run(settings: &Settings) -> Result {
    run_with(settings, &Extras::default()).await
}

/// Like [`run`], with further settings.
///
/// # Errors
/// If the node can't start, or stops by itself.
pub async fn run_with(settings: &Settings, extras: &Extras) -> Result {
    let stop = Stop::watch(settings.launch.supervised)?;
    // Do everything that can reveal a configuration error first, so that no store is created in that case.
    let reserved = Some(reserve(settings)?);
    // Install the handler first: opening the store can be slow, and an unhandled SIGUSR1 ends the process.
    let dumps = Requests::watch(settings)?;
    let renewals = Renewals::watch()?;
    let starter = Starter::new(settings, extras)?;
    let tls = certificates::load_clients(settings)?;
    let root_password = RootPassword::load(settings)?;
    let health = Health::default();
    let builder = common_builder(settings, extras, health.clone())?;
    let (monitors, _socket_files) =
        Reserved::new("metrics", &settings.listen_metrics_urls)?.listen(tls.as_ref())?;
    // Install the metrics recorder first, so that it sees the node's start.
    let (expiries, monitor) = (Expiries::default(), Monitor::default());
    let (page, _endpoint) = record_metrics(settings, &monitor)?;
    let mut tasks = JoinSet::new();
    tasks.spawn(renewals.serve(settings, starter.reload(), tls.clone(), &expiries, &health));
    tasks.spawn(monitor.clone().serve(monitors, page.clone(), Hosts::new(&settings.host_names())));
    let limits = connections(settings.limits());
    let process = Process {
        settings,
        extras,
        builder,
        starter,
        reserved,
        stop,
        dumps,
        tls,
        root_password,
        page,
        limits,
        expiries,
        monitor,
    };
    let process = Mutex::new(process);
    let attempt = || async {
        let mut process = process.lock().await;
        let result = process.run_member().await;
        process.page.iter().for_each(|page| page.retire_except(None));
        result
    };
    restarting(attempt).await.map_err(|error| explain(settings, &error))
}

/// What was acknowledged is durable, so nothing is lost if this gives up.
async fn shut_down(member: &Member<Machine>) -> Result {
    timeout(STOP_PATIENCE, member.shutdown()).await.map_err(|_| {
        Error::new(format_args!(
            "the node has not stopped within {STOP_PATIENCE:?}: check whether its disk hangs"
        ))
    })
}

fn explain(settings: &Settings, error: &quorate::Error) -> Error {
    let quorate::Error::Stopped(Stopped::Removed(id)) = *error else { return Error::new(error) };
    let message =
        if settings.id.is_some() { Expelled::Removed { id }.to_string() } else { error.to_string() };
    Error { message, exit_code: settings.removed_exit_code }
}

fn reserve(settings: &Settings) -> Result<(Reserved, ReservedProtocols)> {
    Ok((Reserved::new("clients", &settings.client_listeners())?, ReservedProtocols::new(settings)?))
}

async fn enable_authentication(password: Option<&RootPassword>, node: &Node<Machine>) {
    if let Some(password) = password {
        password.enable_authentication(node).await;
    }
}

/// Installs the metrics recorder if anything serves metrics.
fn record_metrics(settings: &Settings, monitor: &Monitor) -> Result<(Option<Page>, Option<Endpoint>)> {
    let installed = match settings.metrics {
        Some(address) => Endpoint::open_for(address, Hosts::new(&settings.host_names()), monitor.clone())
            .map(|endpoint| (Some(endpoint.page()), Some(endpoint))),
        None if settings.has_metrics() => Page::install().map(|page| (Some(page), None)),
        None => Ok((None, None)),
    };
    installed.map_err(Error::new)
}

/// Provides a member's identity and peer credentials.
enum Starter<'a> {
    Manual(Manual<'a>),
    Automatic(Automatic<'a>),
}

impl<'a> Starter<'a> {
    fn new(settings: &'a Settings, extras: &'a Extras) -> Result<Self> {
        match settings.id.zip(settings.cluster) {
            Some((id, cluster)) => Manual::new(settings, id, cluster).map(Self::Manual),
            None => Automatic::new(settings, extras).map(Self::Automatic),
        }
    }

    fn reload(&self) -> Option<Reload> {
        match self {
            Self::Manual(manual) => manual.reload(),
            Self::Automatic(automatic) => automatic.reload(),
        }
    }

    fn members(&self, id: u64) -> Vec<crate::Member> {
        match self {
            Self::Manual(manual) => manual.members.clone(),
            Self::Automatic(automatic) => automatic.members(id),
        }
    }

    /// Returns once the node may serve clients.
    async fn start(&self, common: &Builder, config: Config) -> quorate::Result<Arc<Server>> {
        match self {
            Self::Manual(manual) => manual.start(common, config).await,
            Self::Automatic(automatic) => automatic.start(common, config).await,
        }
    }
}

/// Returns the library's settings that do not depend on how the node gets its identity.
fn common_builder(settings: &Settings, extras: &Extras, health: Health) -> Result<Builder> {
    let mut builder = quorate::builder(&settings.data)
        .election_timeout(settings.election_timeout.max(MIN_ELECTION_TIMEOUT))
        .max_learners(settings.max_learners)
        .reporting_to(health);

    if let Some(cluster) = settings.resume {
        builder = builder.resume(super::cluster_id::show(cluster));
    }
    if let Some(dir) = &settings.backup_dir {
        builder = builder.backups(dir, settings.backup_interval, settings.backup_keep);
    }
    if let Some(archive) = archive::open(extras, &settings.data)? {
        builder = builder.archive(archive);
    }
    Ok(builder)
}

/// The parts that outlive a member that replaces itself.
struct Process<'a> {
    settings: &'a Settings,
    extras: &'a Extras,
    builder: Builder,
    starter: Starter<'a>,
    /// The client addresses, until a member has used them.
    reserved: Option<(Reserved, ReservedProtocols)>,
    stop: Stop,
    dumps: Requests,
    tls: Option<Tls>,
    root_password: Option<RootPassword>,
    page: Option<Page>,
    limits: Limits,
    expiries: Expiries,
    monitor: Monitor,
}

impl Process<'_> {
    /// Starts a member, serves clients, and shuts it down. Succeeds if the process is asked to stop.
    async fn run_member(&mut self) -> quorate::Result<()> {
        let failed = |error: Error| quorate::Error::Start(error.message);
        let reserved = self.reserved.take().map_or_else(|| reserve(self.settings), Ok).map_err(failed)?;
        let settings = self.settings;
        let auto_compaction = settings.auto_compaction().map_err(failed)?;
        let config = Config { quota_bytes: settings.quota(), auto_compaction, waits_for_quorum: false };

        let server = tokio::select! {
            started = self.starter.start(&self.builder, config) => started?,
            // A first manual start waits for no peer, and its operator must know whether the store was created.
            why = self.stop.wait(), if settings.launch.first_start.is_none() => {
                info!(%why, "stopped while starting");
                return Ok(());
            }
            never = systemd::extend_timeout() => match never {},
        };

        let member = &server.member;
        let id = member.raft().id();
        self.page.iter().for_each(|page| page.retire_except(Some(id.0)));
        let served = self.serve_clients(&server, reserved).await;
        shut_down(member).await.map_err(failed)?;
        info!(node = %id, "stopped");
        served.map_err(failed)?.map_or(Ok(()), |stopped| Err(stopped.into()))
    }

    /// Returns why the member has stopped, or `None` if the process is asked to.
    async fn serve_clients(
        &mut self,
        server: &Server,
        reserved: (Reserved, ReservedProtocols),
    ) -> Result<Option<Stopped>> {
        let member = &server.member;
        let (settings, node) = (self.settings, member.raft());
        let mut enabling = pin!(maybe_done(enable_authentication(self.root_password.as_ref(), node)));
        // With a root password, no client may find the node without authentication.
        if self.root_password.is_some() && !node.inspect(Machine::auth_enabled).await.unwrap_or(false) {
            tokio::select! {
                biased;
                why = self.stop.wait() => {
                    info!(%why, "stopped while starting");
                    return Ok(None);
                }
                stopped = member.stopped() => return Ok(Some(stopped)),
                () = &mut enabling => {}
                () = root::until_leaderless(node) => {}
                never = systemd::extend_timeout() => match never {},
            }
        }
        let (listeners, _socket_files) = reserved.0.listen(self.tls.as_ref())?;
        let protocols = reserved.1.listen(self.tls.as_ref())?;
        let mut tasks = JoinSet::new();
        self.announce(member, &mut tasks);
        let _sampler = self.page.as_ref().map(|_| metrics::watch(node.clone(), member.transport()));
        let (quit, quitting) = oneshot::channel::<()>();
        let served = tokio::spawn(server.serve(
            self.starter.members(node.id().0),
            self.options(listeners, protocols),
            async {
                let _dropped = quitting.await;
            },
        ));
        let chores = async {
            let access = async {
                enabling.await;
                warnings::open_ports(settings, node).await;
            };
            tokio::join!(self.dumps.serve(node), access);
            pending().await
        };
        let stopped = tokio::select! {
            biased;
            why = self.stop.wait() => {
                info!(node = %node.id(), %why, "stopping");
                None
            }
            stopped = member.stopped() => Some(stopped),
            never = chores => never,
        };
        member.begin_stopping();
        if !stopped.as_ref().is_some_and(Stopped::is_lost_state) {
            systemd::notify("STOPPING=1");
        }
        let _gone = quit.send(());
        // In-flight requests get a short grace period before the node aborts them.
        let served = served.await;
        if stopped.as_ref().is_none_or(Stopped::is_lost_state) {
            served.context("serving clients")?.context("serving clients")?;
        }
        Ok(stopped)
    }

    /// Assigns gRPC and HTTP to the client listeners, which are in the order of their URLs.
    fn divide_traffic(&self, listeners: Vec<Listener>) -> Vec<Listener> {
        if self.extras.http_urls.is_empty() {
            return listeners;
        }

        let restrict = |(listener, url)| {
            let traffic = if self.extras.http_urls.contains(&url) { Traffic::Http } else { Traffic::Grpc };
            Listener::Only(traffic, Box::new(listener))
        };
        listeners.into_iter().zip(self.settings.client_listeners()).map(restrict).collect()
    }

    /// Tells the log and the process's manager that clients are served.
    fn announce(&self, member: &Member<Machine>, tasks: &mut JoinSet<()>) {
        let (settings, id) = (self.settings, member.raft().id());
        self.expiries.export_as(id.0);
        if settings.launch.supervised {
            Event::Member { cluster: member.cluster_id(), id: id.0 }.report();
            Event::Ready.report();
            tasks.spawn(supervise::report_leaders(member.raft().leadership()));
        }
        for url in settings.client_listeners() {
            info!(node = %id, address = %url.address, tls = url.tls, "serving clients");
        }
        for (what, url) in ["SQS", "Redis"].iter().zip(protocols::urls(settings)) {
            url.inspect(
                |url| info!(node = %id, address = %url.address, tls = url.tls, "serving {what} clients"),
            );
        }
        if let Some(address) = settings.listen_dns {
            info!(node = %id, %address, "serving DNS");
        }
        if let Some(address) = settings.metrics {
            info!(node = %id, %address, "serving metrics");
        }
        for url in &settings.listen_metrics_urls {
            info!(node = %id, address = %url.address, tls = url.tls, "serving metrics and health checks");
        }
        systemd::notify("READY=1");
    }

    fn options(&self, listeners: Vec<Listener>, protocols: Protocols) -> Options {
        let settings = self.settings;
        // As in etcd, 0 selects the default.
        let ttl = Some(settings.auth_token_ttl).filter(|seconds| *seconds > 0);
        let progress = Some(settings.watch_progress_notify_interval).filter(|interval| !interval.is_zero());
        Options {
            listeners: self.divide_traffic(listeners),
            metrics: self.page.clone(),
            limits: self.limits,
            token_lifetime: ttl.map_or(TOKEN_LIFETIME, Duration::from_secs),
            watch_progress: progress.map_or(WATCH_PROGRESS, |interval| interval.max(MIN_WATCH_PROGRESS)),
            expiries: self.expiries.clone(),
            has_backups: settings.backup_dir.is_some(),
            has_archive: self.extras.archive.is_some(),
            monitor: self.monitor.clone(),
            message_quota: Some(settings.quota_message_bytes)
                .filter(|bytes| *bytes > 0)
                .unwrap_or(MESSAGE_QUOTA_BYTES),
            service_prefix: settings.service_prefix.as_str().into(),
            protocols,
            allowed_hosts: settings.host_names(),
            allow_anonymous: settings.allow_anonymous,
            survey: None,
            health: None,
        }
    }
}

/// Raises the open-file limit to its maximum, and caps client connections so that the node keeps enough
/// descriptors. Refusing clients is better than failing to open a snapshot or to reach peers.
fn connections(mut limits: Limits) -> Limits {
    const OWN: u64 = 256;
    /// macOS reports no maximum, but may refuse a limit above this one.
    const OPEN_MAX: u64 = 10_240;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.or(current.map(|current| current.max(OPEN_MAX)));
    let raised = setrlimit(Resource::Nofile, Rlimit { current: wanted, maximum });
    let Some(files) = (if raised.is_ok() { wanted } else { current }) else { return limits };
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
