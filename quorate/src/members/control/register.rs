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
    let mut may_be_registered = store.may_be_registered;
    let mut is_noted = store.may_be_registered;

    loop {
        // Write the marker first, so that after a crash the next run knows it may have registered.
        let has_leader = client.leader().is_some();
        if has_leader && !is_noted {
            is_noted = match marker {
                Some(marker) => note_attempt(marker),
                None => true,
            };
        }

        if has_leader && is_noted {
            match client.propose(0, Change::Claim(own.clone())).await {
                Ok(_) => break,
                // An earlier attempt by this node may have succeeded.
                Err(UpdateError::Rejected(MembershipError::AlreadyClaimed)) if may_be_registered => break,
                Err(UpdateError::Rejected(MembershipError::AlreadyClaimed)) => {
                    // This store is not registered. Empty the marker so that a restart checks again.
                    if let Some(marker) = marker {
                        let _best_effort = File::create(marker);
                    }
                    return Err(Expelled::IdReused);
                }
                Err(UpdateError::Propose(ProposeError::Unknown { .. } | ProposeError::Reply { .. })) => {
                    may_be_registered = true;
                }
                // The node has not been added yet, or there is no leader.
                Err(_) => {}
            }
        }
        sleep(RETRY).await;
    }

    if let Some(marker) = marker
        && let Err(error) = fs::remove_file(marker)
    {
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
