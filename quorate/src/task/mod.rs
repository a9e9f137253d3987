//! What a feature's background tasks get from their node.
//!
//! A feature has a pure part, which log entries change on the apply thread, and may have tasks that act on what that part
//! has found. The node imports the features, so they cannot import it. They get a [`NodeContext`] instead, with Raft, the
//! node's problems, and a way to [`Submit`] an entry. To look at the replica, a feature defines a trait with the questions
//! that it has, and asks them through a [`Reader`].
//!
//! `node/tasks.rs` lists the tasks that run.

mod fault;
mod reader;
mod submit;

use std::{future::pending, path::PathBuf, sync::Arc, time::Duration};

use metrics::{Gauge, describe_gauge, gauge};
use quorate_core::{NodeId, RoleKind, Term};
use quorate_runtime_tokio::{self as runtime, AnyMachine};
use tracing::error;

use crate::{
    cluster::Operations,
    env::{BoxedFuture, Flag, Kind},
    error::Stopped,
    problem::{Problems, Supervisor},
};

pub(crate) use fault::Fault;
pub(crate) use reader::{Readable, Reader};
pub(crate) use submit::{Call, Submit};

/// The pause before a task repeats an attempt that has found the node busy or behind.
pub(crate) const POLL: Duration = Duration::from_millis(10);

/// The time between two updates of a gauge.
pub(crate) const GAUGE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct NodeContext {
    pub(crate) raft: runtime::Node<AnyMachine>,
    pub(crate) submitter: Arc<dyn Submit>,
    pub(crate) operations: Arc<Operations>,
    pub(crate) problems: Arc<Problems>,
    pub(crate) fault: Arc<Fault>,
    /// The unit of the tasks' pauses and timeouts: the election timeout.
    pub(crate) tick: Duration,
    /// Tells this build of the application from others.
    pub(crate) build: u64,
    pub(crate) kind: Kind,
    /// The node's directory, unless it is simulated.
    pub(crate) dir: Option<PathBuf>,
    /// Whether the start has returned.
    pub(crate) has_started: Flag,
    pub(crate) is_stopping: Flag,
}

impl NodeContext {
    pub(crate) async fn stop(&self, reason: Stopped) {
        error!("{reason}");
        self.fault.set(reason);
        self.raft.shutdown().await;
    }

    /// Stops the node and never returns. The caller must be cancelled when the node stops.
    pub(crate) async fn stop_and_wait<T>(&self, reason: Stopped) -> T {
        self.stop(reason).await;
        pending().await
    }

    /// Returns the current term if this node leads.
    pub(crate) fn term_as_leader(&self) -> Option<Term> {
        let leadership = *self.raft.leadership().borrow();
        (leadership.role == RoleKind::Leader).then_some(leadership.term)
    }

    pub(crate) async fn until_term_as_leader_is_not(&self, term: Option<Term>) {
        loop {
            let changed = self.raft.leader_changed();
            if self.term_as_leader() != term {
                return;
            }
            changed.await;
        }
    }

    /// Runs `task` until it returns or the node stops.
    pub(crate) async fn supervise<'a>(
        &self,
        name: &'static str,
        task: &(dyn Fn() -> BoxedFuture<'a, ()> + Sync),
    ) {
        let mut supervisor = Supervisor::new(&self.problems, name);
        let run_until_done = async {
            // `None` means that the task has panicked.
            while supervisor.run(task()).await.is_none() {}
        };

        tokio::select! {
            biased;
            _ = self.raft.stopped() => {}
            () = run_until_done => {}
        }
    }
}

/// Registers a gauge of `node`. `docs/production.md` lists them.
pub(crate) fn register_gauge(name: &'static str, help: &'static str, node: NodeId) -> Gauge {
    describe_gauge!(name, help);
    gauge!(name, "node" => node.to_string())
}
