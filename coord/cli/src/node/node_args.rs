//! Node configuration flags, shared by `serve` and `restore`.

use std::{net::SocketAddr, path::PathBuf};

use quorate_coord_server::upkeep::MAX_LEARNERS;

use super::{
    config::{self, ClientTls, FORMAT, Member, NodeConfig, Snapshots, Tls},
    peer_args::PeerArgs,
    plan::{Mode, Plan},
};
use crate::{
    Failure, Result,
    values::{self, List},
};

/// A node's configuration, as a file or as flags. A command that uses these must also define `--cluster`.
#[derive(Debug, clap::Args)]
pub(crate) struct NodeArgs {
    /// Read the node's configuration from this file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["id", "cluster", "data", "listen_client", "listen_peer",
        "threads", "peer", "client_url", "ca", "cert", "key", "client_tls_cert", "client_tls_key", "client_tls_ca",
        "snapshot_entries", "snapshot_bytes", "snapshot_keep", "snapshot_rate"])]
    pub(crate) config: Option<PathBuf>,

    /// Node id, starting at 1, for a cluster that is configured by hand
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
    /// Data directory
    #[arg(long, value_name = "DIR", required_unless_present = "config")]
    data: Option<PathBuf>,
    /// Listen address for clients
    #[arg(long, value_name = "IP:PORT", default_value = config::DEFAULT_CLIENT, value_parser = values::listen_address)]
    listen_client: SocketAddr,
    /// Listen address for peers (UDP) [default: the advertised port; with --id, 127.0.0.1:2380]
    #[arg(long, value_name = "IP:PORT", value_parser = values::listen_address)]
    listen_peer: Option<SocketAddr>,
    /// Worker threads for clients and peers [default: one per core]
    #[arg(long, value_name = "COUNT")]
    threads: Option<u16>,
    /// Id and peer address of another node; repeat the flag or separate with commas. A host name is resolved
    /// on each connection attempt
    #[arg(long, value_name = "ID=HOST:PORT", value_parser = values::peers, requires = "ca")]
    peer: Vec<List<(u64, String)>>,
    /// Client URL to advertise for a node; repeat the flag or separate with commas
    #[arg(long, value_name = "ID=URL", value_parser = values::client_urls)]
    client_url: Vec<List<(u64, String)>>,
    /// CA certificate of the cluster (PEM)
    #[arg(long, value_name = "FILE", requires = "cert")]
    ca: Option<PathBuf>,
    /// Peer certificate of this node (PEM)
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key for --cert (PEM)
    #[arg(long, value_name = "FILE", requires = "ca")]
    key: Option<PathBuf>,
    /// Serve clients over TLS with this certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "client_tls_key")]
    client_tls_cert: Option<PathBuf>,
    /// Private key for --client-tls-cert (PEM)
    #[arg(long, value_name = "FILE", requires = "client_tls_cert")]
    client_tls_key: Option<PathBuf>,
    /// Require client certificates issued by one of these CAs (PEM)
    #[arg(long, value_name = "FILE", requires = "client_tls_cert")]
    client_tls_ca: Option<PathBuf>,
    /// Take a snapshot after this many log entries; 0 disables automatic snapshots
    #[arg(long, value_name = "COUNT", default_value_t = config::SNAPSHOT_ENTRIES)]
    snapshot_entries: u64,
    /// Also take a snapshot after this many bytes of log entries
    #[arg(long, value_name = "BYTES", default_value_t = config::SNAPSHOT_BYTES)]
    snapshot_bytes: u64,
    /// Log entries to keep before a snapshot, for slightly lagging followers
    #[arg(long, value_name = "COUNT", default_value_t = config::SNAPSHOT_KEEP)]
    snapshot_keep: u64,
    /// Fixed rate limit for writing, sending and receiving snapshots, in bytes per second; 0 is unlimited
    /// [default: 32 MiB/s, and up to 512 MiB/s for transfers while writes stay fast]
    #[arg(long, value_name = "BYTES")]
    snapshot_rate: Option<u64>,
}

impl NodeArgs {
    /// Builds the configuration. `cluster` is the value of `--cluster`.
    ///
    /// # Errors
    /// If the configuration is invalid.
    pub(crate) fn config(self, cluster: Option<u64>) -> Result<NodeConfig> {
        if let Some(path) = self.config {
            return NodeConfig::read(&path);
        }
        let (tls, client_tls, snapshots) = (self.tls(), self.client_tls(), self.snapshots());
        let listen_peer = self.listen_peer.unwrap_or_else(config::default_peer);
        let (Some(id), Some(cluster), Some(data)) = (self.id, cluster, self.data) else {
            return Err(Failure::usage("either --config or all of --id, --cluster and --data are required"));
        };
        let mut members: Vec<Member> =
            self.peer.into_iter().flatten().map(|(id, peer)| Member { id, peer, client: None }).collect();
        if members.iter().all(|member| member.id != id) {
            members.push(Member { id, peer: listen_peer.to_string(), client: None });
        }
        members.sort_by_key(|member| member.id);
        for (id, url) in self.client_url.concat() {
            let member = members.iter_mut().find(|member| member.id == id);
            let member =
                member.ok_or_else(|| Failure::new(format!("--client-url {id}=…: no --peer has this id")))?;
            member.client = Some(url);
        }
        let config = NodeConfig {
            format: FORMAT,
            id,
            cluster,
            data,
            listen_client: self.listen_client,
            listen_peer,
            metrics: None,
            listen_sqs: None,
            listen_resp: None,
            quota_message_bytes: None,
            listen_dns: None,
            dns_domain: None,
            dns_max_stale: None,
            service_prefix: None,
            threads: self.threads,
            tls,
            client_tls,
            quota_backend_bytes: 0,
            auth_token_ttl: None,
            limits: quorate_coord_server::Limits::default(),
            max_learners: MAX_LEARNERS,
            auto_compaction: None,
            snapshots,
            members,
        };
        config.validate()?;
        Ok(config)
    }

    /// Returns whether the node's identity is configured by hand.
    pub(crate) const fn is_manual(&self) -> bool {
        self.id.is_some() || self.config.is_some()
    }

    /// Builds the plan of a node that gets its identity from the cluster.
    pub(super) fn automatic(self, peers: PeerArgs) -> Result<Plan> {
        if !self.peer.is_empty() {
            return Err(Failure::usage("--peer needs --id; without one, use --advertise and --peers"));
        }
        if !self.client_url.is_empty() {
            return Err(Failure::usage("--client-url needs --id; without one, use --advertise-client-urls"));
        }
        let data = self.data.clone().ok_or_else(|| Failure::usage("--data is required"))?;
        let mut plan = Plan::new(data, Mode::Automatic(peers.peering(self.listen_peer, self.tls())?));
        plan.threads = self.threads;
        plan.snapshots = self.snapshots();
        plan.clients.listen_on(self.listen_client, self.client_tls());
        Ok(plan)
    }

    fn tls(&self) -> Option<Tls> {
        Some(Tls { ca: self.ca.clone()?, cert: self.cert.clone()?, key: self.key.clone()? })
    }

    fn client_tls(&self) -> Option<ClientTls> {
        let (cert, key) = self.client_tls_cert.clone().zip(self.client_tls_key.clone())?;
        Some(ClientTls { cert, key, ca: self.client_tls_ca.clone() })
    }

    const fn snapshots(&self) -> Snapshots {
        Snapshots {
            entries: self.snapshot_entries,
            bytes: self.snapshot_bytes,
            keep_entries: self.snapshot_keep,
            rate: self.snapshot_rate,
        }
    }
}
