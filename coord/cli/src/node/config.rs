//! A node's configuration, from a TOML file or the equivalent flags.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::Write as _,
    net::SocketAddr,
    num::NonZeroU64,
    path::{Path, PathBuf},
};

use quorate_coord_api::support::input;
use quorate_coord_client::Endpoint;
use quorate_coord_server::{
    Limits, QUOTA_BYTES, text_file,
    upkeep::{AutoCompaction, MAX_LEARNERS},
};
use quorate_runtime_tokio::{SnapshotConfigError, SnapshotLimits, SnapshotPolicy};
use quorate_storage_redb::RedbStore;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tracing::warn;

use crate::{Failure, Result, failure::Context as _, values};

/// The format of the file that this version reads and writes.
pub(crate) const FORMAT: u32 = 1;

/// Default listen address for clients: loopback only.
pub(crate) const DEFAULT_CLIENT: &str = "127.0.0.1:2379";

/// Default listen address for peers: loopback only.
pub(crate) const DEFAULT_PEER: &str = "127.0.0.1:2380";

/// Listen address for `--metrics` without a value: loopback only.
pub(crate) const DEFAULT_METRICS: &str = "127.0.0.1:2381";

/// Upper limit on `threads`: more than any machine can use, but few enough to spawn.
pub(crate) const MAX_THREADS: u16 = 1_024;

/// One node's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct NodeConfig {
    /// The file format version: 1.
    #[serde(deserialize_with = "format")]
    pub(crate) format: u32,
    /// The node id: at least 1, and never used before in this cluster.
    #[serde(deserialize_with = "node_id")]
    pub(crate) id: u64,
    /// The cluster's id: 16 hexadecimal digits.
    #[serde(with = "cluster_id")]
    pub(crate) cluster: u64,
    /// The directory of the node's store.
    pub(crate) data: PathBuf,
    /// Listen address for clients (TCP).
    #[serde(default = "default_client", deserialize_with = "listen_address")]
    pub(crate) listen_client: SocketAddr,
    /// Listen address for peers (UDP).
    #[serde(default = "default_peer", deserialize_with = "listen_address")]
    pub(crate) listen_peer: SocketAddr,
    /// Listen address for Prometheus metrics (TCP, HTTP), if enabled.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "some_listen_address")]
    pub(crate) metrics: Option<SocketAddr>,
    // These are described in `ProtocolArgs`.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "some_listen_address")]
    pub(crate) listen_sqs: Option<SocketAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "some_listen_address")]
    pub(crate) listen_resp: Option<SocketAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) quota_message_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "some_listen_address")]
    pub(crate) listen_dns: Option<SocketAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) dns_domain: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) dns_max_stale: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) service_prefix: Option<String>,
    /// Worker threads for clients and peers; one per core by default. A single thread uses the least CPU per
    /// request, but limits the node to one core. Disk I/O and the state machine have their own threads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) threads: Option<u16>,
    /// Certificates for peer connections. A single-node cluster needs none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) tls: Option<Tls>,
    /// Certificates for the client port. Without them, clients are served without TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) client_tls: Option<ClientTls>,
    /// State size in bytes at which writes are refused. 0 selects etcd's default of 2 GiB, and a negative
    /// value disables the quota. Same as etcd's `quota-backend-bytes`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) quota_backend_bytes: i64,
    /// Seconds for which an unused auth token stays valid; 0 selects the default of 300, as in etcd.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) auth_token_ttl: Option<u64>,
    /// Maximum number of learners. Same as etcd's `max-learners`.
    #[serde(default = "max_learners", skip_serializing_if = "is_max_learners")]
    pub(crate) max_learners: usize,
    /// Automatic compaction of old revisions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) auto_compaction: Option<Compaction>,
    /// When to take snapshots, and how much of the log to keep.
    #[serde(default, skip_serializing_if = "Snapshots::is_default")]
    pub(crate) snapshots: Snapshots,
    /// Limits on the resources that clients may use on this node.
    #[serde(default, skip_serializing_if = "is_usual")]
    pub(crate) limits: Limits,
    /// All initial members, including this node. A node that joins later lists at least one existing member.
    pub(crate) members: Vec<Member>,
}

