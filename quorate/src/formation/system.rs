//! The real [`Environment`]: a QUIC port and a directory in the file system.

use std::{
    fs::{self, DirBuilder},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{GroupId, LogId, Membership, NodeId};
use quorate_runtime_tokio::BoxFuture;
use quorate_storage_redb::{self as storage, ArchiveReader, DirectoryLock, Identity, RedbStore};
use quorate_transport_quic::{BindError, CallError, ClusterId, Credentials, PeerAddress, PeerPort};
use tokio::{
    sync::Mutex,
    task::spawn_blocking,
    time::{Instant, sleep},
};
use tracing::warn;

use super::{address::Address, state::pending_file};
use crate::{
    env::{
        Disk, Environment, Handler, Network, StateDir, SystemRandom,
        space::make_room_to_start,
        state_dir::{self, Contents, Subdirectory, has_state},
    },
    error::{Error, Result},
    members::{
        PeerControl,
        control::{Clock as _, SystemClock, micros},
    },
    settings::replace_file,
};

pub(crate) const NODE_FILE: &str = "quorate.node";

/// This file exists while a recovery changes the directory.
pub(crate) const RECOVERING: &str = "quorate.recovering";

/// The start of the name of a subdirectory with the files from before a recovery. A number follows.
pub(crate) const BEFORE_RECOVERY: &str = "before-recovery-";

/// The temporary files of `quorate restore` and of [`RedbStore::restore`].
const RESTORE_FILES: [&str; 2] = ["restore.tmp", "quorate.store.new"];

/// The start of the name of a subdirectory that holds an earlier store. The id of the store's successor follows.
pub(crate) const FORMER_DATA: &str = "before-node-";

/// The store's page cache, in bytes. It is small because only lagging followers cause reads of the log, and
/// those are sequential.
pub(super) const STORE_CACHE: usize = 4 << 20;

/// How long to wait for a port that is in use. After a shutdown, a child process that is being spawned may still
/// share the old socket.
const BIND_TIMEOUT: Duration = Duration::from_secs(1);

/// Binds the port and locks the directory. The directory is created last, so a bad setting leaves nothing behind.
pub(crate) async fn environment(
    dir: PathBuf,
    state: Contents,
    advertise: Option<&Address>,
    listen: Option<SocketAddr>,
    credentials: Option<&Credentials>,
) -> Result<Environment> {
    let network: Option<Arc<dyn Network>> = match advertise {
        Some(advertise) => Some(Arc::new(open_port(advertise, listen, credentials).await?)),
        None => None,
    };
    let lock = lock(&dir).map_err(|error| Error::Start(format!("{}: {error}", dir.display())))?;

    if dir.join(RECOVERING).exists() {
        let why = "a recovery of this directory was interrupted. Run `quorate cluster recover` again";
        return Err(Error::Start(format!("{}: {why}", dir.display())));
    }

    // Starting a node writes to the disk, so it needs the reserved space if something else has filled the disk.
    make_room_to_start(&dir);

    let disk = Directory { path: dir.into(), state, lock: Arc::new(Mutex::new(Some(lock))) };
    Ok(Environment {
        network,
        disk: Arc::new(disk),
        random: Arc::new(SystemRandom),
        clock: Arc::new(SystemClock),
    })
}

/// Binds the peer port. If it is in use, retries for up to [`BIND_TIMEOUT`].
async fn open_port(
    advertise: &Address,
    listen: Option<SocketAddr>,
    credentials: Option<&Credentials>,
) -> Result<PeerPort> {
    let Some(credentials) = credentials else {
        return Err(Error::Config(
            "a node with an advertised address needs the cluster's secret. Create one with `quorate secret` \
             or `openssl rand -hex 32`, and give the same one to every node"
                .into(),
        ));
    };

    let deadline = Instant::now() + BIND_TIMEOUT;
    loop {
        match bind(advertise, listen, credentials) {
            Ok(port) => return Ok(port),
            Err(BindError::Listen { error, .. })
                if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {}
            Err(error) => return Err(Error::Start(error.to_string())),
        }
        sleep(BIND_TIMEOUT / 50).await;
    }
}

fn bind(
    advertise: &Address,
    listen: Option<SocketAddr>,
    credentials: &Credentials,
) -> Result<PeerPort, BindError> {
    if let Some(listen) = listen {
        return PeerPort::bind(listen, credentials);
    }

    let port = match advertise.parsed() {
        PeerAddress::Socket(address) => address.port(),
        PeerAddress::Name { port, .. } => *port,
        PeerAddress::Any(_) => unreachable!("a parsed address has no alternatives"),
    };
    bind_towards(advertise, port, credentials)
}

/// Binds `port` on loopback if `address` is there, and otherwise on all interfaces.
pub(super) fn bind_towards(
    address: &Address,
    port: u16,
    credentials: &Credentials,
) -> Result<PeerPort, BindError> {
    let at = |ip: IpAddr| PeerPort::bind(SocketAddr::new(ip, port), credentials);
    match address.parsed() {
        PeerAddress::Socket(address) if address.ip().is_loopback() => at(address.ip()),
        PeerAddress::Name { host, .. } if host == "localhost" => at(Ipv4Addr::LOCALHOST.into()),
        _ => match at(Ipv6Addr::UNSPECIFIED.into()) {
            Err(BindError::Listen { .. }) => at(Ipv4Addr::UNSPECIFIED.into()),
            result => result,
        },
    }
}

/// Records in the directory of a stopped node that its store, which has this identity, has just been restored. Not a
/// stable interface.
///
/// # Errors
/// If the node file cannot be written.
pub fn note_restore(dir: &Path, cluster: u64, id: NodeId) -> io::Result<()> {
    note_pending(dir, cluster, id, LogId::ZERO)
}

/// Like [`note_restore`], for a store whose log ended with `recovered_log` before a recovery.
pub(crate) fn note_pending(dir: &Path, cluster: u64, id: NodeId, recovered_log: LogId) -> io::Result<()> {
    write_node_file(dir, &pending_file(cluster, id, micros(SystemClock.wall()), recovered_log))
}

fn write_node_file(dir: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_file(&dir.join(NODE_FILE), bytes)
}

/// Creates the directory if necessary, and locks it.
fn lock(dir: &Path) -> io::Result<DirectoryLock> {
    if dir.metadata().is_ok_and(|found| !found.is_dir()) {
        return Err(io::Error::new(
            io::ErrorKind::NotADirectory,
            "it is a file; choose a directory for the node's data",
        ));
    }

    // Only the owner may read the data.
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    RedbStore::lock_directory(dir).map_err(io::Error::other)
}

impl Network for PeerPort {
    fn serve(&self, handler: Handler) {
        Self::serve(self, handler);
    }

    fn call(&self, address: &PeerAddress, request: Bytes) -> BoxFuture<Result<Bytes, String>> {
        let call = Self::call(self, address, request);
        Box::pin(async move {
            call.await.map_err(|error| match error {
                CallError::Unreachable { .. } => format!("{error} (over UDP)"),
                error => error.to_string(),
            })
        })
    }

    fn transport(&self, cluster: u64, id: NodeId) -> Arc<dyn PeerControl> {
        Arc::new(Self::transport(self, ClusterId(cluster), id))
    }

    fn set_credentials(&self, credentials: &Credentials) -> Result<(), String> {
        Self::set_credentials(self, credentials).map_err(|error| error.to_string())
    }

    fn close(&self) -> BoxFuture<()> {
        let port = self.clone();
        Box::pin(async move { Self::close(&port).await })
    }
}

#[derive(Debug)]
struct Directory {
    path: Arc<Path>,
    state: Contents,
    /// The locked directory, or `None` once it is released. The mutex orders the jobs.
    lock: Arc<Mutex<Option<DirectoryLock>>>,
}

impl Directory {
    /// Runs a blocking job. It holds the directory until it ends, even if its caller is cancelled.
    fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Path, &mut Option<DirectoryLock>) -> T + Send + 'static,
    ) -> BoxFuture<T> {
        let path = self.path.clone();
        let lock = self.lock.clone();
        Box::pin(async move {
            let mut held = lock.lock_owned().await;
            match spawn_blocking(move || job(&path, &mut held)).await {
                Ok(result) => result,
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The runtime is shutting down, and will drop this future.
                Err(_) => std::future::pending().await,
            }
        })
    }
}

