//! Starts a node that forms, joins or rejoins its cluster by itself, through the `quorate` library.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use quorate::{Builder, Credentials, cluster::Reload, settings::Trust};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{Error, Extras, Result, Settings};
use crate::{Config, Server, guard::lock};

/// How long an abandoned start may take to release the peer port and the directory.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay between attempts to start during that time.
const RETRY: Duration = Duration::from_millis(100);

/// Starts the node, and again after it has lost its state.
pub(super) struct Automatic<'a> {
    settings: &'a Settings,
    extras: &'a Extras,
    credentials: watch::Sender<Option<Credentials>>,
    /// Locked while the credentials change, so that a member that has just started misses no change.
    member: Arc<Mutex<Weak<Server>>>,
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
            if let Some(server) = member.upgrade() {
                server.member.set_credentials(&credentials).map_err(|error| error.to_string())?;
            }
            current.send_replace(Some(credentials));
            Ok(())
        }))
    }

    /// Returns what clients see of the members until the replicated list exists.
    pub(super) fn members(&self, id: u64) -> Vec<crate::Member> {
        let settings = self.settings;
        let name = settings.name.clone().unwrap_or_else(|| format!("node-{id}"));
        let peer_urls = settings.advertise.iter().cloned().collect();
        vec![crate::Member { id, name, peer_urls, client_urls: settings.client_urls() }]
    }

    /// Starts over whenever the credentials change, because wrong ones may be what the node is waiting for.
    pub(super) async fn start(&self, common: &Builder, config: Config) -> quorate::Result<Arc<Server>> {
        let (mut credentials, mut retry_until) = (self.credentials.subscribe(), Instant::now());
        let server = loop {
            let builder = self.builder(common, credentials.borrow_and_update().clone());
            let starting = crate::start(builder, config, |runtime| self.settings.configure(runtime));
            tokio::select! {
                started = starting => match started {
                    Err(quorate::Error::Start(_)) if Instant::now() < retry_until => sleep(RETRY).await,
                    started => break Arc::new(started?),
                },
                _changed = credentials.changed() => retry_until = Instant::now() + RELEASE_TIMEOUT,
            }
        };
        let mut shared = lock(&self.member);
        *shared = Arc::downgrade(&server);
        let latest = credentials.borrow();
        if let Some(credentials) = latest.as_ref().filter(|_| latest.has_changed()) {
            server.member.set_credentials(credentials)?;
        }
        Ok(server)
    }

    fn builder(&self, common: &Builder, credentials: Option<Credentials>) -> Builder {
        let settings = self.settings;
        let mut builder = common.clone().client_urls(settings.client_urls()).join_only(settings.join_only);
        if let Some(backup) = &settings.restore {
            builder = builder.restore(backup);
        }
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
        builder.advertise(advertise).peers(&settings.peers).credentials(credentials)
    }
}

fn load(trust: &Trust) -> Result<Credentials> {
    trust.load().map_err(Error::new)
}
