//! What a node does for the process around it: it waits for signals.

use tokio::signal::unix::{SignalKind, signal};
use tracing::info;

use super::AnyNode;
use crate::{
    env::BoxedFuture,
    error::{Error, Result},
};

impl AnyNode {
    pub(super) fn run_until_signal(&self) -> BoxedFuture<'_, Result<()>> {
        Box::pin(async {
            let result = self.until_signal().await;
            self.shutdown().await;
            result
        })
    }

    async fn until_signal(&self) -> Result<()> {
        let listen =
            |kind| signal(kind).map_err(|error| Error::Start(format!("cannot handle signals: {error}")));
        let mut terminate = listen(SignalKind::terminate())?;
        let mut interrupt = listen(SignalKind::interrupt())?;

        let name = tokio::select! {
            biased;
            stopped = self.stopped() => return Err(stopped.into()),
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "SIGINT",
        };
        info!(node = %self.shared.context.raft.id(), "shutting down after {name}");
        Ok(())
    }
}
