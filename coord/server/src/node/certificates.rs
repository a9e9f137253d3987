//! Reloads a node's certificates and secret when their files change and on SIGHUP, and reports the certificates' expiry.

use std::{
    path::PathBuf,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use quorate::{
    Health, Problem, ProblemKind,
    cluster::{Reload, Reloader},
};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    task::spawn_blocking,
    time::sleep,
};
use tracing::{error, info, warn};

use super::{Context as _, Result, Settings};
use crate::{
    Tls,
    expiry::{self, Expiries, Purpose},
};

/// How many seconds before its expiry a certificate is a problem.
const EXPIRY_WARNING: i64 = 7 * 86_400;

/// How often that message is repeated.
const REMINDER: Duration = Duration::from_secs(3_600);

/// Loads the certificates for the client listeners, if there are any.
pub(super) fn load_clients(settings: &Settings) -> Result<Option<Tls>> {
    let load = |files| Tls::load_with(&files, settings.launch.tls_policy.clone());
    settings.client_tls().map(load).transpose().context("client TLS certificates")
}

/// Reloads certificates when their files change, and on SIGHUP.
pub(super) struct Renewals {
    hangup: Signal,
}

impl Renewals {
    /// From now on, SIGHUP does not end the process.
    pub(super) fn watch() -> Result<Self> {
        Ok(Self { hangup: signal(SignalKind::hangup()).context("can't handle signals")? })
    }

    /// Keeps the credentials of the peer port and `tls` up to date, each independently, and publishes their
    /// expiry times.
    pub(super) fn serve(
        self,
        settings: &Settings,
        reload_peers: Option<Reload>,
        tls: Option<Tls>,
        expiries: &Expiries,
        health: &Health,
    ) -> impl Future<Output = ()> + use<> {
        let Self { mut hangup } = self;
        let health = health.clone();
        let port = |whom, paths, purposes, reload| Port {
            files: Reloader::new(whom, paths, reload, health.clone()),
            purposes,
            expiries: expiries.clone(),
            due: Vec::new(),
        };

        let mut ports = Vec::new();
        if let Some((files, tls)) = settings.client_tls().zip(tls) {
            let paths = [Some(&files.cert), files.client_ca.as_ref(), Some(&files.key)]
                .into_iter()
                .flatten()
                .cloned()
                .collect();
            let reload = move || tls.renew(&files).map_err(|error| error.to_string());
            ports.push(port(
                "clients",
                paths,
                [Purpose::Client, Purpose::ClientCa],
                Box::new(reload) as Reload,
            ));
        }
        if let Some((trust, reload)) =
            settings.trust().zip(reload_peers).filter(|(trust, _)| !trust.paths().is_empty())
        {
            ports.push(port("peers", trust.paths(), [Purpose::Peer, Purpose::PeerCa], reload));
        }

        ports.iter_mut().for_each(Port::read_expiries);

        async move {
            let mut is_forced = false;
            loop {
                // A slow file system must not stall the runtime.
                let health = health.clone();
                let polled = spawn_blocking(move || {
                    let expiring = ports.iter_mut().flat_map(|port| port.poll(is_forced)).collect();
                    health.report("expiry", expiring);
                    ports
                });
                let Ok(polled) = polled.await else { return };
                ports = polled;

                is_forced = tokio::select! {
                    Some(()) = hangup.recv() => true,
                    () = sleep(Reloader::INTERVAL), if !ports.is_empty() => false,
                    else => return,
                };
                if ports.is_empty() {
                    info!("SIGHUP: this node has no certificates to reload");
                }
            }
        }
    }
}

/// The certificates of the peer port or of the client port.
struct Port {
    files: Reloader,
    /// Those of its files before the key.
    purposes: [Purpose; 2],
    expiries: Expiries,
    due: Vec<Due>,
}

impl Port {
    /// Returns the problems of the certificates that are about to expire.
    fn poll(&mut self, is_forced: bool) -> Vec<Problem> {
        if self.files.poll(is_forced) {
            self.read_expiries();
        }
        self.due.iter_mut().filter_map(Due::remind).collect()
    }

    fn read_expiries(&mut self) {
        let certificates = self.files.loaded().count() - 1;
        self.due.clear();
        for (purpose, (path, pem)) in self.purposes.into_iter().zip(self.files.loaded()).take(certificates) {
            let Some(time) = pem.and_then(expiry::of_pem) else { continue };
            self.expiries.set(purpose, time);
            self.due.push(Due { purpose, path: path.clone(), time, logged: None });
        }
    }
}

/// The expiry of one certificate file.
struct Due {
    purpose: Purpose,
    path: PathBuf,
    time: i64,
    /// When it was last logged, and whether it had expired then.
    logged: Option<(Instant, bool)>,
}

impl Due {
    /// Returns the problem if the certificate is about to expire, and logs it now and then.
    fn remind(&mut self) -> Option<Problem> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let left = self.time.saturating_sub_unsigned(now);
        if left >= EXPIRY_WARNING {
            return None;
        }

        let has_expired = left <= 0;
        let what = format!("the {} {}", self.purpose.description(), expiry::describe(left));
        let is_recent = self.logged.is_some_and(|(at, was)| was == has_expired && at.elapsed() < REMINDER);
        if !is_recent {
            self.logged = Some((Instant::now(), has_expired));
            let file = self.path.display();
            if has_expired {
                error!(%file, "{what}: replace the file; no restart is needed");
            } else {
                warn!(%file, "{what}: replace the file; no restart is needed");
            }
        }

        let advice = "Renew it, or remove it from its CA file if it is unused. Nodes reload changed files without a restart";
        let problem = Problem::new(ProblemKind::Credentials, what, advice);

        // A node starts with any other expired certificate, such as an unused one in a CA file.
        let prevents_restart = has_expired && self.purpose == Purpose::Peer;
        Some(if prevents_restart { problem.preventing_restart() } else { problem })
    }
}
