//! [`Reader`]: lets a task read the replica, through the trait that its feature defines for that.

use quorate_runtime_tokio::{self as runtime, AnyMachine, ReadError};
use tokio::sync::oneshot;

/// What every such trait has.
pub(crate) trait Readable {
    /// Returns whether the application's state must not be used, because a failed step awaits its verdict.
    fn is_undecided(&self) -> bool;
}

pub(crate) struct Reader<T: ?Sized> {
    raft: runtime::Node<AnyMachine>,
    /// Finds the replica in the runtime's state machine.
    downcast: fn(&AnyMachine) -> &T,
}

impl<T: Readable + ?Sized + 'static> Reader<T> {
    pub(crate) fn new(raft: &runtime::Node<AnyMachine>, downcast: fn(&AnyMachine) -> &T) -> Self {
        Self { raft: raft.clone(), downcast }
    }

    /// Performs a linearizable read.
    pub(crate) async fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&T) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        let replica = self.downcast;
        self.raft.read(move |machine| read(replica(machine))).await
    }

    /// Reads whatever this node has applied.
    pub(crate) async fn inspect<R: Send + 'static>(
        &self,
        read: impl FnOnce(&T) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        let replica = self.downcast;
        self.raft.inspect(move |machine| read(replica(machine))).await
    }

    /// Runs a read of the whole state, unless that is undecided. Once it has begun, it may take longer than the runtime's
    /// timeout.
    pub(crate) async fn read_slowly<R: Send + 'static>(
        &self,
        read: impl FnOnce(&T) -> R + Send + 'static,
    ) -> Option<R> {
        let read_if_decided = |replica: &T| {
            if replica.is_undecided() { None } else { Some(read(replica)) }
        };
        self.read_regardless(read_if_decided).await.flatten()
    }

    /// Like [`Reader::read_slowly`], for a read that does not touch the application's state.
    pub(crate) async fn read_regardless<R: Send + 'static>(
        &self,
        read: impl FnOnce(&T) -> R + Send + 'static,
    ) -> Option<R> {
        let replica = self.downcast;
        let (sender, result) = oneshot::channel();

        // The result has a channel of its own, so that it arrives even after the runtime's timeout.
        let inspected = self.raft.inspect(move |machine| {
            let value = read(replica(machine));
            let _cancelled = sender.send(value);
        });
        let _timed_out = inspected.await;
        result.await.ok()
    }
}
