//! [`Node::deliver`]: sends the items of an outbox from the leader (decision 61).
//!
//! This module only erases the application's types. [`feed`](crate::feed) does the work.

use std::{fmt::Display, ops::RangeInclusive, sync::Arc};

use quorate_runtime_tokio::{BoxFuture, Consistency};

use super::Node;
use crate::{
    apply::Typed,
    codec::printable,
    env::BoxedFuture,
    error::{Error, Result, Stopped},
    feed::{Attempt, Delivery, Extent, Pending, Source, dispatch},
};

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
                let context = node.shared().context.clone();
                let source = TypedSource { node, closures: closures.clone() };
                dispatch(Box::new(source), context, options)
            };
            Box::pin(node.while_leader(task)) as BoxFuture<Stopped>
        };

        Delivery::new(Box::new(start))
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
