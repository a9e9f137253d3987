//! [`NodeShared`]: what a node's handles and tasks share. The other modules add its methods, one job each.

use std::{
    future::pending,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_core::{RoleKind, Term};
use quorate_runtime_tokio::{self as runtime, AnyMachine, ReadError};
use tokio::{sync::oneshot, time::sleep};
use tracing::error;

use super::{guard::Guard, submit::Submitter, trial::Trials, versions::Offer};
use crate::{
    apply::Monitor,
    cluster::Operations,
    codec::names::Application,
    env::{Disk, Flag, Kind},
    error::Stopped,
    formation::Survey,
    problem::ProblemKind,
    replica::{AnyReplica, DowncastReplica},
};

/// How often a starting node checks whether the entries that it waits for have been applied.
pub(super) const POLL: Duration = Duration::from_millis(10);

/// The parts of a node that its handles and its background tasks share.
pub(super) struct NodeShared {
    pub(super) raft: runtime::Node<AnyMachine>,
    pub(super) replica: DowncastReplica,
    pub(super) operations: Arc<Operations>,
    pub(super) submitter: Submitter,
    pub(super) monitor: Arc<Monitor>,
    pub(super) survey: Survey,
    pub(super) policy: CheckPolicy,
    pub(super) kind: Kind,
    /// The version of the application's release.
    pub(super) release: u32,
    pub(super) application: Application,
    pub(super) disk: Arc<dyn Disk>,
    /// The node's directory, unless it is simulated.
    pub(super) dir: Option<PathBuf>,
    pub(super) trials: Trials,
    pub(super) guard: Arc<Guard>,
    /// Whether the node's directory was in use before this start.
    pub(super) has_run_before: bool,
    /// Whether the start has returned.
    pub(super) has_started: Flag,
    pub(super) has_announced: Flag,
    pub(super) is_stopping: Flag,
    pub(super) offer: Mutex<Offer>,
    /// Held while this node switches the version.
    pub(super) switching: tokio::sync::Mutex<()>,
    /// The state machine has finished nothing for a while.
    pub(super) is_stalled: Flag,
    /// That has lasted so long that a restart is the better choice.
    pub(super) is_stuck: Flag,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckPolicy {
    /// The shortest pause between two checks: the election timeout.
    pub(crate) tick: Duration,
    /// Tells this build of the application from others.
    pub(crate) build: u64,
    /// See [`Builder::switch_manually`](crate::Builder::switch_manually).
    pub(crate) switches_manually: bool,
    /// Replaces [`LARGE_STATE_BYTES`](super::large_state::LARGE_STATE_BYTES) in a test.
    pub(crate) large_state_bytes: Option<u64>,
}

impl NodeShared {
    /// Waits until the replica has applied everything that was committed before the start, and tells it.
    pub(super) async fn catch_up(&self) {
        while self.raft.read(|_| ()).await.is_err() {
            sleep(POLL).await;
        }

        self.monitor.has_caught_up.set(true);
        self.monitor.failures.stop_noting();
        self.monitor.problems.clear("replay", ProblemKind::Stalled);

        // This wakes the tasks that wait for the flag.
        self.monitor.update_standing(|_| {});
    }

    pub(super) async fn until_caught_up(&self) {
        self.monitor.until(|_| self.monitor.has_caught_up.get().then_some(())).await;
    }

    pub(super) async fn stop(&self, reason: Stopped) {
        error!("{reason}");
        self.monitor.fail(reason);
        self.raft.shutdown().await;
    }

    /// Stops the node and never returns. The caller must be cancelled when the node stops.
    pub(super) async fn stop_and_wait<T>(&self, reason: Stopped) -> T {
        self.stop(reason).await;
        pending().await
    }

    /// Returns the current term if this node leads.
    pub(super) fn term_as_leader(&self) -> Option<Term> {
        let leadership = *self.raft.leadership().borrow();
        (leadership.role == RoleKind::Leader).then_some(leadership.term)
    }

    /// Returns why the node has stopped, if it has.
    pub(super) fn stop_reason(&self) -> Option<Stopped> {
        self.operations.stop_reason()
    }

    /// Performs a linearizable read of the replica.
    pub(super) async fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn AnyReplica) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        let replica = self.replica;
        self.raft.read(move |machine| read(replica(machine))).await
    }

    /// Reads whatever this node has applied.
    pub(super) async fn inspect<R: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn AnyReplica) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        let replica = self.replica;
        self.raft.inspect(move |machine| read(replica(machine))).await
    }

    /// Runs a read of the whole state, unless that is undecided. Once it has begun, it may take longer than the runtime's
    /// timeout.
    pub(super) async fn read_slowly<R: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn AnyReplica) -> R + Send + 'static,
    ) -> Option<R> {
        let read_if_decided = |replica: &dyn AnyReplica| {
            if replica.is_undecided() { None } else { Some(read(replica)) }
        };
        self.read_regardless(read_if_decided).await.flatten()
    }

    /// Like [`NodeShared::read_slowly`], for a read that does not touch the application's state.
    pub(super) async fn read_regardless<R: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn AnyReplica) -> R + Send + 'static,
    ) -> Option<R> {
        let replica = self.replica;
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
