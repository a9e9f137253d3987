//! Watches, which deliver changes without gaps or duplicates across node and connection failures.

mod hub;

use std::{
    collections::VecDeque,
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures_core::Stream;
use tokio::sync::mpsc;

use super::{Event, Result};
pub(super) use hub::{Hub, WhenFull};

/// All events for the watched keys in one revision.
#[derive(Clone, PartialEq, Debug)]
pub struct Changes {
    /// The revision. To resume after these events, start a watch at the next revision.
    pub revision: i64,
    /// The events, in the order they occurred. Empty in a progress notification.
    pub events: Vec<Event>,
}

/// An active watch: a stream of [`Changes`], one revision at a time.
///
/// After a connection or node failure the watch resumes where it was, on another node if needed. Each change
/// is delivered once, in order, and a slow watcher does not delay others. The stream ends after an error:
/// [`Error::Compacted`](super::Error::Compacted) if undelivered changes were compacted,
/// [`Error::Refused`](super::Error::Refused) if the user may not read the keys, or
/// [`Error::ClusterChanged`](super::Error::ClusterChanged) if the cluster was restored or replaced.
///
/// Dropping the watcher cancels the watch.
pub struct Watcher {
    revision: i64,
    /// Changes from the last response that have not been returned yet.
    buffered: VecDeque<Changes>,
    answers: mpsc::Receiver<Result<VecDeque<Changes>>>,
    /// Notifies the hub when the watcher is dropped.
    _guard: hub::CancelGuard,
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watcher").field("revision", &self.revision).finish_non_exhaustive()
    }
}

impl Watcher {
    /// Returns the revision at which the watch started.
    #[must_use]
    pub fn from_revision(&self) -> i64 {
        self.revision
    }

    /// Returns the next changes, or `None` after an error. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Changes>> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl Stream for Watcher {
    type Item = Result<Changes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(changes) = self.buffered.pop_front() {
                return Poll::Ready(Some(Ok(changes)));
            }
            match ready!(self.answers.poll_recv(cx)) {
                Some(Ok(changes)) => self.buffered = changes,
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
    }
}
