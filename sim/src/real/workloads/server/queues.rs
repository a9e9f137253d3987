//! A message is neither lost nor held by two consumers, a FIFO queue keeps its order, and a long poll is woken.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{join, join_all, pending, select},
};
use quorate_coord_client::{
    Client,
    messaging::{Delivery, Message, QueueSettings, Receive},
};

use super::{leases::LATENESS, users::Users};
use crate::{
    real::env::{lock, sleep},
    rng::Rng,
};

const DELIVERED: &str = "messages delivered";
const REDELIVERED: &str = "messages delivered again";

const PLAIN: &str = "plain";
const FIFO: &str = "order.fifo";
const EMPTY: &str = "empty";

/// In µs.
const VISIBILITY: u64 = 2_000_000;

/// What the clients know of a message. Times are in µs.
#[derive(Default, Debug)]
struct Fate {
    id: Option<String>,
    /// It cannot be received earlier.
    visible: u64,
    is_acknowledged: bool,
    is_refused: bool,
    /// The message before it in its FIFO group.
    follows: Option<Bytes>,
    /// By receive count: when the delivery arrived, and until when it is certainly hidden.
    holds: BTreeMap<u32, (u64, u64)>,
    may_be_deleted: bool,
    deleted: Option<u64>,
}

struct Queues {
    users: Arc<Users>,
    fates: Mutex<BTreeMap<Bytes, Fate>>,
}

pub(super) async fn run(users: Arc<Users>) {
    let (client, queues) =
        (users.client(), Arc::new(Queues { users: users.clone(), fates: Mutex::default() }));
    let settings = QueueSettings::new().visibility(Duration::from_micros(VISIBILITY));
    for queue in [PLAIN, FIFO, EMPTY].map(|name| client.queue(name)) {
        users.insist("create queue", || queue.create(settings.clone())).await;
    }
    let producers = [PLAIN, FIFO].map(|name| queues.clone().produce(name).boxed());
    let consumers = [PLAIN, PLAIN, FIFO, FIFO].map(|name| queues.clone().consume(name).boxed());
    users.together("producers or consumers", producers.into_iter().chain(consumers)).await;
    users.finish("the last receives", queues.drain()).await;
    users.finish("long polls of a queue", check_wakeups(&users)).await;
}

impl Queues {
    async fn produce(self: Arc<Self>, name: &'static str) {
        let (users, mut previous) = (&self.users, None);
        let (queue, mut rng) = (users.client().queue(name), users.rng());
        while users.pause(&mut rng).await {
            let (body, delay) = (format!("{:x}", rng.next()), u64::from(name == PLAIN && rng.chance(0.2)));
            let (message, key) = (Message::new(body.clone()), Bytes::from(body.clone()));
            let follows = previous.replace(key.clone()).filter(|_| name == FIFO);
            let visible = users.run.now() + delay * 1_000_000;
            lock(&self.fates).insert(key.clone(), Fate { visible, follows, ..Fate::default() });
            let sent = if name == FIFO {
                let message = message.group("group").deduplication_id(body);
                Ok(users.insist("send", || queue.send(message.clone())).await)
            } else {
                queue.send(message.delay(Duration::from_secs(delay))).await
            };
            self.update(&key, |fate| {
                fate.is_acknowledged = sent.is_ok();
                fate.is_refused = sent.as_ref().is_err_and(quorate_coord_client::Error::nothing_done);
            });
            users.allow("send", sent);
        }
    }

    async fn consume(self: Arc<Self>, name: &'static str) {
        let (users, client, mut rng) = (&self.users, self.users.client(), self.users.rng());
        while users.pause(&mut rng).await {
            let wait = Duration::from_millis(rng.pick(&[0, 300, 3000]));
            for delivery in self.receive(&client, name, wait).await.unwrap_or_default() {
                self.handle(&client, &delivery, &mut rng).await;
            }
        }
    }

    async fn receive(&self, client: &Client, name: &str, wait: Duration) -> Option<Vec<Delivery>> {
        let (users, asked) = (&self.users, self.users.run.now());
        let options = Receive::new().wait(wait).limit(if name == FIFO { 1 } else { 3 });
        let deliveries = users.allow("receive", client.queue(name).receive(options).await)?;
        let (now, mut fates) = (users.run.now(), lock(&self.fates));
        for Delivery { id, body, receive_count: count, .. } in &deliveries {
            users.run.add_named(if *count == 1 { DELIVERED } else { REDELIVERED }, 1);
            let is_in_order =
                fates[body].follows.as_ref().is_none_or(|earlier| fates[earlier].may_be_deleted);
            let fate = fates.get_mut(body).expect("only sent messages are delivered");
            let hidden = asked.max(fate.visible) + VISIBILITY;
            let overlaps = |(other, (arrived, until)): (&u32, &(u64, u64))| {
                other == count || if other < count { now < *until } else { *arrived < hidden }
            };
            for (holds, what) in [
                (is_in_order, "out of order"),
                (fate.id.get_or_insert_with(|| id.clone()) == id, "as a second message"),
                (now >= fate.visible, "before its delay has ended"),
                (fate.deleted.is_none_or(|deleted| asked < deleted), "after its deletion"),
                (!fate.holds.iter().any(overlaps), "to two consumers at once"),
            ] {
                users.require("queue", holds, || format!("{body:?} is delivered {what}: {fate:?}"));
            }
            fate.holds.insert(*count, (now, hidden));
        }
        Some(deliveries)
    }

