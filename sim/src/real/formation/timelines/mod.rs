//! The `timelines` workload: the operator restores backups and recovers hosts at any time, whatever the other hosts do.
//!
//! [`office`] checks the numbers and the deliveries, and the [history](super::history) why nodes stop. Once the faults have
//! stopped, at most one cluster may serve, and the manual's procedure must lead to a whole one. The check `split` then
//! requires that a recovery beside that cluster never serves.

mod office;

use std::sync::Arc;

use super::{
    DEFEATS, MERGES, RECOVERIES, RESTORES,
    hosts::{Mishap, World},
    lab,
    logs::SLOT,
    offline::Archive,
    operator::{self, POLL, end},
    plan::Plan,
    splits,
};
use crate::{
    real::env::{Run, lock, sleep},
    rng::{Purpose, Rng},
};
use office::Clerk;

const TEST_COPIES: &str = "test copies that served";
const HELD_BACK: &str = "recoveries held back by a quorum";

/// The longest time between two of the operator's actions, for which a host stays away, and for which a test copy runs,
/// in µs.
const LONGEST_PAUSE: u64 = 9_000_000;
const LONGEST_ABSENCE: u64 = 15_000_000;
const LONGEST_TEST: u64 = 20_000_000;

/// How long a recovery beside a quorum is watched, in µs.
const WATCHED: u64 = 10_000_000;

struct Operator {
    world: Arc<World>,
    clerk: Arc<Clerk>,
    backups: Vec<Arc<Archive>>,
    rng: Rng,
}

pub(super) async fn play(run: Arc<Run>, plan: Plan) {
    for name in [RESTORES, RECOVERIES, MERGES, DEFEATS, TEST_COPIES, HELD_BACK] {
        run.add_named(name, 0);
    }
    run.note(|| format!("{plan:?}"));

    let clerk = Clerk::new(&run);
    let starter = clerk.clone();
    let launch =
        move |builder, _, slot, process| Box::pin(starter.clone().start(builder, slot, process)) as _;
    let world = World::start(&run, plan, Box::new(launch));
    world.until_formed().await;
    clerk.open(&world);

    let mut operator = Operator {
        world: world.clone(),
        clerk: clerk.clone(),
        backups: Vec::new(),
        rng: run.rng(Purpose::Operator),
    };
    world.within_patience("no first backup", operator.prepare()).await;

    world.start_faults();
    run.spawn(clerk.client(world.clone()));
    let faults = async {
        sleep(world.plan.duration).await;
        run.note(|| "the faults stop".to_owned());
        run.calm.set();
    };
    tokio::join!(biased; faults, operator.act_at_random());

    world.within_patience("no working cluster of all hosts", operator.finish()).await;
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
            let archive = running.process.ended.unless(Archive::of(&running)).await;
            self.backups.extend(archive.flatten().map(Arc::new));
        }
    }

    fn any_backup(&mut self) -> Arc<Archive> {
        self.backups[self.rng.index(self.backups.len())].clone()
    }

    /// Restores a backup on one host, and sometimes on more.
    async fn restore(&mut self) {
        let archive = self.any_backup();
        let count = self.rng.pick(&[1, 1, 2, 3]).min(self.world.hosts.len());
        let slots = self.rng.sample(self.world.hosts.len(), count);

        for slot in &slots {
            self.apply(*slot, Mishap::Restore(archive.clone())).await;
        }
        self.treat_others(&slots);
    }

    async fn recover(&mut self) {
        let slot = self.rng.index(self.world.hosts.len());
        let former = lock(&self.world.history).recoverable(slot);
        if former.is_none() {
            return;
        }

        self.apply(slot, Mishap::Recover).await;
        self.treat_others(&[slot]);
    }

    /// Stops a host, and waits until its directory has been changed.
    async fn apply(&mut self, slot: usize, mishap: Mishap) {
        let state = &self.world.hosts[slot].state;
        lock(state).away_until = 0;
        lock(state).mishap = Some(mishap);

        end(&self.world, slot, &mut self.rng);
        while lock(state).mishap.is_some() {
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
                lock(state).mishap = Some(Mishap::Wipe);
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
        let clerk = self.clerk.clone();
        self.world.run.spawn(async move { _ = clerk.resume(&running).await });
    }

    /// Restores a backup on another machine, whose peer list may still name the original's hosts.
    fn start_test_copy(&mut self) {
        if !lab::has_room(&self.world) {
            return;
        }
        let (world, clerk) = (self.world.clone(), self.clerk.clone());
        let server = lab::new_server(&world);
        self.any_backup().restore_on(&world.run, &server);

        let address = lab::address(&server);
        let mut peers = vec![address.clone()];
        if self.rng.chance(0.7) {
            peers.extend(world.addresses(&lab::some_hosts(&world, &mut self.rng)));
        }

        let lifetime = self.rng.between(LONGEST_TEST / 4, LONGEST_TEST);
        let test = SLOT.scope(server.slot, async move {
            let process = server.boot();
            let builder = world.builder(&server, &process, address, peers);
            let serve = async {
                let Ok(node) = Box::pin(clerk.start(builder, server.slot, process.clone())).await else {
                    return;
                };
                world.run.add_named(TEST_COPIES, 1);
                office::exercise(&node).await;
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
        let mishap = if can_recover && self.rng.chance(0.5) {
            Mishap::Recover
        } else {
            Mishap::Restore(self.any_backup())
        };

        self.apply(slot, mishap).await;
        for other in (0..hosts).filter(|other| *other != slot) {
            self.apply(other, Mishap::Wipe).await;
        }
        operator::until_all_vote(&self.world).await;
        self.use_every_node().await;

        let Some(running) = self.world.any_running(&mut self.rng) else { return };
        while !(self.clerk.resume(&running).await && office::has_delivered_all(&running).await) {
            sleep(POLL).await;
        }
    }

    async fn recover_beside_quorum(&mut self) {
        let slot = self.rng.index(self.world.hosts.len());
        self.apply(slot, Mishap::Recover).await;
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
        self.clerk.ask(&self.world, &running).await && lock(&self.world.history).recoverable(slot).is_some()
    }
}

async fn cut(world: Arc<World>, links: Vec<(usize, usize)>, duration: u64) {
    world.run.note(|| format!("cut: {links:?}"));
    world.network.set_cut(&links, true);
    world.run.during_faults(duration).await;
    world.network.set_cut(&links, false);
}
