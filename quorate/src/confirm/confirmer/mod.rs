//! [`Confirmer`]: a node's part in confirming states. Its tasks act on what the [`Checker`](super::Checker) has found.
//!
//! | Module | Job |
//! | --- | --- |
//! | `reporting` | Proposes this member's hashes and failures, and waits for a confirmation |
//! | `leading` | Proposes what only the leader may |
//! | `doubt` | Lets callers wait for a doubt to end, and tells the operator about one that lasts |
//! | `repair` | Undoes a failed step, and replaces a state that is not the confirmed one |
//! | `pauses` | Chooses one member's state |
//! | `guard`, `large_state` | Let only a confirmed state become a snapshot, and followers take turns at a large one |

mod doubt;
mod guard;
mod large_state;
mod leading;
mod pauses;
mod repair;
mod reporting;

use std::sync::Arc;

use bytes::Bytes;
use quorate_core::NodeId;
use tokio::{
    sync::{Mutex, MutexGuard},
    time::sleep,
};

use super::Shared;
use crate::{
    codec::CodecError,
    env::Disk,
    formation::{AnyMember, Survey},
    problem::ProblemKind,
    task::{NodeContext, POLL, Readable, Reader},
};

pub(crate) use doubt::{UNDECIDED, dispute, until_settled};
pub(crate) use guard::Guard;
pub(crate) use reporting::TICKS_PER_COMPARISON;

/// What a [`Confirmer`] reads from the replica.
pub(crate) trait View: Readable {
    /// If nothing has changed since the last confirmation, returns whether the state still matches it.
    fn check_at_rest(&self) -> Option<bool>;
    /// Returns a field whose hash differs between equal states.
    fn arbitrary_field(&self) -> Option<String>;
    fn takes_snapshots(&self) -> bool;
    /// Encodes a state in memory.
    fn export(&self) -> Result<Bytes, CodecError>;
    /// Returns the members that have published the same versions as this node's release has.
    fn members_on_this_release(&self) -> Vec<NodeId>;
}

pub(crate) struct Confirmer {
    node: Arc<NodeContext>,
    pub(crate) shared: Arc<Shared>,
    replica: Reader<dyn View>,
    guard: Arc<Guard>,
    survey: Survey,
    disk: Arc<dyn Disk>,
    /// Whether the node's directory was in use before this start.
    has_run_before: bool,
    /// Locked while this node switches the version, which ends its own pause.
    switching: Mutex<()>,
}

impl Confirmer {
    pub(crate) fn new(
        node: Arc<NodeContext>,
        member: &AnyMember,
        replica: Reader<dyn View>,
        guard: Arc<Guard>,
    ) -> Arc<Self> {
        let confirmer = Arc::new(Self {
            node,
            shared: guard.shared.clone(),
            replica,
            guard,
            survey: member.survey(),
            disk: member.disk(),
            has_run_before: member.has_run_before(),
            switching: Mutex::default(),
        });
        confirmer.guard.attach(&confirmer);
        confirmer
    }

    /// Keeps [`Confirmer::end_own_pauses`] from ending this node's pause for a switch. One switch runs at a time.
    pub(crate) async fn begin_switch(&self) -> MutexGuard<'_, ()> {
        self.switching.lock().await
    }

    // ---- starting and stopping ----

    /// Waits until the replica has applied everything that was committed before the start, and tells it.
    pub(crate) async fn catch_up(&self) {
        while self.node.raft.read(|_| ()).await.is_err() {
            sleep(POLL).await;
        }

        self.shared.has_caught_up.set(true);
        self.shared.failures.stop_noting();
        self.node.problems.clear("replay", ProblemKind::Stalled);

        // This wakes the tasks that wait for the flag.
        self.shared.update_findings(|_| {});
    }

    pub(crate) async fn until_caught_up(&self) {
        self.shared.until(|_| self.shared.has_caught_up.get().then_some(())).await;
    }

    /// Waits until a starting node has replayed its log, and has a state that it may use.
    pub(crate) async fn finish_replay(&self) {
        // A snapshot may have skipped the entry of the recorded hash.
        self.shared.set_replaying(false);

        self.until_caught_up().await;
        self.shared.until_decided().await;
        self.shared.until(|_| (!self.shared.is_withdrawn.get()).then_some(())).await;
    }

    /// Notes that the node's start has returned, and wakes the tasks that wait for that.
    pub(crate) fn finish_start(&self) {
        self.shared.update_findings(|_| self.node.has_started.set(true));
    }

    pub(crate) async fn prepare_shutdown(&self) {
        self.settle_before_shutdown().await;

        // The next start may not reproduce this state, and a sole node has nobody to fetch it from.
        let is_rolling_back = self.shared.findings().count.rollback.is_some();
        if (is_rolling_back || self.shared.unreproducible() > 0)
            && self.node.operations.stop_reason().is_none()
        {
            self.leave_the_past().await;
        }
    }
}
