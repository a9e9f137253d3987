//! The directory of a development cluster.
//!
//! ```text
//! cluster.toml         the cluster's settings; written last, so it marks a complete directory
//! lock                 held by the running `quorate dev`; contains its pid
//! ca/                  the certificate authority, with its key
//! node-N/node.toml     for `quorate serve --config`; rewritten at each start
//! node-N/*.pem, *.key  the node's certificate
//! node-N/store/        its data
//! node-N/log, log.1    its logs
//! node-N/flight        its flight recording, with `--record`
//! ```

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    num::NonZero,
    path::{Path, PathBuf},
    thread::available_parallelism,
    time::{Duration, Instant},
};

use quorate_coord_server::{Limits, upkeep::MAX_LEARNERS};
use quorate_core::NodeId;
use quorate_storage_redb::RedbStore;
use quorate_transport_quic::{ClusterId, pki::Ca};
use serde::{Deserialize, Deserializer, Serialize};

use crate::{
    Failure, Result,
    failure::Context as _,
    node::{
        config::{self, MAX_THREADS, Member, NodeConfig, Tls, cluster_id},
        store,
    },
};

/// The format of `cluster.toml` that this version reads and writes.
const FORMAT: u32 = 1;

const DEFAULT_NODES: u32 = 3;
const DEFAULT_PORT: u16 = 2379;

/// How long to wait for the ports of a previous run to be released.
const LINGER: Duration = Duration::from_secs(5);

/// A development cluster's directory, locked until this value is dropped.
#[derive(Debug)]
pub(crate) struct Layout {
    /// The path.
    pub(crate) dir: PathBuf,
    /// Its nodes, in order of their ids.
    pub(crate) nodes: Vec<DevNode>,
    /// Whether this run created the cluster.
    pub(crate) fresh: bool,
    /// The cluster's id.
    pub(crate) cluster: u64,
    _lock: File,
}

/// The directory and addresses of one node.
#[derive(Debug, Clone)]
pub(crate) struct DevNode {
    /// The node id.
    pub(crate) id: u64,
    /// The node's directory.
    pub(crate) dir: PathBuf,
    /// The client address.
    pub(crate) client: SocketAddr,
    /// The metrics address.
    pub(crate) metrics: Option<SocketAddr>,
}

/// `cluster.toml`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct ClusterFile {
    #[serde(deserialize_with = "format")]
    format: u32,
    #[serde(with = "cluster_id")]
    cluster: u64,
    nodes: u32,
    base_port: u16,
}

