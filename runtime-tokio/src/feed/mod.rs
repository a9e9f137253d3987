//! The changefeed of applied entries: [`Feed`].
//!
//! The apply worker [pushes](Recent::push) applied entries into a ring buffer that is bounded in bytes and
//! shares the log's buffers. Each [`Feed`] has its own position. It reads from the ring while that position
//! is in it, and otherwise from the log ([`LoadLog`]). If the log has been compacted, it reports a gap and
//! continues after it. The node never waits for a slow feed.

mod recent;
#[cfg(test)]
mod tests;

use std::{
    fmt,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use futures_core::{Stream, stream::FusedStream};
use quorate_core::{Entry, Few, Index, LogId, Run};
use tokio::sync::watch;

pub(crate) use recent::{FromLog, LoadLog, Recent};

use crate::{transport::BoxFuture, types::error::Stopped};
use recent::{Position, Progress};

/// The default limit on the bytes in one [`FeedItem`]. A single entry may exceed it.
pub const DEFAULT_BATCH_BYTES: usize = 256 << 10;

/// An item delivered by a [`Feed`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FeedItem {
    /// The next entries, of every kind. They are applied on this node, and therefore committed.
    Entries(FeedEntries),
    /// Entries that are no longer in this node's log. The feed continues after them. To see their effect,
    /// read the state machine or its snapshot.
    Gap {
        /// The first missing index.
        from: Index,
        /// The last missing index.
        to: Index,
        /// A local snapshot that covers the gap.
        snapshot: LogId,
    },
}

/// One or more consecutive entries. Cheap to clone, because they share the log's buffers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FeedEntries(Few<Run>);

/// Why a feed has ended.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FeedError {
    /// The node has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
    /// The log returned entries other than those requested, which is a bug in the store.
    #[error("the log did not return applied entry {wanted} (it returned {found:?})")]
    Missing {
        /// The expected index.
        wanted: Index,
        /// The first index that the log returned.
        found: Option<Index>,
    },
}

/// A changefeed: delivers the entries that this node applies, from a given index, in order and once each.
/// Created by [`Node::subscribe`](crate::Node::subscribe).
///
/// It is also a [`Stream`], which ends after an error.
#[doc(alias = "changefeed")]
#[doc(alias = "subscription")]
pub struct Feed {
    recent: Arc<Recent>,
    /// The next index to deliver.
    next: Index,
    max_bytes: usize,
    state: State,
}

enum State {
    /// About to check the ring.
    Looking(watch::Receiver<Progress>),
    /// Caught up, and waiting for new entries.
    Waiting(BoxFuture<watch::Receiver<Progress>>),
    /// Waiting for a log read.
    Loading(watch::Receiver<Progress>, BoxFuture<Result<FromLog, Stopped>>),
    Ended(FeedError),
}

impl Feed {
    /// Starts at `from`. Index 0 is treated as 1.
    pub(crate) fn new(recent: Arc<Recent>, from: Index) -> Self {
        let state = State::Looking(recent.watch());
        Self { recent, next: from.max(Index(1)), max_bytes: DEFAULT_BATCH_BYTES, state }
    }

    /// Limits the bytes of entries per item. An item always has at least one entry. Default 256 KiB.
    #[must_use]
    pub fn max_bytes(mut self, bytes: usize) -> Self {
        self.max_bytes = bytes;
        self
    }

    /// Returns the first index that has been neither delivered nor reported in a gap.
    #[must_use]
    pub const fn position(&self) -> Index {
        self.next
    }

    /// Waits for the next entries or gap. Cancel safe: dropping the future loses nothing.
    ///
    /// # Errors
    /// See [`FeedError`]. Once the feed has ended, every call fails.
    pub async fn next(&mut self) -> Result<FeedItem, FeedError> {
        poll_fn(|context| self.poll_item(context)).await
    }

