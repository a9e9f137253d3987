//! Starts a member: opens its store, or obtains an identity and creates one.

use std::sync::Arc;

use quorate_core::{Membership, NodeId, Store as _};
use quorate_runtime_tokio::{self as runtime, StartError, StateMismatch};
use quorate_storage_redb::{self as storage, Identity, RedbStore};
use tracing::warn;

use super::{
    Member, Settings,
    address::Address,
    enter::enter,
    moved, patrol,
    presence::{Phase, Presence},
    restore, rival,
    state::State,
};
use crate::{
    env::{Environment, MachineContext, backup_file::Verified},
    error::{Error, Result},
    members::{PeerControl, Registry, addresses},
};

/// Returns the context of a state machine that will run on `store`. Without a store, it only tries a backup.
fn machine_context(presence: &Presence, store: Option<&RedbStore>) -> MachineContext {
    let identities = store.into_iter().flat_map(|store| {
        let former = store.former_clusters().iter().map(|&cluster| Identity { cluster, ..store.identity() });
        [store.identity()].into_iter().chain(former)
    });
    MachineContext {
        disk: presence.environment.disk.clone(),
        identities: identities.collect(),
        recorded_hash: store.and(presence.state().recorded_hash),
    }
}

/// What the data directory holds.
enum Found {
    Store(Box<RedbStore>),
    Nothing,
    Lost(Loss),
}

/// Why the store that a node had is unusable.
struct Loss {
    cause: String,
    /// The cause, with advice for replacing the node by hand.
    message: String,
}

impl Loss {
    fn new(cause: &str, advice: &str) -> Self {
        Self { cause: cause.to_owned(), message: format!("{cause}. {advice}") }
    }

    /// Returns `None` unless the store can never be used again.
    fn in_store(error: &storage::Error) -> Option<Self> {
        let cause = match error {
            storage::Error::Damaged(damage) => format!("{} is damaged: {}", damage.file, damage.what),
            storage::Error::Lost(lost) => format!("{} has lost acknowledged data", lost.file),
            _ => return None,
        };
        Some(Self { cause, message: error.to_string() })
    }

    /// Like [`Loss::in_store`]. Any other mismatch needs an operator: this node may have the only intact copy.
    fn at_start(error: &StartError) -> Option<Self> {
        let cause = match error {
            StartError::Store(error) => match error.downcast_ref() {
                Some(StateMismatch::Lost { node, witness, .. }) => {
                    format!("node {node} has lost state that node {witness} saw it have")
                }
                _ => Self::in_store(error.downcast_ref()?)?.cause,
            },
            StartError::NoSnapshot { at } => format!("the snapshot at {at} is missing"),
            StartError::Foreign { applied, .. } => {
                format!("the log lacks entry {applied}, which the state has applied")
            }
            StartError::Core(error) => format!("the stored state is invalid: {error}"),
            _ => return None,
        };
        Some(Self { cause, message: error.to_string() })
    }
}

pub(crate) async fn start<M: Registry, F: Future<Output = Result<M>>>(
    settings: Settings,
    environment: Environment,
    new: impl FnMut(MachineContext) -> F,
    tune: impl FnMut(runtime::Builder<M>) -> runtime::Builder<M>,
) -> Result<Member<M>> {
    let presence = Presence::load(settings, environment).await?;
    let started = run(&presence, new, tune).await;
    if started.is_err() {
        presence.close().await;
    }
    started.map_err(|error| match error {
        Error::Start(why) => Error::Start(presence.explain(&why)),
        error => error,
    })
}

async fn run<M: Registry, F: Future<Output = Result<M>>>(
    presence: &Arc<Presence>,
    mut new: impl FnMut(MachineContext) -> F,
    mut tune: impl FnMut(runtime::Builder<M>) -> runtime::Builder<M>,
) -> Result<Member<M>> {
    let (dir, mut replaced) = (presence.environment.disk.describe(), false);
    let mut backup = match presence.settings.restore.clone() {
        Some(path) => Some(Verified::open(path, presence.environment.disk.is_simulated()).await?),
        None => None,
    };
    loop {
        let found = open(presence).await?;
        let (is_empty, origin) = match &found {
            Found::Store(store) => (false, store.origin()),
            Found::Lost(_) => (false, None),
            Found::Nothing => (true, None),
        };
        if let Some((_, origin)) = origin {
            presence.commit(|state| state.origin = origin).await?;
        }
        match backup.take() {
            Some(backup) if !is_empty => restore::check_origin(presence, &backup)?,
            Some(backup) => {
                let machine = new(machine_context(presence, None)).await?;
                restore::restore_or_join(presence, &backup, machine).await?;
                continue;
            }
            // Otherwise the nodes would form an empty cluster in place of the restored one.
            None if is_empty && presence.environment.disk.has_unfinished_restore() => {
                return Err(Error::Start(format!(
                    "{dir}: a restore into this directory was interrupted. Repeat it, or empty the directory to start \
                     without the backup"
                )));
            }
            None => {}
        }
        presence.reset();
        moved::refuse_known_copy(&presence.settings, &presence.state())?;
        let lost = match found {
            Found::Nothing => None,
            Found::Lost(why) => Some(why),
            Found::Store(store) => {
                presence.set_phase(Phase::Member(None));
                moved::until_vacated(presence).await?;
                let (builder, transport) = prepare(presence);
                let context = machine_context(presence, Some(&store));
                let machine = new(context).await?;
                match tune(builder.store(*store)).start(machine).await {
                    Ok(raft) => {
                        let Some(planned) = rival::settle(presence, &raft).await.transpose() else {
                            return Ok(Member::new(presence, raft, transport));
                        };
                        raft.shutdown().await;
                        let planned = planned?;
                        presence.commit(|state| *state = planned).await?;
                        continue;
                    }
                    Err(StartError::NoTransport { members }) => {
                        return Err(Error::Config(format!(
                            "{dir} belongs to a cluster of {members} nodes: set this node's advertised address \
                             and the cluster's secret"
                        )));
                    }
                    Err(error) => match Loss::at_start(&error) {
                        Some(loss) => Some(loss),
                        None => {
                            // Peers provide no snapshot to a node that they have removed or replaced.
                            let is_store = matches!(error, StartError::Store(_));
                            let mut answers =
                                presence.probe(presence.contacts().into_iter().filter(|_| is_store)).await;
                            let stopped = patrol::stop_if_superseded(presence, &mut answers).await;
                            return Err(
                                stopped.map_or_else(|| Error::Start(format!("{dir}: {error}")), Error::from)
                            );
                        }
                    },
                }
            }
        };
        if let Some(Loss { cause, message }) = lost {
            // A disk that loses a new store at once would otherwise make the node replace itself forever.
            if replaced || presence.environment.network.is_none() || presence.contacts().is_empty() {
                return Err(Error::Start(format!("{dir}: {message}")));
            }
            warn!(dir, "{cause}. This node keeps its files, and will rejoin under a new id");
            presence.set_phase(Phase::Busy(0));
            // A damaged store without a node file has no known cluster, but the node is not empty either.
            presence.commit(|state| state.lost |= state.is_empty()).await?;
            replaced = true;
        }
        enter(presence).await?;
    }
}

