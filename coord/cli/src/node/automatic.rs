//! Starts a node that forms, joins or rejoins its cluster by itself, through the `quorate` library.

use std::{
    env,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use quorate::{Credentials, Secret, cluster::Member};
use quorate_coord_api::support::input;
use quorate_coord_machine::Machine;
use quorate_coord_server::{self as server, text_file, upkeep::Upkeep};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tracing::info;

use super::{
    certificates::Reload,
    config::Tls,
    plan::{Peering, Plan, SECRET_VARIABLE, Trust},
    run::{End, Running},
    stop::Stop,
};
use crate::{Failure, Result, failure::Context as _};

/// How long an abandoned start may take to release the peer port and the directory.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay between attempts to start during that time.
const RETRY: Duration = Duration::from_millis(100);

/// Starts the node, and again after it has lost its state.
pub(super) struct Automatic<'a> {
    peering: Option<&'a Peering>,
    credentials: watch::Sender<Option<Credentials>>,
    /// Locked while the credentials change, so that a member that has just started misses no change.
    member: Arc<Mutex<Weak<Member<Machine>>>>,
}

impl<'a> Automatic<'a> {
    pub(super) fn new(peering: Option<&'a Peering>) -> Result<Self> {
        let credentials = peering.map(|peering| load(&peering.trust)).transpose()?;
        Ok(Self { peering, credentials: watch::Sender::new(credentials), member: Arc::default() })
    }

    /// Returns the function that reloads the peer credentials.
    pub(super) fn reload(&self) -> Option<Reload> {
        let (trust, current, member) =
            (self.peering?.trust.clone(), self.credentials.clone(), self.member.clone());
        Some(Box::new(move || {
            let credentials = load(&trust).map_err(|error| error.to_string())?;
            let member = lock(&member);
            if let Some(member) = member.upgrade() {
                member.set_credentials(&credentials).map_err(|error| error.to_string())?;
            }
            current.send_replace(Some(credentials));
            Ok(())
        }))
    }

    /// Returns `None` if the process is asked to stop first.
    pub(super) async fn start(&self, plan: &Plan, stop: &mut Stop) -> Result<Option<Running>> {
        let client_urls = plan.clients.urls(self.peering.map(Peering::host));
        let Some(member) = self.join(plan, &client_urls, stop).await? else { return Ok(None) };
        let (node, transport) = (member.raft().clone(), member.transport());
        // Clients see this list only until the replicated one exists.
        let own = server::Member {
            id: node.id().0,
            name: plan.name.clone().unwrap_or_else(|| format!("node-{}", node.id().0)),
            peer_urls: self.peering.iter().map(|peering| peering.advertise.clone()).collect(),
            client_urls,
        };
        let cluster =
            server::Cluster { id: member.cluster_id(), members: vec![own], quota_bytes: plan.quota() };
        let upkeep = Upkeep::for_member(&member, plan.quota(), plan.auto_compaction()?);
        Ok(Some(Running { node, cluster, transport, upkeep, member: Some(member), _lock: None }))
    }

    /// Returns the node once it may serve clients, or `None` if the process is asked to stop first.
    async fn join(
        &self,
        plan: &Plan,
        urls: &[String],
        stop: &mut Stop,
    ) -> Result<Option<Arc<Member<Machine>>>> {
        let why = loop {
            let member = tokio::select! {
                member = self.start_member(plan, urls) => member.map_err(|error| failure(plan, &error))?,
                why = stop.wait() => break why,
            };
            let ended = tokio::select! {
                joined = member.until_joined() => match joined {
                    Ok(()) => return Ok(Some(member)),
                    Err(stopped) => Err(stopped),
                },
                why = stop.wait() => Ok(why),
            };
            member.shutdown().await;
            match ended {
                Ok(why) => break why,
                Err(stopped) if stopped.is_lost_state() => {}
                Err(stopped) => return Err(failure(plan, &stopped.into())),
            }
        };
        info!(%why, "stopped while starting");
        Ok(None)
    }

    /// Starts over whenever the credentials change, because wrong ones may be what the node is waiting for.
    async fn start_member(
        &self,
        plan: &Plan,
        client_urls: &[String],
    ) -> quorate::Result<Arc<Member<Machine>>> {
        let (mut credentials, mut retry_until) = (self.credentials.subscribe(), Instant::now());
        let member = loop {
            let builder =
                self.builder(plan, credentials.borrow_and_update().clone()).client_urls(client_urls);
            let starting = builder.start_member(Machine::new, |runtime| plan.configure(runtime));
            tokio::select! {
                started = starting => match started {
                    Err(quorate::Error::Start(_)) if Instant::now() < retry_until => sleep(RETRY).await,
                    started => break Arc::new(started?),
                },
                _changed = credentials.changed() => retry_until = Instant::now() + RELEASE_TIMEOUT,
            }
        };
        let mut shared = lock(&self.member);
        *shared = Arc::downgrade(&member);
        let latest = credentials.borrow();
        if let Some(credentials) = latest.as_ref().filter(|_| latest.has_changed()) {
            member.set_credentials(credentials)?;
        }
        Ok(member)
    }

    fn builder(&self, plan: &Plan, credentials: Option<Credentials>) -> quorate::Builder {
        let mut builder = quorate::builder(&plan.data).max_learners(plan.max_learners);
        if let Some(name) = &plan.name {
            builder = builder.name(name);
        }
        let Some((peering, credentials)) = self.peering.zip(credentials) else { return builder };
        if let Some(address) = peering.listen {
            builder = builder.listen(address);
        }
        builder
            .advertise(&peering.advertise)
            .peers(&peering.peers)
            .credentials(credentials)
            .join_only(peering.join_only)
    }
}

/// Waits until the node stops by itself.
pub(super) async fn ended(plan: &Plan, member: &Member<Machine>) -> End {
    match member.stopped().await {
        why if why.is_lost_state() => End::LostState,
        why => End::Failed(failure(plan, &why.into())),
    }
}

fn failure(plan: &Plan, error: &quorate::Error) -> Failure {
    match error {
        quorate::Error::Stopped(quorate::Stopped::Removed(_)) => plan.removed(error),
        _ => Failure::new(error.to_string()),
    }
}

fn load(trust: &Trust) -> Result<Credentials> {
    let (source, text) = match trust {
        Trust::Certificates(Tls { ca, cert, key }) => {
            return Credentials::load(cert, key, ca).context("peer certificates");
        }
        Trust::SecretFile(path) => {
            let text = text_file::read(path).context(format_args!("can't read {}", path.display()))?;
            (path.display().to_string(), text)
        }
        Trust::SecretVariable => (
            SECRET_VARIABLE.to_owned(),
            env::var_os(SECRET_VARIABLE).unwrap_or_default().to_string_lossy().into_owned(),
        ),
    };
    let secrets: Vec<Secret> =
        input::items(&text).map(str::parse).collect::<Result<_, _>>().context(&source)?;
    Credentials::from_secrets(&secrets).context(source)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
