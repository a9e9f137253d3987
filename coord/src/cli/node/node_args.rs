//! The flags that say what one node is: for `serve` and `restore`.

use std::{net::SocketAddr, path::PathBuf};

use quorate_coord::upkeep::MAX_LEARNERS;

use super::config::{self, ClientTls, FORMAT, Member, NodeConfig, Snapshots, Tls};
use crate::cli::{
    Failure, Result,
    values::{self, List},
};

/// What a node is, in a file or in flags. Whoever takes these has a flag `cluster` as well.
#[derive(Debug, clap::Args)]
pub(crate) struct NodeArgs {
    /// Read everything from this file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["id", "cluster", "data", "listen_client", "listen_peer",
        "threads", "peer", "client_url", "ca", "cert", "key", "client_tls_cert", "client_tls_key", "client_tls_ca",
        "snapshot_entries", "snapshot_bytes", "snapshot_keep", "snapshot_rate"])]
    pub(crate) config: Option<PathBuf>,

    /// The node's id, from 1
    #[arg(long, value_name = "ID", required_unless_present = "config", value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
    /// The directory of the node's store
    #[arg(long, value_name = "DIR", required_unless_present = "config")]
    data: Option<PathBuf>,
    /// Where to serve clients
    #[arg(long, value_name = "IP:PORT", default_value = config::DEFAULT_CLIENT, value_parser = values::listen_address)]
    listen_client: SocketAddr,
    /// Where to meet peers
    #[arg(long, value_name = "IP:PORT", default_value = config::DEFAULT_PEER, value_parser = values::listen_address)]
    listen_peer: SocketAddr,
    /// How many threads serve clients and peers [default: one for each core]
    #[arg(long, value_name = "COUNT")]
    threads: Option<u16>,
    /// Another node, and where it meets its peers; repeat it, or separate several with commas. A name is looked up whenever the node is dialled
    #[arg(long, value_name = "ID=HOST:PORT", value_parser = values::peers, requires = "ca")]
    peer: Vec<List<(u64, String)>>,
    /// Where a node serves clients, to be told to clients that ask; repeat it, or separate several with commas
    #[arg(long, value_name = "ID=URL", value_parser = values::client_urls)]
    client_url: Vec<List<(u64, String)>>,
    /// The cluster's certificate authority, PEM
    #[arg(long, value_name = "FILE", requires = "cert")]
    ca: Option<PathBuf>,
    /// The node's certificate, PEM
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Its private key, PEM
    #[arg(long, value_name = "FILE", requires = "ca")]
    key: Option<PathBuf>,
    /// Serve clients with TLS, and show them this certificate, PEM
    #[arg(long, value_name = "FILE", requires = "client_tls_key")]
    client_tls_cert: Option<PathBuf>,
    /// Its private key, PEM
    #[arg(long, value_name = "FILE", requires = "client_tls_cert")]
    client_tls_key: Option<PathBuf>,
    /// Let in only clients with a certificate of one of these authorities, PEM
    #[arg(long, value_name = "FILE", requires = "client_tls_cert")]
    client_tls_ca: Option<PathBuf>,
    /// Take a snapshot after so many log entries; 0: never
    #[arg(long, value_name = "COUNT", default_value_t = config::SNAPSHOT_ENTRIES)]
    snapshot_entries: u64,
    /// Or when they have so many bytes
    #[arg(long, value_name = "BYTES", default_value_t = config::SNAPSHOT_BYTES)]
    snapshot_bytes: u64,
    /// Keep so many entries before a snapshot, for nodes that lag a little
    #[arg(long, value_name = "COUNT", default_value_t = config::SNAPSHOT_KEEP)]
    snapshot_keep: u64,
    /// Write, send and receive so many bytes of snapshots a second; 0: as fast as it goes
    #[arg(long, value_name = "BYTES", default_value_t = config::SNAPSHOT_RATE)]
    snapshot_rate: u64,
}

impl NodeArgs {
    /// The configuration; `cluster` is what the flag says.
    ///
    /// # Errors
    /// If it is none.
    pub(crate) fn config(self, cluster: Option<u64>) -> Result<NodeConfig> {
        if let Some(path) = self.config {
            return NodeConfig::read(&path);
        }
        // clap has seen to it that they are there.
        let (Some(id), Some(cluster), Some(data)) = (self.id, cluster, self.data) else {
            return Err(Failure::new("--id, --cluster and --data are needed, or --config"));
        };
        let tls = match (self.ca, self.cert, self.key) {
            (Some(ca), Some(cert), Some(key)) => Some(Tls { ca, cert, key }),
            _ => None,
        };
        let client_tls = self.client_tls_cert.zip(self.client_tls_key);
        let client_tls = client_tls.map(|(cert, key)| ClientTls { cert, key, ca: self.client_tls_ca });
        let mut members: Vec<Member> =
            self.peer.into_iter().flatten().map(|(id, peer)| Member { id, peer, client: None }).collect();
        if members.iter().all(|member| member.id != id) {
            members.push(Member { id, peer: self.listen_peer.to_string(), client: None });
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
            listen_peer: self.listen_peer,
            metrics: None,
            threads: self.threads,
            tls,
            client_tls,
            quota_backend_bytes: 0,
            auth_token_ttl: None,
            limits: quorate_coord::server::Limits::default(),
            max_learners: MAX_LEARNERS,
            auto_compaction: None,
            snapshots: Snapshots {
                entries: self.snapshot_entries,
                bytes: self.snapshot_bytes,
                keep_entries: self.snapshot_keep,
                rate: self.snapshot_rate,
            },
            members,
        };
        config.validate()?;
        Ok(config)
    }
}
