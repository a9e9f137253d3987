//! What waits between the hub and one stream of watches.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::Notify;

use crate::machine::Recent;

/// How many rounds of changes may wait for a client. What comes then it is told later, from the history.
const ROUNDS: usize = 64;

/// About how many bytes they may take, if there are several. One that would take more by itself is told in parts, as far as that can be.
pub(super) const BYTES: usize = 16 << 20;

/// For each watch, by number, which events of a round are for it. Most are for those that come one after the other.
pub(super) type Matches = Vec<(u64, Vec<Range<u32>>)>;

/// What the hub tells a stream, of watches that it knows by number.
#[derive(Clone, Debug)]
pub(super) enum Notification {
    /// A new watch will hear of everything after `revision`, or from where it wants to begin.
    Created { watch: u64, revision: i64, compacted: i64 },
    /// Something has changed: for each watch, which of the events are for it. About so many bytes are held for that.
    Changed { recent: Arc<Recent>, matches: Matches, bytes: usize },
    /// A watch has to be told by its stream what has changed from `next` on, and then to be put in again.
    Behind { watch: u64, next: i64 },
    /// There is no history any more from where it wants to begin.
    Compacted { watch: u64, compacted: i64 },
    /// All watches of the stream that are not behind have been told everything up to here.
    Progress { revision: i64 },
}

/// The queue to one stream. The hub never waits for it.
#[derive(Clone, Default, Debug)]
pub(super) struct NotificationQueue {
    shared: Arc<Shared>,
}

#[derive(Default, Debug)]
struct Shared {
    waiting: Mutex<Waiting>,
    notify: Notify,
}

#[derive(Default, Debug)]
struct Waiting {
    items: VecDeque<Notification>,
    rounds: usize,
    bytes: usize,
}

impl NotificationQueue {
    /// The same for all that lead to one stream.
    pub(super) fn id(&self) -> usize {
        Arc::as_ptr(&self.shared).addr()
    }

    /// Is there room for another round of changes that takes so many bytes?
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        let waiting = self.lock();
        waiting.rounds == 0 || (waiting.rounds < ROUNDS && waiting.bytes + bytes <= BYTES)
    }

    /// Puts something in, which has room in any case: of changes there are few enough if [`Line::has_room`] was asked, and of all else
    /// only so many as the stream has watches and requests.
    pub(super) fn push(&self, notification: Notification) {
        let mut waiting = self.lock();
        if let Notification::Changed { bytes, .. } = &notification {
            waiting.rounds += 1;
            waiting.bytes += bytes;
        }
        waiting.items.push_back(notification);
        drop(waiting);
        self.shared.notify.notify_one();
    }

    /// Waits for what is next. Only one may do so.
    pub(super) async fn next(&self) -> Notification {
        loop {
            if let Some(notification) = self.take() {
                return notification;
            }
            self.shared.notify.notified().await;
        }
    }

    fn take(&self) -> Option<Notification> {
        let mut waiting = self.lock();
        let notification = waiting.items.pop_front()?;
        if let Notification::Changed { bytes, .. } = &notification {
            waiting.rounds -= 1;
            waiting.bytes -= bytes;
        }
        Some(notification)
    }

    /// What waits.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.lock().bytes
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Waiting> {
        // Nothing panics while it is held.
        self.shared.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