/// Certificate files, in PEM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Tls {
    /// The cluster's certificate authority.
    #[serde(deserialize_with = "path")]
    pub(crate) ca: PathBuf,
    /// The node's certificate.
    #[serde(deserialize_with = "path")]
    pub(crate) cert: PathBuf,
    /// Its private key.
    #[serde(deserialize_with = "path")]
    pub(crate) key: PathBuf,
}

/// Certificate files for the client port, in PEM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClientTls {
    /// The server certificate. Same as etcd's `cert-file`.
    #[serde(deserialize_with = "path")]
    pub(crate) cert: PathBuf,
    /// Its private key. Same as etcd's `key-file`.
    #[serde(deserialize_with = "path")]
    pub(crate) key: PathBuf,
    /// If set, clients must present a certificate from one of these CAs. Same as etcd's `trusted-ca-file`.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "some_path")]
    pub(crate) ca: Option<PathBuf>,
}

impl ClientTls {
    /// Returns all configured paths.
    pub(crate) fn files(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        [&mut self.cert, &mut self.key].into_iter().chain(&mut self.ca)
    }
}

/// History retention. Same as etcd's `auto-compaction-mode` and `auto-compaction-retention`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Compaction {
    /// `periodic` or `revision`.
    #[serde(default = "periodic")]
    pub(crate) mode: String,
    /// A duration such as `1h`, a number of hours, or a number of revisions. 0 keeps all history.
    #[serde(deserialize_with = "text_or_number")]
    pub(crate) retention: String,
}

fn text_or_number<'de, D: serde::Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "a time such as \"1h\", or a number")]
    enum Either {
        Text(String),
        Number(u64),
    }
    Ok(match Either::deserialize(from)? {
        Either::Text(text) => text,
        Either::Number(number) => number.to_string(),
    })
}

impl Compaction {
    /// Converts the settings to the compaction controller's type.
    pub(crate) fn parse(&self) -> Result<Option<AutoCompaction>> {
        AutoCompaction::parse(&input::trim(&self.mode).to_ascii_lowercase(), input::trim(&self.retention))
            .map_err(|error| Failure::new(format!("auto-compaction: {error}")))
    }
}

/// When a node takes automatic snapshots, and how much of the log it keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub(crate) struct Snapshots {
    /// Entries between snapshots; 0 disables automatic snapshots. Same as etcd's `snapshot-count`.
    pub(crate) entries: u64,
    /// Bytes of entries that also trigger a snapshot.
    pub(crate) bytes: u64,
    /// Entries kept before a snapshot, for slightly lagging followers. Same as etcd's
    /// `snapshot-catchup-entries`.
    pub(crate) keep_entries: u64,
    /// A fixed rate limit in bytes per second, applied separately to taking, sending and receiving snapshots. 0 is
    /// unlimited, which can slow down clients. If it is absent, transfers adapt their rate to write latency.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rate: Option<u64>,
}

/// Default of [`Snapshots::entries`].
pub(crate) const SNAPSHOT_ENTRIES: u64 = 100_000;
/// Default of [`Snapshots::bytes`].
pub(crate) const SNAPSHOT_BYTES: u64 = 64 << 20;
/// Default of [`Snapshots::keep_entries`].
pub(crate) const SNAPSHOT_KEEP: u64 = 10_000;
/// The rate without [`Snapshots::rate`], and the factor by which transfers may then exceed it.
const SNAPSHOT_RATE: u64 = 32 << 20;
const SNAPSHOT_SPEEDUP: u32 = 16;

impl Default for Snapshots {
    fn default() -> Self {
        Self { entries: SNAPSHOT_ENTRIES, bytes: SNAPSHOT_BYTES, keep_entries: SNAPSHOT_KEEP, rate: None }
    }
}

