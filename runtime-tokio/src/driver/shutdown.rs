//! The shutdown guard: publishes why a node stopped and releases its group.

use std::sync::Arc;

use quorate_core::RoleKind;
use tracing::{error, info};

use crate::{
    host::{self, GroupSlot, Host, SlotError},
    request::Shared,
    types::{
        error::{StopReason, Stopped},
        status::{Leadership, Progress},
    },
};

/// Publishes the stop reason and releases the group's slot at the host, however the driver ends. That
/// includes the runtime dropping the driver before it has run.
pub(crate) struct ShutdownGuard {
    shared: Arc<Shared>,
    pub(super) why: StopReason,
    /// Whether startup completed.
    opened: bool,
    /// The group's entry in the host's table.
    slot: Option<GroupSlot>,
    /// The host, if it was created for this node alone.
    own_host: Option<Host>,
}

impl ShutdownGuard {
    pub(crate) const fn new(shared: Arc<Shared>, slot: GroupSlot, own_host: Option<Host>) -> Self {
        Self { shared, why: StopReason::Died, opened: false, slot: Some(slot), own_host }
    }

    /// Starts routing the group's traffic to the node.
    pub(crate) fn open(&mut self) -> Result<(), SlotError> {
        let slot = self.slot.as_ref().ok_or(SlotError::Closed)?;
        slot.open(self.shared.clone())?;
        self.opened = true;
        Ok(())
    }

    /// Routes the group's traffic to `handle` until the node opens.
    pub(super) fn route_to(&self, handle: Arc<dyn host::GroupHandle>) -> Result<(), SlotError> {
        let slot = self.slot.as_ref().ok_or(SlotError::Closed)?;
        slot.open(handle)
    }

    /// Closes the inbox and publishes the stop reason. Only the first reason is kept and logged.
    pub(super) fn announce(&self) {
        let stopped = Stopped { why: self.why.clone() };
        self.shared.inbox.close(&stopped);
        self.forget_leader();

        let is_first = self.shared.stopped.send_if_modified(|published| {
            if published.is_some() {
                return false;
            }

            let stopped = published.insert(stopped);
            self.shared.recent.stop(stopped.clone());
            if let Some(detector) = self.shared.detector.get() {
                detector.stop();
            }
            true
        });
        self.shared.on_stop.notify_waiters();

        // A startup error is returned to the caller instead of logged.
        if is_first && self.opened {
            self.log_stop();
        }
    }

    fn log_stop(&self) {
        let node = self.shared.id();
        let group = self.shared.group;
        let why = &self.why;

        match why {
            StopReason::Shutdown | StopReason::Dropped => info!(%node, %group, %why, "stopped"),
            StopReason::Storage(_)
            | StopReason::Restore { .. }
            | StopReason::StateMachine { .. }
            | StopReason::Panicked { .. }
            | StopReason::Died => {
                error!(%node, %group, %why, "stopped");
            }
        }
    }

    /// Publishes that the node neither leads nor knows a leader.
    fn forget_leader(&self) {
        let Shared { leadership, progress, leader_changed, .. } = &*self.shared;
        let leaderless = Leadership { leader: None, role: RoleKind::Follower, ..leadership.get() };

        leadership.update(leaderless);
        progress.update(Progress { leadership: leaderless, ..progress.get() });
        leader_changed.notify_waiters();
    }

    /// Stops writes and deliveries for this incarnation.
    fn leave(&mut self) {
        let Some(slot) = self.slot.take() else { return };
        if let Some(queues) = self.shared.host.queues() {
            drop(queues.writes.send(host::Job::Close { group: self.shared.group }));
        }

        // Free the slot last, so that the next incarnation's `Open` is queued behind the `Close`.
        drop(slot);
    }

    /// Releases the group after its threads have ended, and closes the host if the node owns it.
    pub(super) async fn release(mut self) {
        self.leave();
        if let Some(host) = self.own_host.take() {
            host.shared.close().await;
        }
    }
}

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        self.announce();
        self.leave();
        self.shared.ended.send_replace(true);
    }
}
