//! Internal watches, for locks and elections that wait on a key.

use bytes::Bytes;
use quorate_coord_api::pb::mvccpb::{Event, event::EventType};

use super::{
    Watches,
    dispatcher::Watch,
    index::Scope,
    queue::{Notification, NotificationQueue},
};

/// An internal watch. It does not catch up from history: if it falls behind, the caller must read again.
#[derive(Debug)]
pub(crate) struct Follower {
    watches: Watches,
    number: u64,
    queue: NotificationQueue,
}

impl Watches {
    /// Watches a key range from revision `next`.
    pub(crate) async fn follow(&self, key: &Bytes, range_end: &Bytes, next: i64) -> Follower {
        let follower = Follower {
            watches: self.clone(),
            number: self.dispatcher.number(),
            queue: NotificationQueue::default(),
        };
        let scope = Scope::of(key, range_end);
        let watch = Watch { number: follower.number, scope, next, new: false };
        self.dispatcher.watch(watch, &follower.queue).await;
        follower
    }

    /// Waits until `key` is deleted at revision `next` or later. Also returns if events may have been missed.
    pub(crate) async fn until_deleted(&self, key: &Bytes, next: i64) {
        let mut follower = self.follow(key, &Bytes::new(), next).await;
        while let Some(events) = follower.next().await {
            if events.iter().any(|event| event.r#type() == EventType::Delete) {
                return;
            }
        }
    }
}

impl Follower {
    /// Returns the next events in order, or `None` if the watch has fallen behind or was compacted.
    pub(crate) async fn next(&mut self) -> Option<Vec<Event>> {
        loop {
            match self.queue.next().await {
                Notification::Changed { recent, matches, .. } => {
                    let matches = matches.into_iter().flat_map(|(_, matches)| matches).flatten();
                    return Some(matches.filter_map(|at| recent.events.get(at as usize).cloned()).collect());
                }
                Notification::Behind { .. } | Notification::Compacted { .. } => return None,
                Notification::Created { .. } | Notification::Progress { .. } => {}
            }
        }
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.watches.dispatcher.unregister_later(vec![self.number]);
    }
}
