//! Readers see a stream's entries once and in order, a group hands out each entry once, and a long poll is woken.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::join};
use quorate_coord_client::{
    Error, Get, Result,
    messaging::{Entry, EntryId, Stream},
    pb::messaging::{self as pb, operation::Target, outcome, stream_operation::Action},
};

use super::{leases::LATENESS, users::Users};
use crate::real::{
    env::{lock, sleep, true_time},
    nodes::{faults, operator, world::World},
};

const APPENDED: &str = "entries appended";
const RECOVERED: &str = "pending entries read";

const STREAM: &str = "events";
const GROUP: &str = "group";

#[derive(Default)]
struct Ledger {
    /// The outcome of each append, by its value.
    appends: BTreeMap<Bytes, Result<EntryId>>,
    /// The highest id that was acknowledged.
    latest: EntryId,
    /// The consumer that has each entry.
    owners: BTreeMap<EntryId, String>,
    /// All consumers, and whether the outcome of one of their reads is unknown.
    consumers: BTreeMap<String, bool>,
    acknowledged: BTreeSet<EntryId>,
    read: Vec<Entry>,
}

struct Streams {
    users: Arc<Users>,
    ledger: Mutex<Ledger>,
}

pub(super) async fn run(users: Arc<Users>) {
    let streams = Arc::new(Streams { users: users.clone(), ledger: Mutex::default() });
    let stream = streams.stream();
    users.insist("create group", || stream.create_group(GROUP, Some(EntryId::ZERO))).await;
    let others =
        [streams.clone().append().boxed(), streams.clone().append().boxed(), streams.clone().read().boxed()];
    let consumers = [(); 2].map(|()| streams.clone().consume().boxed());
    users.together("users of a stream", others.into_iter().chain(consumers)).await;
    users.finish("the last reads of a stream", streams.verify()).await;
}

impl Streams {
    fn stream(&self) -> Stream {
        self.users.client().stream(STREAM)
    }

    async fn append(self: Arc<Self>) {
        let (users, stream, mut rng) = (&self.users, self.stream(), self.users.rng());
        while users.pause(&mut rng).await {
            let (value, floor) = (format!("{:x}", rng.next()), lock(&self.ledger).latest);
            let result = stream.append([("value", value.clone())]).await;
            let mut ledger = lock(&self.ledger);
            ledger.appends.insert(value.into(), result.clone());
            let Some(id) = users.allow("append", result) else { continue };
            users.run.add_named(APPENDED, 1);
            users.require("stream", id > floor, || format!("an entry gets the id {id} after {floor}"));
            ledger.latest = ledger.latest.max(id);
        }
    }

    async fn read(self: Arc<Self>) {
        let (users, stream, mut rng) = (&self.users, self.stream(), self.users.rng());
        while users.pause(&mut rng).await {
            let (after, floor) = {
                let ledger = lock(&self.ledger);
                (ledger.read.last().map_or(EntryId::ZERO, |entry| entry.id), ledger.latest)
            };
            let read = stream.read(after, rng.below(4), Duration::from_millis(rng.pick(&[0, 2000]))).await;
            let Some(entries) = users.allow("read", read) else { continue };
            users.require("stream", floor <= after || !entries.is_empty(), || {
                format!("a read misses {floor}")
            });
            lock(&self.ledger).read.extend(entries);
        }
    }

