//! A lease takes exactly the keys that are attached to it when it ends, and says so until then.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use quorate_coord_client::{
    Client, Delete, Error, Get, Put,
    pb::etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest,
        LeaseTimeToLiveRequest,
    },
};
use tokio::time::Instant;

use super::{leases::LATENESS, users::Users};
use crate::{real::env::sleep, rng::Rng};

const CHECKED: &str = "ends of leases checked";

/// The number of keys in a round.
const KEYS: u64 = 4;

/// The TTLs of the lease that ends in a round, and of the one that outlasts it, in seconds.
const SHORT: i64 = 2;
const LONG: i64 = 9;

pub(super) async fn run(users: &Users) {
    let client = users.client();
    let mut rng = users.rng();
    while users.pause(&mut rng).await {
        let prefix = format!("lease/attached/{:x}/", rng.next());

        // A round ends at the first call whose outcome is not certain.
        let round = Round { users, client: &client, prefix: prefix.clone(), leases: [None; KEYS as usize] };
        round.play(&mut rng).await;
        users.allow("delete", client.run(Delete::prefix(prefix)).await);
    }
}

struct Round<'a> {
    users: &'a Users,
    client: &'a Client,
    prefix: String,
    /// The lease of each key that exists, or 0.
    leases: [Option<i64>; KEYS as usize],
}

struct Granted {
    id: i64,
    ttl: i64,
    /// It lasts at least until then.
    promised: Instant,
}

impl Granted {
    fn is_certain(&self) -> bool {
        Instant::now() < self.promised
    }
}

