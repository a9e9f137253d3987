//! Spawns named threads and waits for all of a node's threads to end.

use std::sync::{Arc, Mutex, PoisonError};
#[cfg(feature = "record")]
use std::{io, thread};

#[cfg(feature = "record")]
use quorate_core::NodeId;
use tokio::sync::mpsc;

/// Held by each running thread. [`Ended`] completes when the last one is dropped.
pub(crate) type Alive = mpsc::Sender<()>;

/// The [`Alive`] of a thread that runs the application's code, which may never return.
pub(crate) struct Abandonable(Arc<Mutex<Option<Alive>>>);

impl Abandonable {
    /// Also returns a function after which [`Ended`] no longer waits for that thread.
    pub(crate) fn new(alive: Alive) -> (Self, impl FnOnce() + Send + Sync + 'static) {
        let slot = Arc::new(Mutex::new(Some(alive)));
        let weak = Arc::downgrade(&slot);
        let abandon = move || {
            let Some(slot) = weak.upgrade() else { return };
            let alive = slot.lock().unwrap_or_else(PoisonError::into_inner).take();
            drop(alive);
        };
        (Self(slot), abandon)
    }

    /// Returns a token for another thread, unless this one was abandoned.
    pub(crate) fn get(&self) -> Option<Alive> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Waits for the threads.
pub(crate) struct Ended(mpsc::Receiver<()>);

/// Returns a token for threads to hold, and a handle that waits for them.
pub(crate) fn track_threads() -> (Alive, Ended) {
    let (alive, ended) = mpsc::channel(1);
    (alive, Ended(ended))
}

impl Ended {
    /// Waits until all threads have exited.
    pub(crate) async fn wait(&mut self) {
        let _nothing_is_ever_sent = self.0.recv().await;
    }
}

/// Starts a thread named for its node and its job.
#[cfg(feature = "record")]
pub(crate) fn spawn(
    node: NodeId,
    job: &str,
    alive: &Alive,
    run: impl FnOnce() + Send + 'static,
) -> io::Result<()> {
    let alive = alive.clone();
    thread::Builder::new().name(format!("quorate-{node}-{job}")).spawn(move || {
        // Drop what `run` owns, such as a store, before the thread counts as ended.
        run();
        drop(alive);
    })?;
    Ok(())
}
