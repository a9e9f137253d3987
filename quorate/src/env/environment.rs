//! The network, disk and clock of a node, as traits that the simulator implements. Not a stable interface.

use std::{
    any::Any,
    fmt::Debug,
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use quorate_core::{Membership, NodeId};
use quorate_runtime_tokio::BoxFuture;
use quorate_storage_redb::{self as storage, ArchiveReader, Identity, RedbStore};
use quorate_transport_quic::{Credentials, PeerAddress};
use redb::StorageBackend;

pub use super::{notes::KEEP_STATE, space::Space};
use crate::members::PeerControl;
pub use crate::members::control::Clock;

/// Answers a peer's request.
pub type Handler = Arc<dyn Fn(Bytes) -> BoxFuture<Bytes> + Send + Sync>;

/// Everything outside the process that a node depends on.
#[derive(Clone, Debug)]
pub struct Environment {
    /// `None` for a node without an advertised address.
    pub network: Option<Arc<dyn Network>>,
    /// The data directory.
    pub disk: Arc<dyn Disk>,
    /// The source of tokens, cluster ids and keys.
    pub random: Arc<dyn Random>,
    /// The machine's clock.
    pub clock: Arc<dyn Clock>,
}

/// A peer port.
pub trait Network: Debug + Send + Sync + 'static {
    /// Starts answering calls.
    fn serve(&self, handler: Handler);
    /// Sends a request to whichever node listens at `address`. The caller sets the timeout.
    fn call(&self, address: &PeerAddress, request: Bytes) -> BoxFuture<Result<Bytes, String>>;
    /// Returns a Raft transport on this port, with an empty address book.
    fn transport(&self, cluster: u64, id: NodeId) -> Arc<dyn PeerControl>;
    /// Replaces the certificates.
    fn set_credentials(&self, _credentials: &Credentials) -> Result<(), String> {
        Ok(())
    }
    /// Releases the port.
    fn close(&self) -> BoxFuture<()>;
}

/// A data directory, with the node file and the store.
pub trait Disk: Debug + Send + Sync + 'static {
    /// Returns the directory's name, for messages.
    fn describe(&self) -> String;
    /// Returns the directory, if it is a real one in which the node can leave backups.
    fn path(&self) -> Option<PathBuf> {
        None
    }
    /// Reads the node file, if there is one.
    fn read(&self) -> BoxFuture<io::Result<Option<Vec<u8>>>>;
    /// Replaces the node file atomically and durably. Concurrent calls take effect in order.
    fn write(&self, bytes: Vec<u8>) -> BoxFuture<io::Result<()>>;
    /// Returns the store's identity, if there is a store.
    fn identity(&self) -> BoxFuture<Result<Option<Identity>, storage::Error>>;
    /// Moves the files of any earlier store out of the way, and creates an empty store with group 0.
    fn create(&self, identity: Identity, membership: Membership) -> BoxFuture<Result<(), storage::Error>>;
    /// Creates a store whose only voter is this node, with the state in `archive`.
    fn restore(&self, identity: Identity, archive: ArchiveReader) -> BoxFuture<Result<(), storage::Error>>;
    /// Returns whether a restore has left temporary files. Call it only if there is no store, and none is planned.
    fn has_unfinished_restore(&self) -> bool {
        false
    }
    /// Returns the paths to which the files of earlier stores were moved, if any are left.
    fn former_data(&self) -> Option<String> {
        None
    }
    /// Opens the store.
    fn open(&self, identity: Identity) -> BoxFuture<Result<RedbStore, storage::Error>>;
    /// Returns the subdirectory for a state on disk, if there can be one. [`Disk::create`] moves it out of the way too.
    fn state(&self) -> Option<Arc<dyn StateDir>> {
        None
    }
    /// Returns whether that subdirectory holds a state.
    fn has_state(&self) -> bool {
        false
    }
    /// Returns whether the directory holds a snapshot.
    fn has_snapshot(&self) -> bool {
        false
    }
    /// Returns a small file that [`Disk::write_note`] has written, or no bytes if there is none.
    fn read_note(&self, _name: &str) -> Vec<u8> {
        Vec::new()
    }
    /// Overwrites the start of a small file without syncing it, or removes the file if there are no `bytes`.
    fn write_note(&self, _name: &str, _bytes: &[u8]) {}
    /// Returns whether backups must be read on the caller's task, because a thread would make a run irreproducible.
    fn is_simulated(&self) -> bool {
        false
    }
    /// Releases the directory, after any call that is still running.
    fn close(&self) -> BoxFuture<()>;
}

/// The directory of an [engine](crate::engine). Its calls block, and their changes are durable on return.
pub trait StateDir: Debug + Send + Sync + 'static {
    /// Returns its path.
    fn path(&self) -> &Path;
    /// Creates it if necessary, and locks it until the result is dropped.
    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>>;
    /// Returns the names of its files.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Opens a file, and creates it if necessary.
    fn open(&self, name: &str) -> io::Result<Box<dyn StorageBackend>>;
    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Takes all files away at once. With `keep`, they replace those that were kept before.
    fn discard(&self, keep: bool) -> io::Result<()>;
    /// Returns where those files are kept.
    fn kept_path(&self) -> PathBuf {
        self.path().with_extension("damaged")
    }
    /// Drops a part of a file from the system's cache, so that the next read reaches the disk.
    fn evict(&self, _name: &str, _bytes: Range<u64>) {}
    /// Measures its file system.
    fn space(&self) -> Option<Space> {
        None
    }
    /// Returns whether tables should treat a few kilobytes as large.
    fn is_simulated(&self) -> bool {
        false
    }
    /// Runs `job` on a thread that may block.
    fn spawn(&self, job: Box<dyn FnOnce() + Send>);
}

/// A source of random numbers.
pub trait Random: Debug + Send + Sync + 'static {
    /// Returns a number that nobody can predict.
    fn next(&self) -> u64;
}
