//! Locks and elections, through the Rust client and through the server's own services.

use std::{
    pin::pin,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{Either, select},
};
use quorate_coord_client::{
    Claim, Client, Error, Get, KeyValue, Leadership, Lease, Lock,
    pb::{
        etcdserverpb::LeaseGrantRequest,
        v3electionpb::{
            CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
            election_client::ElectionClient,
        },
        v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
    },
};
use tokio::time::timeout;

use super::{
    leases::{Promise, guard},
    users::{Connection, Users},
};
use crate::{
    real::env::{lock, sleep},
    rng::Rng,
};

const ACQUIRED: &str = "locks acquired";
const LOST: &str = "locks lost";

/// The lock service's tokens are not comparable with the others, so it has a name of its own.
const ELECTION: &str = "election";
const MUTEX: &str = "mutex";
const OCCUPIED: &str = "occupied";

/// The token and the promise of a name's latest holder.
type Latest = Mutex<Option<(i64, Weak<dyn Promise>)>>;

impl Promise for Lock {
    fn remaining(&self) -> Duration {
        self.remaining()
    }
}

impl Promise for Leadership {
    fn remaining(&self) -> Duration {
        Lock::remaining(self)
    }
}

impl Promise for Lease {
    fn remaining(&self) -> Duration {
        self.remaining()
    }
}

struct Contender {
    users: Arc<Users>,
    client: Client,
    rng: Rng,
    latest: Arc<Latest>,
}

pub(super) async fn run(users: Arc<Users>) {
    let mut contenders = Vec::new();
    for (name, count) in [(ELECTION, 3), (MUTEX, 2), (OCCUPIED, 1)] {
        let latest = Arc::<Latest>::default();
        for _ in 0..count {
            let (client, rng, latest) = (users.client(), users.rng(), latest.clone());
            contenders.push(Contender { users: users.clone(), client, rng, latest }.run(name).boxed());
        }
    }
    let observers = [observe(users.clone()).boxed(), observe_service(users.clone()).boxed()];
    users.together("contenders or observers", contenders.into_iter().chain(observers)).await;
}

impl Contender {
    async fn run(mut self, name: &'static str) {
        while self.users.pause(&mut self.rng).await {
            let ttl = Duration::from_secs(self.rng.between(2, 4));
            match self.rng.below(7) {
                _ if name == OCCUPIED => self.wait_until_call_fails(ttl).await,
                0 | 1 if name == ELECTION => self.lock(Claim::new(name).ttl(ttl)).await,
                2 | 3 if name == ELECTION => self.campaign(Claim::new(name).ttl(ttl)).await,
                4 => self.wait_without_renewing(name).await,
                _ => self.use_service(name, ttl).await,
            };
        }
    }

