//! Everything that is needed to run a node, however it was configured.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use quorate_coord_machine::Machine;
use quorate_coord_server::{
    Hosts, Limits, TlsPolicy,
    upkeep::{AutoCompaction, COMPARE_EVERY, MAX_LEARNERS},
};
use quorate_core::{Config, NodeId};
use quorate_runtime_tokio::Builder;

use super::{
    config::{self, ClientTls, Compaction, NodeConfig, Snapshots, Tls},
    listen::{self, Address, ListenUrl},
    logs::Logs,
    protocols::ProtocolArgs,
    recording::RecordArgs,
    upkeep_args::FirstStart,
};
use crate::{Failure, Result, admin::schedule::BackupArgs, values};

/// The environment variable that holds the cluster's secret. It is not a flag, because other local users can
/// see those.
pub(crate) const SECRET_VARIABLE: &str = "QUORATE_SECRET";

/// A node's complete settings.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) data: PathBuf,
    pub(crate) mode: Mode,
    /// The name in the member list.
    pub(crate) name: Option<String>,
    pub(crate) threads: Option<u16>,
    pub(crate) timing: Timing,
    pub(crate) snapshots: Snapshots,
    /// As in [`NodeConfig`].
    pub(crate) quota_backend_bytes: i64,
    pub(crate) auto_compaction: Option<Compaction>,
    pub(crate) max_learners: usize,
    pub(crate) clients: Clients,
    pub(crate) metrics: Metrics,
    pub(crate) protocols: ProtocolArgs,
    pub(crate) backups: Option<BackupArgs>,
    pub(crate) record: RecordArgs,
    pub(crate) logs: Logs,
    /// Whether `quorate dev` started the process.
    pub(crate) supervised: bool,
    /// The exit code of a node that was removed from its cluster.
    pub(crate) removed_exit_code: u8,
    /// Warnings about the configuration, to log once logging has started.
    pub(crate) notices: Vec<String>,
}

/// How a node becomes a member.
#[derive(Debug)]
pub(crate) enum Mode {
    /// The operator assigns ids and certificates, and says when to create the store. Only the identity and
    /// the peer settings are taken from the configuration.
    Manual(Box<NodeConfig>, FirstStart),
    /// The node forms, joins or rejoins a cluster by itself. Without peering, it has no peer port.
    Automatic(Option<Peering>),
}

/// How a node finds and authenticates its peers in [`Mode::Automatic`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Peering {
    /// A URL, which appears in the member list. Its scheme has no effect.
    pub(crate) advertise: String,
    pub(crate) listen: Option<SocketAddr>,
    pub(crate) peers: Vec<String>,
    pub(crate) trust: Trust,
    /// Never form a new cluster.
    pub(crate) join_only: bool,
}

impl Peering {
    /// Returns the advertised host.
    pub(super) fn host(&self) -> &str {
        let address = values::without_scheme(&self.advertise);
        address.rsplit_once(':').map_or(address, |(host, _port)| host)
    }
}

/// The source of a node's peer credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Trust {
    /// [`SECRET_VARIABLE`].
    SecretVariable,
    SecretFile(PathBuf),
    Certificates(Tls),
}

impl Trust {
    /// Returns the source that was given. Giving several is an error, because only one could take effect.
    pub(crate) fn choose(
        certificates: Option<Tls>,
        file: Option<PathBuf>,
        variable: bool,
    ) -> Result<Option<Self>> {
        let sources = [
            certificates.map(|tls| ("peer certificates", Self::Certificates(tls))),
            file.map(|path| ("--secret-file", Self::SecretFile(path))),
            variable.then_some((SECRET_VARIABLE, Self::SecretVariable)),
        ];
        let mut given = sources.into_iter().flatten();
        match (given.next(), given.next()) {
            (Some((one, _)), Some((other, _))) => Err(Failure::usage(format!(
                "both {one} and {other} are set: peers are authenticated by only one"
            ))),
            (one, _) => Ok(one.map(|(_, trust)| trust)),
        }
    }
}

/// Raft's timers, where they differ from the defaults.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Timing {
    pub(crate) election_timeout: Option<Duration>,
    /// Defaults to a fifth of the election timeout.
    pub(crate) heartbeat_interval: Option<Duration>,
}

