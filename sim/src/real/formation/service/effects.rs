//! The `effects` workload: a service that checks idempotency keys, calendar timers and the outbox.
//!
//! Clients place orders, and repeat them through other nodes. Each order sets a timer, which pushes it to the outbox. Odd
//! seeds run on tables.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    future::pending,
    sync::{Arc, Mutex},
    time::{Duration, UNIX_EPOCH},
};

use quorate::{
    Error, Node, Typed,
    outbox::{Outbox, OutboxTable, Pending},
    service::{Context, Service},
    tables::{AnyTable, Table, TableService, Tables, Tx, View},
};
use serde::{Deserialize, Serialize};

use super::{super::disk::true_time, AppBuilder, Application};
use crate::{
    Simulation,
    real::env::{Run, lock, sleep},
    rng::mix,
    workload::Random,
};

// The workload's own counters.
const REPEATS: &str = "repeats answered by key";
const EXPIRED: &str = "keys used again after their lifetime";
const FAILED: &str = "deliveries failed";
const DUPLICATES: &str = "items delivered again";

/// Two seeds in three forget their keys during the run.
const SHORT_LIFETIME: Duration = Duration::from_secs(3);
const LONG_LIFETIME: Duration = Duration::from_secs(3600);

/// Times are since the Unix epoch.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct Book {
    /// How often each order was applied, and when that last happened.
    orders: BTreeMap<u64, (u32, Duration)>,
    /// The number of jobs so far. Each application of an order makes one.
    jobs: u64,
    /// When each job is due, and the entry that has scheduled it.
    waiting: BTreeMap<u64, (Duration, u64)>,
    /// The latest time for which a timer has fired.
    fired_until: Duration,
    /// The shortest time between two applications of an order.
    shortest_repeat: Option<Duration>,
    has_fired_wrongly: bool,
    has_overtaken_timer: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Place { order: u64, due: Duration },
    Fire(u64),
    Delivered(Vec<u64>),
}

/// How often the order has been applied, and its latest job.
type Placed = (u32, u64);

impl Book {
    fn place<S: Typed<Command = Command>>(
        &mut self,
        order: u64,
        due: Duration,
        cx: &mut Context<S>,
    ) -> Placed {
        let now = since_epoch(cx);
        self.has_overtaken_timer |=
            self.waiting.values().any(|(due, index)| *due <= now && *index < cx.index());

        let (count, last) = self.orders.entry(order).or_default();
        if *count > 0 {
            self.shortest_repeat = Some(self.shortest_repeat.unwrap_or(Duration::MAX).min(now - *last));
        }
        *count += 1;
        *last = now;

        self.jobs += 1;
        self.waiting.insert(self.jobs, (due, cx.index()));
        cx.schedule_at(UNIX_EPOCH + due, Command::Fire(self.jobs));
        (*count, self.jobs)
    }

    fn fire<S: Typed>(&mut self, job: u64, cx: &Context<S>) {
        let due = self.waiting.remove(&job).map(|(due, _)| due);
        self.has_fired_wrongly |= due.is_none_or(|due| due > since_epoch(cx));
        self.fired_until = self.fired_until.max(due.unwrap_or_default());
    }
}

fn since_epoch<S: Typed>(cx: &Context<S>) -> Duration {
    cx.now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// A book and an outbox of jobs, in memory or on tables.
trait Shop: Typed<Command = Command, Reply = Result<Placed, ()>, Event: Debug, State: Debug> {
    fn book(state: &Self::State) -> Book;
    fn pending(state: &Self::State) -> Pending<'_, u64>;
}

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct InMemory {
    book: Book,
    outbox: Outbox<u64>,
}

impl Service for InMemory {
    type Command = Command;
    type Reply = Result<Placed, ()>;
    type Event = ();

    fn apply(&mut self, command: Command, cx: &mut Context<Self>) -> Result<Placed, ()> {
        match command {
            Command::Place { order, due } => return Ok(self.book.place(order, due, cx)),
            Command::Fire(job) => {
                self.book.fire(job, cx);
                self.outbox.push(job);
            }
            Command::Delivered(ids) => self.outbox.remove(ids),
        }
        Ok((0, 0))
    }
}

impl Shop for InMemory {
    fn book(state: &Self) -> Book {
        state.book.clone()
    }

    fn pending(state: &Self) -> Pending<'_, u64> {
        state.outbox.pending()
    }
}

const BOOK: Table<(), Book> = Table::new("book");
const OUTBOX: OutboxTable<u64> = OutboxTable::new("outbox");

struct OnTables;

impl TableService for OnTables {
    type Command = Command;
    type Reply = Placed;
    type Error = ();
    type Event = ();
    const TABLES: &'static [&'static dyn AnyTable] = &[&BOOK, &OUTBOX];

    fn apply(tx: &mut Tx, command: Command, cx: &mut Context<Tables<Self>>) -> Result<Placed, ()> {
        let mut book = <Tables<Self>>::book(tx);
        let placed = match command {
            Command::Place { order, due } => book.place(order, due, cx),
            Command::Fire(job) => {
                book.fire(job, cx);
                OUTBOX.push(tx, job);
                (0, 0)
            }
            Command::Delivered(ids) => {
                OUTBOX.remove(tx, ids);
                return Ok((0, 0));
            }
        };
        tx.insert(BOOK, (), book);
        Ok(placed)
    }
}

impl Shop for Tables<OnTables> {
    fn book(view: &View) -> Book {
        view.get(BOOK, ()).unwrap_or_default()
    }