impl Snapshots {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Converts the settings to the runtime's policy.
    pub(crate) fn policy(self) -> SnapshotPolicy {
        let Self { entries, bytes, keep_entries, rate: _ } = self;
        let policy = SnapshotPolicy { keep_entries, ..SnapshotPolicy::default() };
        if entries == 0 {
            SnapshotPolicy { automatic: false, ..policy }
        } else {
            SnapshotPolicy { entries, bytes, ..policy }
        }
    }

    /// Returns the process-wide snapshot limits.
    pub(crate) fn limits(self) -> SnapshotLimits {
        let rate = NonZeroU64::new(self.rate.unwrap_or(SNAPSHOT_RATE));
        SnapshotLimits { take_rate: rate, send_rate: rate, receive_rate: rate, ..SnapshotLimits::default() }
    }

    /// Returns the factor by which transfers may exceed [`Self::limits`]. A configured rate is never exceeded.
    pub(crate) const fn max_speedup(self) -> u32 {
        if self.rate.is_some() { 1 } else { SNAPSHOT_SPEEDUP }
    }

    pub(super) fn validate(self) -> Result<()> {
        let wrong = |error: SnapshotConfigError| Failure::new(error.to_string());
        self.policy().validate().map_err(wrong)?;
        let least = self.limits().chunk_bytes as u64;
        if let Some(rate) = self.rate.filter(|rate| (1..least).contains(rate)) {
            return Err(Failure::new(format!("snapshots: rate must be 0 or at least {least}, not {rate}")));
        }
        self.limits().validate().map_err(wrong)
    }
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Member {
    /// The node id.
    #[serde(deserialize_with = "node_id")]
    pub(crate) id: u64,
    /// The peer address, in `PeerAddress` syntax. A host name is resolved on each dial.
    #[serde(deserialize_with = "host_port")]
    pub(crate) peer: String,
    /// The client URL advertised in the member list.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "client_url")]
    pub(crate) client: Option<String>,
}

impl NodeConfig {
    /// Reads a file. Relative paths in it are relative to the file.
    ///
    /// # Errors
    /// If the file is unreadable or invalid. The error names the file, the line and the field.
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let text = text_file::read(path).context(format_args!("can't read {}", path.display()))?;
        let mut config: Self = from_toml(&text, path)?;
        config.validate().map_err(|error| Failure::new(format!("{}: {error}", path.display())))?;
        let folder = path.parent().unwrap_or(Path::new("."));
        // An empty `data` is a mistake, unless a store already exists where it points.
        if is_blank(&config.data) && matches!(RedbStore::identity_in(folder.join(&config.data)), Ok(None)) {
            config.data = from_toml::<RequiredData>(&text, path)?.data;
        } else if config.data.as_os_str().is_empty() {
            config.data = ".".into();
        }
        let Self { data, tls, client_tls, .. } = &mut config;
        let certificates = tls.iter_mut().flat_map(|Tls { ca, cert, key }| [ca, cert, key]);
        let clients = client_tls.iter_mut().flat_map(ClientTls::files);
        for file in certificates.chain(clients).chain([data]) {
            *file = folder.join(&*file);
        }
        Ok(config)
    }

    /// Checks the constraints between fields.
    pub(crate) fn validate(&self) -> Result<()> {
        let mut ids = BTreeSet::new();
        for member in &self.members {
            if !ids.insert(member.id) {
                return Err(Failure::new(format!("members: node {} is listed twice", member.id)));
            }
        }
        if !ids.contains(&self.id) {
            return Err(Failure::new(format!("members: this node, id {}, is not listed", self.id)));
        }
        if self.members.len() > 1 && self.tls.is_none() {
            return Err(Failure::new("tls: a node that has peers needs ca, cert and key"));
        }
        validate_threads(self.threads)?;
        self.auto_compaction.as_ref().map_or(Ok(None), Compaction::parse)?;
        self.limits.check().map_err(|error| Failure::new(format!("limits: {error}")))?;
        self.snapshots.validate()
    }