    /// Cancel safe, because pending work lives in `self.state` and the position advances only on return.
    fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<Result<FeedItem, FeedError>> {
        loop {
            match &mut self.state {
                State::Ended(error) => return Poll::Ready(Err(error.clone())),
                State::Waiting(changed) => {
                    let progress = ready!(changed.as_mut().poll(context));
                    self.state = State::Looking(progress);
                }
                State::Loading(progress, load) => {
                    let loaded = ready!(load.as_mut().poll(context));
                    // A failed log read may not carry the reason why the node stopped.
                    let loaded =
                        loaded.map_err(|stopped| progress.borrow().stopped.clone().unwrap_or(stopped));
                    self.state = State::Looking(progress.clone());

                    let item = match loaded {
                        Ok(FromLog::Entries(runs)) => self.deliver_loaded(runs),
                        Ok(FromLog::Compacted { base, snapshot }) => self.deliver_gap(base, snapshot),
                        Err(stopped) => Err(stopped.into()),
                    };
                    match item {
                        Ok(item) => return Poll::Ready(Ok(item)),
                        Err(error) => self.state = State::Ended(error),
                    }
                }
                State::Looking(progress) => {
                    // Mark progress as seen before checking the ring, so that any later change wakes the
                    // feed.
                    let stopped = progress.borrow_and_update().stopped.clone();
                    let progress = progress.clone();

                    self.state = match self.recent.at(self.next, self.max_bytes) {
                        Position::Here(runs) => {
                            let item = self.deliver(runs);
                            return Poll::Ready(Ok(item));
                        }
                        Position::InLog { last } => match stopped {
                            // A stopped node can't read its log.
                            Some(stopped) => State::Ended(stopped.into()),
                            None => {
                                let load = self.recent.load(self.next, last, self.max_bytes);
                                State::Loading(progress, load)
                            }
                        },
                        Position::Ahead => match stopped {
                            Some(stopped) => State::Ended(stopped.into()),
                            None => State::Waiting(Box::pin(wait_for_progress(progress))),
                        },
                    };
                }
            }
        }
    }

    /// Advances the position past `runs`, and returns them as an item.
    fn deliver(&mut self, runs: Few<Run>) -> FeedItem {
        self.next = runs.last().map_or(self.next, |run| run.last().next());
        FeedItem::Entries(FeedEntries(runs))
    }

    /// Delivers the result of a log read, if its entries are consecutive and start at the feed's position.
    fn deliver_loaded(&mut self, runs: Few<Run>) -> Result<FeedItem, FeedError> {
        let mut wanted = self.next;
        for run in &runs {
            if run.first() != wanted {
                return Err(FeedError::Missing { wanted, found: Some(run.first()) });
            }
            wanted = run.last().next();
        }
        if runs.is_empty() {
            return Err(FeedError::Missing { wanted, found: None });
        }

        Ok(self.deliver(runs))
    }

    /// Reports the compacted entries up to `base` as a gap.
    fn deliver_gap(&mut self, base: Index, snapshot: LogId) -> Result<FeedItem, FeedError> {
        let from = self.next;
        if base < from {
            return Err(FeedError::Missing { wanted: from, found: None });
        }

        self.next = base.next();
        Ok(FeedItem::Gap { from, to: base, snapshot })
    }
}

/// Waits until the node applies entries, restores a snapshot or stops. Returns the receiver for the next wait.
async fn wait_for_progress(mut progress: watch::Receiver<Progress>) -> watch::Receiver<Progress> {
    // Can't fail: the feed's `recent` keeps the sender alive.
    let _changed = progress.changed().await;
    progress
}

impl Stream for Feed {
    type Item = Result<FeedItem, FeedError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let feed = self.get_mut();
        if feed.is_terminated() {
            return Poll::Ready(None);
        }
        feed.poll_item(context).map(Some)
    }
}

impl FusedStream for Feed {
    /// Returns whether the final error has been delivered.
    fn is_terminated(&self) -> bool {
        matches!(self.state, State::Ended(_))
    }
}

impl fmt::Debug for Feed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed")
            .field("next", &self.next)
            .field("max_bytes", &self.max_bytes)
            .finish_non_exhaustive()
    }
}

impl FeedEntries {
    /// Iterates over the entries in order.
    pub fn iter(&self) -> impl Iterator<Item = Entry> + '_ {
        self.0.iter().flat_map(Run::entries)
    }

    /// Returns the entries as batches, each with one term and one buffer.
    #[must_use]
    pub fn runs(&self) -> &[Run] {
        self.0.as_slice()
    }

    /// Returns the index of the first entry.
    #[must_use]
    pub fn first(&self) -> Index {
        self.0.first().map_or(Index(0), Run::first)
    }

    /// Returns the index of the last entry.
    #[must_use]
    pub fn last(&self) -> Index {
        self.0.last().map_or(Index(0), Run::last)
    }

    /// Returns the entries' size in the log, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.iter().map(Run::bytes).sum()
    }
}

impl IntoIterator for FeedEntries {
    type Item = Entry;
    type IntoIter = std::vec::IntoIter<Entry>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter().collect::<Vec<_>>().into_iter()
    }
}
