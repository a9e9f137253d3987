//! What the features see of the path of a command.

use std::time::Duration;

use bytes::Bytes;
use tokio::{sync::oneshot, time::Instant};

use crate::{env::BoxedFuture, error::Result};

/// Proposes entries through the node's session, so that each is applied once.
pub(crate) trait Submit: Send + Sync {
    /// Submits a command as an entry of its own. Boxed, so that the future of a batched command stays small.
    fn submit_alone(&self, command: Bytes, deadline: Instant) -> BoxedFuture<'_, Result<Bytes>>;

    /// Submits an entry that only advances the clock.
    fn submit_tick(&self, deadline: Instant) -> BoxedFuture<'_, Result<Bytes>>;

    /// Returns how long a caller's command may take.
    fn timeout(&self) -> Duration;

    /// Returns the size of the largest command that the log takes.
    fn entry_bytes(&self) -> usize;
}

/// An encoded command, and the caller that waits for its reply.
pub(crate) struct Call {
    pub(crate) command: Bytes,
    pub(crate) deadline: Instant,
    /// `None` once the call has been answered.
    pub(crate) caller: Option<oneshot::Sender<Result<Bytes>>>,
}

impl Call {
    pub(crate) fn answer(&mut self, result: Result<Bytes>) {
        if let Some(caller) = self.caller.take() {
            let _cancelled = caller.send(result);
        }
    }
}