impl Layout {
    /// Opens the cluster in `dir`, or creates one if the directory is empty.
    ///
    /// # Errors
    /// If the directory is unusable, holds other files, is locked, has a different number of nodes or is
    /// damaged, or if a port is in use. Nothing is changed in these cases.
    pub(crate) fn open(dir: &Path, nodes: Option<u32>, base_port: Option<u16>) -> Result<Self> {
        let path = dir.join("cluster.toml");
        fs::create_dir_all(dir).map_err(|error| unwritable(dir, &error))?;
        if !path.exists() {
            is_empty(dir)?;
        }
        let lock = lock(dir)?;
        // Read only under the lock, because another process may have been creating the cluster.
        let found = match quorate_coord_server::text_file::read(&path) {
            Ok(text) => Some(config::from_toml::<ClusterFile>(&text, &path)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(Failure::new(format!("can't read {}: {error}", path.display()))),
        };
        let fresh = found.is_none();
        let mut file = match found {
            Some(file) => file,
            None => ClusterFile {
                format: FORMAT,
                cluster: cluster_id::random()?,
                nodes: nodes.unwrap_or(DEFAULT_NODES),
                base_port: DEFAULT_PORT,
            },
        };
        if let Some(nodes) = nodes.filter(|nodes| *nodes != file.nodes) {
            return Err(Failure::new(format!(
                "{} holds a cluster of {} nodes, not {nodes}: omit --nodes, or choose another directory with --data",
                dir.display(),
                file.nodes
            )));
        }
        let moved = base_port.is_some_and(|port| port != file.base_port);
        file.base_port = base_port.unwrap_or(file.base_port);
        let configs = file.configs()?;
        check_ports(&configs, if fresh { Duration::ZERO } else { LINGER })?;
        let written = if fresh { make(dir, &file, &configs) } else { resume(dir, &file, &configs, moved) };
        written?;
        let nodes = configs.iter().map(|config| DevNode {
            id: config.id,
            dir: node_dir(dir, config.id),
            client: config.listen_client,
            metrics: config.metrics,
        });
        Ok(Self { dir: dir.to_owned(), nodes: nodes.collect(), fresh, cluster: file.cluster, _lock: lock })
    }
}

impl DevNode {
    /// The file for `quorate serve --config`.
    pub(crate) fn config(&self) -> PathBuf {
        self.dir.join("node.toml")
    }
}

impl ClusterFile {
    /// Returns each node's configuration, with paths relative to the node's directory.
    fn configs(&self) -> Result<Vec<NodeConfig>> {
        let local = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let port = |id: u32| {
            u16::try_from(u32::from(self.base_port) + 10 * (id - 1)).ok().filter(|port| *port < u16::MAX - 1)
        };
        let mut members = Vec::new();
        for id in 1..=self.nodes {
            let port = port(id).ok_or_else(|| {
                Failure::new(format!(
                    "there is no port for node {id}: choose a lower --base-port than {}",
                    self.base_port
                ))
            })?;
            members.push((
                port,
                Member {
                    id: id.into(),
                    peer: local(port + 1).to_string(),
                    client: Some(format!("http://{}", local(port))),
                },
            ));
        }
        let cores = available_parallelism().map_or(1, NonZero::get);
        let all: Vec<Member> = members.iter().map(|(_, member)| member.clone()).collect();
        let config = |(port, member): (u16, Member)| NodeConfig {
            format: config::FORMAT,
            id: member.id,
            cluster: self.cluster,
            data: "store".into(),
            listen_client: local(port),
            listen_peer: local(port + 1),
            metrics: Some(local(port + 2)),
            listen_sqs: None,
            listen_resp: None,
            quota_message_bytes: None,
            listen_dns: None,
            dns_domain: None,
            dns_max_stale: None,
            service_prefix: None,
            threads: Some(share(cores, self.nodes)),
            tls: Some(Tls { ca: "ca.pem".into(), cert: "node.pem".into(), key: "node.key".into() }),
            client_tls: None,
            quota_backend_bytes: 0,
            auth_token_ttl: None,
            limits: Limits::default(),
            max_learners: MAX_LEARNERS,
            auto_compaction: None,
            snapshots: config::Snapshots::default(),
            members: all.clone(),
        };
        Ok(members.into_iter().map(config).collect())
    }

    fn write(&self, dir: &Path) -> Result {
        let head = "# A `quorate dev` cluster. The directory is unusable without this file.\n";
        config::write(&dir.join("cluster.toml"), head, self)
    }
}

/// Divides the cores among the nodes. If each node had a thread per core, they would spend most of their time
/// waking threads that wait for each other.
fn share(cores: usize, nodes: u32) -> u16 {
    (cores / nodes.max(1) as usize).clamp(1, MAX_THREADS.into()) as u16
}

/// First start: creates all files, `cluster.toml` last.
fn make(dir: &Path, file: &ClusterFile, configs: &[NodeConfig]) -> Result {
    let pki = |error: quorate_transport_quic::pki::PkiError| Failure::new(error.to_string());
    let ca = Ca::generate(ClusterId(file.cluster)).map_err(pki)?;
    ca.save(&dir.join("ca")).map_err(pki)?;
    for config in configs {
        let node = node_dir(dir, config.id);
        ca.issue(NodeId(config.id)).and_then(|issued| issued.save(&node)).map_err(pki)?;
        write_config(&node, config)?;
        let config = NodeConfig { data: node.join(&config.data), ..config.clone() };
        store::bootstrap(&config)?;
    }
    file.write(dir)
}

/// Later starts: checks that all files exist and belong to this cluster. The ports may have changed.
fn resume(dir: &Path, file: &ClusterFile, configs: &[NodeConfig], moved: bool) -> Result {
    let expected = quorate_storage_redb::Identity { cluster: file.cluster.into(), node: NodeId(0) };
    for config in configs {
        let node = node_dir(dir, config.id);
        for name in ["ca.pem", "node.pem", "node.key"] {
            if !node.join(name).exists() {
                return Err(Failure::new(format!("{} is missing: {ADVICE}", node.join(name).display())));
            }
        }
        let store = node.join(&config.data);
        let found = RedbStore::identity_in(&store)
            .map_err(|error| Failure::new(format!("{}: {error}", store.display())))?
            .ok_or_else(|| Failure::new(format!("{} holds no store any more: {ADVICE}", store.display())))?;
        let expected = quorate_storage_redb::Identity { node: NodeId(config.id), ..expected };
        if found != expected {
            return Err(Failure::new(format!(
                "{} is the store of {found}, not of {expected}: {ADVICE}",
                store.display()
            )));
        }
        write_config(&node, config)?;
    }
    if moved { file.write(dir) } else { Ok(()) }
}

const ADVICE: &str =
    "put the original files back, or keep this directory and start a separate cluster with another --data";

fn node_dir(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("node-{id}"))
}

