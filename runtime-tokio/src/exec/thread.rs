//! Spawns named threads and waits for all of a node's threads to end.

#[cfg(feature = "record")]
use std::{io, thread};

#[cfg(feature = "record")]
use quorate_core::NodeId;
use tokio::sync::mpsc;

/// Held by each running thread. [`Ended`] completes when the last one is dropped.
pub(crate) type Alive = mpsc::Sender<()>;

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

#[cfg(feature = "record")]
/// Starts a thread named for its node and its job.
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
