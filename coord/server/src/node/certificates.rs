//! Reloads a node's certificates and secret when their files change, and reports the certificates' expiry.
//!
//! The files are polled and compared by content. Unlike change notifications or modification times, that
//! works for every way of replacing a file, on every file system.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use quorate::settings::Trust;
use quorate_transport_quic::pki::read_pem;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    task::spawn_blocking,
    time::sleep,
};
use tracing::{error, info, warn};

use super::{Context as _, Result, Settings};
use crate::{
    Tls, TlsFiles,
    expiry::{self, Expiries, Purpose},
};

/// The time between two reads of the files.
const POLL: Duration = Duration::from_secs(1);

/// How many seconds before its expiry a certificate is logged.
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
    peers: Option<Files>,
    clients: Option<(TlsFiles, Files)>,
}

impl Renewals {
    /// Call this before the certificates are first loaded, so that no change is missed. From now on SIGHUP
    /// does not end the process.
    pub(super) fn watch(settings: &Settings) -> Result<Self> {
        let peers = match settings.trust() {
            Some(Trust::Certificates { ca, cert, key }) => {
                Some(Files::new(&key, [(Purpose::Peer, &cert), (Purpose::PeerCa, &ca)]))
            }
            Some(Trust::SecretFile(path)) => Some(Files::new(&path, [])),
            Some(Trust::SecretVariable) | None => None,
        };
        let clients = settings.client_tls().map(|tls| {
            let ca = tls.client_ca.iter().map(|ca| (Purpose::ClientCa, ca));
            let files = Files::new(&tls.key, [(Purpose::Client, &tls.cert)].into_iter().chain(ca));
            (tls, files)
        });
        let hangup = signal(SignalKind::hangup()).context("can't handle signals")?;
        Ok(Self { hangup, peers, clients })
    }

    /// Keeps the credentials of the peer port and `tls` up to date, each independently, and publishes their
    /// expiry times.
    pub(super) fn serve(
        self,
        reload_peers: Option<Reload>,
        tls: Option<Tls>,
        expiries: &Expiries,
    ) -> impl Future<Output = ()> + use<> {
        let Self { mut hangup, peers, clients } = self;
        let port =
            |name, files, reload| Port { name, files, reload, expiries: expiries.clone(), due: vec![] };
        let mut ports = Vec::new();
        if let Some(((config, files), tls)) = clients.zip(tls) {
            let reload = move || tls.renew(&config).map_err(|error| error.to_string());
            ports.push(port("clients", files, Box::new(reload) as Reload));
        }
        ports.extend(peers.zip(reload_peers).map(|(files, reload)| port("peers", files, reload)));
        ports.iter_mut().for_each(Port::publish_expiry);
        async move {
            loop {
                let forced = tokio::select! {
                    Some(()) = hangup.recv() => true,
                    () = sleep(POLL), if !ports.is_empty() => false,
                    else => return,
                };
                if ports.is_empty() {
                    info!("SIGHUP: this node has no certificates to reload");
                }
                // A slow file system must not stall the runtime.
                let polled = spawn_blocking(move || {
                    for port in &mut ports {
                        port.poll(forced);
                    }
                    ports
                });
                let Ok(polled) = polled.await else { return };
                ports = polled;
            }
        }
    }
}

/// Loads files and puts their contents into use.
pub(super) type Reload = Box<dyn Fn() -> Result<(), String> + Send>;

/// The certificates of the peer port or of the client port.
struct Port {
    name: &'static str,
    files: Files,
    reload: Reload,
    expiries: Expiries,
    due: Vec<Due>,
}

impl Port {
    fn poll(&mut self, forced: bool) {
        let trigger = if forced { "SIGHUP" } else { "files changed" };
        let whom = self.name;
        let (one, all) = if self.files.certificates.is_empty() {
            ("secret", "secret")
        } else {
            ("certificate", "certificates")
        };
        match self.files.poll(forced, &self.reload) {
            None => {}
            Some(Ok(())) => {
                let cert = self.files.certificates.first().map(|(_, path)| path.display().to_string());
                info!(%whom, cert, "{trigger}: {all} reloaded");
                self.publish_expiry();
            }
            Some(Err(why)) => {
                error!(%whom, %why, "{trigger}: {one} reload failed; keeping the previous {all}");
            }
        }
        self.due.iter_mut().for_each(Due::remind);
    }

