//! [`NodeShared`]: what a node's handles and tasks share. The other modules add its methods, one job each.

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use quorate_core::{RoleKind, Term};
use quorate_runtime_tokio::{self as runtime, AnyMachine, ReadError};
use tokio::sync::{oneshot, watch};

use super::{backup, submit::Submitter};
use crate::{
    cluster::{NodeFile, Survey},
    error::Stopped,
    replica::{AnyReplica, DowncastReplica},
    state::Monitor,
};

/// How often a starting node checks whether the entries that it waits for have been applied.
pub(super) const POLL: Duration = Duration::from_millis(10);

/// The parts of a node that its handles and its background tasks share.
pub(super) struct NodeShared {
    pub(super) raft: runtime::Node<AnyMachine>,
    pub(super) replica: DowncastReplica,
    pub(super) submitter: Submitter,
    pub(super) monitor: Arc<Monitor>,
    pub(super) file: NodeFile,
    pub(super) survey: Survey,
    pub(super) policy: CheckPolicy,
    pub(super) stopped: watch::Receiver<Option<Stopped>>,
    pub(super) backups: watch::Receiver<backup::Progress>,
    /// Equal states were found to have different hashes.
    pub(super) is_hash_arbitrary: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckPolicy {
    /// The shortest pause between two checks: the election timeout.
    pub(crate) tick: Duration,
    /// Whether replicas compare their hashes.
    pub(crate) compares: bool,
    /// Whether a diverged node stops.
    pub(crate) stops: bool,
}

impl NodeShared {
    /// Records and compares hashes, switches versions and drives the clock, until the node stops.
    pub(super) async fn run_tasks(self: Arc<Self>) {
        let envelopes = self.submitter.envelopes();
        tokio::select! {
            biased;
            _ = self.raft.stopped() => {}
            () = self.stop_if_outvoted(), if self.policy.stops => {}
            () = self.monitor.must_stop.notified() => self.raft.shutdown().await,
            () = self.compare_forever() => {}
            () = self.drive_timers() => {}
            () = envelopes.keep_surveying(self.policy.tick), if envelopes.uses_context => {}
        }
    }

    /// Returns the current term if this node leads.
    pub(super) fn term_as_leader(&self) -> Option<Term> {
        let leadership = *self.raft.leadership().borrow();
        (leadership.role == RoleKind::Leader).then_some(leadership.term)
    }

    /// Returns why the node has stopped, if it has.
    pub(super) fn stop_reason(&self) -> Option<Stopped> {
        self.monitor.fault().cloned().or_else(|| self.stopped.borrow().clone())
    }

    /// Performs a linearizable read of the replica.
    pub(super) async fn read<R: Send + 'static>(
        &self,
        read: fn(&dyn AnyReplica) -> R,
    ) -> Result<R, ReadError> {
        let replica = self.replica;
        self.raft.read(move |machine| read(replica(machine))).await
    }

    /// Reads whatever this node has applied.
    pub(super) async fn inspect<R: Send + 'static>(
        &self,
        read: fn(&dyn AnyReplica) -> R,
    ) -> Result<R, ReadError> {
        let replica = self.replica;
        self.raft.inspect(move |machine| read(replica(machine))).await
    }

    /// Runs a read of the whole state. Once it has begun, it may take longer than the runtime's timeout.
    pub(super) async fn read_slowly<R: Send + 'static>(&self, read: fn(&dyn AnyReplica) -> R) -> Option<R> {
        let replica = self.replica;
        let (sender, result) = oneshot::channel();
        let _timed_out = self.raft.inspect(move |machine| drop(sender.send(read(replica(machine))))).await;
        result.await.ok()
    }
}
