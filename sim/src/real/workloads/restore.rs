//! The `restore` workload: all hosts are emptied, and some or all of them restore a backup under faults.
//!
//! The check `split` requires that only one of them ever has a restored store.

use std::{
    fs, io,
    path::PathBuf,
    sync::{Arc, Mutex},
};

use quorate::Builder;
use quorate_storage_redb::Identity;
use tempfile::TempDir;

use super::common::{
    backups,
    bank::{self, Bank, BankBackup},
    releases,
};
use crate::{
    Options, Trace,
    real::{
        checks::disks::NodeKey,
        env::{Run, Traced, lock, sleep},
        harness::simulate,
        nodes::{
            deployment::{Deployment, Launch, Starting},
            faults,
            host::DiskChange,
            operator::POLL,
            plan::Plan,
        },
    },
    rng::Purpose,
};

pub(crate) fn run(options: &Options, trace: Trace) -> Traced {
    simulate(options.seed, trace, |run| play(run, backups::plan(options)))
}

async fn play(run: Arc<Run>, plan: Plan) {
    run.declare(&[bank::MEMBER_COUNTERS, bank::CLUSTER_COUNTERS].concat());
    let bank = Bank::new(&run, plan, releases::ALL);
    let world = &bank.world;
    let hosts = Arc::new(Hosts { bank: bank.clone(), restore: Mutex::default() });
    world.start(&hosts);
    hosts.begin_restore().await;

    world.start_faults();
    let clients = bank.start_clients();
    world.harness.fault_phase().await;

    let recovery = async {
        bank.until_recovered().await;
        bank.finish(clients).await;
    };
    world.within_limit("no working cluster of all hosts", recovery).await;
}

struct Hosts {
    bank: Arc<Bank>,
    restore: Mutex<Option<Restore>>,
}

/// The backup, and the hosts that are configured to restore it.
struct Restore {
    taken: BankBackup,
    /// A backup can be read only from a real file.
    dir: TempDir,
    slots: Vec<usize>,
    /// The slot that has restored it, and the node that it has become.
    done: Option<(usize, NodeKey)>,
}

impl Restore {
    const FILE: &str = "bank.backup";

    fn new(taken: BankBackup, slots: Vec<usize>) -> io::Result<Self> {
        let dir = tempfile::tempdir()?;
        fs::write(dir.path().join(Self::FILE), &taken.backup.bytes)?;
        Ok(Self { taken, dir, slots, done: None })
    }

    fn file_for(&self, slot: usize) -> Option<PathBuf> {
        self.slots.contains(&slot).then(|| self.dir.path().join(Self::FILE))
    }
}

impl Hosts {
    /// Backs the cluster up, and restarts all hosts at once with empty directories.
    async fn begin_restore(&self) {
        let (bank, world) = (&self.bank, &self.bank.world);
        let mut rng = world.run.rng(Purpose::Operator);
        world.until_formed().await;
        bank.use_every_node().await;

        let taken = loop {
            if let Some(running) = world.any_running(&mut rng)
                && let Some(taken) = bank.back_up(&running).await
            {
                break taken;
            }
            sleep(POLL).await;
        };
        let slots = if rng.chance(0.6) { world.in_service() } else { world.some_hosts(&mut rng) };
        match Restore::new(taken, slots) {
            Ok(restore) => *lock(&self.restore) = Some(restore),
            Err(error) => return world.run.fail("stop", format!("the backup cannot be written: {error}")),
        }

        for (slot, host) in world.hosts.iter().enumerate() {
            lock(&host.state).disk_change = Some(DiskChange::Wipe);
            faults::end(world, slot, &mut rng);
        }
    }
}

impl Deployment for Hosts {
    fn launch(self: Arc<Self>, mut builder: Builder, Launch { slot, release, .. }: Launch) -> Starting {
        if let Some(file) = lock(&self.restore).as_ref().and_then(|restore| restore.file_for(slot)) {
            builder = builder.restore(file);
        }
        Box::pin(releases::start(builder, release, slot))
    }

    fn found_store(&self, slot: usize, identity: Identity) {
        let world = &self.bank.world;
        let mut restore = lock(&self.restore);
        let Some(restore) = restore.as_mut() else { return };
        let node = NodeKey { cluster: identity.cluster as u64, id: identity.node.0 };

        match restore.done {
            Some((_, first)) if first.cluster == node.cluster => {}
            Some((other, first)) if other != slot => {
                world.run.fail(
                    "split",
                    format!("slot {slot} has a store as {node}, after the restore of {first}"),
                );
            }
            // A power loss can undo a restore that a crash had interrupted.
            Some(_) | None => {
                restore.done = Some((slot, node));
                backups::note_restore(world, slot, node, &restore.taken.backup);
                self.bank.note_restore(node.cluster, &restore.taken);
                faults::strike_after_step(world, slot);
            }
        }
    }
}