    fn publish_expiry(&mut self) {
        self.due.clear();
        for ((purpose, path), pem) in self.files.certificates.iter().zip(&self.files.loaded) {
            let Some(time) = pem.as_deref().and_then(expiry::of_pem) else { continue };
            self.expiries.set(*purpose, time);
            self.due.push(Due { purpose: *purpose, path: path.clone(), time, logged: None });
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
    fn remind(&mut self) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let left = self.time.saturating_sub_unsigned(now);
        let expired = left <= 0;
        let is_recent = self.logged.is_some_and(|(at, was)| was == expired && at.elapsed() < REMINDER);
        if left >= EXPIRY_WARNING || is_recent {
            return;
        }
        self.logged = Some((Instant::now(), expired));
        let (file, what, when) = (self.path.display(), self.purpose.description(), expiry::describe(left));
        if expired {
            error!(%file, "the {what} {when}: replace the file; no restart is needed");
        } else {
            warn!(%file, "the {what} {when}: replace the file; no restart is needed");
        }
    }
}

/// The contents of each certificate file, then of the key or secret. `None` if a file cannot be read.
type Contents = Vec<Option<String>>;

/// Detects changes to a set of files that are loaded together.
struct Files {
    certificates: Vec<(Purpose, PathBuf)>,
    key: PathBuf,
    loaded: Contents,
    /// The result of the previous poll.
    seen: Contents,
    /// Whether the failure to load `seen` has been reported.
    reported: bool,
}

impl Files {
    fn new<'a>(key: &Path, certificates: impl IntoIterator<Item = (Purpose, &'a PathBuf)>) -> Self {
        let certificates = certificates.into_iter().map(|(purpose, path)| (purpose, path.clone())).collect();
        let mut files = Self { certificates, key: key.into(), loaded: vec![], seen: vec![], reported: false };
        files.loaded = files.read();
        files
    }

    fn read(&self) -> Contents {
        let paths = self.certificates.iter().map(|(_, path)| path).chain([&self.key]);
        // Reading a pipe would consume its contents, or block.
        paths.map(|path| path.is_file().then(|| read_pem(path).ok()).flatten()).collect()
    }

    /// Calls `reload` if `forced` is set or the files have changed. Returns the result, unless it is a
    /// failure that was already reported.
    ///
    /// A change must be the same in two consecutive polls, because the first part of a chain or CA bundle is
    /// a valid file too. A failure is retried at each poll, because a certificate may be not valid yet.
    fn poll(&mut self, forced: bool, reload: impl Fn() -> Result<(), String>) -> Option<Result<(), String>> {
        let contents = self.read();
        let is_stable = contents == self.seen;
        self.reported &= is_stable;
        self.seen = contents;
        let is_pending = is_stable && self.seen != self.loaded;
        if !forced && !is_pending {
            return None;
        }
        let result = reload();
        if result.is_ok() {
            self.loaded.clone_from(&self.seen);
        } else if std::mem::replace(&mut self.reported, true) && !forced {
            return None;
        }
        Some(result)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn changes_are_loaded_once_stable_and_failures_are_retried_quietly() {
        let dir = tempfile::tempdir().unwrap();
        let (key, cert) = (dir.path().join("key"), dir.path().join("cert"));
        let mut files = Files::new(&key, [(Purpose::Peer, &cert)]);
        let (good, bad) = (|| Ok(()), || Err("bad".to_owned()));
        let never = || panic!("reloaded");
        assert_eq!([(); 3].map(|()| files.poll(false, never)), [None, None, None]);

        for partial in ["a", "ab", "abc"] {
            fs::write(&cert, partial).unwrap();
            assert_eq!(files.poll(false, never), None);
        }
        assert_eq!(files.poll(false, good), Some(Ok(())));
        assert_eq!(files.poll(false, never), None);

        fs::write(&key, "new").unwrap();
        assert_eq!([(); 3].map(|()| files.poll(false, bad)), [None, Some(bad()), None]);
        assert_eq!(files.poll(true, bad), Some(bad()));
        assert_eq!(files.poll(false, good), Some(Ok(())));
        assert_eq!(files.poll(true, good), Some(Ok(())));
    }
}
