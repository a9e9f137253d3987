//! A `watch` channel that is reproducible in virtual time.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

/// One channel wakes its receivers in random order. So in virtual time, each subscriber gets a channel of its own.
pub(crate) struct Published<T> {
    shared: watch::Sender<T>,
    /// The subscribers' own channels. `None` in real time.
    separate: Option<Mutex<Vec<watch::Sender<T>>>>,
}

impl<T: Copy + PartialEq> Published<T> {
    pub(super) fn new(value: T, is_virtual: bool) -> Self {
        Self { shared: watch::Sender::new(value), separate: is_virtual.then(Mutex::default) }
    }

    pub(crate) fn get(&self) -> T {
        *self.shared.borrow()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<T> {
        let Some(mut separate) = self.separate() else { return self.shared.subscribe() };
        let (sender, receiver) = watch::channel(self.get());
        separate.push(sender);
        receiver
    }

    /// Sends `now` if it differs from the current value. Returns whether it did.
    pub(crate) fn update(&self, now: T) -> bool {
        let separate = self.separate();
        let changed = self.shared.send_if_modified(|value| {
            let before = std::mem::replace(value, now);
            before != now
        });

        if changed && let Some(mut separate) = separate {
            // A send fails once the subscriber has gone, and its channel is then removed.
            separate.retain(|sender| sender.send(now).is_ok());
        }
        changed
    }

    fn separate(&self) -> Option<MutexGuard<'_, Vec<watch::Sender<T>>>> {
        let separate = self.separate.as_ref()?;
        Some(separate.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