/// Returns the runtime's builder and the transport for the identity in the node file.
fn prepare<M: Registry>(presence: &Presence) -> (runtime::Builder<M>, Option<Arc<dyn PeerControl>>) {
    let state = presence.state();
    let id = NodeId(state.id);
    let mut builder = runtime::Node::builder(id);
    #[cfg(feature = "virtual-time")]
    if let Some(host) = presence.environment.clock.host(id) {
        builder = builder.virtual_host(host);
    }
    builder = builder.with_config(presence.settings.config.clone());
    let Some(network) = &presence.environment.network else { return (builder, None) };
    let transport = network.transport(state.cluster, id);
    // Starting may already need a peer, to repair a snapshot.
    for member in state.others() {
        let is_allowed =
            |url: &&String| Address::parse(url).is_ok_and(|at| presence.may_contact(member.id, &at));
        addresses(member.peer_urls.iter().filter(is_allowed))
            .map(|address| transport.set_peer(NodeId(member.id), address));
    }
    (builder.transport(transport.clone()), Some(transport))
}

/// Opens the store, after creating it if the node file says so.
async fn open(presence: &Presence) -> Result<Found> {
    let (disk, state) = (&presence.environment.disk, presence.state());
    let failed = |error: storage::Error| {
        Loss::in_store(&error)
            .map(Found::Lost)
            .ok_or_else(|| Error::Start(format!("{}: {error}", disk.describe())))
    };
    let planned = !state.planned_voters.is_empty();
    let found = match disk.identity().await {
        Ok(found) => found,
        Err(error) if planned && Loss::in_store(&error).is_some() => None,
        Err(error) => return failed(error),
    };
    let identity = state.identity();
    let is_replaced =
        |found: Identity| [state.cluster, state.abandoned].map(u128::from).contains(&found.cluster);
    match found {
        _ if planned && found.is_none_or(|found| found.cluster != 0 && is_replaced(found)) => {
            if found != Some(identity) {
                let voters = Membership::of_voters(state.planned_voters.iter().copied().map(NodeId));
                let created = disk.create(identity, voters).await;
                created.map_err(|error| Error::Start(format!("{}: {error}", disk.describe())))?;
            }
            presence.commit(|state| (state.planned_voters, state.abandoned) = (Vec::new(), 0)).await?;
        }
        // The store was restored from a backup, or created by hand.
        Some(found) if found != identity => {
            let cluster =
                u64::try_from(found.cluster).ok().filter(|cluster| *cluster != 0).ok_or_else(|| {
                    Error::Start(format!("{} holds a store of another program ({found})", disk.describe()))
                })?;
            presence.commit(|state| *state = State { cluster, id: found.node.0, ..State::default() }).await?;
        }
        Some(_) if state.lost => {
            let cause = "the store is an old copy of a node that was replaced";
            return Ok(Found::Lost(Loss::new(cause, "Start with an empty directory")));
        }
        Some(_) => {}
        None if state.is_empty() && disk.has_state() => {
            let cause = "only the subdirectory `state` is left, which cannot be used without the store";
            let advice = "Put the other files back, or start with an empty directory and restore a backup";
            return Ok(Found::Lost(Loss::new(cause, advice)));
        }
        None if state.is_empty() => return Ok(Found::Nothing),
        None => {
            let cause = "the node has run before, but its store is gone";
            return Ok(Found::Lost(Loss::new(cause, "Restore the store, or start with an empty directory")));
        }
    }
    disk.open(presence.state().identity()).await.map(|store| Found::Store(Box::new(store))).or_else(failed)
}