impl Timing {
    fn apply(self, config: &mut Config) {
        config.election_timeout = self.election_timeout.unwrap_or(config.election_timeout);
        config.heartbeat_interval = self.heartbeat_interval.unwrap_or(config.election_timeout / 5);
    }

    fn validate(self) -> Result {
        let mut config = Config::new(NodeId(1));
        self.apply(&mut config);
        config.validate().map_err(|_| {
            Failure::new(format!(
                "--heartbeat-interval is {:?} and --election-timeout is {:?}: the interval must be at least 1ms, \
                 and the timeout at least twice that and at most an hour",
                config.heartbeat_interval, config.election_timeout
            ))
        })
    }
}

/// How clients are served.
#[derive(Debug)]
pub(crate) struct Clients {
    pub(crate) listen: Vec<ListenUrl>,
    /// The URLs in the member list. If empty, they are derived from the listeners.
    pub(crate) advertise: Vec<String>,
    /// Further host names under which browsers may use the plaintext listeners.
    pub(crate) allowed_hosts: Vec<String>,
    pub(crate) tls: Option<ClientTls>,
    pub(crate) tls_policy: TlsPolicy,
    pub(crate) limits: Limits,
    /// In seconds. 0 selects the default.
    pub(crate) token_ttl: Option<u64>,
    /// The interval of watch progress notifications. 0 selects the default.
    pub(crate) watch_progress: Option<Duration>,
}

/// Where metrics are served, besides the client listeners.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    /// Record metrics even if there is no listener for them alone.
    pub(crate) enabled: bool,
    /// A listener that serves only metrics.
    pub(crate) address: Option<SocketAddr>,
    /// Listeners that also serve the health pages.
    pub(crate) listen: Vec<ListenUrl>,
}

impl Plan {
    /// Returns a plan with the defaults that all modes share.
    pub(crate) fn new(data: PathBuf, mode: Mode) -> Self {
        Self {
            data,
            mode,
            name: None,
            threads: None,
            timing: Timing::default(),
            snapshots: Snapshots::default(),
            quota_backend_bytes: 0,
            auto_compaction: None,
            max_learners: MAX_LEARNERS,
            clients: Clients {
                listen: vec![ListenUrl { address: Address::Ip(config::default_client()), tls: false }],
                advertise: Vec::new(),
                allowed_hosts: Vec::new(),
                tls: None,
                tls_policy: TlsPolicy::default(),
                limits: Limits::default(),
                token_ttl: None,
                watch_progress: None,
            },
            metrics: Metrics::default(),
            protocols: ProtocolArgs::default(),
            backups: None,
            record: RecordArgs::default(),
            logs: Logs::default(),
            supervised: false,
            removed_exit_code: 1,
            notices: Vec::new(),
        }
    }

    /// Returns the plan that a configuration describes.
    pub(super) fn manual(config: NodeConfig, first_start: FirstStart) -> Self {
        let mut plan = Self::new(config.data.clone(), Mode::Manual(Box::new(config.clone()), first_start));
        plan.threads = config.threads;
        plan.snapshots = config.snapshots;
        plan.quota_backend_bytes = config.quota_backend_bytes;
        plan.auto_compaction = config.auto_compaction;
        plan.max_learners = config.max_learners;
        plan.clients.listen_on(config.listen_client, config.client_tls);
        plan.clients.limits = config.limits;
        plan.clients.token_ttl = config.auth_token_ttl;
        plan.metrics.address = config.metrics;
        plan.protocols = ProtocolArgs {
            listen_sqs: config.listen_sqs,
            listen_resp: config.listen_resp,
            quota_message_bytes: config.quota_message_bytes,
            listen_dns: config.listen_dns,
            dns_domain: config.dns_domain,
            dns_max_stale: config.dns_max_stale,
            service_prefix: config.service_prefix,
        };
        plan
    }