    /// Logs the client URLs that clients can't use. They are only advertised, so the node runs regardless.
    pub(crate) fn warn_of_invalid_urls(&self) {
        for Member { id, client, .. } in &self.members {
            if let Some(Err(error)) = client.as_deref().map(str::parse::<Endpoint>) {
                warn!(member = id, %error, "clients can't use the `client` URL in [[members]]");
            }
        }
    }

    /// Returns the state size quota, in bytes.
    pub(crate) fn quota(&self) -> u64 {
        quota(self.quota_backend_bytes)
    }
}

/// Converts a `quota-backend-bytes` setting to bytes.
pub(super) fn quota(setting: i64) -> u64 {
    match setting {
        0 => QUOTA_BYTES,
        quota => u64::try_from(quota).unwrap_or(u64::MAX),
    }
}

pub(super) fn validate_threads(threads: Option<u16>) -> Result {
    match threads.filter(|threads| !(1..=MAX_THREADS).contains(threads)) {
        Some(threads) => {
            Err(Failure::new(format!("threads: must be from 1 to {MAX_THREADS}, not {threads}")))
        }
        None => Ok(()),
    }
}

/// The `data` setting alone, which must not be empty.
#[derive(Deserialize)]
struct RequiredData {
    #[serde(deserialize_with = "path")]
    data: PathBuf,
}

/// Parses TOML. An error names the file, the line and the setting.
pub(crate) fn from_toml<T: DeserializeOwned>(text: &str, path: &Path) -> Result<T> {
    text_file::from_toml(text).map_err(|error| Failure::new(format!("{}, {error}", path.display())))
}

/// Atomically and durably writes a TOML file that starts with `head`.
pub(crate) fn write(path: &Path, head: &str, content: &impl Serialize) -> Result {
    let text = toml::to_string(content).context(path.display())?;
    let new = path.with_extension("new");
    let write = || {
        let mut file = File::create(&new)?;
        file.write_all(head.as_bytes())?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, path)?;
        File::open(path.parent().unwrap_or(path))?.sync_all()
    };
    write().context(format_args!("can't write {}", path.display()))
}

pub(crate) fn periodic() -> String {
    "periodic".into()
}

const fn max_learners() -> usize {
    MAX_LEARNERS
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_max_learners(count: &usize) -> bool {
    *count == MAX_LEARNERS
}

fn is_usual(limits: &Limits) -> bool {
    *limits == Limits::default()
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_zero(quota: &i64) -> bool {
    *quota == 0
}

pub(crate) fn default_client() -> SocketAddr {
    #[expect(clippy::unwrap_used, reason = "a constant")]
    DEFAULT_CLIENT.parse().unwrap()
}

pub(crate) fn default_peer() -> SocketAddr {
    #[expect(clippy::unwrap_used, reason = "a constant")]
    DEFAULT_PEER.parse().unwrap()
}

fn format<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    match u32::deserialize(deserializer)? {
        FORMAT => Ok(FORMAT),
        other => Err(serde::de::Error::custom(format_args!(
            "unknown format {other}; this version supports {FORMAT}"
        ))),
    }
}

fn node_id<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    match u64::deserialize(deserializer)? {
        0 => Err(serde::de::Error::custom("node ids start at 1")),
        id => Ok(id),
    }
}

fn host_port<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    values::peer(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

/// An empty URL counts as absent.
fn client_url<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Some(input::url(&String::deserialize(deserializer)?)).filter(|url| !url.is_empty()))
}

