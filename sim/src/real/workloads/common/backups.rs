//! The operator's commands on the directory of a stopped node: a restore, and a recovery.

use std::io::Write as _;

use quorate::simulation::{pending_file, recovery_record};
use quorate_core::{GroupId, LogId, Membership, NodeId, StateError};
use quorate_storage_redb::{ArchiveHeader, ArchiveReader, ArchiveWriter, Identity, RedbStore};

use crate::{
    Options,
    real::{
        checks::disks::NodeKey,
        env::{Run, Server, lock, true_time},
        nodes::{
            disk::write_node_file,
            faults::HostFault,
            plan::Plan,
            world::{Running, World},
        },
    },
    rng::Purpose,
};

// The counters.
pub(crate) const RESTORES: &str = "backups restored";
pub(crate) const RECOVERIES: &str = "nodes recovered";

/// Draws the settings for restores, during which hosts crash but lose no data.
pub(crate) fn plan(options: &Options) -> Plan {
    let mut plan = Plan::draw(options);
    plan.host_faults.retain(|fault| *fault == HostFault::LongCut);
    plan.starts.truncate(plan.founders);
    Plan { late_calls: plan.late_calls.min(0.05), ..plan }
}

/// A backup of a cluster.
pub(crate) struct Backup {
    pub(crate) cluster: u64,
    /// Equal only for backups of the same state.
    pub(crate) number: u64,
    pub(crate) bytes: Vec<u8>,
}

impl Backup {
    pub(crate) async fn of(Running { node, key, .. }: &Running) -> Option<Self> {
        let (snapshot, frozen) = node.freeze().await?;
        let number = key.cluster ^ snapshot.last.index.0;
        let mut state = Vec::new();
        frozen.write(&mut state).ok()?;

        let header = ArchiveHeader { identity: identity(*key), group: GroupId::default(), snapshot };
        let mut writer = ArchiveWriter::new(Vec::new(), &header).ok()?;
        writer.write(&state).ok()?;
        Some(Self { cluster: key.cluster, number, bytes: writer.finish().ok()?.0 })
    }

    /// Makes `server`, which is down, the only voter of a new cluster with the backup's state.
    pub(crate) fn restore_on(&self, run: &Run, server: &Server) -> NodeKey {
        let key = NodeKey { cluster: run.rng(Purpose::Operator).next(), id: 1 };
        run.note(|| format!("slot {} is restored from backup {:x} as {key}", server.slot, self.number));

        let restored = server.drive.format(|mount| -> Result<(), StateError> {
            // A backup can be read only from a real file.
            let mut file = tempfile::NamedTempFile::new()?;
            file.write_all(&self.bytes)?;
            let mut reader = ArchiveReader::open(file.path())?;

            let voters = Membership::of_voters([NodeId(key.id)]);
            Ok(RedbStore::restore_on(mount, identity(key), GroupId::default(), voters, &mut reader)?
                .close()?)
        });
        if let Err(error) = restored.and_then(|()| note_pending(run, server, key, LogId::ZERO)) {
            run.fail("stop", format!("a backup cannot be restored: {error}"));
        }
        key
    }
}

/// Restores `backup` on the host in `slot`, which is down.
pub(crate) fn restore(world: &World, slot: usize, backup: &Backup) -> NodeKey {
    let key = backup.restore_on(&world.run, &world.hosts[slot].server);
    note_restore(world, slot, key, backup);
    key
}

/// Notes that the host in `slot` has become `node` by restoring `backup`.
pub(crate) fn note_restore(world: &World, slot: usize, node: NodeKey, backup: &Backup) {
    world.run.add_named(RESTORES, 1);
    lock(&world.history).fork(slot, node, backup.cluster, Some(backup.number));
}

/// Recovers the host in `slot`, which is down. Does nothing unless its node has served.
pub(crate) fn recover(world: &World, slot: usize) {
    let run = &world.run;
    let server = &world.hosts[slot].server;
    let Some(former) = lock(&world.history).recoverable(slot) else { return };

    let key = NodeKey { cluster: run.rng(Purpose::Operator).next(), ..former };
    run.note(|| format!("slot {slot} is recovered as {key}"));

    let record = |_: &_| recovery_record(former.cluster).to_vec();
    let forced = server
        .drive
        .edit(|mount| RedbStore::force_single_on(mount, identity(former), key.cluster.into(), record));
    let noted = forced.map_err(StateError::from).and_then(|groups| {
        groups.iter().try_for_each(|forced| note_pending(run, server, key, forced.last_before))
    });
    if let Err(error) = noted {
        run.fail("stop", format!("{former} cannot be recovered: {error}"));
    }

    run.add_named(RECOVERIES, 1);
    lock(&world.history).fork(slot, key, former.cluster, None);
}

fn note_pending(run: &Run, server: &Server, key: NodeKey, recovered_log: LogId) -> Result<(), StateError> {
    let file = pending_file(key.cluster, NodeId(key.id), true_time(run), recovered_log);
    Ok(server.drive.edit(|mount| write_node_file(&mount, &file))?)
}

fn identity(key: NodeKey) -> Identity {
    Identity { cluster: key.cluster.into(), node: NodeId(key.id) }
}