    async fn consume(self: Arc<Self>) {
        let (users, stream, mut rng) = (&self.users, self.stream(), self.users.rng());
        let mut name = format!("{:x}", rng.next());
        while users.pause(&mut rng).await {
            if rng.chance(0.2) {
                name = format!("{:x}", rng.next());
            }
            let consumer = stream.consumer(GROUP, name.clone());
            let (is_new, gone) = (rng.chance(0.7), lock(&self.ledger).acknowledged.clone());
            let wait = Duration::from_millis(rng.pick(&[0, 2000]));
            let read =
                if is_new { consumer.read(2, wait).await } else { consumer.pending(EntryId::ZERO, 3).await };
            let is_unknown = is_new && read.as_ref().is_err_and(|error| !error.nothing_done());
            *lock(&self.ledger).consumers.entry(name.clone()).or_default() |= is_unknown;
            let ids = Vec::from_iter(users.allow("read group", read).iter().flatten().map(|entry| entry.id));
            users.run.add_named(RECOVERED, if is_new { 0 } else { ids.len() as u64 });
            for id in &ids {
                users.require("stream", !gone.contains(id), || format!("{name} gets the acknowledged {id}"));
                self.hand_out(*id, &name, is_new);
            }
            if !ids.is_empty()
                && rng.chance(0.7)
                && users.allow("acknowledge", consumer.acknowledge(ids.clone()).await).is_some()
            {
                lock(&self.ledger).acknowledged.extend(ids);
            }
        }
    }

    /// Records that a consumer has an entry, either as a new or as a pending one.
    fn hand_out(&self, id: EntryId, name: &str, is_new: bool) {
        let mut ledger = lock(&self.ledger);
        let earlier = ledger.owners.insert(id, name.to_owned());
        let is_right = match &earlier {
            Some(earlier) => earlier == name && !is_new,
            None => is_new || ledger.consumers[name],
        };
        self.users.require("stream", is_right, || {
            format!("{name} has {id} (new: {is_new}), which was delivered to {earlier:?}")
        });
    }

    async fn verify(&self) {
        let (users, stream) = (&self.users, self.stream());
        let all = users.insist("range", || stream.range(.., 0)).await;
        let consumer = stream.consumer(GROUP, "last");
        users.insist("read group", || consumer.read(0, Duration::ZERO)).await;
        lock(&self.ledger).consumers.insert("last".to_owned(), true);
        let names = Vec::from_iter(lock(&self.ledger).consumers.keys().cloned());
        let mut pending = BTreeSet::new();
        for name in names {
            let consumer = stream.consumer(GROUP, name.clone());
            for entry in users.insist("pending", || consumer.pending(EntryId::ZERO, 0)).await {
                self.hand_out(entry.id, &name, false);
                pending.insert(entry.id);
            }
        }
        check_claims(users, pending).await;
        {
            let ledger = lock(&self.ledger);
            users.require("stream", all.starts_with(&ledger.read), || {
                "a reader has seen other entries".into()
            });
            users.require("stream", all.iter().all(|it| ledger.owners.contains_key(&it.id)), || {
                "the group has lost an entry".into()
            });
            for (value, result) in &ledger.appends {
                let ids =
                    Vec::from_iter(all.iter().filter(|it| it.get("value") == Some(value)).map(|it| it.id));
                let is_right = match result {
                    Ok(id) => ids == [*id],
                    Err(error) => ids.len() <= usize::from(matches!(error, Error::OutcomeUnknown(_))),
                };
                users.require("stream", is_right, || {
                    format!("an append ends with {result:?}, and has the ids {ids:?}")
                });
            }
        }

        let (began, wait, last) =
            (users.run.now(), Duration::from_secs(20), all.last().map_or(EntryId::ZERO, |it| it.id));
        let reader = self.stream();
        let polls = join(
            users.insist("long poll", || reader.read(last, 1, wait)),
            users.insist("long poll", || consumer.read(1, wait)),
        );
        let append = async {
            sleep(500_000).await;
            users.insist("append", || stream.append([("value", "last")])).await
        };
        join(polls, append).await;
        users.require("stream", users.run.now() < began + LATENESS, || {
            format!("a long poll from {began} µs is not woken")
        });
    }
}

/// Checks that a consumer can take over all pending entries, but none before it has been idle for long enough.
async fn check_claims(users: &Users, pending: BTreeSet<EntryId>) {
    // A wrong clock is off by a day, so an entry that got its time from one would count as idle.
    for (min_idle_ms, expected) in [(3_600_000, BTreeSet::new()), (0, pending)] {
        let (group, consumer) = (GROUP.into(), "heir".into());
        let claim = pb::ClaimIdle { group, consumer, min_idle_ms, limit: 100_000, ..Default::default() };
        let entries = execute(users, STREAM, Action::ClaimIdle(claim)).await.entries;
        let claimed = BTreeSet::from_iter(
            entries.iter().filter_map(|it| it.id).map(|id| EntryId::new(id.ms, id.sequence)),
        );
        users.require("stream", claimed == expected, || {
            format!("a claim takes {claimed:?}, not {expected:?}")
        });
    }
}