fn write_config(node: &Path, config: &NodeConfig) -> Result {
    let head = "# `quorate dev` overwrites this file at each start. To change settings, edit a copy.\n";
    config::write(&node.join("node.toml"), head, config)
}

/// Fails unless `dir` is empty. A lone lock file, left by a start that failed early, is ignored.
fn is_empty(dir: &Path) -> Result {
    let entries = fs::read_dir(dir).context(format_args!("can't read {}", dir.display()))?;
    let mut ours = false;
    for entry in entries {
        let name = entry.context(format_args!("can't read {}", dir.display()))?.file_name();
        let name = name.to_string_lossy();
        match &*name {
            "lock" => {}
            "ca" => ours = true,
            name if name.starts_with("node-") => ours = true,
            _ => {
                return Err(Failure::new(format!(
                    "{} holds other files ({name}) and no cluster: choose another directory with --data",
                    dir.display()
                )));
            }
        }
    }
    if ours {
        return Err(Failure::new(format!(
            "{} has no cluster.toml: its first start did not finish, or the file was removed; put it back, or \
             delete the directory if nothing in it is needed",
            dir.display()
        )));
    }
    Ok(())
}

fn lock(dir: &Path) -> Result<File> {
    let path = dir.join("lock");
    let opened = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
    let mut file = opened.map_err(|error| unwritable(dir, &error))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let mut pid = String::new();
            let _unknown = file.read_to_string(&mut pid);
            return Err(Failure::new(format!(
                "another `quorate dev` (pid {}) is running in {}: stop it first, or choose another directory with --data",
                pid.trim(),
                dir.display()
            )));
        }
        Err(TryLockError::Error(error)) => {
            return Err(Failure::new(format!("can't lock {}: {error}", path.display())));
        }
    }
    let write = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
    write.map_err(|error| unwritable(dir, &error))?;
    Ok(file)
}

fn unwritable(dir: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("can't write to {}: {error}: choose another directory with --data", dir.display()))
}

