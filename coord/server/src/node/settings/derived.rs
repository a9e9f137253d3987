//! What follows from several settings, and the constraints between them.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    num::NonZeroU64,
    path::PathBuf,
};

use quorate_coord_machine::Machine;
use quorate_core::{Config, NodeId};
use quorate_runtime_tokio::{Builder, SnapshotLimits, SnapshotPolicy};

use quorate::settings::{SECRET_VARIABLE, Trust};

use super::{ROOT_PASSWORD_VARIABLE, Settings};
use crate::{
    Limits, QUOTA_BYTES, TlsFiles,
    node::{Address, Context as _, Error, ListenUrl, Result, listen, protocols, recording, values},
    upkeep::AutoCompaction,
};

/// Where a node with an id listens for peers by default.
pub const DEFAULT_PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 2380);

/// More threads than any machine can use, but few enough to spawn.
pub const MAX_THREADS: u16 = 1_024;

/// The history that a node without an id keeps by default.
const RETENTION: &str = "1h";

/// The default rate of snapshots, and the factor by which transfers may then exceed it.
const SNAPSHOT_RATE: u64 = 32 << 20;
const SNAPSHOT_SPEEDUP: u32 = 16;

/// An initial member of a cluster whose ids are assigned by hand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The node id.
    pub id: u64,
    /// The peer address. A host name is resolved on each dial.
    pub peer: String,
    /// The client URL in the member list.
    pub client: Option<String>,
}

/// The files of a peer certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::node) struct Certificates {
    pub(in crate::node) ca: PathBuf,
    pub(in crate::node) cert: PathBuf,
    pub(in crate::node) key: PathBuf,
}

impl Certificates {
    fn into_trust(self) -> Trust {
        Trust::Certificates { ca: self.ca, cert: self.cert, key: self.key }
    }
}

impl Settings {
    /// Checks the constraints between settings.
    ///
    /// # Errors
    /// The first one that does not hold.
    pub fn validate(&self) -> Result {
        match self.id {
            Some(id) => self.validate_members(id)?,
            None => self.validate_peering()?,
        }
        self.validate_timing()?;
        self.validate_snapshots()?;
        self.auto_compaction()?;
        self.limits().check().context("limits")?;
        protocols::validate(self)?;
        self.validate_access()?;
        self.validate_listeners()
    }

    fn validate_access(&self) -> Result {
        if self.root_password_file.is_some() && self.launch.has_root_password_variable {
            return Err(Error::usage(format_args!(
                "both --root-password-file and {ROOT_PASSWORD_VARIABLE} are set: give only one"
            )));
        }
        if self.has_root_password() && self.allow_anonymous {
            return Err(Error::usage(
                "a root password makes every client log in, so --allow-anonymous would have no effect: give only one",
            ));
        }
        Ok(())
    }

    /// Returns whether the node enables authentication by itself.
    #[must_use]
    pub const fn has_root_password(&self) -> bool {
        self.root_password_file.is_some() || self.launch.has_root_password_variable
    }

    fn validate_members(&self, id: u64) -> Result {
        let (members, mut ids) = (&self.launch.members, BTreeSet::new());
        if let Some(member) = members.iter().find(|member| !ids.insert(member.id)) {
            return Err(Error::new(format_args!("members: node {} is listed twice", member.id)));
        }
        if !ids.contains(&id) {
            return Err(Error::new(format_args!("members: this node, id {id}, is not listed")));
        }
        if members.len() > 1 && self.certificates().is_none() {
            return Err(Error::new("tls: a node that has peers needs ca, cert and key"));
        }
        Ok(())
    }

    fn validate_peering(&self) -> Result {
        if self.launch.first_start.is_some() {
            return Err(Error::usage(
                "--bootstrap and --join need --id; without one, omit them: the node forms or joins its cluster by itself",
            ));
        }
        if self.advertise.is_none() && (self.listen_peer.is_some() || self.certificates().is_some()) {
            let why =
                "--listen-peer, --ca, --cert and --key need --advertise: without it, there is no peer port";
            return Err(Error::usage(why));
        }
        match self.trusted()[..] {
            _ if self.advertise.is_none() => Ok(()),
            [_] => Ok(()),
            [] => Err(Error::usage(format_args!(
                "peers must authenticate each other: set {SECRET_VARIABLE} or --secret-file on every node to the same \
                 value from `quorate secret`, or give --ca, --cert and --key"
            ))),
            [(one, _), (other, _), ..] => Err(Error::usage(format_args!(
                "both {one} and {other} are set: peers are authenticated by only one"
            ))),
        }
    }