/// Checks that idempotency keys are remembered for 100 seconds, however many there are, and then forgotten.
pub(super) async fn check_idempotency(users: &Users) {
    let count = if users.settings.is_cramped() { 1 } else { users.rng().pick(&[1, 101, 500]) };
    let append = |key: u32| {
        Action::Append(pb::Append {
            fields: vec![pb::Field::default()],
            producer: "producer".into(),
            idempotency_key: key.to_string().into(),
            ..Default::default()
        })
    };
    let mut ids = Vec::new();
    for pause in [0, 80_000_000, 30_000_000] {
        sleep(pause).await;
        let results = execute_all(users, "idempotent", (0..count).map(append)).await;
        ids.push(Vec::from_iter(
            results.into_iter().map(|result| result.id.map(|id| EntryId::new(id.ms, id.sequence))),
        ));
    }
    users.require("stream", ids[0] == ids[1] && ids[1].last() < ids[2].first(), || {
        format!("repeated appends have the ids {ids:?}")
    });

    // No append deletes the last keys, so the leader must.
    sleep(130_000_000).await;
    let info = execute(users, "idempotent", Action::Describe(pb::Empty {})).await.streams.remove(0);
    users.require("stream", info.idempotency.is_some_and(|it| it.keys == 0), || {
        format!("expired keys remain: {:?}", info.idempotency)
    });
}

/// Checks that a server does not use its slow clock for an id, even if it last asked its peers during a partition.
pub(super) async fn check_slow_clock(users: &Users, world: &World, slot: usize) {
    // A new process knows nothing of its peers' clocks.
    faults::end(world, slot, &mut users.rng());
    operator::until_whole(world).await;
    let client = users.client_beside(slot);
    users.insist("log in", || client.run(Get::key("none"))).await;

    // The one peer that is left cannot show whose clock is wrong.
    let others = users.slots().filter(|other| *other != slot).skip(1);
    let links = Vec::from_iter(others.flat_map(|other| [(slot, other), (other, slot)]));
    world.harness.network.set_cut(&links, true);
    sleep(3_000_000).await;
    users.allow("append", client.stream("cut off").append([("value", "")]).await);
    world.harness.network.set_cut(&links, false);
    operator::until_whole(world).await;
    // The server asks its peers no more often than this.
    sleep(2_000_000).await;

    let stream = client.stream("healed");
    let id = users.insist("append", || stream.append([("value", "")])).await;
    let error = true_time(&users.run).abs_diff(Duration::from_millis(id.milliseconds()));
    users.require("stream", error < Duration::from_secs(60), || format!("the id {id} is off by {error:?}"));
}

/// Performs an operation for which the client has no method.
async fn execute(users: &Users, stream: &'static str, action: Action) -> pb::StreamResult {
    execute_all(users, stream, [action]).await.remove(0)
}

/// Performs such operations in one request.
async fn execute_all(
    users: &Users,
    stream: &'static str,
    actions: impl IntoIterator<Item = Action>,
) -> Vec<pb::StreamResult> {
    let operation = |action| pb::Operation {
        target: Some(Target::Stream(pb::StreamOperation { stream: stream.into(), action: Some(action) })),
    };
    let operations = actions.into_iter().map(operation).collect();
    let request = pb::ExecuteRequest { operations, ..Default::default() };
    let client = users.client();
    let response = users.insist("execute", || client.run(request.clone())).await;
    let result = |outcome: pb::Outcome| match outcome.result {
        Some(outcome::Result::Stream(result)) => result,
        other => panic!("{request:?} has the result {other:?}"),
    };
    response.outcomes.into_iter().map(result).collect()
}
