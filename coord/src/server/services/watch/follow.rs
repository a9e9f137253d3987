//! Watching from within the server: for whoever waits for a key.

use bytes::Bytes;

use super::{
    Watches,
    dispatcher::Watch,
    index::Scope,
    queue::{Line, Told},
};
use crate::pb::mvccpb::{Event, event::EventType};

/// Follows one key. It has no patience: who falls behind has to look for itself.
#[derive(Debug)]
pub(in crate::server) struct Follower {
    watches: Watches,
    number: u64,
    line: Line,
}

impl Watches {
    /// Follows what happens from revision `next` on.
    pub(in crate::server) async fn follow(&self, key: &Bytes, range_end: &Bytes, next: i64) -> Follower {
        let follower = Follower { watches: self.clone(), number: self.hub.number(), line: Line::default() };
        let scope = Scope::of(key, range_end);
        let watch = Watch { number: follower.number, scope, next, new: false };
        self.hub.watch(watch, &follower.line).await;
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
            match self.line.next().await {
                Told::Changed { recent, which, .. } => {
                    let which = which.into_iter().flat_map(|(_, which)| which).flatten();
                    return Some(which.filter_map(|at| recent.events.get(at as usize).cloned()).collect());
                }
                Told::Behind { .. } | Told::Compacted { .. } => return None,
                Told::Began { .. } | Told::Upto { .. } => {}
            }
        }
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.watches.hub.forget_soon(vec![self.number]);
    }
}
