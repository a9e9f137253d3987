//! Starts a node that forms, joins or rejoins its cluster by itself, through the `quorate` library.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use quorate::{Credentials, cluster::Member, settings::Trust};
use quorate_coord_machine::Machine;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{Error, Extras, Result, Settings, certificates::Reload};
use crate::{Cluster, guard::lock};

/// How long an abandoned start may take to release the peer port and the directory.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay between attempts to start during that time.
const RETRY: Duration = Duration::from_millis(100);

/// The library derives a heartbeat interval, and so accepts no less. Raft still gets the exact setting.
const MIN_ELECTION_TIMEOUT: Duration = Duration::from_millis(5);

/// Starts the node, and again after it has lost its state.
pub(super) struct Automatic<'a> {
    settings: &'a Settings,
    extras: &'a Extras,
    credentials: watch::Sender<Option<Credentials>>,
    /// Locked while the credentials change, so that a member that has just started misses no change.
    member: Arc<Mutex<Weak<Member<Machine>>>>,
}

impl<'a> Automatic<'a> {
    pub(super) fn new(settings: &'a Settings, extras: &'a Extras) -> Result<Self> {
        let credentials = settings.trust().as_ref().map(load).transpose()?;
        Ok(Self { settings, extras, credentials: watch::Sender::new(credentials), member: Arc::default() })
    }

    /// Returns the function that reloads the peer credentials.
    pub(super) fn reload(&self) -> Option<Reload> {
        let (trust, current, member) =
            (self.settings.trust()?, self.credentials.clone(), self.member.clone());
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

    /// Returns what clients see of the cluster until the replicated member list exists.
    pub(super) fn cluster(&self, member: &Member<Machine>) -> Cluster {
        let (settings, id) = (self.settings, member.raft().id().0);
        let name = settings.name.clone().unwrap_or_else(|| format!("node-{id}"));
        let peer_urls = settings.advertise.iter().cloned().collect();
        let own = crate::Member { id, name, peer_urls, client_urls: settings.client_urls() };
        Cluster { id: member.cluster_id(), members: vec![own], quota_bytes: settings.quota() }
    }

    /// Starts over whenever the credentials change, because wrong ones may be what the node is waiting for.
    pub(super) async fn start(&self) -> quorate::Result<Arc<Member<Machine>>> {
        let (mut credentials, mut retry_until) = (self.credentials.subscribe(), Instant::now());
        let member = loop {
            let builder = self.builder(credentials.borrow_and_update().clone());
            let starting = builder.start_member(Machine::new, |runtime| self.settings.configure(runtime));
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

    fn builder(&self, credentials: Option<Credentials>) -> quorate::Builder {
        let settings = self.settings;
        let mut builder = quorate::builder(&settings.data)
            .election_timeout(settings.election_timeout.max(MIN_ELECTION_TIMEOUT))
            .max_learners(settings.max_learners)
            .client_urls(settings.client_urls());
        if let Some(count) = self.extras.voters {
            builder = builder.voters(count);
        }
        if let Some(silence) = self.extras.forget_after {
            builder = builder.forget_after(silence);
        }
        if let Some(name) = &settings.name {
            builder = builder.name(name);
        }
        let Some((advertise, credentials)) = settings.advertise.as_ref().zip(credentials) else {
            return builder;
        };
        if let Some(address) = settings.listen_peer {
            builder = builder.listen(address);
        }
        builder
            .advertise(advertise)
            .peers(&settings.peers)
            .credentials(credentials)
            .join_only(settings.launch.join_only)
    }
}

fn load(trust: &Trust) -> Result<Credentials> {
    trust.load().map_err(Error::new)
}