impl Round<'_> {
    async fn play(mut self, rng: &mut Rng) -> Option<()> {
        let long = self.grant(LONG, 0).await?;
        let chosen_id = if rng.chance(0.5) { (rng.next() >> 1) as i64 } else { 0 };
        let short = self.grant(SHORT, chosen_id).await?;

        for _ in 0..rng.between(3, 8) {
            let lease = rng.pick(&[short.id, short.id, short.id, long.id, 0]);
            self.change(rng.below(KEYS) as usize, lease, rng).await?;
        }
        let inspected = if rng.chance(0.5) { &short } else { &long };
        self.inspect(inspected).await?;

        if rng.chance(0.5) {
            self.users.allow("revoke", self.client.run(LeaseRevokeRequest { id: short.id }).await)?;
        } else {
            self.until_ended(&short).await?;
        }
        self.check_end(&short, &long).await
    }

    async fn grant(&self, ttl: i64, id: i64) -> Option<Granted> {
        let promised = Instant::now() + Duration::from_secs(ttl as u64);
        let granted = self.users.allow("grant", self.client.run(LeaseGrantRequest { ttl, id }).await)?;

        let is_as_asked = granted.ttl == ttl && granted.id != 0 && (id == 0 || granted.id == id);
        self.users.require("lease", is_as_asked, || format!("a grant of {id} for {ttl} s gives {granted:?}"));
        Some(Granted { id: granted.id, ttl, promised })
    }

    fn key(&self, number: usize) -> String {
        format!("{}{number}", self.prefix)
    }

    /// Attaches a key to `lease`, writes it without changing its lease, or deletes it.
    async fn change(&mut self, number: usize, lease: i64, rng: &mut Rng) -> Option<()> {
        let put = Put::new(self.key(number), "");
        match (self.leases[number], rng.below(6)) {
            (Some(_), 0) => {
                self.users.allow("detach", self.client.run(Delete::key(self.key(number))).await)?;
                self.leases[number] = None;
            }
            (Some(_), 1) => match self.client.run(Put { ignore_lease: true, ..put }).await {
                // The key has expired.
                Err(Error::Refused { .. }) => return None,
                result => drop(self.users.allow("rewrite", result)?),
            },
            _ => {
                self.users.allow("attach", self.client.run(put.lease(lease)).await)?;
                self.leases[number] = Some(lease);
            }
        }
        Some(())
    }

    fn keys_where(&self, is_chosen: impl Fn(i64) -> bool) -> BTreeSet<Bytes> {
        let chosen = (0..self.leases.len()).filter(|number| self.leases[*number].is_some_and(&is_chosen));
        chosen.map(|number| self.key(number).into()).collect()
    }

    /// Checks what the servers say about a lease that lasts.
    async fn inspect(&self, lease: &Granted) -> Option<()> {
        let Self { users, client, .. } = self;
        let found = users
            .allow("time to live", client.run(LeaseTimeToLiveRequest { id: lease.id, keys: true }).await)?;
        let promised = lease.promised.saturating_duration_since(Instant::now()).as_secs() as i64;
        let listed = users.allow("leases", client.run(LeaseLeasesRequest {}).await)?.leases;
        lease.is_certain().then_some(())?;

        let keys = self.keys_where(|id| id == lease.id);
        let is_right = found.granted_ttl == lease.ttl
            && (promised - 1..=lease.ttl).contains(&found.ttl)
            && found.keys.iter().eq(&keys)
            && listed.iter().any(|it| it.id == lease.id);
        users.require("lease", is_right, || {
            format!("a lease of {keys:?} with {promised} s left is {found:?}")
        });

        // A second grant must not replace the lease.
        let again = client.run(LeaseGrantRequest { ttl: SHORT, id: lease.id }).await;
        users.require("lease", again.is_err() || !lease.is_certain(), || {
            format!("{} is granted twice", lease.id)
        });
        again.is_err_and(|error| matches!(error, Error::Refused { .. })).then_some(())
    }

    async fn until_ended(&self, lease: &Granted) -> Option<()> {
        loop {
            sleep(500_000).await;
            let found = self.client.run(LeaseTimeToLiveRequest { id: lease.id, keys: false }).await;
            let found = self.users.allow("time to live", found)?;
            if found.granted_ttl == 0 {
                self.users.require("lease", found.ttl == -1 && !lease.is_certain(), || {
                    format!("{found:?} has ended")
                });
                return Some(());
            }
        }
    }

    async fn check_end(&self, ended: &Granted, lasting: &Granted) -> Option<()> {
        let Self { users, client, .. } = self;
        let found = users.allow("get", client.run(Get::prefix(self.prefix.clone())).await)?;
        let keys: BTreeSet<Bytes> = found.kvs.into_iter().map(|kv| kv.key).collect();

        let expected = self.keys_where(|id| id != ended.id);
        let is_right = keys == expected || (!lasting.is_certain() && keys == self.keys_where(|id| id == 0));
        users.require("lease", is_right, || {
            format!("the end of a lease leaves {keys:?}, and not {expected:?}")
        });

        let renewed = users.allow("renew", client.run(LeaseKeepAliveRequest { id: ended.id }).await)?;
        users.require("lease", renewed.ttl <= 0, || format!("a lease is renewed after its end: {renewed:?}"));
        let attached = users.allow("attach", client.run(Put::new(self.key(0), "").lease(ended.id)).await);
        users
            .require("lease", attached.is_none(), || "a key is attached to a lease after its end".to_owned());

        users.run.add_named(CHECKED, 1);
        Some(())
    }
}

/// Checks in a sound cluster that a new leader neither restarts a lease's TTL nor cuts it short.
pub(super) async fn check_new_leader(users: &Users) -> Option<()> {
    const TTL: i64 = 6;
    let client = users.client();
    let round = Round { users, client: &client, prefix: String::new(), leases: [None; KEYS as usize] };
    let lease = round.grant(TTL, 0).await?;
    let granted = users.run.now();

    sleep((TTL as u64 - 1) * 1_000_000).await;
    let leader =
        users.nodes().into_iter().find(|node| node.leadership().borrow().leader == Some(node.id()))?;
    let _may_be_alone = leader.transfer_leadership(None).await;
    round.until_ended(&lease).await?;

    let took = users.run.now() - granted;
    users.require("lease", took <= TTL as u64 * 1_000_000 + LATENESS, || {
        format!("a lease of {TTL} s ends after {took} µs, with a change of the leader")
    });
    Some(())
}
