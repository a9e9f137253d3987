//! Delivers the items of one outbox during one leadership.
//!
//! Five loops run side by side: for new items, for those of earlier leaders, for retries, to remove delivered items, and
//! to watch the outbox. What they know is not replicated, so the next leader begins with every item that is still there.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use metrics::Gauge;
use quorate_core::NodeId;
use quorate_runtime_tokio::BoxFuture;
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc},
    task::JoinSet,
    time::{Instant, sleep, timeout, timeout_at},
};
use tracing::warn;

use super::{Extent, delivery::Options};
use crate::{
    env::BoxedFuture,
    error::{Error, Result},
    problem::{Problem, ProblemKind, catch_task},
    task::{GAUGE_INTERVAL, NodeContext, register_gauge},
};

/// The most ids in one command. No more delivered items wait for the next one, which limits what a new leader repeats.
const MAX_REMOVALS: usize = 1024;

/// The status reports an item that has failed this often.
const REPORTED_FAILURES: u32 = 3;

/// A receiver that is down fails every item, so at most one failure is logged in this time.
const LOG_PAUSE: Duration = Duration::from_secs(10);

/// An attempt that has not begun.
pub(crate) struct Attempt {
    pub(crate) id: u64,
    pub(crate) run: BoxFuture<Result<(), String>>,
}

/// An outbox, without the application's types.
pub(crate) trait Source: Send + Sync {
    /// Waits until there are items from `first_id` on, and returns the first `limit`.
    fn wait_for_items(&self, first_id: u64, limit: usize) -> BoxedFuture<'_, Result<Vec<Attempt>>>;

    /// Returns `None` if the item has been removed.
    fn item(&self, id: u64) -> BoxedFuture<'_, Result<Option<Attempt>>>;

    fn wait_for_other_extent(&self, known: Option<Extent>) -> BoxedFuture<'_, Result<Extent>>;

    fn remove(&self, ids: Vec<u64>) -> BoxedFuture<'_, Result<()>>;
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Retry {
    due: Instant,
    id: u64,
    failures: u32,
}

struct Dispatcher {
    source: Box<dyn Source>,
    node: Arc<NodeContext>,
    options: Options,
    /// One for each attempt that may run. It is fair, so first attempts and retries take turns.
    slots: Arc<Semaphore>,
    /// Half as many, for the items that may have failed before. Those that hang must leave slots for new ones.
    retry_slots: Arc<Semaphore>,
    retries: Mutex<BTreeSet<Retry>>,
    retry_added: Notify,
    delivered: mpsc::Sender<u64>,
    logged_at: Mutex<Option<Instant>>,
}

/// Returns only if it must begin again. Dropping it cancels the running attempts.
pub(crate) fn dispatch(
    source: Box<dyn Source>,
    node: Arc<NodeContext>,
    options: Options,
) -> BoxFuture<Result<(), String>> {
    let (delivered, to_remove) = mpsc::channel(MAX_REMOVALS);
    let dispatcher = Arc::new(Dispatcher {
        source,
        node,
        options,
        slots: Arc::new(Semaphore::new(options.concurrency)),
        retry_slots: Arc::new(Semaphore::new((options.concurrency / 2).max(1))),
        retries: Mutex::default(),
        retry_added: Notify::new(),
        delivered,
        logged_at: Mutex::default(),
    });

    Box::pin(async move {
        let extent = dispatcher.until_ok("read", || dispatcher.source.wait_for_other_extent(None)).await;
        let work = async {
            tokio::join!(
                dispatcher.send_new(extent.last_id + 1),
                dispatcher.send_inherited(extent.last_id),
                dispatcher.send_retries(),
                dispatcher.remove_delivered(to_remove)
            );
        };

        tokio::select! {
            biased;
            why = dispatcher.watch(extent) => Err(why),
            () = work => Ok(()),
        }
    })
}

impl Dispatcher {
    async fn send_new(self: &Arc<Self>, mut next_id: u64) {
        let mut attempts = JoinSet::new();
        loop {
            let limit = self.options.concurrency;
            let items = self.until_ok("read", || self.source.wait_for_items(next_id, limit)).await;

            for attempt in items {
                next_id = attempt.id + 1;
                let slot = acquire(&self.slots).await;
                spawn(&mut attempts, self.clone().attempt(attempt, 0, slot));
            }
        }
    }

    /// Sends the items through `last_id`, at which earlier leaders may have failed.
    async fn send_inherited(self: &Arc<Self>, last_id: u64) {
        let mut attempts = JoinSet::new();
        let mut next_id = 1;
        while next_id <= last_id {
            let next = self.until_ok("read", || self.source.wait_for_items(next_id, 1)).await.pop();
            let Some(item) = next else { break };

            next_id = item.id + 1;
            if item.id <= last_id {
                self.retry(&mut attempts, item.id, 0).await;
            }
        }

        attempts.join_all().await;
    }

    async fn send_retries(self: &Arc<Self>) {
        let mut attempts = JoinSet::new();
        loop {
            let Retry { id, failures, .. } = self.next_retry().await;
            self.retry(&mut attempts, id, failures).await;
        }
    }

    /// Waits for a slot, and starts an attempt that follows this many `failures` on this leader.
    async fn retry(self: &Arc<Self>, attempts: &mut JoinSet<()>, id: u64, failures: u32) {
        let retry_slot = acquire(&self.retry_slots).await;
        let slot = acquire(&self.slots).await;

        // A command may have removed the item meanwhile.
        let Some(attempt) = self.until_ok("read", || self.source.item(id)).await else { return };

        let attempt = self.clone().attempt(attempt, failures, slot);
        spawn(attempts, async move {
            attempt.await;
            drop(retry_slot);
        });
    }

