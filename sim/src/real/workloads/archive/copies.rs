//! A cluster is stopped and its disks are copied. Then both start, with the same id and the same archive.
//!
//! - `status`: An index that a status has named restores the state of that node's cluster. Only a fork may refuse it.
//! - `liveness`: In the end, a cluster either says that it uploads nothing, or each node names what restores up to its last entry.
//!   Both may stop, if one has the last segment and the other a later full backup.

use std::{sync::Arc, time::Duration};

use quorate::{Problem, Status, archive::Range, history::Moment};

use super::{
    Auditor, Facts,
    bucket::Service,
    claims::{PAUSE, status, unfounded},
    deploy,
    quirks::Quirks,
    start_clients,
};
use crate::{
    check::violation::Broken,
    real::{
        env::{Flag, Run, lock, sleep},
        harness::supervisor::Release,
        nodes::{operator, plan::Plan, world::World},
    },
    rng::Purpose,
};

pub(super) const STOPPED: &str = "copies that stopped uploading";
pub(super) const FORKS: &str = "restores refused at a fork";

/// The original or the copy.
struct Cluster {
    world: Arc<World>,
    auditor: Auditor,
    /// The last index of each range that a status has named.
    claimed: Vec<u64>,
}

pub(super) async fn play(run: Arc<Run>, plan: Plan) {
    let mut rng = run.rng(Purpose::Operator);
    let quirks = Quirks {
        harms_objects: false,
        is_unmounted_at_times: false,
        page: 20,
        // Slow uploads cross more often.
        latency: rng.pick(&[20_000, 150_000, 400_000]),
        ..Quirks::draw(&mut rng, true)
    };
    let retention = Duration::from_secs(rng.pick(&[7, 14, 140, 3600]));
    let service = Service::new(&run, quirks);
    let sites = [service.clone(), service.at_another_site(&run)];
    let [archive, same_archive] =
        sites.each_ref().map(|site| site.archive().interval(Duration::from_millis(100)).retention(retention));

    let world = World::new(&run, plan);
    let auditor = deploy(&world, archive, Facts::default());
    let original = Cluster { world: world.clone(), auditor, claimed: Vec::new() };
    world.until_formed().await;
    world.within_limit("the archive has not begun", original.until_archived()).await;
    world.within_limit("the nodes have not shut down", shut_down(&world)).await;

    // The wait outlasts each host's downtime.
    let [delay, copy_delay] = [(); 2].map(|()| world.plan.downtime + rng.pick(&[0, 0, 0, 2_000_000]));
    let copied = world.copy(copy_delay);
    let auditor = deploy(&copied, same_archive, lock(&original.auditor.facts).clone());
    world.hosts.iter().for_each(|host| lock(&host.state).away_until = run.now() + delay);
    let mut clusters = vec![original, Cluster { world: copied, auditor, claimed: Vec::new() }];

    // Their uploads cross most often if both have been waiting for the bucket. One that waits longer compacts its log.
    let outage = delay.max(copy_delay) + rng.pick(&[0, 3_000_000, 3_000_000]);
    sites.iter().for_each(|site| site.go_down(outage + rng.pick(&[0, 0, 0, 8_000_000])));
    sleep(delay).await;
    world.start_faults();
    let done = Arc::new(Flag::default());
    clusters.iter().for_each(|cluster| start_clients(&cluster.world, &done));

    let looks = world.plan.duration / PAUSE;
    let end_of_copy = rng.below(2 * looks + 1);
    for look in 0..looks {
        sleep(PAUSE).await;
        for cluster in &mut clusters {
            cluster.check_claims(&service).await;
        }
        if look == end_of_copy {
            stop(clusters.split_off(1)).await;
        }
    }

    world.harness.end_faults();
    world.within_limit("the cluster has not recovered", operator::until_whole(&world)).await;
    done.set();
    world.within_limit("the archive has not settled", until_settled(&clusters, &service)).await;
    stop(clusters).await;
}

/// Shuts the nodes down, and keeps them away.
async fn shut_down(world: &World) {
    let running = world.running();
    for (slot, host) in world.hosts.iter().enumerate() {
        lock(&host.state).away_until = u64::MAX;
        world.restart(slot, Release::First);
    }

    for node in running {
        node.process.ended.wait().await;
    }
}

async fn stop(clusters: Vec<Cluster>) {
    for Cluster { world, .. } in clusters {
        world.within_limit("the nodes have not shut down", world.stop()).await;
    }
}

async fn until_settled(clusters: &[Cluster], service: &Service) {
    // The last timers fire meanwhile, and the last uploads arrive.
    sleep(5_000_000).await;
    let last_steps = Vec::from_iter(clusters.iter().map(Cluster::last_step));

    loop {
        let mut claims = Vec::new();
        for (cluster, last) in clusters.iter().zip(&last_steps) {
            claims.extend(cluster.settled_claims(service, *last).await);
        }

        if claims.len() == clusters.len() {
            for (cluster, ranges) in clusters.iter().zip(&claims) {
                cluster.auditor.restore_ends(&service.copy(), ranges);
                cluster.world.run.add_named(STOPPED, ranges.is_empty().into());
            }
            return;
        }
        sleep(PAUSE).await;
    }
}

impl Cluster {
    async fn statuses(&self) -> Vec<Status> {
        let mut statuses = Vec::new();
        for running in self.world.running() {
            statuses.extend(status(&self.world, &running).await);
        }
        statuses
    }

    fn last_step(&self) -> u64 {
        lock(&self.auditor.facts).steps.last_key_value().map_or(0, |(index, _)| *index)
    }

    async fn until_archived(&self) {
        while self.statuses().await.iter().all(|status| status.restorable.is_empty()) {
            sleep(PAUSE).await;
        }
    }

    /// Restores the highest index that has been named, and another.
    async fn check_claims(&mut self, service: &Service) {
        let ranges = self.statuses().await.into_iter().flat_map(|status| status.restorable);
        self.claimed.extend(ranges.map(|range| range.last_index));
        let Some(&highest) = self.claimed.iter().max() else { return };

        let archive = service.unharmed_copy();
        for index in [highest, self.claimed[self.auditor.rng.index(self.claimed.len())]] {
            let checked = match self.auditor.restore(&archive, Moment::Index(index)) {
                Ok(restored) => self.auditor.check_hash(restored),
                Err(error) if error.to_string().contains("copies of one cluster") => {
                    self.world.run.add_named(FORKS, 1);
                    Ok(())
                }
                Err(error) => Err(Broken("status", error.to_string())),
            };
            if let Err(Broken(_, what)) = checked {
                self.world.run.fail("status", format!("index {index} was called restorable, but {what}"));
            }
        }
    }

    /// Returns what a node names, once all agree that they upload nothing, or all name what is there up to `last`.
    async fn settled_claims(&self, service: &Service, last: u64) -> Option<Vec<Range>> {
        let mut statuses = self.statuses().await;

        // The copy that goes on may have deleted all of this one's objects.
        let says_so = |problem: &Problem| {
            ["nothing is uploaded", "uploads nothing"].iter().any(|it| problem.what.contains(it))
        };
        let has_stopped = statuses.iter().all(|status| status.restorable.is_empty())
            && statuses
                .iter()
                .any(|status| status.archive_lag.is_some() && status.problems.iter().any(says_so));

        let is_current = |status: &Status| {
            status.restorable.last().is_some_and(|range| range.last_index >= last)
                && unfounded(&status.restorable, &service.copy()).is_none()
        };

        let is_settled = has_stopped || statuses.iter().all(is_current);
        statuses.pop().filter(|_| is_settled).map(|status| status.restorable)
    }
}