    async fn handle(&self, client: &Client, delivery: &Delivery, rng: &mut Rng) {
        let Delivery { queue, body, receipt, receive_count, .. } = delivery;
        let (users, queue) = (&self.users, client.queue(queue));
        sleep(rng.magnitude(1_000, 3_000_000)).await;
        let hide_until = |fate: &mut Fate, change: &dyn Fn(u64) -> u64| {
            fate.holds.entry(*receive_count).and_modify(|(_, until)| *until = change(*until));
        };
        match rng.below(10) {
            0 => {}
            1..=3 => {
                let timeout = rng.pick(&[0, 3_000_000]);
                let new = users.run.now() + timeout;
                self.update(body, |fate| hide_until(fate, &|old| old.min(new)));
                if users
                    .allow("extend", queue.extend(receipt, Duration::from_micros(timeout)).await)
                    .is_some()
                {
                    self.update(body, |fate| hide_until(fate, &|_| new));
                }
            }
            _ => self.delete(client, delivery).await,
        }
    }

    async fn delete(&self, client: &Client, delivery: &Delivery) {
        self.update(&delivery.body, |fate| fate.may_be_deleted = true);
        if self
            .users
            .allow("acknowledge", client.queue(&delivery.queue).acknowledge(&delivery.receipt).await)
            .is_some()
        {
            self.update(&delivery.body, |fate| fate.deleted = Some(self.users.run.now()));
        }
    }

    fn update(&self, body: &Bytes, change: impl FnOnce(&mut Fate)) {
        lock(&self.fates).get_mut(body).map(change);
    }

    /// Receives all that is left, and checks that nothing is missing.
    async fn drain(&self) {
        let client = self.users.client();
        for queue in [PLAIN, FIFO].map(|name| client.queue(name)) {
            while self
                .users
                .allow("info", queue.info().await)
                .is_none_or(|it| it.ready + it.in_flight + it.delayed > 0)
            {
                for delivery in
                    self.receive(&client, queue.name(), Duration::from_secs(1)).await.unwrap_or_default()
                {
                    self.delete(&client, &delivery).await;
                }
            }
        }
        for (body, fate) in &*lock(&self.fates) {
            self.users.require("queue", !fate.is_acknowledged || fate.may_be_deleted, || {
                format!("{body:?} is lost")
            });
            self.users.require("queue", !fate.is_refused || fate.holds.is_empty(), || {
                format!("{body:?} was refused")
            });
        }
    }
}

/// Starts two long polls, and lets a message be sent, become due, or become visible again for each.
async fn check_wakeups(users: &Users) {
    let (queue, mut rng) = (users.client().queue("idle"), users.rng());
    let settings = QueueSettings::new().visibility(Duration::from_secs(rng.pick(&[1, 30])));
    users.insist("create queue", || queue.create(settings.clone())).await;
    let (began, delay) = (users.run.now(), rng.below(2));
    let poll = async || {
        let (queue, options) = (users.client().queue("idle"), Receive::new().wait(Duration::from_secs(20)));
        let taken = users.insist("long poll", || queue.receive(options)).await;
        let is_woken = !taken.is_empty() && users.run.now() < began + 2 * VISIBILITY + LATENESS;
        users.require("queue", is_woken, || format!("a long poll from {began} µs is not woken in time"));
        taken
    };
    let send = async {
        sleep(500_000).await;
        let message = Message::new("wake up").delay(Duration::from_secs(delay));
        users.insist("send", || queue.send(message.clone())).await;
        if users.insist("info", || queue.info()).await.visibility.as_secs() > 1 {
            users.insist("send", || queue.send("wake up too")).await;
        }
    };
    // Every server also has a poll that nothing wakes.
    let bystanders = users.slots().map(async |slot| {
        let queue = users.client_beside(slot).queue(EMPTY);
        users.allow("long poll", queue.receive(Receive::new().wait(Duration::from_secs(20))).await);
        pending::<()>().await;
    });
    select(pin!(join(join(poll(), poll()), send)), join_all(bystanders)).await;
    users.insist("remove queue", || queue.remove()).await;
}

/// Checks that a deduplication id is remembered for five minutes, and then forgotten.
pub(super) async fn check_deduplication(users: &Users) {
    let (queue, message) =
        (users.client().queue(FIFO), Message::new("twice").group("group").deduplication_id("id"));
    let mut ids = Vec::new();
    for pause in [0, 280_000_000, 30_000_000] {
        sleep(pause).await;
        ids.push(users.insist("send", || queue.send(message.clone())).await);
    }
    users.require("queue", ids[0] == ids[1] && ids[1] != ids[2], || {
        format!("a duplicate has the ids {ids:?}")
    });
}

/// Checks that a message that nobody receives stays, becomes a dead letter, or is counted.
pub(super) async fn check_retention(users: &Users) {
    let client = users.client();
    let brief = QueueSettings::new().retention(Duration::from_secs(60));
    let queues = [
        (client.queue("dead"), QueueSettings::new()),
        (client.queue("forwarding"), brief.clone().dead_letters("dead", 10)),
        (client.queue("discarding"), brief),
    ];
    let mut sent = Vec::new();
    for (queue, settings) in &queues {
        users.insist("create queue", || queue.create(settings.clone())).await;
        // A send that is repeated may add its message twice.
        users.insist("send", || queue.send("unread")).await;
        sent.push(users.insist("info", || queue.info()).await.ready);
    }

    sleep(100_000_000).await;
    let mut found = Vec::new();
    for (queue, _) in &queues {
        let info = users.insist("info", || queue.info()).await;
        found.push((info.ready, info.expired));
    }
    users.require("queue", found == [(sent[0] + sent[1], 0), (0, 0), (0, sent[2])], || {
        format!("of {sent:?} messages, {found:?} are ready and expired")
    });
}
