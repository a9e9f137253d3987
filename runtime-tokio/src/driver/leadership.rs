//! Stops the node. A leader first hands leadership over.

use std::time::Duration;

use quorate_core::{Input, Instant, NodeId, Rejected, RoleKind, driver::internal::Core};
use tracing::debug;

use super::Driver;
use crate::types::error::StopReason;

/// A stop in progress.
pub(super) struct Stopping {
    pub(super) why: StopReason,
    /// The deadline for pending requests and the handover.
    pub(super) until: Instant,
    pub(super) handover: Handover,
}

/// The leadership transfer that precedes a graceful shutdown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Handover {
    /// Starts once the pending requests have ended.
    Due,
    /// The target, or `None` if a caller had already started a transfer.
    Running(Option<NodeId>),
    /// Completed, unnecessary or impossible.
    Done,
}

impl Driver {
    pub(super) fn transfer_ended(&mut self) {
        // If this node still leads afterwards, the handover tries the next candidate.
        if let Some(stopping) = &mut self.stopping
            && let Handover::Running(to) = stopping.handover
        {
            if let Some(to) = to {
                self.rules.pass_over(to);
            }
            stopping.handover = Handover::Due;
        }
    }

    /// Begins to stop. A graceful shutdown waits for pending requests; any other reason stops the node at
    /// once.
    pub(super) fn stop(&mut self, why: StopReason) {
        let is_graceful = why == StopReason::Shutdown;
        let is_dropped = why == StopReason::Dropped;
        let has_storage_failed = matches!(why, StopReason::Storage(_) | StopReason::Restore { .. });

        let drain = if is_graceful { self.drain_timeout } else { Duration::ZERO };
        let until = self.now.plus(u64::try_from(drain.as_micros()).unwrap_or(u64::MAX));
        let handover = if is_graceful { Handover::Due } else { Handover::Done };

        match &mut self.stopping {
            // Dropping the last handle cuts a shutdown short only if no caller awaits it. The reason stays
            // the same.
            Some(_) if is_dropped && self.shared.ended.receiver_count() > 0 => {}
            Some(stopping) if is_dropped => stopping.until = until,
            // A repeated shutdown changes nothing: not the deadline, the handover or an earlier failure.
            Some(_) if is_graceful => {}
            stopping => *stopping = Some(Stopping { why, until, handover }),
        }
        self.rules.stop_campaigns();

        if has_storage_failed {
            // Finish earlier steps and resign first, because a failed core must send nothing.
            self.run_actions();
            self.resign();
            self.step(Input::StorageFailed);
        }
    }

    /// Starts the handover of a stopping leader once its requests have drained.
    pub(super) fn advance_handover(&mut self) {
        let is_due = self.stopping.as_ref().is_some_and(|stopping| stopping.handover == Handover::Due);
        if !is_due || !self.is_drained() {
            return;
        }

        // The handover is over, unless a transfer turns out to be running below.
        self.set_handover(Handover::Done);
        if self.raft.role() != RoleKind::Leader {
            return;
        }
        let Some(to) = self.rules.successor(&self.raft) else {
            debug!(
                node = %self.shared.id(), group = %self.shared.group,
                "no voter to transfer leadership to"
            );
            return;
        };

        let token = self.next_token();
        match self.raft.step(self.now, Input::TransferLeadership { token, to: Some(to) }) {
            Ok(()) => self.set_handover(Handover::Running(Some(to))),
            Err(Rejected::Transferring { .. }) => self.set_handover(Handover::Running(None)),
            Err(_) => {}
        }
        self.run_actions();
    }

    const fn set_handover(&mut self, handover: Handover) {
        if let Some(stopping) = &mut self.stopping {
            stopping.handover = handover;
        }
    }

    /// Wakes quiescent followers before a leader stops, so that they time out and elect another. The process may
    /// live on, in which case no transport would report the loss. Active followers are not affected.
    ///
    /// This needs no durable write, so it also works after the store has failed.
    pub(super) fn resign(&mut self) {
        let can_quiesce = !self.raft.config().quiesce_after.is_zero();
        if self.raft.role() == RoleKind::Leader && can_quiesce {
            self.step(Input::StepDown);
            self.run_actions();
        }
    }

    /// Returns whether no request waits for the core. Reads that wait for a given index do not count, because
    /// that index may be reached only under the next leader.
    fn is_drained(&self) -> bool {
        self.proposals.is_empty() && self.reads.is_drained() && self.admin.is_empty()
    }

    /// Returns the stop reason once a stopping node is idle or out of time.
    pub(super) fn finished(&self) -> Option<StopReason> {
        let stopping = self.stopping.as_ref()?;

        let has_local_work = !self.is_drained() || !self.reads.is_empty() || self.submitted > self.applied;
        let has_requests = has_local_work || self.shared.is_forwarding();
        let is_idle = !has_requests && stopping.handover == Handover::Done;
        let is_out_of_time = stopping.until <= self.now;

        if is_idle || is_out_of_time { Some(stopping.why.clone()) } else { None }
    }
}
