//! A lease never ends while its holder may still rely on it, and always ends once it is abandoned.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::join_all};
use quorate_coord::machine::{Command, Machine};
use quorate_coord_client::{
    Get, Put,
    pb::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest},
};
use tokio::time::{Instant, timeout};

use super::{attachments, users::Users};
use crate::real::env::sleep;

const ENDED: &str = "leases left to expire";

/// How much later than its TTL a lease may end under a stable leader, in µs.
pub(super) const LATENESS: u64 = 3_000_000;

/// Something that is held for a guaranteed time.
pub(super) trait Promise: Send + Sync {
    fn remaining(&self) -> Duration;
}

impl Promise for Instant {
    fn remaining(&self) -> Duration {
        self.saturating_duration_since(Self::now())
    }
}

/// For up to `micros`, checks that no server deletes `key`, which existed at `revision`, while `promise` lasts.
pub(super) async fn guard(
    users: &Users,
    promise: Weak<dyn Promise>,
    (key, revision): (Bytes, i64),
    micros: u64,
) {
    let remaining = move || promise.upgrade().map_or(0, |it| it.remaining().as_micros() as u64);
    let until = users.run.now() + micros;
    while users.run.now() < until && remaining() > 0 {
        // The last look is just before the promise ends.
        sleep(remaining().saturating_sub(3_000).clamp(1_000, 300_000)).await;
        let looks = users.nodes().into_iter().map(|node| {
            let (run, key, remaining, id) = (users.run.clone(), key.clone(), remaining.clone(), node.id());
            let look = move |machine: &Machine| {
                let is_gone = machine.range(&Get::key(key.clone())).is_ok_and(|found| found.count == 0);
                if machine.revision() >= revision && is_gone && remaining() > 0 {
                    run.fail(
                        "lease",
                        format!("{id} has deleted {key:?}, which is promised for {} µs", remaining()),
                    );
                }
            };
            async move { timeout(Duration::from_millis(2), node.read_stale(look)).await }
        });
        join_all(looks).await;
    }
}

pub(super) async fn run(users: Arc<Users>) {
    let clients = [(); 2].map(|()| abandon_leases(users.clone()).boxed());
    let keepers = users.slots().map(|slot| keep_leases(users.clone(), slot).boxed());
    let attacher = users.clone();
    let others = [crowd(users.clone()).boxed(), async move { attachments::run(&attacher).await }.boxed()];
    let clients = clients.into_iter().chain(keepers).chain(others);
    users.together("holders of leases", clients).await;
}

/// Lets the Rust client renew a lease through one server until it is lost.
async fn keep_leases(users: Arc<Users>, slot: usize) {
    let (client, mut rng) = (users.client_beside(slot), users.rng());
    while users.pause(&mut rng).await {
        let granted = client.lease(Duration::from_secs(rng.between(2, 4))).await;
        let Some(lease) = users.allow("lease", granted).map(Arc::new) else { continue };
        let key = Bytes::from(format!("lease/{:x}", lease.id()));
        let put = client.run(Put::new(key.clone(), "").lease(lease.id())).await;
        let Some(revision) = users.allow("attach", put).map(|it| it.revision()) else { continue };
        users.done.unless(guard(&users, Arc::downgrade(&lease) as _, (key, revision), 60_000_000)).await;
    }
}

async fn abandon_leases(users: Arc<Users>) {
    let (client, mut rng) = (users.client(), users.rng());
    while users.pause(&mut rng).await {
        let (ttl, sent) = (rng.between(2, 3), Instant::now());
        let grant = LeaseGrantRequest { ttl: ttl as i64, id: 0 };
        let Some(id) = users.allow("grant", client.run(grant).await).map(|it| it.id) else { continue };
        let key = Bytes::from(format!("lease/{id:x}"));
        let put = client.run(Put::new(key.clone(), "").lease(id)).await;
        let Some(revision) = users.allow("attach", put).map(|it| it.revision()) else { continue };
        let mut promise = Arc::new(sent + Duration::from_secs(ttl));
        let is_listed = attached_keys(&users, id).await.is_none_or(|keys| keys == [key.clone()]);
        users.require("lease", is_listed || promise.remaining().is_zero(), || {
            format!("{key:?} has no lease yet")
        });
        for _ in 0..rng.below(3) {
            guard(&users, Arc::downgrade(&promise) as _, (key.clone(), revision), rng.below(2_000_000)).await;
            let sent = Instant::now();
            let Some(renewed) = users.allow("renew", client.run(LeaseKeepAliveRequest { id }).await) else {
                continue;
            };
            users.require("lease", renewed.ttl > 0 || promise.remaining().is_zero(), || {
                format!("{key:?} is not renewed")
            });
            promise = Arc::new(sent + Duration::from_secs(renewed.ttl as u64));
        }
        let abandoned = users.run.now();
        guard(&users, Arc::downgrade(&promise) as _, (key.clone(), revision), 10_000_000).await;
        loop {
            let asked = users.run.now();
            let attached = attached_keys(&users, id).await;
            let Some(found) = users.allow("get", client.get(key.clone()).await) else { continue };
            if found.is_none() {
                break;
            }
            users.require("lease", attached.is_none_or(|keys| keys == [key.clone()]), || {
                format!("{key:?} has no lease")
            });
            let is_late = users
                .settled()
                .is_some_and(|settled| asked > settled.max(abandoned) + ttl * 1_000_000 + LATENESS);
            users.require("lease", !is_late, || {
                format!("{key:?} was abandoned at {abandoned} µs, and does not end")
            });
            sleep(500_000).await;
        }
        let has_ended = attached_keys(&users, id).await.is_none_or(|keys| keys.is_empty());
        users.require("lease", has_ended, || format!("the lease of {key:?} is reported after its end"));
        users.run.add_named(ENDED, 1);
    }
}

/// Asks any server for the keys of a lease.
async fn attached_keys(users: &Users, id: i64) -> Option<Vec<Bytes>> {
    let answer = users.client().run(LeaseTimeToLiveRequest { id, keys: true }).await;
    users.allow("time to live", answer).map(|it| it.keys)
}

/// In some runs, grants more leases at once than one command ends.
async fn crowd(users: Arc<Users>) {
    let mut rng = users.rng();
    if rng.chance(0.05) && !users.settings.has_auth && users.run.during_faults(rng.below(10_000_000)).await {
        let Some(node) = users.nodes().pop() else { return };
        let grant = |id| node.propose(Command::LeaseGrant(LeaseGrantRequest { id, ttl: 2 }).encode());
        join_all((1..1_500).map(grant)).await;
    }
}
