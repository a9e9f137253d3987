//! Starts a member: opens its store, or obtains an identity and creates one.

use std::{error::Error as StdError, sync::Arc};

use quorate_core::{Membership, NodeId, Store as _};
use quorate_runtime_tokio::{self as runtime, StartError, StateMismatch};
use quorate_storage_redb::{self as storage, Identity, RedbStore};
use tracing::warn;

use super::{
    Checkpoint, Member, Settings,
    address::Address,
    enter::enter,
    environment::Environment,
    moved,
    presence::{Phase, Presence},
    restore, rival,
    state::State,
};
use crate::{
    Error, Result,
    backup::Verified,
    members::{PeerControl, Registry, addresses},
};

/// What the data directory holds.
enum Found {
    Store(Box<RedbStore>),
    Nothing,
    /// The node had a store, which is unusable for this reason.
    Lost(String),
}

pub(crate) async fn start<M: Registry>(
    settings: Settings,
    environment: Environment,
    new: impl FnMut(Option<Checkpoint>) -> Result<M>,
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

async fn run<M: Registry>(
    presence: &Arc<Presence>,
    mut new: impl FnMut(Option<Checkpoint>) -> Result<M>,
    mut tune: impl FnMut(runtime::Builder<M>) -> runtime::Builder<M>,
) -> Result<Member<M>> {
    let (dir, mut replaced) = (presence.environment.disk.describe(), false);
    let mut backup = match presence.settings.restore.clone() {
        Some(path) => Some(Verified::open(path).await?),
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
            Some(backup) if restore::create(presence, &backup, new(None)?).await? => continue,
            Some(_) | None => {}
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
                let machine = new(presence.state().checkpoint)?;
                match tune(builder.store(*store)).start(machine).await {
                    Ok(raft) => {
                        let Some(planned) = rival::settle(presence, &raft).await.transpose() else {
                            return Ok(Member::new(presence.clone(), raft, transport));
                        };
                        raft.shutdown().await;
                        let planned = planned?;
                        presence.commit(|state| *state = planned).await?;
                        continue;
                    }
                    Err(error) if means_lost_state(&error) => Some(error.to_string()),
                    Err(StartError::NoTransport { members }) => {
                        return Err(Error::Config(format!(
                            "{dir} belongs to a cluster of {members} nodes: set this node's advertised address \
                             and the cluster's secret"
                        )));
                    }
                    Err(error) => return Err(Error::Start(format!("{dir}: {error}"))),
                }
            }
        };
        if let Some(why) = lost {
            // A disk that loses a new store at once would otherwise make the node replace itself forever.
            if replaced || presence.environment.network.is_none() || presence.contacts().is_empty() {
                return Err(Error::Start(format!("{dir}: {why}")));
            }
            // The rest of the text is advice for replacing a node by hand.
            let cause = why.split(". ").next().unwrap_or_default();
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
        if is_damage(&error) {
            return Ok(Found::Lost(error.to_string()));
        }
        Err(Error::Start(format!("{}: {error}", disk.describe())))
    };
    let planned = !state.planned_voters.is_empty();
    let found = match disk.identity().await {
        Ok(found) => found,
        Err(error) if planned && is_damage(&error) => None,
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
            return Ok(Found::Lost("the store is an old copy of a node that was replaced".into()));
        }
        Some(_) => {}
        None if state.is_empty() => return Ok(Found::Nothing),
        None => {
            return Ok(Found::Lost(
                "the node has run before, but its store is gone. Restore the store, or start with an empty \
                 directory"
                    .into(),
            ));
        }
    }
    disk.open(presence.state().identity()).await.map(|store| Found::Store(Box::new(store))).or_else(failed)
}

const fn is_damage(error: &storage::Error) -> bool {
    matches!(error, storage::Error::Damaged(_) | storage::Error::Lost(_))
}

/// Returns whether the store can never be used again. Any other mismatch needs an operator: it can mean that
/// this node has the only intact copy.
fn means_lost_state(error: &StartError) -> bool {
    let is_lost = |error: &(dyn StdError + 'static)| {
        matches!(error.downcast_ref(), Some(StateMismatch::Lost { .. }))
            || error.downcast_ref().is_some_and(is_damage)
    };
    match error {
        StartError::Store(error) => is_lost(&**error),
        StartError::NoSnapshot { .. } | StartError::Core(_) => true,
        _ => false,
    }
}
