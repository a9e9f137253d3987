//! A member whose id the operator assigns. It writes no node file, probes no peers, and never replaces itself.

use std::{
    fmt,
    fs::{self, File},
    path::{Path, PathBuf},
    sync::Arc,
};

use quorate_core::{GroupId, Membership, NodeId, Store as _};
use quorate_runtime_tokio::{self as runtime, AnyMachine};
use quorate_storage_redb::{self as storage, Identity, RedbStore};
use quorate_transport_quic::QuicTransport;
use tokio::task::spawn_blocking;
use tracing::warn;

use super::{
    AnyMember, RaftBuilder, Settings,
    local_node::LocalNode,
    system::{self, STORE_CACHE},
    upgrade,
};
use crate::{
    env::{BoxedFuture, state_dir::Contents},
    error::{Error, Result, Stopped},
    members::{
        Expelled, NewStore, Options, Peers, Record, SaveMembers,
        control::{Client, RegistryType},
    },
};

/// A marker file that exists while the cluster may not know of the store.
const NEW: &str = "new";

/// A marker file that says why the store must not be used: an earlier store had the same node id.
const REFUSED: &str = "refused";

/// The identity of a member that the server's `--id` configures.
#[derive(Clone)]
pub struct Manual {
    /// The node's id.
    pub id: NodeId,
    /// The cluster's id.
    pub cluster: u64,
    /// The configured members, including this node.
    pub members: Vec<Record>,
    /// `None` for a node without peers.
    pub transport: Option<Arc<QuicTransport>>,
    /// The last known members, and the function that stores them.
    pub cache: Option<(Vec<Record>, SaveMembers)>,
    /// How to create the store. With `None`, it must exist.
    pub first_start: Option<FirstStart>,
}

impl fmt::Debug for Manual {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Manual").field("id", &self.id).field("members", &self.members).finish_non_exhaustive()
    }
}

/// How a manually configured member creates its store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FirstStart {
    /// All configured members are the voters of a new cluster.
    Bootstrap,
    /// The node has been added to a running cluster.
    Join,
}

/// The store that a first start creates.
struct Creation {
    how: FirstStart,
    voters: Membership,
}

/// Adjusts Raft's settings.
type Tune<'a> = Box<dyn FnOnce(RaftBuilder) -> RaftBuilder + Send + 'a>;

/// Starts `machine`, which has the type `registry`.
pub(crate) fn start<'a>(
    manual: Manual,
    dir: PathBuf,
    settings: Settings,
    machine: AnyMachine,
    registry: RegistryType,
    tune: Tune<'a>,
) -> BoxedFuture<'a, Result<AnyMember>> {
    Box::pin(run(manual, dir, settings, machine, registry, tune))
}

async fn run(
    manual: Manual,
    dir: PathBuf,
    settings: Settings,
    machine: AnyMachine,
    registry: RegistryType,
    tune: Tune<'_>,
) -> Result<AnyMember> {
    let Manual { id, cluster, members, transport, cache, first_start } = manual;
    let identity = Identity { cluster: cluster.into(), node: id };

    let peers = transport.clone().map_or(Peers::None, |transport| Peers::Managed(transport));
    let mut options = Options::new(cluster, members, peers);
    if let Some((cached, save)) = cache {
        options.cached = cached;
        options.save = Some(save);
    }

    // Check the settings before the directory is created, so that a mistake leaves none behind.
    let creation = match first_start {
        Some(how) => Some(Creation { how, voters: voters(how, id, &options)? }),
        None if dir.is_dir() => None,
        None => return Err(explain(&dir, &storage::Error::Missing { dir: dir.clone() })),
    };
    let environment = system::environment(dir.clone(), Contents::Nothing, None, None, None).await?;
    let local = LocalNode::load(settings, environment).await?;

    // If the store cannot be read, opening it says why, and changes nothing.
    let needs_upgrade = matches!(RedbStore::needs_upgrade(&dir), Ok(true));
    if let Some(transport) = transport.as_ref().filter(|_| needs_upgrade) {
        upgrade::until_configured_peers_have_stopped(&local, transport).await;
    }

    // Opening can take seconds, during which the transport must keep answering peers.
    let path = dir.clone();
    let opened = spawn_blocking(move || {
        if let Some(creation) = creation {
            create(&path, identity, creation)?;
        }
        open(&path, identity)
    });
    let store = opened.await.map_err(|error| Error::Start(format!("can't open the store: {error}")))??;

    let has_backup = store.origin().is_some_and(|(_, fingerprint)| fingerprint != 0);
    let is_restored = has_backup || !store.former_clusters().is_empty();

    let mut builder = runtime::Node::builder(id).with_config(local.settings.config.clone()).store(store);
    if let Some(transport) = transport {
        builder = builder.transport(transport);
    }
    let node = tune(builder).start(machine).await.map_err(|error| Error::Start(error.to_string()))?;

    let marker = dir.join(NEW);
    options.new_store = match fs::metadata(&marker) {
        Ok(metadata) => Some(NewStore { may_be_registered: metadata.len() > 0, marker: Some(marker) }),
        Err(_) => None,
    };
    options.max_learners = local.settings.max_learners;

    let client = Client { node, cluster: options.cluster, registry };
    let mut member = AnyMember::supervised(local, client, options, Some(Arc::from(dir)));
    member.is_restored = is_restored;
    Ok(member)
}

