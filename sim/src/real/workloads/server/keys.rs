//! Writes and reads of keys, and the history that all clients must agree on.
//!
//! Every value is written once. The history collects each change that any client has heard of, and in the end every
//! read and every watch must match it.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::join_all};
use quorate_coord_client::{
    Client, Delete, Get, KeyValue, Put, Txn, Watch, pb::etcdserverpb::LeaseGrantRequest,
};

use super::{span::Span, users::Users, watches};
use crate::{
    real::env::{lock, sleep},
    rng::Rng,
};

pub(super) const PREFIX: &str = "watched/";
pub(super) const KEYS: u64 = 6;

/// A revision and a key that it has changed.
pub(super) type Change = (i64, Bytes);

pub(super) struct Keys {
    pub(super) users: Arc<Users>,
    pub(super) history: Mutex<History>,
}

#[derive(Default)]
pub(super) struct History {
    /// The new value, or `None` for a deletion.
    pub(super) changes: BTreeMap<Change, Option<Bytes>>,
    /// The creation, the version and the lease of each value, where a client has seen them.
    details: BTreeMap<Change, [i64; 3]>,
    /// The revision of each value that was applied.
    applied: BTreeMap<Bytes, i64>,
    refused: BTreeSet<Bytes>,
    /// The highest revision that a client has seen.
    pub(super) latest: i64,
    /// The revision of a read, and the last change of each key that it has found.
    reads: Vec<(i64, BTreeMap<Bytes, i64>)>,
    pub(super) spans: Vec<Span>,
}

pub(super) async fn run(users: Arc<Users>) {
    let keys = Arc::new(Keys { users: users.clone(), history: Mutex::default() });
    let writers = [(); 2].map(|()| keys.clone().use_keys().boxed());
    let readers = users.slots().map(|slot| keys.clone().read_after_restarts(slot).boxed());
    let local = keys.clone().read_own_writes().boxed();
    let clients = writers.into_iter().chain(readers).chain([local]).chain(watches::clients(&keys));
    users.together("writers or watchers", clients).await;
    keys.verify();
}

pub(super) fn key(number: u64) -> String {
    format!("{PREFIX}{number}")
}

impl Keys {
    async fn use_keys(self: Arc<Self>) {
        let (client, mut rng) = (self.users.client(), self.users.rng());
        while self.users.pause(&mut rng).await {
            for _ in 0..rng.between(1, 4) {
                match rng.below(100) {
                    0..6 => self.put_with_lease(&client, &mut rng).await,
                    6..40 => drop(self.put(&client, key(rng.below(KEYS))).await),
                    40..55 => self.put_several(&client, &mut rng).await,
                    55..58 => drop(self.delete(&client, Delete::prefix(PREFIX)).await),
                    58..70 => drop(self.delete(&client, Delete::key(key(rng.below(KEYS)))).await),
                    70..98 => self.read(&client, &mut rng).await,
                    // More than a watcher's queue holds.
                    _ => drop(join_all((0..80).map(|number| self.put(&client, key(number % KEYS)))).await),
                }
            }
        }
    }

    fn value(&self) -> Bytes {
        let mut rng = self.users.rng();
        let width = rng.below(self.users.settings.value_bytes) as usize;
        format!("{:<width$x}", rng.next()).into()
    }

    /// Returns the revision of the write, if it was acknowledged.
    pub(super) async fn put(&self, client: &Client, key: String) -> Option<i64> {
        let (value, floor) = (self.value(), lock(&self.history).latest);
        let result = client.put(key.clone(), value.clone()).await;
        self.written(result, floor, &[(key, value)])
    }

    async fn put_several(&self, client: &Client, rng: &mut Rng) {
        let pairs =
            Vec::from_iter(rng.sample(KEYS as usize, 3).into_iter().map(|it| (key(it as u64), self.value())));
        let txn =
            pairs.iter().fold(Txn::new(), |txn, (key, value)| txn.then(Put::new(key.clone(), value.clone())));
        let floor = lock(&self.history).latest;
        self.written(client.run(txn).await.map(|it| it.revision()), floor, &pairs);
    }

    /// Writes keys that expire together, unless they are written again.
    async fn put_with_lease(&self, client: &Client, rng: &mut Rng) {
        let Some(lease) = self.users.allow("grant", client.run(LeaseGrantRequest { ttl: 2, id: 0 }).await)
        else {
            return;
        };

        for number in rng.sample(KEYS as usize, 2) {
            let pair = (key(number as u64), self.value());
            let floor = lock(&self.history).latest;
            let result = client.run(Put::new(pair.0.clone(), pair.1.clone()).lease(lease.id)).await;
            self.written(result.map(|it| it.revision()), floor, &[pair]);
        }
    }

    fn written(
        &self,
        result: quorate_coord_client::Result<i64>,
        floor: i64,
        pairs: &[(String, Bytes)],
    ) -> Option<i64> {
        if result.as_ref().is_err_and(quorate_coord_client::Error::nothing_done) {
            lock(&self.history).refused.extend(pairs.iter().map(|(_, value)| value.clone()));
        }
        let revision = self.users.allow("put", result)?;
        self.users
            .require("kv", revision > floor, || format!("a write gets revision {revision} after {floor}"));
        for (key, value) in pairs {
            self.learn((revision, key.clone().into()), Some(value.clone()));
        }
        Some(revision)
    }