    fn pending(view: &View) -> Pending<'_, u64> {
        OUTBOX.pending(view)
    }
}

/// What the clients and the receiver know, outside the cluster.
struct Outside {
    run: Arc<Run>,
    /// Every order that has been sent, and its due time.
    sent: Mutex<Vec<(u64, Duration)>>,
    /// The job in the reply to each application of an order.
    replies: Mutex<BTreeMap<(u64, u32), u64>>,
    /// The job that the receiver has got under each id.
    received: Mutex<BTreeMap<u64, u64>>,
}

pub(in crate::real) fn shop(run: &Arc<Run>) -> Application {
    for name in [REPEATS, EXPIRED, FAILED, DUPLICATES] {
        run.add_named(name, 0);
    }
    if run.seed.is_multiple_of(2) {
        checked(Simulation::builder().app(InMemory::default), run)
    } else {
        checked(Simulation::builder().tables::<OnTables>(), run)
    }
}

fn checked<S: Shop>(builder: AppBuilder<S>, run: &Arc<Run>) -> Application {
    let lifetime = if run.seed.is_multiple_of(3) { LONG_LIFETIME } else { SHORT_LIFETIME };
    let outside = Arc::new(Outside {
        run: run.clone(),
        sent: Mutex::default(),
        replies: Mutex::default(),
        received: Mutex::default(),
    });
    let [for_timers, for_jobs, for_clients, for_courier] = [(); 4].map(|()| outside.clone());

    let builder = builder
        .invariant("an order is applied once within its key's lifetime", move |state| {
            S::book(state).shortest_repeat.is_none_or(|time| time >= lifetime)
        })
        .invariant("a timer fires once, and not before its time", move |state| {
            let book = S::book(state);
            !book.has_fired_wrongly && book.fired_until <= true_time(&for_timers.run)
        })
        .invariant("no command overtakes a timer that is due", |state| !S::book(state).has_overtaken_timer)
        .eventually("every timer fires", |state| S::book(state).waiting.is_empty())
        .eventually("the outbox is emptied", |state| S::pending(state).into_iter().next().is_none())
        .eventually("every job is delivered", move |state| {
            let received: BTreeSet<u64> = lock(&for_jobs.received).values().copied().collect();
            let jobs = S::book(state).jobs;
            received.into_iter().eq(1..=jobs) && lock(&for_jobs.replies).values().all(|job| *job <= jobs)
        })
        .client(move |node, rng| client(node, rng, for_clients.clone()))
        .task(move |node, rng| courier(node, rng, for_courier.clone()));
    Application {
        key_lifetime: Some(lifetime),
        ..builder.application().expect("the builder is used correctly")
    }
}

async fn client<S: Shop>(node: Node<S>, mut rng: Random, outside: Arc<Outside>) -> quorate::Result<()> {
    let Outside { run, sent, replies, .. } = &*outside;

    // A recent order may still be on its way through another node.
    let earlier = lock(sent).iter().rev().nth(rng.below(12) as usize).copied();
    let (order, due) = earlier.filter(|_| rng.chance(0.6)).unwrap_or_else(|| {
        let due = true_time(run) + Duration::from_micros(rng.below(8_000_000)) - Duration::from_secs(1);
        let new = (rng.bits(), due);
        lock(sent).push(new);
        new
    });

    let reply = node.propose_once(order.to_le_bytes(), Command::Place { order, due }).await?;
    let (count, job) = reply.expect("no order is refused");
    match lock(replies).insert((order, count), job) {
        Some(first) => {
            assert_eq!(job, first, "a repeat of order {order} has another reply");
            run.add_named(REPEATS, 1);
        }
        None => run.add_named(EXPIRED, (count > 1).into()),
    }

    if run.seed.is_multiple_of(3) && rng.chance(0.2) {
        match node.propose_once(order.to_le_bytes(), Command::Fire(job)).await {
            Err(Error::KeyReused) => {}
            result => panic!("a key that was used with another command gives {:?}", result?),
        }
    }

    // Only a wake-up can end this, once the client's node has applied the timer.
    if rng.chance(0.05) {
        node.wait_for(move |state| (!S::book(state).waiting.contains_key(&job)).then_some(())).await?;
    }
    Ok(())
}

/// Delivers to a receiver that fails, hangs and loses its answers.
async fn courier<S: Shop>(node: Node<S>, mut rng: Random, outside: Arc<Outside>) -> quorate::Result<()> {
    let concurrency = 1 + rng.below(4) as usize;
    let send = move |id: u64, job: u64| {
        let outside = outside.clone();
        async move {
            let Outside { run, received, .. } = &*outside;
            let luck = mix(run.seed ^ run.now() ^ mix(id));
            sleep(luck % 50_000).await;

            let fate = (luck >> 32) % 10;
            if fate > 0 {
                match lock(received).insert(id, job) {
                    Some(first) if first != job => {
                        run.fail("client", format!("jobs {first} and {job} share an id"));
                    }
                    first => run.add_named(DUPLICATES, first.is_some().into()),
                }
            }

            run.add_named(FAILED, (fate < 3).into());
            match fate {
                0 | 1 => Err("the receiver has failed"),
                2 => pending().await,
                _ => Ok(()),
            }
        }
    };

    let delivery = node
        .deliver(S::pending, Command::Delivered, send)
        .concurrency(concurrency)
        .timeout(Duration::from_millis(300))
        .backoff(Duration::from_millis(50), Duration::from_secs(1));
    Err(delivery.await.into())
}