/// Waits up to `patience` for all ports to be free.
fn check_ports(configs: &[NodeConfig], patience: Duration) -> Result {
    let deadline = Instant::now() + patience;
    for config in configs {
        let (client, peer) = (config.listen_client, config.listen_peer);
        loop {
            let metrics = config.metrics.map(TcpListener::bind).transpose();
            let taken = match (TcpListener::bind(client), UdpSocket::bind(peer), metrics) {
                (Ok(_), Ok(_), Ok(_)) => break,
                (Err(error), _, _) => {
                    format!("TCP port {} (node {}, clients): {error}", client.port(), config.id)
                }
                (_, Err(error), _) => {
                    format!("UDP port {} (node {}, peers): {error}", peer.port(), config.id)
                }
                (_, _, Err(error)) => {
                    let port = config.metrics.map_or(0, |address| address.port());
                    format!("TCP port {port} (node {}, metrics): {error}", config.id)
                }
            };
            if Instant::now() >= deadline {
                return Err(Failure::new(format!(
                    "{taken}: stop the process that uses it, or choose other ports with --base-port"
                )));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    Ok(())
}

fn format<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    match u32::deserialize(deserializer)? {
        FORMAT => Ok(FORMAT),
        other => {
            let message =
                format_args!("unknown format {other}; this version of quorate supports {FORMAT}").to_string();
            Err(serde::de::Error::custom(message))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a base port whose ports for three nodes are all free.
    fn free() -> u16 {
        loop {
            let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
            let file = ClusterFile { format: 1, cluster: 1, nodes: 3, base_port: port };
            if file.configs().is_ok_and(|configs| check_ports(&configs, Duration::ZERO).is_ok()) {
                return port;
            }
        }
    }

    fn refused(dir: &Path, nodes: Option<u32>, port: Option<u16>) -> String {
        let message = Layout::open(dir, nodes, port).unwrap_err().to_string();
        assert!(!message.contains('\n'), "{message}");
        message
    }

    #[test]
    fn a_cluster_is_resumed_also_on_other_ports() {
        let dir = tempfile::tempdir().unwrap();
        let dir = &dir.path().join("new/data");
        let port = free();
        let made = Layout::open(dir, None, Some(port)).unwrap();
        assert!(made.fresh && made.nodes.len() == 3);
        let config = NodeConfig::read(&made.nodes[1].config()).unwrap();
        assert_eq!((config.id, config.cluster), (2, made.cluster));
        assert_eq!((config.listen_client.port(), config.listen_peer.port()), (port + 10, port + 11));
        assert!(config.listen_client.ip().is_loopback() && config.listen_peer.ip().is_loopback());
        let cluster = made.cluster;
        drop(made);

        let port = free();
        let found = Layout::open(dir, Some(3), Some(port)).unwrap();
        assert!(!found.fresh && found.cluster == cluster && found.nodes[0].client.port() == port);
        drop(found);
        assert_eq!(Layout::open(dir, None, None).unwrap().nodes[2].client.port(), port + 20);
    }

    #[test]
    fn nodes_share_the_cores_and_each_has_one_at_least() {
        let shared = [(1, 3), (2, 3), (8, 3), (8, 1)].map(|(cores, nodes)| share(cores, nodes));
        assert_eq!(shared, [1, 1, 2, 8]);
    }

    #[test]
    fn another_count_a_second_dev_and_an_unknown_format_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let made = Layout::open(dir, Some(1), Some(free())).unwrap();
        let busy = refused(dir, None, None);
        assert!(busy.contains(&format!("another `quorate dev` (pid {})", std::process::id())), "{busy}");
        drop(made);
        assert!(refused(dir, Some(3), None).contains("a cluster of 1 nodes, not 3: omit --nodes"));
        let file = dir.join("cluster.toml");
        let text = fs::read_to_string(&file).unwrap();
        fs::write(&file, text.replace("format = 1", "format = 2")).unwrap();
        assert!(refused(dir, None, None).contains("unknown format 2; this version of quorate supports 1"));
    }

    #[test]
    fn missing_and_foreign_files_are_reported() {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        for dir in &dirs {
            Layout::open(dir.path(), Some(1), Some(free())).unwrap();
        }
        let [one, other] = dirs.each_ref().map(tempfile::TempDir::path);
        let store = "node-1/store/quorate.store";
        fs::copy(other.join(store), one.join(store)).unwrap();
        assert!(refused(one, None, None).contains("is the store of node 1 of cluster"));
        fs::write(one.join(store), "damaged").unwrap();
        assert!(refused(one, None, None).contains("node-1"), "{}", refused(one, None, None));
        fs::remove_file(one.join(store)).unwrap();
        assert!(refused(one, None, None).contains("holds no store any more"));
        fs::remove_file(one.join("node-1/node.key")).unwrap();
        assert!(refused(one, None, None).contains("node.key is missing"));
        fs::remove_file(one.join("cluster.toml")).unwrap();
        assert!(refused(one, None, None).contains("has no cluster.toml"));
        // None of the failed starts deleted anything.
        assert!(one.join("node-1/node.pem").exists());
    }

    #[test]
    fn an_unrelated_directory_and_a_file_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.tex"), "").unwrap();
        assert!(refused(dir.path(), None, None).contains("holds other files (thesis.tex)"));
        assert!(!dir.path().join("lock").exists());
        assert!(
            refused(&dir.path().join("thesis.tex"), None, None)
                .contains("choose another directory with --data")
        );
    }

    #[test]
    fn a_port_in_use_is_named_and_nothing_is_made() {
        let dir = tempfile::tempdir().unwrap();
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let message = refused(dir.path(), Some(1), Some(port));
        assert!(message.contains(&format!("TCP port {port} (node 1, clients)")), "{message}");
        assert!(message.ends_with("choose other ports with --base-port"), "{message}");
        assert!(!dir.path().join("node-1").exists());
        assert!(refused(dir.path(), Some(3), Some(65_530)).contains("there is no port for node 2"));
    }
}
