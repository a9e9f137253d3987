//! Every setting of a node, declared once.
//!
//! A setting named `listen_sqs` below is the flag `--listen-sqs`, the variable `QUORATE_LISTEN_SQS` and the key
//! `listen-sqs` of the file. `docs/configuration.md` is checked against this table.
//!
//! | Module | Job |
//! | --- | --- |
//! | `declare` | The macro, and what a declaration holds |
//! | `sources` | Collects the values of flags, variables and the file, and parses them |
//! | `file` | Reads the file |
//! | `derived` | What follows from several settings, and the constraints between them |

mod declare;
mod derived;
mod file;
mod sources;
#[cfg(test)]
mod tests;

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use quorate::cluster::FirstStart;

use super::{ListenUrl, cluster_id, values};
use crate::TlsPolicy;
use declare::{dir, input_file, list, location, one, settings, switch};

pub use declare::{Kind, Setting};
pub(super) use derived::Certificates;
pub use derived::{DEFAULT_PEER, MAX_THREADS, Member};
pub use quorate::settings::SECRET_VARIABLE;
pub use sources::Sources;

/// The variable with the password that enables authentication. It has no flag, because other users can see those.
pub const ROOT_PASSWORD_VARIABLE: &str = "QUORATE_ROOT_PASSWORD";

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// What a command decides about its node, besides the settings.
#[derive(Debug, Clone, Default)]
pub struct Launch {
    /// How a node with an [id](Settings::id) creates its store.
    pub first_start: Option<FirstStart>,
    /// The initial members of such a node, including itself.
    pub members: Vec<Member>,
    /// Whether [`SECRET_VARIABLE`] is set.
    pub has_secret_variable: bool,
    /// Whether [`ROOT_PASSWORD_VARIABLE`] is set.
    pub has_root_password_variable: bool,
    /// Restrictions on the TLS of clients.
    pub tls_policy: TlsPolicy,
    /// Whether `quorate dev` started the process.
    pub supervised: bool,
    /// The log filter to use if `RUST_LOG` is not set.
    pub log_filter: Option<&'static str>,
    /// Warnings about the configuration, to log once logging has started.
    pub notices: Vec<String>,
}