    /// Waits until a retry is due, and takes it.
    async fn next_retry(&self) -> Retry {
        loop {
            let first = self.retries().first().copied();
            match first {
                Some(first) if first.due <= Instant::now() => {
                    self.retries().remove(&first);
                    return first;
                }
                Some(first) => {
                    let _timed_out = timeout_at(first.due, self.retry_added.notified()).await;
                }
                None => self.retry_added.notified().await,
            }
        }
    }

    /// Runs an attempt that follows this many `failures`.
    async fn attempt(
        self: Arc<Self>,
        Attempt { id, run }: Attempt,
        failures: u32,
        _slot: OwnedSemaphorePermit,
    ) {
        let limit = self.options.timeout;
        let why = match timeout(limit, catch_task("the delivery of an item", run)).await {
            Ok(Ok(Ok(()))) => {
                // The slot is held meanwhile, so that deliveries stop while their items cannot be removed.
                let _cancelled = self.delivered.send(id).await;
                return;
            }
            Ok(Ok(Err(error))) => error,
            Ok(Err(panic)) => format!("it {panic}"),
            Err(_) => format!("it has timed out after {limit:?}"),
        };

        self.schedule_retry(id, failures, &why);
    }

    /// Handles a failed attempt that has followed this many `failures`.
    fn schedule_retry(&self, id: u64, failures: u32, why: &str) {
        let Options { first_pause, longest_pause, .. } = self.options;
        let pause = first_pause.saturating_mul(2_u32.saturating_pow(failures)).min(longest_pause);
        let failures = failures.saturating_add(1);
        self.retries().insert(Retry { due: Instant::now() + pause, id, failures });
        self.retry_added.notify_one();

        let what = format!("attempt {failures} to deliver item {id} of an outbox has failed: {why}");
        self.log(&what);
        if failures >= REPORTED_FAILURES {
            let advice = "It is retried. Check the receiver, or remove the item with a command";
            self.report("send", what, advice);
        }
    }

    async fn remove_delivered(&self, mut delivered: mpsc::Receiver<u64>) {
        let mut ids = Vec::new();
        while delivered.recv_many(&mut ids, MAX_REMOVALS).await > 0 {
            self.until_ok("changed", || self.source.remove(ids.clone())).await;

            // Check that the command works. If it removes nothing, each new leader delivers all items again.
            if let Ok(Some(Attempt { id, .. })) = self.source.item(ids[0]).await {
                let what =
                    format!("item {id} of an outbox was delivered, but its command has not removed it");
                self.log(&what);
                self.report("remove", what, "Correct the release: `apply` must call the outbox's `remove`");
            }

            ids.clear();
        }
    }

    /// Keeps the gauge current. Returns if the outbox has been replaced, because its items would go unnoticed.
    async fn watch(&self, mut known: Extent) -> String {
        let mut share = GaugeShare::of_outbox(self.node.raft.id());
        loop {
            share.set(known.len);
            sleep(GAUGE_INTERVAL).await;

            let next = self.until_ok("read", || self.source.wait_for_other_extent(Some(known))).await;
            let is_replaced = next.last_id < known.last_id;
            if is_replaced {
                return format!(
                    "an outbox was replaced by a new one, which uses the ids up to {} again. Call its `clear` instead",
                    known.last_id
                );
            }
            known = next;
        }
    }

    /// Repeats a call until it succeeds. Starting over would forget which items have been delivered.
    async fn until_ok<'a, T>(&self, verb: &str, call: impl Fn() -> BoxedFuture<'a, Result<T>>) -> T {
        loop {
            let error = match call().await {
                Ok(value) => return value,
                Err(error) => error,
            };

            let what = format!("an outbox cannot be {verb}: {error}");
            self.log(&what);
            if matches!(error, Error::NoSpace) {
                self.report("access", what, "Deliveries wait meanwhile. Free some space");
            } else if !error.is_transient() {
                self.report("access", what, "Deliveries wait meanwhile. Correct the release");
            }

            sleep(self.node.tick).await;
        }
    }

    fn log(&self, what: &str) {
        let mut logged_at = self.logged_at.lock().unwrap_or_else(PoisonError::into_inner);
        if logged_at.is_none_or(|at| at.elapsed() >= LOG_PAUSE) {
            *logged_at = Some(Instant::now());
            warn!(node = %self.node.raft.id(), "{what}");
        }
    }

    fn report(&self, source: &'static str, what: String, advice: &str) {
        self.node.problems.note(source, Problem::new(ProblemKind::Task, what, advice));
    }

    fn retries(&self) -> MutexGuard<'_, BTreeSet<Retry>> {
        self.retries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn acquire(slots: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    slots.clone().acquire_owned().await.expect("the semaphore is never closed")
}

/// Starts a task, and frees those that have ended.
fn spawn(tasks: &mut JoinSet<()>, task: impl Future<Output = ()> + Send + 'static) {
    while tasks.try_join_next().is_some() {}
    tasks.spawn(task);
}

/// What one outbox adds to the gauge of all, until it is dropped.
struct GaugeShare {
    gauge: Gauge,
    value: u64,
}

impl GaugeShare {
    fn of_outbox(node: NodeId) -> Self {
        let gauge = register_gauge(
            "quorate_app_outbox_items",
            "Items in the outboxes that this node delivers.",
            node,
        );
        Self { gauge, value: 0 }
    }

    fn set(&mut self, value: u64) {
        self.gauge.increment(value as f64 - self.value as f64);
        self.value = value;
    }
}

impl Drop for GaugeShare {
    fn drop(&mut self) {
        self.set(0);
    }
}
