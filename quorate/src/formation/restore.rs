//! Creates the store of a new cluster from a backup, on only one of the nodes that were given it (decision 37).
//!
//! A restore takes the same two rounds as forming a cluster. The node first stops claiming to be empty, and then asks
//! every peer to confirm that the peer is still empty. So of two nodes that try this at once, at most one succeeds.
//!
//! A node claims to be empty only after it has looked at its disk. So a restored store keeps the other nodes from
//! restoring, even if its node crashes and restarts.

use quorate_core::NodeId;
use quorate_runtime_tokio::AnyMachine;
use quorate_storage_redb::{ArchiveReader, Identity};
use quorate_transport_quic::ClusterId;
use tracing::info;

use super::{
    Waiting,
    enter::{confirm_empty, draw_token, follow_answers},
    local_node::{LocalNode, Phase, Round},
    protocol::{Answer, statuses},
};
use crate::{
    env::backup_file::Verified,
    error::{Error, Result},
};

/// Checks that a node that has data descends from `backup`.
pub(super) fn check_origin(local: &LocalNode, backup: &Verified) -> Result<()> {
    if local.state().origin == backup.fingerprint {
        return Ok(());
    }
    Err(backup.refusal(
        &format_args!("{} already holds other data", local.environment.disk.describe()),
        "Restore into an empty directory, or remove `restore` to keep the data",
    ))
}

/// Returns once this empty node has restored the backup, or has been admitted by a peer that did.
pub(super) async fn restore_or_join(local: &LocalNode, backup: &Verified, machine: AnyMachine) -> Result<()> {
    let archive = backup.check_with(machine).await?;
    local.lock().restores = backup.fingerprint;
    draw_token(local).await?;

    let own_address = local.settings.address();
    let mut waiting = Waiting::begin(&local.settings);
    loop {
        let round = local.begin_round();
        let mut answers = local.probe(local.contacts()).await;

        // An alias in the peer list can lead a node to itself.
        answers.retain(|(_, status)| !status.as_ref().is_ok_and(|status| status.address == own_address));
        refuse_other_data(backup, &answers)?;

        // After that check, any member among the peers runs a cluster from the same backup.
        let is_restored_elsewhere = statuses(&answers).any(|(_, status)| status.id != 0);
        let why = if is_restored_elsewhere {
            match follow_answers(local, round, &answers).await? {
                Ok(planned) => return local.commit(|state| *state = planned).await,
                Err(why) => why,
            }
        } else {
            match claim(local, round, &answers).await {
                Ok(()) => return create_store(local, backup, archive).await,
                Err(why) => why,
            }
        };

        local.set_phase(Phase::Searching);
        waiting.because(&why).await;
    }
}

/// Obtains the right to restore the backup, or returns why this node must wait.
async fn claim(local: &LocalNode, round: Round, answers: &[Answer]) -> Result<(), String> {
    if let Some(why) = answers.iter().find_map(doubt) {
        return Err(format!("the backup is restored once all peers are known to be empty, and {why}"));
    }

    // The lowest address goes first, so that the nodes do not keep blocking each other.
    let own_address = local.settings.address();
    let earlier = statuses(answers).find(|(_, status)| status.restores != 0 && status.address < own_address);
    if let Some((address, _)) = earlier {
        return Err(format!("{address} is about to restore the backup"));
    }

    let may_act = local.act(round);
    if !may_act {
        return Err("a peer is about to create the cluster".into());
    }

    let tokens = statuses(answers).map(|(address, status)| (address.clone(), status.token));
    confirm_empty(local, tokens.collect()).await
}

async fn create_store(local: &LocalNode, backup: &Verified, archive: ArchiveReader) -> Result<()> {
    // The cluster gets a new id, because the old cluster's nodes may still run, with writes that the backup lacks.
    let cluster = local.random();
    let identity = Identity { cluster: cluster.into(), node: NodeId(1) };

    let disk = &local.environment.disk;
    let restored = disk.restore(identity, archive).await;
    restored.map_err(|error| Error::Start(format!("{}: {error}", disk.describe())))?;

    let name = backup.path.file_name().unwrap_or_default();
    info!(cluster = %ClusterId(cluster), backup = %name.display(), "restored a backup as a new cluster");
    Ok(())
}

/// Fails if a peer runs a cluster that does not come from `backup`, or is about to restore another backup.
fn refuse_other_data(backup: &Verified, answers: &[Answer]) -> Result<()> {
    for (address, status) in statuses(answers) {
        let is_member = status.id != 0;
        let is_from_backup = status.origin == backup.fingerprint;
        if is_member && !is_from_backup {
            return Err(backup.refusal(
                &format_args!("the peer {address} runs cluster {}, which has other data", ClusterId(status.cluster)),
                "To replace that cluster, first stop all its nodes and empty their directories. To join it, remove \
                 `restore`",
            ));
        }

        if status.restores != 0 && status.restores != backup.fingerprint {
            return Err(backup.refusal(
                &format_args!("the peer {address} was given another backup"),
                "Give all nodes the same file, or set `restore` on only one",
            ));
        }
    }
    Ok(())
}

/// Returns why a peer that is not running as a member may still have data.
fn doubt((address, answer): &Answer) -> Option<String> {
    match answer {
        Err(why) => Some(format!(
            "{address} does not answer ({why}). If it is gone for good, take it off the peer list"
        )),
        Ok(status) if status.cluster != 0 => {
            Some(format!("{address} has data. If that is not needed, start it with an empty directory"))
        }
        Ok(status) if status.token == 0 => {
            Some(format!("{address} is starting, is restoring the backup, or has damaged data"))
        }
        Ok(_) => None,
    }
}
