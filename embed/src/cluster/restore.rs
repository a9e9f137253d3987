//! Creates the store of a new cluster from a backup, unless that has been done.

use quorate_core::{NodeId, StateMachine};
use quorate_storage_redb::Identity;
use quorate_transport_quic::ClusterId;
use tracing::info;

use super::{
    Waiting,
    presence::Presence,
    protocol::{Answer, Status, statuses},
};
use crate::{Error, Result, backup::Verified};

/// Checks that a node that has data descends from `backup`.
pub(super) fn check_origin(presence: &Presence, backup: &Verified) -> Result<()> {
    if presence.state().origin == backup.fingerprint {
        return Ok(());
    }
    Err(backup.refusal(
        &format_args!("{} already holds other data", presence.environment.disk.describe()),
        "Restore into an empty directory, or remove `restore` to keep the data",
    ))
}

/// Makes an empty node the only voter of a new cluster with the backup's state. Returns `false` if a peer already runs
/// such a cluster, which the node must join instead.
pub(super) async fn create(
    presence: &Presence,
    backup: &Verified,
    machine: impl StateMachine,
) -> Result<bool> {
    let archive = backup.check_with(machine).await?;
    let mut waiting = Waiting::begin(&presence.settings);
    loop {
        let answers = presence.probe(presence.contacts()).await;
        refuse_other_clusters(backup, &answers)?;
        if statuses(&answers).any(|(_, status)| status.id != 0) {
            return Ok(false);
        }
        let Some(why) = answers.iter().find_map(doubt) else { break };
        waiting
            .because(&format!("the backup is restored once all peers are known to be empty, and {why}"))
            .await;
    }
    // The old cluster's nodes may still run, with writes that the backup lacks.
    let cluster = presence.random();
    let identity = Identity { cluster: cluster.into(), node: NodeId(1) };
    let disk = &presence.environment.disk;
    let restored = disk.restore(identity, archive).await;
    restored.map_err(|error| Error::Start(format!("{}: {error}", disk.describe())))?;
    info!(cluster = %ClusterId(cluster), backup = %backup.path.display(), "restored a backup as a new cluster");
    Ok(true)
}

fn refuse_other_clusters(backup: &Verified, answers: &[Answer]) -> Result<()> {
    let is_other = |status: &Status| {
        status.id != 0 && status.standing.is_none_or(|standing| standing.origin != backup.fingerprint)
    };
    let Some((address, status)) = statuses(answers).find(|(_, status)| is_other(status)) else {
        return Ok(());
    };
    Err(backup.refusal(
        &format_args!("the peer {address} runs cluster {}, which has other data", ClusterId(status.cluster)),
        "To replace that cluster, first stop all its nodes and empty their directories. To join it, remove `restore`",
    ))
}

/// Returns why a peer that is not running as a member may still have newer data than the backup.
fn doubt((address, answer): &Answer) -> Option<String> {
    match answer {
        Err(why) => Some(format!("{address} does not answer ({why})")),
        Ok(status) if status.cluster != 0 => {
            Some(format!("{address} has data. If that is not needed, start it with an empty directory"))
        }
        Ok(_) => None,
    }
}