    fn validate_timing(&self) -> Result {
        let mut config = Config::new(NodeId(1));
        self.apply_timing(&mut config);
        config.validate().map_err(|_| {
            Error::new(format_args!(
                "--heartbeat-interval is {:?} and --election-timeout is {:?}: the interval must be at least 1ms, \
                 and the timeout at least twice that and at most an hour",
                config.heartbeat_interval, config.election_timeout
            ))
        })
    }

    fn validate_snapshots(&self) -> Result {
        self.snapshot_policy().validate().map_err(Error::new)?;
        let least = self.snapshot_limits().chunk_bytes as u64;
        if let Some(rate) = self.snapshot_rate.filter(|rate| (1..least).contains(rate)) {
            return Err(Error::new(format_args!(
                "snapshots: rate must be 0 or at least {least}, not {rate}"
            )));
        }
        self.snapshot_limits().validate().map_err(Error::new)
    }

    fn validate_listeners(&self) -> Result {
        let others = protocols::urls(self).into_iter().chain([protocols::dns_url(self)]).flatten();
        let urls = [self.client_listeners(), self.listen_metrics_urls.clone(), others.collect()].concat();
        for (at, ListenUrl { address, .. }) in urls.iter().enumerate() {
            let is_any_port = matches!(address, Address::Ip(address) if address.port() == 0);
            if !is_any_port && urls[..at].iter().any(|other| other.address == *address) {
                return Err(Error::new(format_args!(
                    "two listeners use {address}: give each its own address"
                )));
            }
        }
        match (&self.client_tls_cert, urls.iter().find(|url| url.tls)) {
            (None, Some(url)) => Err(listen::no_certificate(url)),
            (Some(cert), None) => Err(Error::new(format_args!(
                "the server certificate {} would not be used: no listen URL starts with https:// or unixs://",
                cert.display()
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the limits on clients.
    #[must_use]
    pub const fn limits(&self) -> Limits {
        Limits {
            connections: self.limit_connections,
            requests: self.limit_requests,
            streams: self.limit_streams,
            watches: self.limit_watches,
            leases: self.limit_leases,
            snapshots: self.limit_snapshots,
            answer_bytes: self.limit_answer_bytes,
            request_bytes: self.limit_request_bytes,
            request_seconds: self.limit_request_seconds,
            txn_ops: self.limit_txn_ops,
            txn_keys: self.limit_txn_keys,
        }
    }

    /// Returns the state size quota, in bytes.
    #[must_use]
    pub fn quota(&self) -> u64 {
        match self.quota_backend_bytes {
            0 => QUOTA_BYTES,
            quota => u64::try_from(quota).unwrap_or(u64::MAX),
        }
    }

    /// Returns the listeners of etcd's API.
    #[must_use]
    pub fn client_listeners(&self) -> Vec<ListenUrl> {
        if self.listen_client_urls.is_empty() {
            return vec![ListenUrl {
                address: Address::Ip(self.listen_client),
                tls: self.client_tls_cert.is_some(),
            }];
        }
        self.listen_client_urls.clone()
    }

    /// Returns the policy of automatic compaction.
    ///
    /// # Errors
    /// If its mode or retention is invalid.
    pub fn auto_compaction(&self) -> Result<Option<AutoCompaction>> {
        let default = if self.id.is_some() { "0" } else { RETENTION };
        let retention = self.auto_compaction_retention.as_deref().unwrap_or(default);
        AutoCompaction::parse(&self.auto_compaction_mode.to_ascii_lowercase(), retention)
            .context("auto-compaction")
    }

    /// Returns the client URLs to advertise. A listener on all interfaces is advertised under the host of the peer
    /// port, if there is one.
    #[must_use]
    pub fn client_urls(&self) -> Vec<String> {
        if !self.advertise_client_urls.is_empty() {
            return self.advertise_client_urls.clone();
        }
        let peer = self.advertise.as_deref().map(values::without_scheme);
        let host = peer.and_then(|peer| peer.rsplit_once(':')).map(|(host, _port)| host);
        let url = |url: &ListenUrl| match url.address {
            Address::Ip(address) if address.port() == 0 => None,
            Address::Ip(address) if address.ip().is_unspecified() => {
                Some(format!("{}://{}:{}", if url.tls { "https" } else { "http" }, host?, address.port()))
            }
            _ => Some(url.to_string()),
        };
        // Local listeners would lead a remote client to its own machine.
        let listeners = self.client_listeners();
        let any_exposed = listeners.iter().any(ListenUrl::is_exposed);
        listeners.iter().filter(|url| url.is_exposed() == any_exposed).filter_map(url).collect()
    }

    /// Returns the host names that this node advertises or is allowed to answer to, and those of its peers. No web page
    /// controls any of them.
    pub(in crate::node) fn host_names(&self) -> Vec<String> {
        let mut names =
            [&self.advertise_client_urls[..], &self.allowed_hosts, self.advertise.as_slice(), &self.peers]
                .concat();
        let own = self.launch.members.iter().filter(|member| Some(member.id) == self.id);
        names.extend(own.flat_map(|own| own.client.iter().chain([&own.peer])).cloned());
        names
    }

    /// Returns whether the node records metrics.
    pub(in crate::node) const fn has_metrics(&self) -> bool {
        self.id.is_none() || self.metrics.is_some() || !self.listen_metrics_urls.is_empty()
    }

    pub(in crate::node) fn client_tls(&self) -> Option<TlsFiles> {
        let (cert, key) = self.client_tls_cert.clone().zip(self.client_tls_key.clone())?;
        Some(TlsFiles { cert, key, client_ca: self.client_tls_ca.clone() })
    }

    pub(in crate::node) fn certificates(&self) -> Option<Certificates> {
        Some(Certificates { ca: self.ca.clone()?, cert: self.cert.clone()?, key: self.key.clone()? })
    }

    /// Returns the source of the peer credentials, if the node has a peer port.
    pub(in crate::node) fn trust(&self) -> Option<Trust> {
        match self.advertise {
            Some(_) => self.trusted().pop().map(|(_, trust)| trust),
            None => self.certificates().map(Certificates::into_trust),
        }
    }

    /// Returns the sources of peer credentials that were given, with their names.
    fn trusted(&self) -> Vec<(&'static str, Trust)> {
        let sources = [
            self.certificates().map(|files| ("peer certificates", files.into_trust())),
            self.secret_file.clone().map(|path| ("--secret-file", Trust::SecretFile(path))),
            self.launch.has_secret_variable.then_some((SECRET_VARIABLE, Trust::SecretVariable)),
        ];
        sources.into_iter().flatten().collect()
    }

    /// Applies the runtime's settings.
    pub(in crate::node) fn configure(&self, builder: Builder<Machine>) -> Builder<Machine> {
        let builder = builder
            .config(|config| self.apply_timing(config))
            .leader_preference(self.priority)
            .snapshots(self.snapshot_policy())
            .snapshot_limits(self.snapshot_limits())
            .max_snapshot_speedup(self.max_snapshot_speedup());
        match recording::of(self) {
            Some(recording) => builder.record(recording),
            None => builder,
        }
    }

    fn apply_timing(&self, config: &mut Config) {
        config.election_timeout = self.election_timeout;
        config.heartbeat_interval = self.heartbeat_interval.unwrap_or(self.election_timeout / 5);
    }

    pub(super) fn snapshot_policy(&self) -> SnapshotPolicy {
        let policy = SnapshotPolicy { keep_entries: self.snapshot_keep, ..SnapshotPolicy::default() };
        match self.snapshot_entries {
            0 => SnapshotPolicy { automatic: false, ..policy },
            entries => SnapshotPolicy { entries, bytes: self.snapshot_bytes, ..policy },
        }
    }

    pub(super) fn snapshot_limits(&self) -> SnapshotLimits {
        let rate = NonZeroU64::new(self.snapshot_rate.unwrap_or(SNAPSHOT_RATE));
        SnapshotLimits { take_rate: rate, send_rate: rate, receive_rate: rate, ..SnapshotLimits::default() }
    }

    /// A configured rate is never exceeded.
    pub(super) const fn max_snapshot_speedup(&self) -> u32 {
        if self.snapshot_rate.is_some() { 1 } else { SNAPSHOT_SPEEDUP }
    }
}