fn listen_address<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    values::listen_address(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

fn some_listen_address<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<SocketAddr>, D::Error> {
    listen_address(from).map(Some)
}

fn path<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<PathBuf, D::Error> {
    let path = PathBuf::deserialize(deserializer)?;
    if is_blank(&path) { Err(serde::de::Error::custom("the path is empty")) } else { Ok(path) }
}

fn some_path<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<PathBuf>, D::Error> {
    path(deserializer).map(Some)
}

fn is_blank(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().trim_ascii().is_empty()
}

/// A cluster id is written as 16 hexadecimal digits, as etcd shows it.
pub(crate) mod cluster_id {
    use std::{fs::File, io::Read as _};

    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    use crate::failure::{Context as _, Result as Outcome};

    /// Generates a random, nonzero id.
    pub(crate) fn random() -> Outcome<u64> {
        let mut bytes = [0; 8];
        let read = File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
        read.context("can't generate a cluster id: /dev/urandom")?;
        Ok(u64::from_ne_bytes(bytes).max(1))
    }

    /// Formats a store's 128-bit cluster id.
    pub(crate) fn show_wide(id: u128) -> String {
        u64::try_from(id).map_or_else(|_| format!("{id:032x}"), show)
    }

    /// Parses an id. Zero is invalid.
    pub(crate) fn parse(text: &str) -> Result<u64, String> {
        let text = quorate_coord_api::support::input::trim(text);
        let digits = text.len() == 16 && text.bytes().all(|b| b.is_ascii_hexdigit());
        match u64::from_str_radix(text, 16) {
            Ok(id) if digits && id > 0 => Ok(id),
            _ => Err(format!("\"{text}\" is not a cluster id: 16 hexadecimal digits, not all zero")),
        }
    }

    /// Formats an id.
    pub(crate) fn show(id: u64) -> String {
        format!("{id:016x}")
    }

    pub(crate) fn serialize<S: Serializer>(id: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&show(*id))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        parse(&String::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"format = 1
id = 2
cluster = "00c0ffee00c0ffee"
data = "store"
listen-client = "127.0.0.1:2389"
metrics = "127.0.0.1:2391"
threads = 3

[tls]
ca = "../ca.pem"
cert = "cert.pem"
key = "key.pem"

[client-tls]
cert = "client/cert.pem"
key = "client/key.pem"
ca = "/etc/clients.pem"

[[members]]
id = 1
peer = "127.0.0.1:2380"

[[members]]
id = 2
peer = "localhost:2390"
client = "http://127.0.0.1:2389"
"#;

    fn read(text: &str) -> Result<NodeConfig> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        fs::write(&path, text).unwrap();
        NodeConfig::read(&path)
    }

    fn refused(from: &str, to: &str) -> String {
        assert!(GOOD.contains(from));
        let message = read(&GOOD.replacen(from, to, 1)).unwrap_err().to_string();
        assert!(!message.contains('\n'), "{message}");
        message.split_once("node.toml").unwrap().1.to_owned()
    }

    #[test]
    fn a_valid_file_round_trips() {
        let config = read(GOOD).unwrap();
        assert_eq!((config.id, config.cluster), (2, 0x00c0_ffee_00c0_ffee));
        assert_eq!(config.listen_peer.to_string(), DEFAULT_PEER);
        assert_eq!(config.metrics.map(|address| address.port()), Some(2391));
        assert_eq!(config.threads, Some(3));
        assert!(config.data.is_absolute() && config.data.ends_with("store"));
        let clients = config.client_tls.as_ref().unwrap();
        assert_eq!(clients.cert, config.data.with_file_name("client/cert.pem"));
        assert_eq!(clients.ca.as_deref(), Some(Path::new("/etc/clients.pem")));
        assert_eq!(read(&toml::to_string(&config).unwrap()).unwrap(), config);
        assert_eq!(config.snapshots.policy(), SnapshotPolicy::default());
        assert_eq!(config.snapshots.limits(), SnapshotLimits::default());
    }

    #[test]
    fn snapshot_settings_are_applied_and_validated() {
        let with = |text: &str| read(&GOOD.replacen("[tls]", &format!("[snapshots]\n{text}\n[tls]"), 1));
        let config = with("entries = 500\nkeep-entries = 7").unwrap();
        let policy = config.snapshots.policy();
        assert!(policy.automatic);
        assert_eq!((policy.entries, policy.bytes, policy.keep_entries), (500, SNAPSHOT_BYTES, 7));
        assert_eq!(read(&toml::to_string(&config).unwrap()).unwrap(), config);
        assert!(!with("entries = 0").unwrap().snapshots.policy().automatic);
        let message = with("bytes = 0").unwrap_err().to_string();
        assert!(message.ends_with("snapshots: bytes must be at least 1, not 0"), "{message}");
        let limits = with("rate = 1048576").unwrap().snapshots.limits();
        assert_eq!([limits.take_rate, limits.send_rate, limits.receive_rate], [NonZeroU64::new(1 << 20); 3]);
        assert_eq!(with("entries = 5").unwrap().snapshots.max_speedup(), SNAPSHOT_SPEEDUP);
        assert_eq!(with("rate = 33554432").unwrap().snapshots.max_speedup(), 1);
        assert_eq!(with("rate = 0").unwrap().snapshots.limits().send_rate, None);
        let message = with("rate = 1000").unwrap_err().to_string();
        assert!(message.ends_with("snapshots: rate must be 0 or at least 131072, not 1000"), "{message}");
        let message = with("count = 5").unwrap_err().to_string();
        assert!(message.contains("unknown field `count`"), "{message}");
    }

    #[test]
    fn errors_name_file_line_and_field() {
        assert_eq!(
            refused("id = 2", "id = \"two\""),
            ", line 2: invalid type: string \"two\", expected u64 (at `id = \"two\"`)"
        );
        let unknown = refused("listen-client", "listen-clients");
        assert!(
            unknown.starts_with(", line 5: unknown field `listen-clients`, expected one of"),
            "{unknown}"
        );
        assert_eq!(
            refused("format = 1", "format = 7"),
            ", line 1: unknown format 7; this version supports 1 (at `format = 7`)"
        );
        assert!(refused("id = 2\n", "").contains("missing field `id`"));
        assert!(refused("00c0ffee00c0ffee", "c0ffee").contains("line 3: \"c0ffee\" is not a cluster id"));
        assert!(refused("127.0.0.1:2389", "127.0.0.1").contains("line 5: invalid socket address"));
        let message = refused("localhost:2390", "localhost");
        assert_eq!(
            message,
            ", line 25: \"localhost\" is not the address of a peer: IP:PORT, [IPv6]:PORT or NAME:PORT, with a port from 1 to \
             65535 (at `peer = \"localhost\"`)"
        );
        assert!(refused("127.0.0.1:2391", "2391").contains("line 6: invalid socket address"));
        for wrong in ["threads = 0", "threads = 1025"] {
            assert!(refused("threads = 3", wrong).starts_with(": threads: must be from 1 to 1024, not "));
        }
        assert!(refused("id = 1", "id = 0").contains("line 20: node ids start at 1"));
        assert_eq!(refused("id = 1", "id = 2"), ": members: node 2 is listed twice");
        assert_eq!(refused("id = 2", "id = 3"), ": members: this node, id 3, is not listed");
        assert!(refused("id = 2", "id = = 2").contains("line 2: "));
        assert!(refused("key = \"client/key.pem\"\n", "").contains("line 14: missing field `key`"));
        let (before, tls) = GOOD.split_once("[tls]").unwrap();
        let members = tls.split_once("\n\n").unwrap().1;
        let message = read(&format!("{before}{members}")).unwrap_err().to_string();
        assert!(
            message.ends_with("node.toml: tls: a node that has peers needs ca, cert and key"),
            "{message}"
        );
    }

    #[test]
    fn a_missing_file_is_named() {
        let message = NodeConfig::read(Path::new("no/such.toml")).unwrap_err().to_string();
        assert!(message.starts_with("can't read no/such.toml: "), "{message}");
    }
}
