//! The events that ask a node to stop.

use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::oneshot,
};

use super::{Context as _, Result, supervise};

/// Listens for SIGTERM, SIGINT and the supervisor's exit.
pub(super) struct Stop {
    terminate: Signal,
    interrupt: Signal,
    supervisor: Option<oneshot::Receiver<()>>,
}

impl Stop {
    pub(super) fn watch(supervised: bool) -> Result<Self> {
        let on = |kind| signal(kind).context("can't handle signals");
        Ok(Self {
            terminate: on(SignalKind::terminate())?,
            interrupt: on(SignalKind::interrupt())?,
            supervisor: supervised
                .then(supervise::supervisor_gone)
                .transpose()
                .context("can't watch stdin")?,
        })
    }

    /// Waits for an event and returns its description. Cancel safe, but must not be called again once it has
    /// returned.
    pub(super) async fn wait(&mut self) -> &'static str {
        let supervisor = async {
            match &mut self.supervisor {
                Some(closed) => {
                    let _sent = closed.await;
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            () = supervisor => "the supervisor requested a stop or exited",
        }
    }
}
