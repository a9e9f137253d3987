//! The tasks on each node: a subscriber, a leader task, and a deliverer with a receiver that fails.

use std::{collections::BTreeMap, future::pending, panic::resume_unwind, sync::Arc, time::Duration};

use quorate::{Error, Node, service::Gap};

use super::{
    Oracle,
    command::{Applied, Command, Op, Origin},
    rows::Answer,
    subject::Subject,
    timers::micros,
    writes,
};
use crate::{
    real::env::{lock, sleep},
    rng::{Rng, mix},
};

// The workload's own counters.
const LAGS: &str = "gaps of slow subscribers";
const SNAPSHOT_GAPS: &str = "gaps at snapshots";
const DEPOSED: &str = "fenced commands refused";
const FAILED: &str = "deliveries failed";
const DUPLICATES: &str = "items delivered again";
pub(super) const COUNTERS: &[&str] = &[LAGS, SNAPSHOT_GAPS, DEPOSED, FAILED, DUPLICATES];

const DELIVERY_TIMEOUT: Duration = Duration::from_millis(300);
const FIRST_PAUSE: Duration = Duration::from_millis(50);

/// How often a leader task looks whether it should have been cancelled, in µs.
const LEADER_POLL: u64 = 400_000;

/// The tasks that are running.
#[derive(Default)]
pub(super) struct Tasks {
    started: u64,
    running: BTreeMap<u64, Task>,
    /// The step that has pushed each item, as the receiver has got it.
    received: BTreeMap<u64, u64>,
    /// When each deliverer's last attempt at each item has failed, in which term.
    failures: BTreeMap<(u64, u64), (u64, u64)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Task {
    /// It has seen the events up to here, or with `None`, it has been told of a gap.
    Subscriber(Option<u64>),
    Leader,
    /// An attempt of the deliverer with this number.
    Attempt {
        deliverer: u64,
        id: u64,
    },
}

/// Lists a task as running until it is dropped.
struct Listed {
    oracle: Arc<Oracle>,
    number: u64,
}

impl Listed {
    fn new(oracle: &Arc<Oracle>, task: Task) -> Self {
        let mut tasks = lock(&oracle.tasks);
        tasks.started += 1;
        let number = tasks.started;
        tasks.running.insert(number, task);
        Self { oracle: oracle.clone(), number }
    }