settings! {
    "Node" {
        /// Data directory
        data: PathBuf, dir();
        /// Name in the member list
        name: Option<String>, one("NAME", values::exact);
        /// Worker threads for clients and peers [default: one per core]
        threads: Option<u16>, one("COUNT", values::threads), exit_code = 1;
        /// Exit code of a node that was removed from the cluster, so that a supervisor can leave it stopped
        removed_exit_code: u8 = "1", one("CODE", values::number::<u8>);
    }
    "Peers" {
        /// Address at which peers reach this node (UDP); without it, the node runs alone
        advertise: Option<String>, one("HOST:PORT", values::peer_url), excludes = &["id"];
        /// Advertised addresses of all nodes
        peers: Vec<String>, list("HOST:PORT", values::peer_urls), needs = &["advertise"];
        /// Never form a new cluster: wait until one of the peers has one
        join_only: bool, switch(), needs = &["peers"];
        /// Listen address for peers (UDP) [default: the advertised port; with an id, 127.0.0.1:2380]
        listen_peer: Option<SocketAddr>, one("IP:PORT", values::listen_address);
        /// File with the cluster's secret, in place of `QUORATE_SECRET`
        secret_file: Option<PathBuf>, input_file(), needs = &["advertise"];
        /// CA certificate of the peers (PEM), in place of a secret
        ca: Option<PathBuf>, input_file(), key = "tls.ca", variable = "QUORATE_PEER_CA", needs = &["cert"];
        /// Peer certificate of this node (PEM)
        cert: Option<PathBuf>, input_file(), key = "tls.cert", variable = "QUORATE_PEER_CERT", needs = &["key"];
        /// Private key of the peer certificate (PEM)
        key: Option<PathBuf>, input_file(), key = "tls.key", variable = "QUORATE_PEER_KEY", needs = &["ca"];
        /// Time without a leader before an election, in milliseconds or with a unit
        election_timeout: Duration = "1000", one("MS", values::milliseconds);
        /// Time between a leader's heartbeats [default: a fifth of the election timeout]
        heartbeat_interval: Option<Duration>, one("MS", values::milliseconds);
        /// Take over from a leader with a lower priority, once this node has stayed healthy; from 0 to 255
        priority: u8 = "0", one("NUMBER", values::number::<u8>);
        /// Maximum number of learners, excluding standbys and new voters that are still catching up
        max_learners: usize = "1", one("COUNT", values::number::<usize>);
    } extras {
        /// Nodes that join beyond this number of voters, at least 3, stand by to replace a dead one [default: all]
        voters: Option<usize>, one("COUNT", values::voters), needs = &["advertise"];
        /// Remove a standby for good once it has been silent this long, in seconds or with a unit [default: never]
        forget_after: Option<Duration>, one("TIME", values::silence), needs = &["advertise"];
    }
    "Manual identity" {
        /// Node id, from 1 and never used before in this cluster
        id: Option<u64>, one("ID", values::node_id), needs = &["cluster"];
        /// Cluster id (16 hexadecimal digits)
        cluster: Option<u64>, one("HEX", cluster_id::parse), needs = &["id"];
        /// Id and peer address of each other initial member
        peer: Vec<(u64, String)>, list("ID=HOST:PORT", values::peers), key = "members.peer", needs = &["id", "ca"];
        /// Client URL to advertise for a member
        client_url: Vec<(u64, String)>, list("ID=URL", values::client_urls), key = "members.client", needs = &["id"];
    }
    "Clients" {
        /// Listen address for clients
        listen_client: SocketAddr = "127.0.0.1:2379", one("IP:PORT", values::listen_address);
        /// Several listeners in its place, each with the scheme http, https, unix or unixs
        listen_client_urls: Vec<ListenUrl>, list("URLS", ListenUrl::parse_list), excludes = &["listen_client"];
        /// Client URLs of this node in the member list [default: those of the listeners]
        advertise_client_urls: Vec<String>, list("URLS", values::advertised_urls);
        /// File with a password for the user root, in place of `QUORATE_ROOT_PASSWORD`; enables authentication if it is off
        root_password_file: Option<PathBuf>, input_file();
        /// While authentication is off, let every machine that reaches a client port read and change all data
        allow_anonymous: bool, switch();
        /// Further host names for plaintext HTTP requests; * for any
        allowed_hosts: Vec<String>, list("A,B,C", values::hosts);
        /// Serve clients over TLS with this certificate (PEM)
        client_tls_cert: Option<PathBuf>, input_file(), key = "client-tls.cert", needs = &["client_tls_key"];
        /// Private key of that certificate (PEM)
        client_tls_key: Option<PathBuf>, input_file(), key = "client-tls.key", needs = &["client_tls_cert"];
        /// Require client certificates from one of these CAs (PEM)
        client_tls_ca: Option<PathBuf>, input_file(), key = "client-tls.ca", needs = &["client_tls_cert"];
        /// Time until an unused auth token expires; 0 selects the default
        auth_token_ttl: u64 = "300", one("SECONDS", values::whole_seconds::<u64>);
        /// Time between progress notifications for idle watches that request them; at least 100ms
        watch_progress_notify_interval: Duration = "10m", one("DURATION", values::duration);
    }
    "Limits, for all clients of this node together" {
        /// Open connections of each protocol
        limit_connections: usize = "10000", one("COUNT", values::number::<usize>), key = "limits.connections";
        /// Key requests and lease grants in flight
        limit_requests: usize = "2048", one("COUNT", values::number::<usize>), key = "limits.requests";
        /// Streams of each kind, long polls, and lock and election waiters
        limit_streams: usize = "50000", one("COUNT", values::number::<usize>), key = "limits.streams";
        /// Watches
        limit_watches: usize = "100000", one("COUNT", values::number::<usize>), key = "limits.watches";
        /// Leases in the whole cluster
        limit_leases: usize = "100000", one("COUNT", values::number::<usize>), key = "limits.leases";
        /// Concurrent downloads of a backup
        limit_snapshots: usize = "2", one("COUNT", values::number::<usize>), key = "limits.snapshots";
        /// Large responses in flight
        limit_answer_bytes: usize = "268435456", one("BYTES", values::size::<usize>), key = "limits.answer-bytes";
        /// Size of a request, up to 10 MiB
        limit_request_bytes: usize = "1572864", one("BYTES", values::size::<usize>), key = "limits.request-bytes";
        /// Time to receive a whole request, and for a client to read some of a response
        limit_request_seconds: usize = "30", one("SECONDS", values::whole_seconds::<usize>), key = "limits.request-seconds";
        /// Comparisons or operations in a transaction
        limit_txn_ops: usize = "128", one("COUNT", values::number::<usize>), key = "limits.txn-ops";
        /// Keys in a transaction's ranges, excluding the largest
        limit_txn_keys: usize = "1048576", one("COUNT", values::number::<usize>), key = "limits.txn-keys";
    }
    "Space and history" {
        /// Refuse writes when the state reaches this size; 0 selects the default, and a negative value no limit
        quota_backend_bytes: i64 = "2147483648", one("BYTES", values::size::<i64>);
        /// What the retention counts: periodic or revision
        auto_compaction_mode: String = "periodic", one("MODE", values::text), key = "auto-compaction.mode",
            needs = &["auto_compaction_retention"], exit_code = 1;
        /// History to keep: a duration, or a number of hours or revisions; 0 keeps all [default: 1h; with an id, 0]
        auto_compaction_retention: Option<String>, one("RETENTION", values::text), key = "auto-compaction.retention",
            exit_code = 1;
        /// Take a snapshot after this many log entries; 0 disables automatic snapshots
        snapshot_entries: u64 = "100000", one("COUNT", values::number::<u64>), key = "snapshots.entries";
        /// Also take a snapshot after this many bytes of log entries
        snapshot_bytes: u64 = "67108864", one("BYTES", values::size::<u64>), key = "snapshots.bytes";
        /// Log entries to keep before a snapshot, for slightly lagging followers
        snapshot_keep: u64 = "10000", one("COUNT", values::number::<u64>), key = "snapshots.keep-entries";
        /// Fixed bytes per second, each for writing, sending and receiving snapshots; 0 is unlimited [default:
        /// 32 MiB/s, and up to 512 MiB/s for transfers while writes stay fast]
        snapshot_rate: Option<u64>, one("BYTES", values::size::<u64>), key = "snapshots.rate";
    }
    "Backups" {
        /// If the data directory is empty, start a new cluster from this backup
        restore: Option<PathBuf>, input_file(), excludes = &["id"];
        /// If the cluster has this id, end its pause after a restore or a recovery
        resume: Option<u64>, one("HEX", cluster_id::parse);
        /// Write backups to this directory periodically
        backup_dir: Option<PathBuf>, dir();
        /// Time between backups, such as 30m or 6h
        backup_interval: Duration = "1h", one("TIME", values::backup_interval), needs = &["backup_dir"];
        /// Number of this node's backups to keep
        backup_keep: usize = "24", one("COUNT", values::positive), needs = &["backup_dir"];
    } extras {
        /// Keep a continuous, encrypted backup in this shared directory, or at s3://BUCKET/PREFIX
        archive: Option<String>, location();
        /// File with the archive's keys, in place of `QUORATE_ARCHIVE_KEY`
        archive_key_file: Option<PathBuf>, input_file(), needs = &["archive"];
        /// Longest time that a write waits for its upload [default: 5s]
        archive_interval: Option<Duration>, one("TIME", values::duration), needs = &["archive"];
        /// How far back the archive can restore [default: 7d]
        archive_retention: Option<Duration>, one("TIME", values::duration), needs = &["archive"];
    }
    "Queues, streams and service discovery" {
        /// Serve queues over the SQS protocol at this address, with TLS if the client port has it
        listen_sqs: Option<SocketAddr>, one("IP:PORT", values::listen_address);
        /// Serve streams over the Redis protocol at this address, with TLS if the client port has it
        listen_resp: Option<SocketAddr>, one("IP:PORT", values::listen_address);
        /// Address that SENTINEL gives Redis clients, if they reach this node through NAT or by name
        advertise_resp: Option<String>, one("HOST:PORT", values::host_and_port), needs = &["listen_resp"];
        /// Size of all queues and streams at which new messages are refused; 0 selects the default
        quota_message_bytes: u64 = "1073741824", one("BYTES", values::size::<u64>);
        /// Serve service discovery over DNS at this address, on UDP and TCP
        listen_dns: Option<SocketAddr>, one("IP:PORT", values::listen_address);
        /// Domain of the DNS names
        dns_domain: String = "quorate", one("DOMAIN", values::text);
        /// How long DNS keeps answering after the node has lost contact with a quorum
        dns_max_stale: u64 = "15", one("SECONDS", values::whole_seconds::<u64>);
        /// Largest DNS answer over UDP, for a client whose EDNS buffer is that large
        dns_max_udp_bytes: u16 = "8192", one("BYTES", values::size::<u16>);
        /// Prefix of the keys that hold service instances
        service_prefix: String = "services/", one("PREFIX", values::exact);
    }
    "Monitoring" {
        /// Serve Prometheus metrics at this address; the flag alone means 127.0.0.1:2381
        metrics: Option<SocketAddr>, one("IP:PORT", values::listen_address), bare = Some("127.0.0.1:2381");
        /// Listeners for /metrics, /health, /livez and /readyz only
        listen_metrics_urls: Vec<ListenUrl>, list("URLS", ListenUrl::parse_list);
        /// Log format: text or json
        log_format: LogFormat = "text", one("FORMAT", values::log_format);
        /// Export spans to this OpenTelemetry collector (OTLP over gRPC)
        otlp: Option<String>, one("URL", values::text);
        /// Record all inputs of the Raft core in this directory, for `quorate-sim flight`
        record: Option<PathBuf>, dir();
        /// Maximum size of the recording; the oldest data is dropped first
        record_bytes: u64 = "67108864", one("BYTES", values::record_bytes), needs = &["record"];
        /// Record only the length of client data, not its contents
        record_redact: bool, switch(), needs = &["record"];
        /// Also record the core's actions instead of only their digest; several times larger
        record_actions: bool, switch(), needs = &["record"];
    }
}
