//! [`Node::deliver`]: sends the items of an outbox from the leader (decision 61).
//!
//! This module has the call and its options, and erases the application's types. `courier` does the work.

mod courier;

use std::{
    fmt::{self, Display},
    ops::RangeInclusive,
    pin::Pin,
    sync::Arc,
    task::{self, Poll},
    time::Duration,
};

use quorate_runtime_tokio::{BoxFuture, Consistency};

use super::Node;
use crate::{
    apply::Typed,
    codec::printable,
    env::BoxedFuture,
    error::{Error, Result, Stopped},
    feed::{Extent, Pending},
};
use courier::{Attempt, Source};

/// Longer times are cut to this, so that no deadline overflows.
const MAX_TIME: Duration = Duration::from_secs(365 * 86_400);

const MAX_CONCURRENCY: usize = 10_000;

#[derive(Clone, Copy, Debug)]
struct Options {
    concurrency: usize,
    timeout: Duration,
    first_pause: Duration,
    longest_pause: Duration,
}

/// The future of [`Node::deliver`], which completes once the node has stopped. Set its options before you spawn it.
#[must_use = "it delivers nothing unless it is spawned or awaited"]
pub struct Delivery {
    options: Options,
    start: Box<dyn Fn(Options) -> BoxFuture<Stopped> + Send>,
    running: Option<BoxFuture<Stopped>>,
}

impl Delivery {
    /// Sets how many attempts may run at once, clamped to 1 to 10,000. Retries, and the items that a new leader
    /// finds, use at most half of them. Default 32.
    pub fn concurrency(mut self, attempts: usize) -> Self {
        self.options.concurrency = attempts.clamp(1, MAX_CONCURRENCY);
        self
    }

    /// Sets after how long an attempt is cancelled, and counts as failed. Default 30 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = timeout.min(MAX_TIME);
        self
    }

    /// Sets the pause after an item's first failure, which is at least 1 ms. It doubles with each further one, up to
    /// `longest`. A new leader begins again with `first`. The defaults are 100 ms and 1 min.
    pub fn backoff(mut self, first: Duration, longest: Duration) -> Self {
        self.options.first_pause = first.clamp(Duration::from_millis(1), MAX_TIME);
        self.options.longest_pause = longest.clamp(self.options.first_pause, MAX_TIME);
        self
    }
}

impl Future for Delivery {
    type Output = Stopped;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Stopped> {
        let Self { options, start, running } = &mut *self;
        running.get_or_insert_with(|| start(*options)).as_mut().poll(cx)
    }
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Delivery").field(&self.options).finish()
    }
}

impl<S: Typed<Command: Send, Reply: Send>> Node<S> {
    /// Delivers the items of an [outbox](crate::outbox) [while this node leads](Node::while_leader), each at least once.
    /// Call it once for each outbox on every node, usually in `tokio::spawn`.
    ///
    /// - `pending` finds the outbox in the state.
    /// - `delivered` makes the command that must remove the items with these ids. A full disk accepts it, on tables
    ///   unless it writes more than it removes.
    /// - `send` makes one attempt, with an item's id. If it returns an error, panics or times out, the item is retried
    ///   after a pause, and others go on meanwhile. From the third failure on, the leader's
    ///   [status](crate::ProblemKind::Task) reports that. It runs as a tokio task, so move a blocking call into
    ///   `spawn_blocking`.
    ///
    /// The returned future holds a handle, so stop the node with [`Node::shutdown`].
    pub fn deliver<T, F, E>(
        &self,
        pending: impl Fn(&S::State) -> Pending<'_, T> + Send + Sync + 'static,
        delivered: impl Fn(Vec<u64>) -> S::Command + Send + Sync + 'static,
        send: impl Fn(u64, T) -> F + Send + Sync + 'static,
    ) -> Delivery
    where
        T: Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        let send = Arc::new(send);
        let pending = Arc::new(pending);
        let pending_for_extent = pending.clone();

        let attempts = move |state: &S::State, ids, limit| {
            let attempt = |(id, item)| {
                let send = send.clone();
                let run = async move { send(id, item).await.map_err(|error| printable(error)) };
                Attempt { id, run: Box::pin(run) }
            };
            pending(state).range(ids).take(limit).map(attempt).collect()
        };
        let closures = Arc::new(Closures::<S> {
            attempts: Box::new(attempts),
            extent: Box::new(move |state| pending_for_extent(state).extent),
            delivered: Box::new(delivered),
        });

        let node = self.clone();
        let start = move |options| {
            let closures = closures.clone();
            let task = move |node: Self| {
                let shared = node.shared().clone();
                let source = TypedSource { node, closures: closures.clone() };
                courier::run(Box::new(source), shared, options)
            };
            Box::pin(node.while_leader(task)) as BoxFuture<Stopped>
        };

        let options = Options {
            concurrency: 32,
            timeout: Duration::from_secs(30),
            first_pause: Duration::from_millis(100),
            longest_pause: Duration::from_secs(60),
        };
        Delivery { options, start: Box::new(start), running: None }
    }
}

/// Prepares an attempt for each of the first items in a range of ids, up to a limit.
type Attempts<State> = dyn Fn(&State, RangeInclusive<u64>, usize) -> Vec<Attempt> + Send + Sync;

type Measure<State> = dyn Fn(&State) -> Extent + Send + Sync;

/// The application's closures, without the type of the items.
struct Closures<S: Typed> {
    attempts: Box<Attempts<S::State>>,
    extent: Box<Measure<S::State>>,
    delivered: Box<dyn Fn(Vec<u64>) -> S::Command + Send + Sync>,
}

struct TypedSource<S: Typed> {
    node: Node<S>,
    closures: Arc<Closures<S>>,
}

/// All reads are stale. Whatever a node has applied is committed, and `while_leader` has waited for earlier removals.
impl<S: Typed<Command: Send, Reply: Send>> Source for TypedSource<S> {
    fn wait_for_items(&self, first_id: u64, limit: usize) -> BoxedFuture<'_, Result<Vec<Attempt>>> {
        let closures = self.closures.clone();
        let find = move |state: &S::State| {
            let found = (closures.attempts)(state, first_id..=u64::MAX, limit);
            (!found.is_empty()).then_some(found)
        };
        Box::pin(self.node.wait_from(Consistency::Stale, find))
    }

    fn item(&self, id: u64) -> BoxedFuture<'_, Result<Option<Attempt>>> {
        let closures = self.closures.clone();
        Box::pin(self.node.read_stale(move |state| (closures.attempts)(state, id..=id, 1).pop()))
    }

    fn wait_for_other_extent(&self, known: Option<Extent>) -> BoxedFuture<'_, Result<Extent>> {
        let closures = self.closures.clone();
        let find = move |state: &S::State| {
            let extent = (closures.extent)(state);
            (Some(extent) != known).then_some(extent)
        };
        Box::pin(self.node.wait_from(Consistency::Stale, find))
    }

    fn remove(&self, ids: Vec<u64>) -> BoxedFuture<'_, Result<()>> {
        let command = (self.closures.delivered)(ids.clone());
        Box::pin(async move {
            match self.node.propose_regardless_of_space(command, self.node.propose_deadline()).await {
                // After `Error::Reply`, the command has been applied too.
                Ok(_) | Err(Error::Reply(_)) => Ok(()),
                // The command may be larger than the node allows.
                Err(Error::Refused(_)) if ids.len() > 1 => {
                    let (first, second) = ids.split_at(ids.len() / 2);
                    self.remove(first.to_vec()).await?;
                    self.remove(second.to_vec()).await
                }
                Err(error) => Err(error),
            }
        })
    }
}
