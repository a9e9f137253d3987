//! [`Node::wait_for`]: waits for a condition of the state.

use quorate_runtime_tokio::Consistency;

use super::Node;
use crate::{error::Result, state::Replicate};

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
        mut find: impl FnMut(&S::State) -> Option<R> + Send + 'static,
    ) -> Result<R> {
        loop {
            // Before the read, so that no entry in between is missed.
            let applied = self.shared().monitor.applied.notified();

            let read = move |state: &S::State| find(state).ok_or(find);
            find = match self.read_decided(consistency, read, Self::begin_read).await?.finish().await? {
                Ok(found) => return Ok(found),
                Err(find) => find,
            };

            tokio::select! {
                biased;
                stopped = self.stopped() => return Err(stopped.into()),
                () = applied => consistency = Consistency::Stale,
            }
        }
    }
}
