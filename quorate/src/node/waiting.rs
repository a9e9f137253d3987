//! [`Node::wait_for`]: waits for a condition of the state.

use std::sync::{Arc, Mutex, PoisonError};

use quorate_runtime_tokio::Consistency;
use tokio::time::sleep;

use super::Node;
use crate::{
    apply::Replicate,
    error::{Error, Result},
};

impl<S: Replicate> Node<S> {
    /// Waits until `find` returns something for the state. It runs first as a [read](Node::read), and then whenever this
    /// node has applied further entries. It may miss a state that lasts only briefly, and it has no timeout.
    ///
    /// ```
    /// # #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
    /// # struct Counter(u64);
    /// # async fn example(node: quorate::Node<Counter>) -> quorate::Result<()> {
    /// let total = node.wait_for(|counter| (counter.0 >= 100).then_some(counter.0)).await?;
    /// # Ok(())
    /// # }
    /// # impl quorate::App for Counter {
    /// #     type Command = u64;
    /// #     type Reply = ();
    /// #     fn apply(&mut self, amount: u64) { self.0 += amount; }
    /// # }
    /// ```
    ///
    /// On a busy node `find` runs often, so keep it brief. To serve many waiters, use [events](Node::subscribe_from).
    ///
    /// # Errors
    /// As [`Node::read`]. Only the first run needs a quorum: a node that is cut off later goes on waiting.
    pub async fn wait_for<R: Send + 'static>(
        &self,
        find: impl FnMut(&S::State) -> Option<R> + Send + 'static,
    ) -> Result<R> {
        self.wait_from(Consistency::Linearizable, find).await
    }

    /// Like [`Node::wait_for`], with this `consistency` for the first run.
    pub(super) async fn wait_from<R: Send + 'static>(
        &self,
        mut consistency: Consistency,
        find: impl FnMut(&S::State) -> Option<R> + Send + 'static,
    ) -> Result<R> {
        // Each read gets a share of `find`, because one that fails drops its closure.
        let find = Arc::new(Mutex::new(find));
        let mut has_run = false;
        loop {
            // Subscribe before the read, so that no entry in between is missed.
            let applied = self.shared().monitor.applied.notified();

            let find = find.clone();
            let find = move |state: &S::State| find.lock().unwrap_or_else(PoisonError::into_inner)(state);
            let read = async { self.read_decided(consistency, find, Self::begin_read).await?.finish().await };
            match read.await {
                Ok(Some(found)) => return Ok(found),
                Ok(None) => has_run = true,
                // Only the first run needs a quorum. A later one may meet a step that awaits its verdict.
                Err(Error::Unavailable(_)) if has_run => {
                    sleep(self.shared().context.tick).await;
                    continue;
                }
                Err(error) => return Err(error),
            }

            tokio::select! {
                biased;
                stopped = self.stopped() => return Err(stopped.into()),
                () = applied => consistency = Consistency::Stale,
            }
        }
    }
}
