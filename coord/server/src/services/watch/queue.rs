//! The notification queue from the dispatcher to one watch stream.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::{Arc, Mutex},
};

use quorate_coord_machine::Recent;
use tokio::sync::Notify;

use crate::guard::lock;

/// How many rounds of events may be queued for a client. Later events are delivered from history.
const ROUNDS: usize = 64;

/// The approximate size limit of the queued rounds, if there are several. A single larger round is split
/// where possible.
pub(super) const BYTES: usize = 16 << 20;

/// For each watch number, the matching events of a round. They are usually consecutive, so they are stored as
/// index ranges.
pub(super) type Matches = Vec<(u64, Vec<Range<u32>>)>;

/// A message from the dispatcher to a stream. Watches are identified by number.
#[derive(Clone, Debug)]
pub(super) enum Notification {
    /// A new watch is registered. It receives all events after `revision`, or from its start revision.
    Created { watch: u64, revision: i64, compacted: i64 },
    /// A round of events, and the watches that they match. Holds about `bytes` of memory.
    Changed { recent: Arc<Recent>, matches: Matches, bytes: usize },
    /// The stream must catch the watch up from revision `next`, and then register it again.
    Behind { watch: u64, next: i64 },
    /// The watch's start revision has been compacted.
    Compacted { watch: u64, compacted: i64 },
    /// Every watch of the stream that is not behind has received all events up to `revision`.
    Progress { revision: i64 },
}

/// The queue to one stream. The dispatcher never blocks on it.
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
    /// Identifies the stream. All clones of a queue have the same id.
    pub(super) fn id(&self) -> usize {
        Arc::as_ptr(&self.shared).addr()
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.shared.waiting).items.is_empty()
    }

    /// Returns whether another round of this size fits.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        let waiting = lock(&self.shared.waiting);
        waiting.rounds == 0 || (waiting.rounds < ROUNDS && waiting.bytes + bytes <= BYTES)
    }

    /// Queues a notification unconditionally. The caller bounds events with [`Self::has_room`]. Other
    /// notifications are bounded by the number of the stream's watches and requests.
    pub(super) fn push(&self, notification: Notification) {
        let mut waiting = lock(&self.shared.waiting);
        if let Notification::Changed { bytes, .. } = &notification {
            waiting.rounds += 1;
            waiting.bytes += bytes;
        }
        waiting.items.push_back(notification);
        drop(waiting);
        self.shared.notify.notify_one();
    }

    /// Waits for the next notification. There must be only one consumer.
    pub(super) async fn next(&self) -> Notification {
        loop {
            if let Some(notification) = self.take() {
                return notification;
            }
            self.shared.notify.notified().await;
        }
    }

    fn take(&self) -> Option<Notification> {
        let mut waiting = lock(&self.shared.waiting);
        let notification = waiting.items.pop_front()?;
        if let Notification::Changed { bytes, .. } = &notification {
            waiting.rounds -= 1;
            waiting.bytes -= bytes;
        }
        Some(notification)
    }

    /// The size of the queued rounds.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        lock(&self.shared.waiting).bytes
    }
}
