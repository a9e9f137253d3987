//! Watches: what happens to keys, without a gap and without a duplicate, whatever happens to nodes and connections.

mod hub;

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures_core::Stream;
use tokio::sync::mpsc;

use super::Result;
pub use crate::pb::mvccpb::Event;
use crate::pb::{
    etcdserverpb::{WatchCreateRequest, watch_create_request::FilterType},
    mvccpb::event::EventType,
};
pub(super) use hub::Hub;

/// What to watch: a key, or a range of keys.
///
/// ```
/// use quorate_coord::client::Watch;
///
/// let next = Watch::key("greeting");
/// let since = Watch::prefix("user/").from_revision(42).prev_kv();
/// ```
pub type Watch = WatchCreateRequest;

impl WatchCreateRequest {
    /// Begins with what happened at this revision. By default with what happens after the watch was begun.
    #[must_use]
    pub fn from_revision(self, revision: i64) -> Self {
        Self { start_revision: revision, ..self }
    }

    /// Tells with each event what the key was before.
    #[must_use]
    pub fn prev_kv(self) -> Self {
        Self { prev_kv: true, ..self }
    }

    /// Leaves puts out.
    #[must_use]
    pub fn no_puts(mut self) -> Self {
        self.filters.push(FilterType::Noput.into());
        self
    }

    /// Leaves deletions out.
    #[must_use]
    pub fn no_deletes(mut self) -> Self {
        self.filters.push(FilterType::Nodelete.into());
        self
    }

    /// Tells now and then how far the watch is while nothing happens: [`Changes`] without events.
    #[must_use]
    pub fn progress(self) -> Self {
        Self { progress_notify: true, ..self }
    }
}

impl Event {
    /// Was the key deleted, or did its lease end? Else it was put.
    #[must_use]
    pub fn is_delete(&self) -> bool {
        self.r#type() == EventType::Delete
    }

    /// The key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.kv.as_ref().map_or(&[], |kv| &kv.key)
    }

    /// What it was put to; empty if it was deleted.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        self.kv.as_ref().map_or(&[], |kv| &kv.value)
    }
}

/// All that happened at one revision to the keys that are watched.
#[derive(Clone, PartialEq, Debug)]
pub struct Changes {
    /// The revision. To begin a watch with what comes next, say the one after it.
    pub revision: i64,
    /// What happened, in the order in which it was done. Empty if nothing did, and it is only told how far the watch is.
    pub events: Vec<Event>,
}

/// A watch that goes on: a stream of [`Changes`], revision by revision.
///
/// When the connection or the node fails, it goes on where it was, at another node if need be: each change comes once, in order.
/// Who doesn't keep up holds up nobody. It ends after an error: [`Error::Compacted`](super::Error::Compacted) if changes that
/// were not told yet have been compacted away, [`Error::Refused`](super::Error::Refused) if the user may not read these keys,
/// [`Error::ClusterChanged`](super::Error::ClusterChanged) if the cluster was restored or replaced.
///
/// Dropping it ends it.
#[derive(Debug)]
pub struct Watcher {
    revision: i64,
    /// What came in one answer, and isn't told yet.
    told: VecDeque<Changes>,
    answers: mpsc::Receiver<Result<VecDeque<Changes>>>,
    /// Tells the hub when this is dropped.
    _interest: hub::Interest,
}

impl Watcher {
    /// The first revision that it tells of.
    #[must_use]
    pub fn from_revision(&self) -> i64 {
        self.revision
    }

    /// What happens next; `None` after an error. It may be given up at any point, and nothing is lost.
    pub async fn next(&mut self) -> Option<Result<Changes>> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl Stream for Watcher {
    type Item = Result<Changes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(changes) = self.told.pop_front() {
                return Poll::Ready(Some(Ok(changes)));
            }
            match ready!(self.answers.poll_recv(cx)) {
                Some(Ok(changes)) => self.told = changes,
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
    }
}
