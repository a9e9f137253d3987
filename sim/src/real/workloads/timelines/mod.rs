//! The `timelines` workload: the operator restores backups and recovers hosts at any time, whatever the other hosts do.
//!
//! [`tickets`] checks the numbers and the deliveries, and the [history](crate::real::checks::disks) why nodes stop. Once
//! the faults have stopped, at most one cluster may serve, and the manual's procedure must lead to a whole one. The check
//! `split` then requires that a recovery beside that cluster never serves.

mod tickets;

use std::sync::Arc;

use tickets::Checker;

use super::common::{
    backups::{self, Backup, RECOVERIES, RESTORES},
    copies::{self, Copies},
    splits,
};
use crate::{
    Options, Trace,
    real::{
        checks::disks::MERGES,
        env::{Run, Traced, lock, sleep},
        harness::{logs::SLOT, simulate},
        nodes::{
            faults::end,
            host::DiskChange,
            operator::{self, POLL},
            plan::Plan,
            stops::DEFEATS,
            world::World,
        },
    },
    rng::{Purpose, Rng},
};

const TEST_COPIES: &str = "test copies that served";
const HELD_BACK: &str = "recoveries held back by a quorum";

/// The default length of the fault phase, in µs.
const DURATION: u64 = 40_000_000;

/// The longest time between two of the operator's actions, for which a host stays away, and for which a test copy runs,
/// in µs.
const LONGEST_PAUSE: u64 = 9_000_000;
const LONGEST_ABSENCE: u64 = 15_000_000;
const LONGEST_TEST: u64 = 20_000_000;

/// How long a recovery beside a quorum is watched, in µs.
const WATCHED: u64 = 10_000_000;

struct Operator {
    world: Arc<World>,
    checker: Arc<Checker>,
    copies: Copies,
    backups: Vec<Arc<Backup>>,
    rng: Rng,
}

pub(crate) fn run(options: &Options, trace: Trace) -> Traced {
    simulate(options.seed, trace, |run| play(run, plan(options)))
}

fn plan(options: &Options) -> Plan {
    Plan { duration: options.duration.unwrap_or(DURATION), ..backups::plan(options) }
}

async fn play(run: Arc<Run>, plan: Plan) {
    run.declare(&[RESTORES, RECOVERIES, MERGES, DEFEATS, TEST_COPIES, HELD_BACK]);
    let world = World::new(&run, plan);
    let checker = Checker::new(&world);
    world.start(&checker);
    world.until_formed().await;
    checker.open();

    let mut operator = Operator {
        world: world.clone(),
        checker: checker.clone(),
        copies: Copies::new(&world),
        backups: Vec::new(),
        rng: run.rng(Purpose::Operator),
    };
    world.within_limit("no first backup", operator.prepare()).await;

    world.start_faults();
    run.spawn(checker.client());
    tokio::join!(biased; world.harness.fault_phase(), operator.act_at_random());

    world.within_limit("no working cluster of all hosts", operator.finish()).await;
}

impl Operator {
    async fn prepare(&mut self) {
        while self.backups.is_empty() {
            self.use_every_node().await;
            self.back_up().await;
        }
    }

    async fn act_at_random(&mut self) {
        while self.world.run.during_faults(self.rng.magnitude(100_000, LONGEST_PAUSE)).await {
            match self.rng.index(7) {
                0 => self.back_up().await,
                1 | 2 => self.restore().await,
                3 | 4 => self.recover().await,
                5 => self.start_test_copy(),
                _ => self.resume_any(),
            }
        }
    }

    async fn back_up(&mut self) {
        let Some(running) = self.world.any_running(&mut self.rng) else { return };

        // A node that has just joined has no state yet.
        if lock(&self.world.history).recoverable(running.slot) == Some(running.key) {
            let backup = running.process.ended.unless(Backup::of(&running)).await;
            self.backups.extend(backup.flatten().map(Arc::new));
        }
    }

    fn any_backup(&mut self) -> Arc<Backup> {
        self.backups[self.rng.index(self.backups.len())].clone()
    }

    /// Restores a backup on one host, and sometimes on more.
    async fn restore(&mut self) {
        let backup = self.any_backup();
        let count = self.rng.pick(&[1, 1, 2, 3]).min(self.world.hosts.len());
        let slots = self.rng.sample(self.world.hosts.len(), count);

        for slot in &slots {
            self.apply(*slot, self.restore_command(*slot, backup.clone())).await;
        }
        self.treat_others(&slots);
    }

    async fn recover(&mut self) {
        let slot = self.rng.index(self.world.hosts.len());
        let former = lock(&self.world.history).recoverable(slot);
        if former.is_none() {
            return;
        }

        self.apply(slot, self.recover_command(slot)).await;
        self.treat_others(&[slot]);
    }

    fn restore_command(&self, slot: usize, backup: Arc<Backup>) -> DiskChange {
        let world = self.world.clone();
        DiskChange::Command(Box::new(move || _ = backups::restore(&world, slot, &backup)))
    }

    fn recover_command(&self, slot: usize) -> DiskChange {
        let world = self.world.clone();
        DiskChange::Command(Box::new(move || backups::recover(&world, slot)))
    }