/// Returns why an expelled node stops. Marks a store whose id was used before, so that it never starts again.
pub(super) fn stop_reason(dir: &Path, id: NodeId, expelled: Expelled) -> Stopped {
    let reason = match expelled {
        Expelled::Removed => return Stopped::Removed(id),
        Expelled::Unknown => return Stopped::NotAMember(id),
        Expelled::IdReused => Stopped::IdReused(id),
    };

    if let Err(error) = fs::write(dir.join(REFUSED), format!("{reason}\n")) {
        warn!(%error, "this store must not be used again, but the marker file can't be written");
    }
    reason
}

/// Returns the voters at the start of the new store's log.
fn voters(how: FirstStart, id: NodeId, options: &Options) -> Result<Membership> {
    // A joining node becomes a member only through a membership that the leader replicates.
    let all = options.configured.iter().map(|member| NodeId(member.id));
    let voters: Vec<NodeId> = all.filter(|voter| how == FirstStart::Bootstrap || *voter != id).collect();
    if voters.is_empty() {
        let why = "members: to join a cluster, list at least one existing member besides this node";
        return Err(Error::Start(why.into()));
    }
    Ok(Membership::of_voters(voters))
}

fn create(dir: &Path, identity: Identity, Creation { how, voters }: Creation) -> Result<()> {
    let marker = dir.join(NEW);
    let is_empty = || matches!(RedbStore::identity_in(dir), Ok(None));
    if is_empty() {
        // Create the marker before the store, so that it survives a crash in between. Truncating it discards what the
        // node of an earlier store wrote.
        File::create(&marker)
            .map_err(|error| Error::Start(format!("can't write {}: {error}", marker.display())))?;
    }

    let created =
        RedbStore::create(dir, identity, &[(GroupId::default(), voters)]).and_then(RedbStore::close);
    if created.is_err() && is_empty() {
        let _best_effort = fs::remove_file(&marker);
    }

    created.map_err(|error| match error {
        storage::Error::AlreadyBootstrapped { .. } => {
            let flag = if how == FirstStart::Join { "--join" } else { "--bootstrap" };
            Error::Start(format!("{error} (omit {flag} to open it)"))
        }
        error => explain(dir, &error),
    })
}

fn open(dir: &Path, identity: Identity) -> Result<RedbStore> {
    if let Ok(why) = fs::read_to_string(dir.join(REFUSED)) {
        return Err(Error::Start(format!("{}: {}", dir.display(), why.trim())));
    }

    let options = storage::Options::default().cache_bytes(STORE_CACHE);
    upgrade::open_store(options, dir, identity).map_err(|error| explain(dir, &error))
}

fn explain(dir: &Path, error: &storage::Error) -> Error {
    Error::Start(match error {
        storage::Error::Missing { .. } => format!(
            "{error} (a first start takes --bootstrap for a new cluster, or --join after `quorate member add`)"
        ),
        _ => format!("{}: {error}", dir.display()),
    })
}
