//! Creates and opens the store of a node whose identity is configured by hand.

use std::{
    fs::{self, DirBuilder, File},
    os::unix::fs::DirBuilderExt as _,
};

use quorate_core::{GroupId, Membership, NodeId};
use quorate_storage_redb::{self as storage, DirectoryLock, RedbStore};

use super::{config::NodeConfig, upkeep_args::FirstStart};
use crate::{Failure, Result, failure::Context as _};

/// Size of the store's page cache, in bytes. It is small because only lagging followers cause reads of the
/// log file, and those are sequential.
const STORE_CACHE: usize = 4 << 20;

/// Creates a node's store, with all configured members as the initial voters.
///
/// # Errors
/// If a store already exists, which is left unchanged, or the directory is not writable.
pub(crate) fn bootstrap(config: &NodeConfig) -> Result {
    let _lock = lock(config, true)?;
    make(config, FirstStart { bootstrap: true, join: false })
}

/// Locks the data directory, after creating it if `create` is set. Returns `None` if it does not exist.
pub(super) fn lock(config: &NodeConfig, create: bool) -> Result<Option<DirectoryLock>> {
    if create {
        // Only the owner may read the data.
        let made = DirBuilder::new().recursive(true).mode(0o700).create(&config.data);
        made.context(format_args!("can't create {}", config.data.display()))?;
    }
    let lock = config.data.is_dir().then(|| RedbStore::lock_directory(&config.data));
    lock.transpose().context(config.data.display())
}

pub(super) fn make(config: &NodeConfig, first_start: FirstStart) -> Result {
    let voters = Membership::of_voters(first_start.voters(config)?.into_iter().map(NodeId));
    let mark = config.data.join(NEW);
    let is_free = || matches!(RedbStore::identity_in(&config.data), Ok(None));
    if is_free() {
        // Create the marker before the store, so that it survives a crash in between. Truncating it discards
        // what the node of an earlier store wrote.
        File::create(&mark).context(format_args!("can't write {}", mark.display()))?;
    }
    let store = RedbStore::create(&config.data, identity(config), &[(GroupId::default(), voters)]);
    let made = store.and_then(RedbStore::close);
    if made.is_err() && is_free() {
        let _gone = fs::remove_file(&mark);
    }
    made.map_err(|error| match error {
        storage::Error::AlreadyBootstrapped { .. } => {
            let flag = if first_start.join { "--join" } else { "--bootstrap" };
            Failure::new(format!("{error} (omit {flag} to open it)"))
        }
        error => Failure::new(format!("{}: {error}", config.data.display())),
    })
}

/// Marker file for a store that the cluster does not know of yet.
pub(super) const NEW: &str = "new";

/// Marker file for a store that must not be used, because the cluster reported that this node id had an
/// earlier store.
pub(super) const REFUSED: &str = "refused";

/// Opens a node's store.
pub(super) fn open(config: &NodeConfig) -> Result<RedbStore> {
    if let Ok(why) = fs::read_to_string(config.data.join(REFUSED)) {
        return Err(Failure::new(format!("{}: {}", config.data.display(), why.trim())));
    }
    let options = storage::Options::default().cache_bytes(STORE_CACHE);
    RedbStore::open_with(options, &config.data, identity(config)).map_err(|error| match error {
        storage::Error::Missing { .. } => {
            Failure::new(format!(
                "{error} (a first start takes --bootstrap for a new cluster, or --join after `quorate member add`)"
            ))
        }
        error => Failure::new(format!("{}: {error}", config.data.display())),
    })
}

/// Returns the identity of the node's store.
pub(crate) fn identity(config: &NodeConfig) -> storage::Identity {
    storage::Identity { cluster: config.cluster.into(), node: NodeId(config.id) }
}
