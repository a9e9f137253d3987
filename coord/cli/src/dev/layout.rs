//! The directory of a development cluster.
//!
//! ```text
//! cluster.toml         the cluster's settings; written last, so it marks a complete directory
//! lock                 held by the running `quorate dev`; contains its pid
//! secret               what the nodes authenticate each other with
//! node-N/node.toml     for `quorate serve --config`; rewritten at each start
//! node-N/store/        its data
//! node-N/log, log.1    its logs
//! node-N/flight        its flight recording, with `--record`
//! ```
//!
//! A directory of format 1 has `ca/` and a certificate in each node's directory in place of the secret.

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Read as _, Write as _},
    net::{TcpListener, UdpSocket},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use quorate::Secret;
use quorate_coord_server::text_file;
use quorate_core::NodeId;
use quorate_storage_redb::{Identity, RedbStore};

use super::config::{Addresses, ClusterFile};
use crate::{Failure, Result, admin::write_file, failure::Context as _};

const DEFAULT_NODES: u32 = 3;
const DEFAULT_PORT: u16 = 2379;

/// How long to wait for the ports of a previous run to be released.
const LINGER: Duration = Duration::from_secs(5);

/// A development cluster's directory, locked until this value is dropped.
#[derive(Debug)]
pub(crate) struct Layout {
    /// The path.
    pub(crate) dir: PathBuf,
    /// Its nodes, in order of their numbers.
    pub(crate) nodes: Vec<DevNode>,
    /// Whether this run created the cluster.
    pub(crate) fresh: bool,
    _lock: File,
}

/// The directory and addresses of one node.
#[derive(Debug, Clone)]
pub(crate) struct DevNode {
    /// The number in its name, from 1. Its id differs once it has replaced itself.
    pub(crate) number: u64,
    /// The node's directory.
    pub(crate) dir: PathBuf,
    pub(crate) addresses: Addresses,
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
        let found: Option<ClusterFile> = match text_file::read(&path) {
            Ok(text) => Some(
                text_file::from_toml(&text)
                    .map_err(|why| Failure::new(format!("{}, {why}", path.display())))?,
            ),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(Failure::new(format!("can't read {}: {error}", path.display()))),
        };
        let fresh = found.is_none();
        let mut file = found.unwrap_or(ClusterFile::new(nodes.unwrap_or(DEFAULT_NODES), DEFAULT_PORT));
        if let Some(nodes) = nodes.filter(|nodes| *nodes != file.nodes) {
            return Err(Failure::new(format!(
                "{} holds a cluster of {} nodes, not {nodes}: omit --nodes, or choose another directory with --data",
                dir.display(),
                file.nodes
            )));
        }
        let moved = base_port.is_some_and(|port| port != file.base_port);
        file.base_port = base_port.unwrap_or(file.base_port);
        let addresses = file.addresses()?;
        check_ports(&addresses, if fresh { Duration::ZERO } else { LINGER })?;
        let node = |(number, addresses): (u64, &Addresses)| DevNode {
            number,
            dir: dir.join(format!("node-{number}")),
            addresses: *addresses,
        };
        let nodes: Vec<DevNode> = (1..).zip(&addresses).map(node).collect();
        match file.cluster {
            Some(cluster) => nodes.iter().try_for_each(|node| node.check_identity(cluster))?,
            None if fresh => write_secret(&dir.join("secret"))?,
            None => {}
        }
        for node in &nodes {
            fs::create_dir_all(&node.dir).map_err(|error| unwritable(dir, &error))?;
            write_file(&node.config(), &file.node_config(node.number as usize, &addresses))?;
        }
        if fresh || moved {
            file.write(dir)?;
        }
        Ok(Self { dir: dir.to_owned(), nodes, fresh, _lock: lock })
    }
}

impl DevNode {
    /// The file for `quorate serve --config`.
    pub(crate) fn config(&self) -> PathBuf {
        self.dir.join("node.toml")
    }

    /// Checks that a node of format 1, which cannot replace itself, has its certificate and its own store.
    fn check_identity(&self, cluster: u64) -> Result {
        let mut files = ["ca.pem", "node.pem", "node.key"].into_iter().map(|name| self.dir.join(name));
        if let Some(missing) = files.find(|file| !file.exists()) {
            return Err(Failure::new(format!("{} is missing: {ADVICE}", missing.display())));
        }
        let store = self.dir.join("store");
        let expected = Identity { cluster: cluster.into(), node: NodeId(self.number) };
        let problem = match RedbStore::identity_in(&store).context(store.display())? {
            Some(found) if found == expected => return Ok(()),
            Some(found) => format!("is the store of {found}, not of {expected}"),
            None => "holds no store any more".to_owned(),
        };
        Err(Failure::new(format!("{} {problem}: {ADVICE}", store.display())))
    }
}

