//! The `restore` workload: all hosts are emptied, and some or all of them restore a backup under faults.
//!
//! The check `split` requires that only one of them ever has a restored store.

use std::{fs, io, path::PathBuf, sync::Arc};

use quorate_storage_redb::Identity;
use tempfile::TempDir;

use super::{
    RESTORES, bank,
    history::NodeKey,
    hosts::{Mishap, World},
    lab::some_hosts,
    offline::Archive,
    operator::{self, POLL},
    splits,
};
use crate::{
    real::env::{lock, sleep},
    rng::Purpose,
};

/// The backup, and the hosts that are configured to restore it.
pub(super) struct Restore {
    archive: Archive,
    /// A backup can be read only from a real file.
    dir: TempDir,
    slots: Vec<usize>,
    /// The slot that has restored it, and the node that it has become.
    done: Option<(usize, NodeKey)>,
}

impl Restore {
    const FILE: &str = "bank.backup";

    fn new(archive: Archive, slots: Vec<usize>) -> io::Result<Self> {
        let dir = tempfile::tempdir()?;
        fs::write(dir.path().join(Self::FILE), &archive.bytes)?;
        Ok(Self { archive, dir, slots, done: None })
    }

    pub(super) fn file_for(&self, slot: usize) -> Option<PathBuf> {
        self.slots.contains(&slot).then(|| self.dir.path().join(Self::FILE))
    }
}

/// Backs the cluster up, and restarts all hosts at once with empty directories.
pub(super) async fn begin(world: &World) {
    let mut rng = world.run.rng(Purpose::Operator);
    world.until_formed().await;
    bank::use_every_node(world).await;

    let archive = loop {
        if let Some(running) = world.any_running(&mut rng)
            && let Some(archive) = splits::back_up(&running).await
        {
            break archive;
        }
        sleep(POLL).await;
    };
    let slots = if rng.chance(0.6) { world.in_service() } else { some_hosts(world, &mut rng) };
    match Restore::new(archive, slots) {
        Ok(restore) => *lock(&world.restore) = Some(restore),
        Err(error) => return world.run.fail("stop", format!("the backup cannot be written: {error}")),
    }

    for (slot, host) in world.hosts.iter().enumerate() {
        lock(&host.state).mishap = Some(Mishap::Wipe);
        operator::end(world, slot, &mut rng);
    }
}

/// Checks the store that the host in `slot` has found in its directory.
pub(super) fn note_store(world: &Arc<World>, slot: usize, identity: Identity) {
    let mut restore = lock(&world.restore);
    let Some(restore) = restore.as_mut() else { return };
    let node = NodeKey { cluster: identity.cluster as u64, id: identity.node.0 };

    match restore.done {
        Some((_, first)) if first.cluster == node.cluster => {}
        Some((other, first)) if other != slot => {
            world
                .run
                .fail("split", format!("slot {slot} has a store as {node}, after the restore of {first}"));
        }
        // A power loss can undo a restore that a crash had interrupted.
        Some(_) | None => {
            restore.done = Some((slot, node));
            world.run.add_named(RESTORES, 1);
            lock(&world.history).fork(slot, node, restore.archive.cluster, Some(restore.archive.number));
            lock(&world.ledger).restored(node.cluster, &restore.archive.deposits);
            operator::ambush(world, slot);
        }
    }
}
