//! Opens or creates a member's store, and tells whether it is lost.

use quorate_core::{Membership, NodeId};
use quorate_runtime_tokio::{StartError, StateMismatch};
use quorate_storage_redb::{self as storage, Identity, RedbStore};

use super::{presence::Presence, state::State};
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

    /// Like [`Loss::in_store`]. Any other mismatch needs an operator: this node may have the only intact copy.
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
pub(super) async fn open(presence: &Presence) -> Result<Found> {
    let disk = &presence.environment.disk;
    let state = presence.state();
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
