//! Watching from within the server: for whoever waits for a key.

use bytes::Bytes;

use super::{
    Watches,
    dispatcher::Watch,
    index::Scope,
    queue::{Notification, NotificationQueue},
};
use crate::pb::mvccpb::{Event, event::EventType};

/// Follows one key. It has no patience: who falls behind has to look for itself.
#[derive(Debug)]
pub(in crate::server) struct Follower {
    watches: Watches,
    number: u64,
    queue: NotificationQueue,
}

impl Watches {
    /// Follows what happens from revision `next` on.
    pub(in crate::server) async fn follow(&self, key: &Bytes, range_end: &Bytes, next: i64) -> Follower {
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

    /// Waits until `key` was deleted in revision `next` or later, or may have been.
    pub(in crate::server) async fn until_deleted(&self, key: &Bytes, next: i64) {
        let mut follower = self.follow(key, &Bytes::new(), next).await;
        while let Some(events) = follower.next().await {
            if events.iter().any(|event| event.r#type() == EventType::Delete) {
                return;
            }
        }
    }
}

impl Follower {
    /// What has happened next, in order; `None` if that can't be told any more.
    pub(in crate::server) async fn next(&mut self) -> Option<Vec<Event>> {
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
