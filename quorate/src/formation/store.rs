//! Opens or creates a member's store, and tells whether it is lost.

use quorate_core::{Membership, NodeId};
use quorate_runtime_tokio::{StartError, StateMismatch};
use quorate_storage_redb::{self as storage, Identity, RedbStore};

use super::{local_node::LocalNode, state::State};
use crate::error::{Error, Result};

/// What the data directory holds.
pub(super) enum Found {
    Store(Box<RedbStore>),
    Nothing,
    Lost(Loss),
}

/// Why the store that a node had is unusable.
pub(super) struct Loss {
    pub(super) cause: String,
    /// The cause, with advice for replacing the node by hand.
    pub(super) message: String,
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

    /// Like [`Loss::in_store`], for an error from starting Raft. A [`StateMismatch`] other than `Lost` is no loss. It
    /// needs an operator, because this node may have the only intact copy.
    pub(super) fn at_start(error: &StartError) -> Option<Self> {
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

/// Opens the store, after creating it if the node file says so.
pub(super) async fn open(local: &LocalNode) -> Result<Found> {
    let disk = &local.environment.disk;
    let state = local.state();
    let is_planned = !state.planned_voters.is_empty();

    let on_disk = match disk.identity().await {
        Ok(identity) => identity,
        // The planned store replaces the lost one.
        Err(error) if is_planned && Loss::in_store(&error).is_some() => None,
        Err(error) => return loss_or_error(local, &error),
    };

    let follows_plan = is_planned && on_disk.is_none_or(|found| may_replace(&state, found));
    match on_disk {
        _ if follows_plan => create_planned(local, &state, on_disk).await?,
        Some(found) if found != state.identity() => adopt(local, found).await?,
        Some(_) if state.lost => {
            let cause = "the store is an old copy of a node that was replaced";
            return Ok(Found::Lost(Loss::new(cause, "Start with an empty directory")));
        }
        Some(_) => {}
        None => return Ok(without_store(local, &state)),
    }

    match disk.open(local.state().identity()).await {
        Ok(store) => Ok(Found::Store(Box::new(store))),
        Err(error) => loss_or_error(local, &error),
    }
}

/// Returns whether the planned store may take the place of `found`. It must belong to the same cluster, or to the one
/// that this node has abandoned.
fn may_replace(state: &State, found: Identity) -> bool {
    let is_own = found.cluster == u128::from(state.cluster) || found.cluster == u128::from(state.abandoned);
    found.cluster != 0 && is_own
}

/// Creates the store that the node file plans, and then clears the plan.
async fn create_planned(local: &LocalNode, state: &State, on_disk: Option<Identity>) -> Result<()> {
    let disk = &local.environment.disk;
    let identity = state.identity();

    // After a crash between the two steps, the store exists already.
    if on_disk != Some(identity) {
        let voters = Membership::of_voters(state.planned_voters.iter().copied().map(NodeId));
        let created = disk.create(identity, voters).await;
        created.map_err(|error| Error::Start(format!("{}: {error}", disk.describe())))?;
    }

    local
        .commit(|state| {
            state.planned_voters = Vec::new();
            state.abandoned = 0;
        })
        .await
}

/// Rewrites the node file for a store with another identity, such as one that was restored from a backup or created by
/// hand. If the two disagree, the store wins (decision 37).
async fn adopt(local: &LocalNode, found: Identity) -> Result<()> {
    // This library's cluster ids have 64 bits, and are never 0.
    let Ok(cluster @ 1..) = u64::try_from(found.cluster) else {
        let dir = local.environment.disk.describe();
        return Err(Error::Start(format!("{dir} holds a store of another program ({found})")));
    };

    local.commit(|state| *state = State { cluster, id: found.node.0, ..State::default() }).await
}

/// Tells a directory that has never had a store from one that has lost it.
fn without_store(local: &LocalNode, state: &State) -> Found {
    if !state.is_empty() {
        let cause = "the node has run before, but its store is gone";
        return Found::Lost(Loss::new(cause, "Restore the store, or start with an empty directory"));
    }

    let disk = &local.environment.disk;
    let remains = if disk.has_state() {
        "the subdirectory `state`"
    } else if disk.has_snapshot() && !disk.has_unfinished_restore() {
        "a snapshot"
    } else {
        return Found::Nothing;
    };
    let cause = format!("only {remains} is left, which cannot be used without the store");
    Found::Lost(Loss::new(
        &cause,
        "Put the other files back, or start with an empty directory and restore a backup",
    ))
}

/// Returns a loss if the store can never be used again, and otherwise an error that ends the start.
fn loss_or_error(local: &LocalNode, error: &storage::Error) -> Result<Found> {
    match Loss::in_store(error) {
        Some(loss) => Ok(Found::Lost(loss)),
        None => Err(Error::Start(format!("{}: {error}", local.environment.disk.describe()))),
    }
}