    /// Returns the revision, if a key was deleted.
    pub(super) async fn delete(&self, client: &Client, delete: Delete) -> Option<i64> {
        let answer = self.users.allow("delete", client.run(delete.prev_kv()).await)?;
        for kv in &answer.prev_kvs {
            self.learn_of(kv);
            self.learn((answer.revision(), kv.key.clone()), None);
        }
        (answer.deleted > 0).then(|| answer.revision())
    }

    async fn read(&self, client: &Client, rng: &mut Rng) {
        let floor = lock(&self.history).latest;
        let (past, is_stale) =
            (if rng.chance(0.2) { (floor - rng.below(30) as i64).max(0) } else { 0 }, rng.chance(0.2));
        let get = Get { serializable: is_stale && past == 0, ..Get::prefix(PREFIX).revision(past) };
        let Some(answer) = self.users.allow("get", client.run(get).await) else { return };
        let revision = answer.revision();
        self.users.require("kv", is_stale || revision >= floor, || {
            format!("a read sees revision {revision} after {floor}")
        });
        answer.kvs.iter().for_each(|kv| self.learn_of(kv));
        let found = answer.kvs.into_iter().map(|kv| (kv.key, kv.mod_revision)).collect();
        lock(&self.history).reads.push((if past > 0 { past } else { revision }, found));
    }

    /// Even a serializable read must see all that was acknowledged before its server started.
    async fn read_after_restarts(self: Arc<Self>, slot: usize) {
        let (users, mut missed) = (&self.users, None);
        while users.done.unless(sleep(if missed.is_some() { 5_000 } else { 100_000 })).await.is_some() {
            if users.is_down(slot) {
                missed = Some(lock(&self.history).latest);
            } else if let Some(floor) = missed.take() {
                let get = Get { serializable: true, ..Get::prefix(PREFIX) };
                let answer = users.allow("first get", users.client_beside(slot).run(get).await);
                users.require("kv", answer.is_none_or(|it| it.revision() >= floor), || {
                    format!("slot {slot} has started after revision {floor}, and serves older state")
                });
            }
        }
    }

    /// A serializable read or a new watch must start at or after every write that its server has acknowledged.
    async fn read_own_writes(self: Arc<Self>) {
        let users = &self.users;
        let mut rng = users.rng();
        let slot = rng.index(users.slots().len());
        let client = users.client_beside(slot);

        while users.pause(&mut rng).await {
            let Some(written) = self.put(&client, key(rng.below(KEYS))).await else { continue };
            let seen = if rng.chance(0.5) {
                let get = Get { serializable: true, ..Get::key(key(0)) };
                users.allow("own get", client.run(get).await.map(|answer| answer.revision()))
            } else {
                let watcher = client.watch(Watch::prefix(PREFIX)).await;
                users.allow("own watch", watcher.map(|watcher| watcher.from_revision() - 1))
            };
            users.require("kv", seen.is_none_or(|seen| seen >= written), || {
                format!("slot {slot} has acknowledged revision {written}, and then serves {seen:?}")
            });
        }
    }

    pub(super) fn learn_of(&self, kv: &KeyValue) {
        let change = (kv.mod_revision, kv.key.clone());
        let details = [kv.create_revision, kv.version, kv.lease];
        let known = *lock(&self.history).details.entry(change.clone()).or_insert(details);
        let is_consistent = (kv.version == 1) == (kv.create_revision == kv.mod_revision);
        self.users.require("kv", known == details && is_consistent, || {
            format!("{kv:?} has been seen with {known:?}")
        });

        self.learn(change, Some(kv.value.clone()));
    }

    pub(super) fn learn(&self, change: Change, value: Option<Bytes>) {
        let (history, revision) = (&mut *lock(&self.history), change.0);
        self.users.run.digest(&change);
        history.latest = history.latest.max(revision);
        let first = value.clone().map_or(revision, |value| *history.applied.entry(value).or_insert(revision));
        self.users.require("kv", first == revision, || {
            format!("the write of {first} is applied again at {revision}")
        });
        match history.changes.entry(change) {
            Entry::Vacant(unknown) => _ = unknown.insert(value),
            Entry::Occupied(known) => self
                .users
                .require("kv", *known.get() == value, || format!("clients disagree about {:?}", known.key())),
        }
    }

    fn verify(&self) {
        let (history, users) = (lock(&self.history), &self.users);
        for revision in history.refused.iter().filter_map(|value| history.applied.get(value)) {
            users
                .run
                .fail("kv", format!("the write of revision {revision} was reported to have had no effect"));
        }
        for (revision, found) in &history.reads {
            let earlier = history.changes.range(..(revision + 1, Bytes::new()));
            let last: BTreeMap<_, _> = earlier.map(|((at, key), value)| (key, (*at, value))).collect();
            for (key, at) in found {
                let is_last = last.get(key).is_some_and(|(last, _)| last == at);
                users.require("kv", is_last, || format!("a read at {revision} finds {key:?} as of {at}"));
            }

            // A key may be missing because of a deletion that nobody has heard of, unless it has lived on.
            for ((_, key), [created, ..]) in history.details.range((*revision, Bytes::new())..) {
                users.require("kv", created > revision || found.contains_key(key), || {
                    format!("a read at {revision} lacks {key:?}, which was created at {created}")
                });
            }
        }
        for span in &history.spans {
            span.verify(users, &history);
        }
    }
}
