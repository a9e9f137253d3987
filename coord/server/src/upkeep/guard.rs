//! Keeps a state that may be corrupt from becoming a snapshot or a backup, and from reaching a peer.

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use quorate_coord_api::pb::etcdserverpb::AlarmType;
use quorate_coord_machine::Machine;
use quorate_core::{Index, NodeId};
use quorate_runtime_tokio::{Agreement, BoxFuture, Divergence, Node, SnapshotGuard};
use tokio::sync::watch;

use super::view::{View, Views};

const IN_DOUBT: &str = "this member's data differs from another member's, and may be corrupt. Use a member that the \
    CORRUPT alarm does not name, or see `quorate hash --cluster`";

pub(super) struct Guard {
    id: NodeId,
    agreement: watch::Receiver<Agreement>,
    divergences: watch::Receiver<Vec<Divergence>>,
    views: Views,
    /// The [latest divergence](Guard::latest_divergence) when the operator last disarmed the CORRUPT alarm.
    accepted: AtomicU64,
}

impl Guard {
    pub(super) fn new(node: &Node<Machine>, views: Views) -> Arc<Self> {
        let agreement = node.agreement();
        let divergences = node.divergences();
        Arc::new(Self { id: node.id(), agreement, divergences, views, accepted: 0.into() })
    }

    /// Notes each time that the CORRUPT alarm is disarmed. That ends a tie, in which no member could compact its log.
    pub(super) async fn follow_alarms(self: Arc<Self>) {
        let mut views = self.views.clone();
        let is_raised = |view: &Option<Arc<View>>| corrupt_members(view.as_deref()).next().is_some();

        while views.wait_for(is_raised).await.is_ok() && views.wait_for(|view| !is_raised(view)).await.is_ok()
        {
            self.accepted.store(self.latest_divergence(), Relaxed);
        }
    }

    /// Returns the index at which the latest divergence was found, or 0.
    fn latest_divergence(&self) -> u64 {
        self.divergences.borrow().iter().map(|found| found.first_different.0).max().unwrap_or(0)
    }
}

impl SnapshotGuard for Guard {
    fn approve(&self, _at: Index, _is_for_peer: bool) -> BoxFuture<Result<(), String>> {
        Box::pin(ready(if self.is_in_doubt() { Err(IN_DOUBT.to_owned()) } else { Ok(()) }))
    }

    fn is_in_doubt(&self) -> bool {
        let Agreement { confirmed, disputed, outvoted, .. } = *self.agreement.borrow();
        let is_tied = disputed > confirmed && self.latest_divergence() > self.accepted.load(Relaxed);

        // Unlike the comparisons, the alarm outlasts a restart.
        let is_named = corrupt_members(self.views.borrow().as_deref()).any(|member| member == self.id);
        outvoted > confirmed || is_tied || is_named
    }

    fn may_send(&self, at: Index) -> bool {
        !self.is_in_doubt() || at <= self.agreement.borrow().confirmed
    }
}

fn corrupt_members(view: Option<&View>) -> impl Iterator<Item = NodeId> {
    let alarms = view.into_iter().flat_map(|view| &view.alarms);
    alarms.filter(|raised| raised.alarm() == AlarmType::Corrupt).map(|raised| NodeId(raised.member_id))
}