fn write_secret(path: &Path) -> Result {
    let secret = Secret::generate().context("can't generate a secret")?;
    let write = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        writeln!(file, "{}", secret.expose())?;
        file.sync_all()
    };
    write().context(format_args!("can't write {}", path.display()))
}

const ADVICE: &str =
    "put the original files back, or keep this directory and start a separate cluster with another --data";

/// Fails unless `dir` is empty. A lone lock file, left by a start that failed early, is ignored.
fn is_empty(dir: &Path) -> Result {
    let entries = fs::read_dir(dir).context(format_args!("can't read {}", dir.display()))?;
    let mut ours = false;
    for entry in entries {
        let name = entry.context(format_args!("can't read {}", dir.display()))?.file_name();
        let name = name.to_string_lossy();
        match &*name {
            "lock" => {}
            "ca" | "secret" => ours = true,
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
fn check_ports(nodes: &[Addresses], patience: Duration) -> Result {
    let deadline = Instant::now() + patience;
    for (number, Addresses { client, peer, metrics }) in (1..).zip(nodes) {
        loop {
            let taken = match (TcpListener::bind(client), UdpSocket::bind(peer), TcpListener::bind(metrics)) {
                (Ok(_), Ok(_), Ok(_)) => break,
                (Err(error), _, _) => format!("TCP port {} (node {number}, clients): {error}", client.port()),
                (_, Err(error), _) => format!("UDP port {} (node {number}, peers): {error}", peer.port()),
                (_, _, Err(error)) => {
                    format!("TCP port {} (node {number}, metrics): {error}", metrics.port())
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

#[cfg(test)]
mod tests {
    use quorate_coord_server::node::{Settings, settings::Sources};
    use quorate_core::{GroupId, Membership};

    use super::*;

    /// Returns a base port whose ports for three nodes are all free.
    fn free() -> u16 {
        loop {
            let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
            if ClusterFile::new(3, port)
                .addresses()
                .is_ok_and(|all| check_ports(&all, Duration::ZERO).is_ok())
            {
                return port;
            }
        }
    }

    fn settings(node: &DevNode) -> Settings {
        let settings = Sources::from_file(&node.config()).unwrap().settings().unwrap();
        settings.validate().unwrap();
        settings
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
        let second = settings(&made.nodes[1]);
        assert_eq!((second.id, second.peers.len()), (None, 3));
        assert_eq!(second.listen_client.to_string(), format!("127.0.0.1:{}", port + 10));
        assert_eq!(second.advertise, Some(format!("quic://127.0.0.1:{}", port + 11)));
        let secret = fs::read(second.secret_file.unwrap()).unwrap();
        drop(made);

        let port = free();
        let found = Layout::open(dir, Some(3), Some(port)).unwrap();
        assert!(!found.fresh && found.nodes[0].addresses.client.port() == port);
        assert_eq!(fs::read(dir.join("secret")).unwrap(), secret);
        drop(found);
        assert_eq!(Layout::open(dir, None, None).unwrap().nodes[2].addresses.client.port(), port + 20);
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
        fs::write(&file, text.replace("format = 2", "format = 3")).unwrap();
        assert!(
            refused(dir, None, None).contains("unknown format 3; this version of quorate supports 1 and 2")
        );
    }

    #[test]
    fn a_directory_of_format_1_resumes_unless_files_are_missing_or_foreign() {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        for (cluster, dir) in (7..).zip(&dirs) {
            let node = dir.path().join("node-1");
            let identity = Identity { cluster: cluster.into(), node: NodeId(1) };
            let groups = [(GroupId::default(), Membership::of_voters([NodeId(1)]))];
            RedbStore::create(node.join("store"), identity, &groups).unwrap().close().unwrap();
            for name in ["ca.pem", "node.pem", "node.key"] {
                fs::write(node.join(name), "").unwrap();
            }
            let text = format!("format = 1\ncluster = \"{cluster:016x}\"\nnodes = 1\nbase-port = 1\n");
            fs::write(dir.path().join("cluster.toml"), text).unwrap();
            drop(Layout::open(dir.path(), None, Some(free())).unwrap());
            let resumed = settings(&Layout::open(dir.path(), None, None).unwrap().nodes[0]);
            assert_eq!((resumed.id, resumed.cluster), (Some(1), Some(cluster)));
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
    fn a_port_in_use_is_reported_before_nodes_are_created() {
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