    /// Stops a host, and waits until its directory has been changed.
    async fn apply(&mut self, slot: usize, disk_change: DiskChange) {
        let state = &self.world.hosts[slot].state;
        lock(state).away_until = 0;
        lock(state).disk_change = Some(disk_change);

        end(&self.world, slot, &mut self.rng);
        while lock(state).disk_change.is_some() {
            sleep(POLL / 10).await;
        }
    }

    /// Each other host is emptied as the manual says, is out of reach for a while, or is forgotten.
    fn treat_others(&mut self, changed: &[usize]) {
        let Self { world, rng, .. } = self;
        let care = rng.pick(&[0.0, 0.5, 1.0]);
        let absence = rng.pick(&[0.0, 0.7, 1.0]);

        for slot in (0..world.hosts.len()).filter(|slot| !changed.contains(slot)) {
            let state = &world.hosts[slot].state;
            if rng.chance(care) {
                lock(state).disk_change = Some(DiskChange::Wipe);
                end(world, slot, rng);
            } else if rng.chance(absence) {
                lock(state).away_until = world.run.now() + rng.below(LONGEST_ABSENCE);
                end(world, slot, rng);
            } else if rng.chance(0.5) {
                let links: Vec<_> = changed.iter().flat_map(|it| [(slot, *it), (*it, slot)]).collect();
                world.run.spawn(cut(world.clone(), links, rng.below(LONGEST_ABSENCE)));
            }
        }
    }

    fn resume_any(&mut self) {
        let Some(running) = self.world.any_running(&mut self.rng) else { return };
        let checker = self.checker.clone();
        self.world.run.spawn(async move { _ = checker.resume(&running).await });
    }

    /// Restores a backup on another machine, whose peer list may still name the original's hosts.
    fn start_test_copy(&mut self) {
        if !self.copies.has_room() {
            return;
        }
        let (world, checker) = (self.world.clone(), self.checker.clone());
        let server = self.copies.new_server();
        self.any_backup().restore_on(&world.run, &server);

        let address = copies::address(&server);
        let mut peers = vec![address.clone()];
        if self.rng.chance(0.7) {
            peers.extend(world.addresses(&world.some_hosts(&mut self.rng)));
        }

        let lifetime = self.rng.between(LONGEST_TEST / 4, LONGEST_TEST);
        let test = SLOT.scope(server.slot, async move {
            let process = server.boot();
            let builder = world.builder(&server, &process, address, peers, None);
            let serve = async {
                let Ok(node) = Box::pin(checker.start(builder, server.slot, process.clone())).await else {
                    return;
                };
                world.run.add_named(TEST_COPIES, 1);
                tickets::exercise(&node).await;
            };

            tokio::select! {
                biased;
                () = sleep(lifetime) => {}
                () = serve => {}
            }
            server.halt();
        });
        self.world.run.spawn(test);
    }

    async fn finish(&mut self) {
        splits::until_settled(&self.world).await;
        self.follow_the_manual().await;

        if self.world.hosts.len() >= 3 {
            self.recover_beside_quorum().await;
        }
        self.world.stop().await;
    }

    /// Restores or recovers one host, empties the others, and resumes.
    async fn follow_the_manual(&mut self) {
        let hosts = self.world.hosts.len();
        let slot = self.rng.index(hosts);
        let can_recover = lock(&self.world.history).recoverable(slot).is_some();
        let disk_change = if can_recover && self.rng.chance(0.5) {
            self.recover_command(slot)
        } else {
            let backup = self.any_backup();
            self.restore_command(slot, backup)
        };

        self.apply(slot, disk_change).await;
        for other in (0..hosts).filter(|other| *other != slot) {
            self.apply(other, DiskChange::Wipe).await;
        }
        operator::until_all_vote(&self.world).await;
        self.use_every_node().await;

        let Some(running) = self.world.any_running(&mut self.rng) else { return };
        while !(self.checker.resume(&running).await && tickets::has_delivered_all(&running).await) {
            sleep(POLL).await;
        }
    }

    async fn recover_beside_quorum(&mut self) {
        let slot = self.rng.index(self.world.hosts.len());
        self.apply(slot, self.recover_command(slot)).await;
        sleep(WATCHED).await;

        let running = self.world.running();
        if running.len() + 1 != self.world.hosts.len() || running.iter().any(|it| it.slot == slot) {
            let slots: Vec<usize> = running.iter().map(|it| it.slot).collect();
            self.world
                .run
                .fail("split", format!("slot {slot} is recovered beside a quorum, and {slots:?} serve"));
        }
        self.world.run.add_named(HELD_BACK, 1);
    }

    async fn use_every_node(&self) {
        for slot in 0..self.world.hosts.len() {
            while !self.has_used(slot).await {
                sleep(POLL).await;
            }
        }
    }

    async fn has_used(&self, slot: usize) -> bool {
        let Some(running) = self.world.running().into_iter().find(|it| it.slot == slot) else { return false };
        self.checker.ask(&running).await && lock(&self.world.history).recoverable(slot).is_some()
    }
}

async fn cut(world: Arc<World>, links: Vec<(usize, usize)>, duration: u64) {
    world.run.note(|| format!("cut: {links:?}"));
    world.harness.network.set_cut(&links, true);
    world.run.during_faults(duration).await;
    world.harness.network.set_cut(&links, false);
}