    /// Checks a new holder, and holds for at least `least` µs unless it loses the lock.
    async fn hold<P: Promise + 'static>(&mut self, held: P, key: Bytes, token: i64, least: u64) -> P {
        let (users, held) = (&self.users, Arc::new(held));
        if !held.remaining().is_zero() {
            users.run.add_named(ACQUIRED, 1);
            users.run.digest(&token);
            if let Some((earlier, holder)) = lock(&self.latest).replace((token, Arc::downgrade(&held) as _)) {
                users.require("lock", token > earlier, || {
                    format!("{key:?} gets token {token} after {earlier}")
                });
                let is_free = holder.upgrade().is_none_or(|it| it.remaining().is_zero());
                users.require("lock", is_free, || {
                    format!("the tokens {earlier} and {token} both hold {key:?}")
                });
            }
            let micros = self.rng.magnitude(20_000, 5_000_000).max(least);
            guard(users, Arc::downgrade(&held) as _, (key, token), micros).await;
        }
        users.run.add_named(LOST, held.remaining().is_zero().into());
        Arc::into_inner(held).expect("only weak references are shared")
    }

    async fn lock(&mut self, claim: Claim) -> Option<()> {
        let taken = if self.rng.chance(0.3) {
            self.client.try_lock(claim).await
        } else {
            self.client.lock(claim).await.map(Some)
        };
        let held = self.users.allow("lock", taken)??;
        let (key, token) = (Bytes::copy_from_slice(held.key()), held.token());
        let held = self.hold(held, key.clone(), token, 0).await;
        if self.rng.chance(0.3) {
            // Its lease lives on, so only the watch of its key can tell the holder.
            self.users.allow("break lock", self.users.client().delete(key).await)?;
            held.lost().await;
        }
        self.users.allow("release", held.release().await)
    }

    async fn campaign(&mut self, claim: Claim) -> Option<()> {
        let held = self.users.allow("campaign", self.client.campaign(claim).await)?;
        let (key, token) = (Bytes::copy_from_slice(held.key()), held.token());
        let held = self.hold(held, key, token, 0).await;
        let proclaimed = held.proclaim("news").await;
        let is_deposed = proclaimed == Err(Error::Lost) && held.check().is_ok();
        self.users.require("lock", !is_deposed, || format!("the leader with token {token} cannot proclaim"));
        // Otherwise it is dropped, which resigns in the background.
        self.rng.chance(0.5).then_some(())?;
        self.users.allow("resign", held.resign().await)
    }

    /// A waiter whose lease ends must not be told that it is first.
    async fn wait_without_renewing(&self, name: &'static str) -> Option<()> {
        let (users, client) = (&self.users, &self.client);
        let lease = users.allow("grant", client.run(LeaseGrantRequest { ttl: 2, id: 0 }).await)?.id;
        let acquired = acquire(users.connection().await?, name, lease);
        let (leader, revision) = timeout(Duration::from_secs(10), acquired).await.ok()??;
        let queue =
            users.allow("queue", client.run(Get::prefix(format!("{name}/")).revision(revision)).await)?;
        let first = queue.kvs.into_iter().min_by_key(|kv| kv.create_revision).map(|kv| kv.key);
        users.require("lock", first.as_ref() == Some(&leader.key), || {
            format!("{:?} acquires at revision {revision}, where {first:?} is first", leader.key)
        });
        Some(())
    }

    /// Waits on one server until that fails the call, and acquires on another. The first may clean up late.
    async fn wait_until_call_fails(&mut self, ttl: Duration) -> Option<()> {
        let users = self.users.clone();
        let blocker = users.allow("lock", self.client.lock(OCCUPIED).await)?;
        let lease = users.allow("lease", self.client.lease(ttl).await)?;
        let beside = users.client_beside(self.rng.index(users.slots().len()));
        let first_call = acquire(users.connection_of(&beside).await?, OCCUPIED, lease.id());
        users.done.unless(first_call).await?;
        let second_call = acquire(users.connection().await?, OCCUPIED, lease.id());
        drop(blocker);
        let (leader, _) = timeout(ttl, second_call).await.ok()??;
        self.hold(lease, leader.key, leader.rev, 8_000_000).await;
        Some(())
    }

    /// Asks one server after another with the same lease, as etcd's clients do.
    async fn use_service(&mut self, name: &'static str, ttl: Duration) -> Option<()> {
        let lease = self.users.allow("lease", self.client.lease(ttl).await)?;
        let (connection, leader) = loop {
            sleep(100_000).await;
            let connection = self.users.connection().await?;
            let patience =
                Duration::from_millis(if self.rng.chance(0.2) { self.rng.below(1000) } else { 1 << 30 });
            let acquired = pin!(timeout(patience, acquire(connection.clone(), name, lease.id())));
            match select(pin!(lease.lost()), acquired).await {
                Either::Left(_) => return None,
                Either::Right((Ok(Some((leader, _))), _)) => break (connection, leader),
                Either::Right(_) => self.rng.chance(0.8).then_some(())?,
            }
        };
        self.users.run.note(|| format!("acquired: {leader:?}"));
        let lease = self.hold(lease, leader.key.clone(), leader.rev, 0).await;
        let (channel, key, leader) = (connection.channel.clone(), leader.key.clone(), Some(leader));
        let released = async {
            if name == MUTEX {
                return LockClient::new(channel)
                    .unlock(connection.request(UnlockRequest { key }))
                    .await
                    .map(drop);
            }
            let mut election = ElectionClient::new(channel);
            election
                .proclaim(
                    connection.request(ProclaimRequest { leader: leader.clone(), value: "news".into() }),
                )
                .await?;
            election.resign(connection.request(ResignRequest { leader })).await.map(drop)
        };
        timeout(ttl, released).await.ok()?.ok()?;
        self.users.allow("revoke", lease.revoke().await)
    }
}

/// Returns the holder's key, and the revision at which it was first.
async fn acquire(connection: Connection, name: &'static str, lease: i64) -> Option<(LeaderKey, i64)> {
    let channel = connection.channel.clone();
    if name == MUTEX {
        let request = connection.request(LockRequest { name: name.into(), lease });
        let locked = LockClient::new(channel).lock(request).await.ok()?.into_inner();
        let rev = locked.header?.revision;
        return Some((LeaderKey { key: locked.key, rev, ..LeaderKey::default() }, rev));
    }
    let request = connection.request(CampaignRequest { name: name.into(), lease, value: "candidate".into() });
    let elected = ElectionClient::new(channel).campaign(request).await.ok()?.into_inner();
    Some((elected.leader?, elected.header?.revision))
}

/// Checks that an observer never goes back to an earlier leader or value, and returns the new position.
fn observed(users: &Users, before: (i64, i64), leader: &KeyValue) -> (i64, i64) {
    let now = (leader.create_revision, leader.mod_revision);
    users.require("lock", now >= before, || format!("an observer sees {now:?} after {before:?}"));
    now
}

async fn observe(users: Arc<Users>) {
    let (client, mut seen) = (users.client(), (0, 0));
    let (mut observer, mut last) = (client.observe(ELECTION), None::<Lock>);
    while last.as_ref().is_none_or(|last| seen.0 < last.token()) {
        let next = if last.is_some() {
            Some(observer.next().await)
        } else {
            users.done.unless(observer.next()).await
        };
        match next.map(|leader| users.allow("observe", leader)) {
            // It must see a leader that stays.
            None => last = Some(users.insist("last lock", || client.lock(ELECTION)).await),
            Some(Some(leader)) => seen = observed(&users, seen, &leader),
            Some(None) => sleep(200_000).await,
        }
    }
}

async fn observe_service(users: Arc<Users>) {
    let (mut rng, mut seen) = (users.rng(), (0, 0));
    while users.pause(&mut rng).await {
        let follow = async {
            let connection = users.connection().await?;
            let mut election = ElectionClient::new(connection.channel.clone());
            let request = || connection.request(LeaderRequest { name: ELECTION.into() });
            if let Ok(leader) = election.leader(request()).await {
                seen = observed(&users, seen, &leader.into_inner().kv?);
            }
            let mut leaders = election.observe(request()).await.ok()?.into_inner();
            while let Some(leader) = leaders.message().await.ok()? {
                seen = observed(&users, seen, &leader.kv?);
            }
            Some(())
        };
        users.done.unless(follow).await;
    }
}