impl Disk for Directory {
    fn read_note(&self, name: &str) -> Vec<u8> {
        fs::read(self.path.join(name)).unwrap_or_default()
    }

    fn write_note(&self, name: &str, bytes: &[u8]) {
        if let Err(error) = crate::env::notes::write(&self.path, name, bytes) {
            warn!(%error, "cannot write {}", self.path.join(name).display());
        }
    }

    fn describe(&self) -> String {
        self.path.display().to_string()
    }

    fn read(&self) -> BoxFuture<io::Result<Option<Vec<u8>>>> {
        self.run(|dir, _| match fs::read(dir.join(NODE_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        })
    }

    fn write(&self, bytes: Vec<u8>) -> BoxFuture<io::Result<()>> {
        self.run(move |dir, held| {
            if held.is_none() {
                return Err(io::Error::other("the node has stopped"));
            }

            write_node_file(dir, &bytes)
        })
    }

    fn identity(&self) -> BoxFuture<Result<Option<Identity>, storage::Error>> {
        self.run(|dir, _| RedbStore::identity_in(dir))
    }

    fn create(&self, identity: Identity, membership: Membership) -> BoxFuture<Result<(), storage::Error>> {
        let state = self.state;
        self.run(move |dir, _| {
            let aside = dir.join(format!("{FORMER_DATA}{}", identity.node));

            // Move the application's state first. If it outlived its store, it would belong to no node.
            let mut had_state = false;
            if state != Contents::Nothing {
                had_state = state_dir::set_aside(dir, state, &aside).map_err(|source| {
                    storage::Error::Io { doing: "moving the former state aside", source }
                })?;
            }
            let had_store = RedbStore::set_aside(dir, &aside)?;
            if had_store || had_state {
                warn!("moved the former data to {}; delete it once the cluster is healthy", aside.display());
            }

            RedbStore::create(dir, identity, &[(GroupId::default(), membership)])?.close()
        })
    }

    fn restore(
        &self,
        identity: Identity,
        mut archive: ArchiveReader,
    ) -> BoxFuture<Result<(), storage::Error>> {
        self.run(move |dir, held| {
            // Restoring locks the directory itself.
            drop(held.take());

            let alone = Membership::of_voters([identity.node]);
            RedbStore::restore(dir, identity, GroupId::default(), alone, &mut archive)?.close()?;

            *held = Some(RedbStore::lock_directory(dir)?);
            Ok(())
        })
    }

    fn path(&self) -> Option<PathBuf> {
        Some(self.path.to_path_buf())
    }

    fn has_unfinished_restore(&self) -> bool {
        RESTORE_FILES.iter().any(|name| self.path.join(name).exists())
    }

    fn former_data(&self) -> Option<String> {
        let entries = fs::read_dir(&self.path).ok()?.flatten();
        let former = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(FORMER_DATA));
        let paths: Vec<String> = former.map(|entry| entry.path().display().to_string()).collect();
        (!paths.is_empty()).then(|| paths.join(", "))
    }

    fn open(&self, identity: Identity) -> BoxFuture<Result<RedbStore, storage::Error>> {
        let options = storage::Options::default().cache_bytes(STORE_CACHE);
        self.run(move |dir, _| super::upgrade::open_store(options, dir, identity))
    }

    fn state(&self) -> Option<Arc<dyn StateDir>> {
        Some(Arc::new(Subdirectory::of(&self.path, self.state)))
    }

    fn has_state(&self) -> bool {
        self.state != Contents::Nothing && has_state(&self.path, self.state)
    }

    fn has_snapshot(&self) -> bool {
        has_snapshot(&self.path)
    }

    fn close(&self) -> BoxFuture<()> {
        self.run(|_, held| drop(held.take()))
    }
}

pub(crate) fn has_snapshot(dir: &Path) -> bool {
    let is_snapshot = |entry: fs::DirEntry| entry.path().extension().is_some_and(|it| it == "snapshot");
    fs::read_dir(dir).into_iter().flatten().flatten().any(is_snapshot)
}
