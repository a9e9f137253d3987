//! Submits admin requests, status requests and shutdown to the driver. None of them is forwarded.

use quorate_core::ChangeError;
use tokio::{sync::oneshot, time::timeout_at};

use super::{
    Shared,
    inbox::DriverStatus,
    pending::{AdminOp, AdminRequest, AdminResult},
    retry::Attempts,
};
use crate::types::error::{ControlError, Refusal, StopReason, Stopped};

impl Shared {
    /// Runs a leadership transfer, a membership change or a campaign on this node.
    pub(crate) async fn admin(&self, op: AdminOp) -> AdminResult {
        let result = self.admin_attempts(op).await;
        if let Err(ControlError::Overloaded { .. }) = &result {
            self.overloaded();
        }
        result
    }

    /// Submits `op`, and submits it again while the leader is too new to change the membership.
    async fn admin_attempts(&self, op: AdminOp) -> AdminResult {
        let mut attempts = Attempts::new(self.request_timeout);
        loop {
            let (answer, outcome) = oneshot::channel();
            let request = AdminRequest { op: op.clone(), answer };
            self.inbox.admin(request).map_err(|refusal| match refusal {
                Refusal::Stopped(stopped) => ControlError::Stopped(stopped),
                Refusal::Overloaded(what) => ControlError::Overloaded { what },
                refusal => ControlError::Refused { why: format!("{refusal:?}") },
            })?;

            let unknown = |why| Err(ControlError::Unknown { why });
            let result = match timeout_at(attempts.deadline, outcome).await {
                Ok(Ok(result)) => result,
                Ok(Err(_dropped)) => return unknown(self.why().to_string()),
                Err(_elapsed) => {
                    let why = format!("the request did not complete within {:?}", self.request_timeout);
                    return unknown(why);
                }
            };

            // A new leader must commit an entry before it accepts a change, which takes one round trip.
            let is_early = matches!(result, Err(ControlError::Membership(ChangeError::Early { .. })));
            if !is_early {
                return result;
            }
            let has_time = attempts.backoff(false, &self.leader_changed).await;
            if !has_time {
                return result;
            }
        }
    }

    /// Returns the driver's status after it has processed everything that is queued now.
    ///
    /// # Errors
    /// If the node has stopped.
    pub(crate) async fn driver_status(&self) -> Result<DriverStatus, Stopped> {
        loop {
            let (request, answer) = oneshot::channel();
            match self.inbox.request_status(request) {
                Ok(()) => return answer.await.map_err(|_dropped| self.why()),
                Err(Refusal::Stopped(stopped)) => return Err(stopped),
                // The driver empties the queue on each iteration.
                Err(_full) => tokio::task::yield_now().await,
            }
        }
    }

    /// Implements [`Node::shutdown`](crate::Node::shutdown).
    pub(crate) async fn stop_and_wait(&self) {
        // Subscribe first: the driver counts subscribers to see whether anyone waits for the shutdown. `self`
        // owns the sender, so the channel cannot close early.
        let mut ended = self.ended.subscribe();
        self.inbox.stop(StopReason::Shutdown);
        let _ended = ended.wait_for(|ended| *ended).await;
    }
}
