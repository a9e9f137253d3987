//! Registers the new store of a node with a configured id, which fails if that id has had a store before.

use std::{
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
};

use quorate_runtime_tokio::ProposeError;
use tokio::time::sleep;
use tracing::warn;

use super::{Client, Expelled, RETRY, UpdateError};
use crate::members::{Change, MembershipError, Record};

/// A store that, as far as its node knows, is not yet registered with the cluster.
#[derive(Clone, Default, Debug)]
#[non_exhaustive]
#[doc(hidden)]
pub struct NewStore {
    /// An earlier run of the process may already have registered this store.
    pub may_be_registered: bool,
    /// A file that exists until the registration is confirmed. The node writes to it before the first attempt.
    pub marker: Option<PathBuf>,
}

/// Relies on the leader's reply, because a node that has lost its store may no longer receive the log.
pub(super) async fn run(client: &Client, own: &Record, store: NewStore) -> Result<(), Expelled> {
    let marker = store.marker.as_deref();
    let (mut is_unsure, mut is_noted) = (store.may_be_registered, store.may_be_registered);
    loop {
        // Write the marker first, so that after a crash the next run knows it may have registered.
        let has_leader = client.leader().is_some();
        is_noted = is_noted || (has_leader && marker.is_none_or(note_attempt));
        if has_leader && is_noted {
            match client.propose(0, Change::Claim(own.clone())).await {
                Ok(_) => break,
                // An earlier attempt by this node may have succeeded.
                Err(UpdateError::Rejected(MembershipError::AlreadyClaimed)) if is_unsure => break,
                Err(UpdateError::Rejected(MembershipError::AlreadyClaimed)) => {
                    // This store is not registered. Empty the marker so that a restart checks again.
                    let _best_effort = marker.map(File::create);
                    return Err(Expelled::IdReused);
                }
                Err(UpdateError::Propose(ProposeError::Unknown { .. } | ProposeError::Reply { .. })) => {
                    is_unsure = true;
                }
                // The node has not been added yet, or there is no leader.
                Err(_) => {}
            }
        }
        sleep(RETRY).await;
    }
    if let Some(error) = marker.and_then(|marker| fs::remove_file(marker).err()) {
        warn!(%error, "cannot remove the new-store marker file");
    }
    Ok(())
}

/// Records that this store may have been registered. Returns whether that is durable.
fn note_attempt(marker: &Path) -> bool {
    let written = File::create(marker).and_then(|mut file| {
        file.write_all(b"the cluster may have heard of this store\n")?;
        file.sync_all()
    });
    if let Err(error) = &written {
        warn!(%error, mark = %marker.display(), "cannot write the new-store marker file; delaying registration");
    }
    written.is_ok()
}