    fn update(&self, task: Task) {
        lock(&self.oracle.tasks).running.insert(self.number, task);
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        lock(&self.oracle.tasks).running.remove(&self.number);
    }
}

impl Oracle {
    /// Returns whether every subscriber has every event, one leader task runs, and every item is delivered.
    pub(super) fn have_tasks_caught_up(&self) -> bool {
        let model = self.model();
        let tasks = lock(&self.tasks);
        let count = |is_counted: &dyn Fn(&Task) -> bool| {
            tasks.running.values().filter(|task| is_counted(task)).count()
        };

        let events = model.counters().events;
        let is_informed =
            |task: &Task| matches!(task, Task::Subscriber(seen) if seen.is_none_or(|seen| seen == events));
        count(&is_informed) == self.plan.founders
            && count(&|task| *task == Task::Leader) == 1
            && model.outbox().is_empty()
    }
}

/// Checks that events follow the read and each other, unless there is a gap in between.
pub(super) async fn subscriber<S: Subject>(
    oracle: Arc<Oracle>,
    node: Node<S>,
    mut rng: Rng,
) -> quorate::Result<()> {
    let listed = Listed::new(&oracle, Task::Subscriber(Some(0)));
    loop {
        let least = oracle.model().counters().events;
        let (mut last, mut events) = node.subscribe_from(|state| S::counters(state).events).await?;
        oracle.require("event", last >= least, || {
            format!("a subscription begins at event {last}, after {least}")
        });
        let mut has_gap = false;

        while !rng.chance(0.02) {
            listed.update(Task::Subscriber((!has_gap).then_some(last)));
            match events.next().await {
                None => return Ok(()),
                Some(Ok(event)) => {
                    let is_next = event == last + 1 || (has_gap && event > last);
                    let is_emitted = event <= oracle.model().counters().events;
                    oracle.require("event", is_next && is_emitted, || {
                        format!("event {event} follows event {last}")
                    });
                    last = event;
                    has_gap = false;
                }
                Some(Err(gap)) => {
                    let is_explained = gap != Gap::Lagged || oracle.known().buffers.are_tiny;
                    oracle.require("event", is_explained, || {
                        "a subscriber lags, with room in its buffer".to_owned()
                    });
                    oracle.run.add_named(if gap == Gap::Lagged { LAGS } else { SNAPSHOT_GAPS }, 1);
                    has_gap = true;
                }
            }

            if rng.chance(0.03) {
                oracle.run.during_faults(rng.below(1_000_000)).await;
            }
        }
    }
}

/// Proposes from tasks that outlive the leadership, so that only the fence can stop them.
pub(super) async fn leader<S: Subject>(
    oracle: Arc<Oracle>,
    leader: Node<S>,
    mut rng: Rng,
) -> quorate::Result<()> {
    if rng.chance(0.1) {
        return Err(Error::Unavailable("the task must start again".into()));
    }
    let _listed = Listed::new(&oracle, Task::Leader);

    // An idle cluster advances its clock in another way than a busy one.
    let is_active = !oracle.run.seed.is_multiple_of(3);
    let number = match is_active {
        true => writes::propose(&oracle, &leader, vec![Op::Lead]).await?.as_ref().and_then(number_in),
        false => None,
    };

    loop {
        let has_faults = oracle.run.during_faults(rng.below(LEADER_POLL)).await;
        if leader.leader() != Some(leader.id()) {
            sleep(LEADER_POLL).await;
            oracle
                .run
                .fail("fence", format!("a leader task goes on after node {} has been deposed", leader.id()));
        }
        if !has_faults {
            return pending().await;
        }

        if let Some(number) = number {
            oracle.run.spawn(act(oracle.clone(), leader.clone(), number, rng.pick(&[0, 0, 1_500_000])));
        }
    }
}

fn number_in(applied: &Applied) -> Option<u64> {
    if let [Answer::Number(number)] = applied.answers[..] { Some(number) } else { None }
}

async fn act<S: Subject>(oracle: Arc<Oracle>, leader: Node<S>, number: u64, delay: u64) {
    sleep(delay).await;
    let call = writes::Call::new(&oracle, vec![Op::Act(number)], false);

    // This task outlives its process too, whose results are not real. The model checks what is applied.
    if matches!(leader.propose(call.into_command()).await, Err(Error::Deposed)) {
        oracle.run.add_named(DEPOSED, 1);
    }
}

/// Delivers to a receiver that fails, panics, hangs and loses its answers.
pub(super) async fn deliverer<S: Subject>(
    oracle: Arc<Oracle>,
    node: Node<S>,
    mut rng: Rng,
) -> quorate::Result<()> {
    let deliverer = Deliverer { oracle, number: rng.next(), concurrency: 1 + rng.index(4) };
    let concurrency = deliverer.concurrency;
    let leadership = node.raft().leadership();

    let send = move |id, item| deliverer.clone().attempt(id, item, leadership.borrow().term.0);
    let delivered = |ids| Command { origin: Origin::Delivery, ops: vec![Op::Delivered(ids)] };
    let delivery =
        node.deliver(S::pending, delivered, send).concurrency(concurrency).timeout(DELIVERY_TIMEOUT);
    Err(delivery.backoff(FIRST_PAUSE, Duration::from_millis(400)).await.into())
}

#[derive(Clone)]
struct Deliverer {
    oracle: Arc<Oracle>,
    number: u64,
    concurrency: usize,
}

impl Deliverer {
    async fn attempt(self, id: u64, item: u64, term: u64) -> Result<(), &'static str> {
        let Self { oracle, number, .. } = &self;
        let run = &oracle.run;
        self.check_beginning(id, term);
        let _listed = Listed::new(oracle, Task::Attempt { deliverer: *number, id });

        let luck = mix(run.seed ^ run.now() ^ mix(id));
        sleep(luck % if run.calm.is_set() { 5_000 } else { 50_000 }).await;
        let fate = (luck >> 32) % if run.calm.is_set() { 50 } else { 12 };
        if fate > 0 {
            self.receive(id, item);
        }
        if fate > 3 {
            oracle.model().delivered.insert(id);
            return Ok(());
        }

        run.add_named(FAILED, 1);
        lock(&oracle.tasks).failures.insert((*number, id), (run.now(), term));
        match fate {
            // Without the panic hook, which would print it.
            2 => resume_unwind(Box::new("the receiver's client has panicked")),
            3 => {
                // A jump in time wakes all timers at once.
                sleep(micros(DELIVERY_TIMEOUT) + 1_000).await;
                sleep(10_000).await;
                run.fail("outbox", format!("an attempt at item {id} goes on after its timeout"));
                pending().await
            }
            _ => Err("the receiver has failed"),
        }
    }

    fn check_beginning(&self, id: u64, term: u64) {
        let Self { oracle, number, concurrency } = self;
        let tasks = lock(&oracle.tasks);

        let is_own = |task: &&Task| matches!(task, Task::Attempt { deliverer, .. } if deliverer == number);
        let running = tasks.running.values().filter(is_own).count();
        oracle.require("outbox", running < *concurrency, || {
            format!("more than {concurrency} attempts run at once")
        });

        let failure = tasks.failures.get(&(*number, id)).filter(|(_, then)| *then == term);
        let has_paused = failure.is_none_or(|(time, _)| oracle.run.now() >= time + micros(FIRST_PAUSE));
        oracle.require("outbox", has_paused, || format!("item {id} is sent again without a pause"));
    }

    fn receive(&self, id: u64, item: u64) {
        let oracle = &self.oracle;
        let first = lock(&oracle.tasks).received.insert(id, item);
        let pushed = oracle.model().outbox().get(&id).copied();

        oracle.run.add_named(DUPLICATES, first.is_some().into());
        oracle.require("outbox", pushed.or(first) == Some(item), || {
            format!("item {item} arrives under the id {id}")
        });
    }
}