    /// Checks the constraints between settings.
    pub(crate) fn validate(&self) -> Result {
        config::validate_threads(self.threads)?;
        self.timing.validate()?;
        self.snapshots.validate()?;
        self.auto_compaction()?;
        self.protocols.validate()?;
        let others = self.protocols.urls(self.clients.tls.is_some());
        let urls = self.clients.listen.iter().chain(&self.metrics.listen).chain(others.iter().flatten());
        let dns = self.protocols.dns_url();
        let urls: Vec<&ListenUrl> = urls.chain(&dns).collect();
        for (at, url) in urls.iter().enumerate() {
            let is_any_port = matches!(url.address, Address::Ip(address) if address.port() == 0);
            if !is_any_port && urls[..at].iter().any(|other| other.address == url.address) {
                return Err(Failure::new(format!(
                    "two listeners use {}: give each its own address",
                    url.address
                )));
            }
        }
        match (&self.clients.tls, urls.iter().find(|url| url.tls)) {
            (None, Some(url)) => Err(listen::no_certificate(url)),
            (Some(tls), None) => Err(Failure::new(format!(
                "the server certificate {} would not be used: no listen URL starts with https:// or unixs://",
                tls.cert.display()
            ))),
            _ => Ok(()),
        }
    }

    pub(super) fn auto_compaction(&self) -> Result<Option<AutoCompaction>> {
        self.auto_compaction.as_ref().map_or(Ok(None), Compaction::parse)
    }

    /// Returns the failure of a node that was removed from its cluster.
    pub(super) fn removed(&self, why: &dyn std::fmt::Display) -> Failure {
        Failure::new(why.to_string()).with_code(self.removed_exit_code)
    }

    /// Returns the host names that this node advertises or is allowed to answer to.
    pub(super) fn hosts(&self) -> Hosts {
        let mut names = [&self.clients.advertise[..], &self.clients.allowed_hosts].concat();
        match &self.mode {
            Mode::Automatic(peering) => names.extend(peering.iter().map(|peering| peering.advertise.clone())),
            Mode::Manual(config, _) => {
                let own = config.members.iter().filter(|member| member.id == config.id);
                names.extend(own.flat_map(|own| own.client.iter().chain([&own.peer])).cloned());
            }
        }
        Hosts::new(&names)
    }

    /// Returns the state size quota, in bytes.
    pub(super) fn quota(&self) -> u64 {
        config::quota(self.quota_backend_bytes)
    }

    /// Returns the source of the peer credentials, if the node has a peer port.
    pub(super) fn trust(&self) -> Option<Trust> {
        match &self.mode {
            Mode::Manual(config, _) => config.tls.clone().map(Trust::Certificates),
            Mode::Automatic(peering) => peering.as_ref().map(|peering| peering.trust.clone()),
        }
    }

    /// Applies the runtime's settings.
    pub(super) fn configure(&self, builder: Builder<Machine>) -> Builder<Machine> {
        let builder = builder
            .config(|config| self.timing.apply(config))
            .snapshots(self.snapshots.policy())
            .snapshot_limits(self.snapshots.limits())
            .max_snapshot_speedup(self.snapshots.max_speedup())
            .compare_state_every(COMPARE_EVERY);
        match self.record.recording() {
            Some(recording) => builder.record(recording),
            None => builder,
        }
    }
}

impl Clients {
    /// Uses one TCP listener, with TLS if there are certificates.
    pub(super) fn listen_on(&mut self, address: SocketAddr, tls: Option<ClientTls>) {
        self.listen = vec![ListenUrl { address: Address::Ip(address), tls: tls.is_some() }];
        self.tls = tls;
    }

    /// Returns the URLs to advertise. A listener on all interfaces is advertised under `host`, if that is
    /// known.
    pub(super) fn urls(&self, host: Option<&str>) -> Vec<String> {
        if !self.advertise.is_empty() {
            return self.advertise.clone();
        }
        let url = |url: &ListenUrl| match url.address {
            Address::Ip(address) if address.port() == 0 => None,
            Address::Ip(address) if address.ip().is_unspecified() => {
                Some(format!("{}://{}:{}", if url.tls { "https" } else { "http" }, host?, address.port()))
            }
            _ => Some(url.to_string()),
        };
        // Local listeners would lead a remote client to its own machine.
        let any_exposed = self.listen.iter().any(ListenUrl::is_exposed);
        self.listen.iter().filter(|url| url.is_exposed() == any_exposed).filter_map(url).collect()
    }
}
