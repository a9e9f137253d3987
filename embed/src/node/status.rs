//! Answers health checks.

use std::sync::Arc;

use quorate_core::RoleKind;
use quorate_runtime_tokio::{Agreement, BoxFuture};
use tokio::time::timeout;

use super::{
    confirmation::{DISPUTE, Unconfirmed},
    shared::NodeShared,
};
use crate::{
    env::{Probe, Role, Status},
    error::Stopped,
};

impl NodeShared {
    /// Returns why this node's state cannot be trusted.
    fn state_problem(&self) -> Option<String> {
        let (has_departed, is_disputed) = {
            let standing = self.monitor.standing();
            (standing.departure.is_some(), standing.is_disputed())
        };
        match (has_departed, self.policy.stops) {
            (true, true) => Some(self.repair_problem()),
            (true, false) => Some(Unconfirmed::Departed.to_string()),
            (false, _) => is_disputed.then(|| DISPUTE.to_owned()),
        }
    }

    async fn is_disputed_before_gate(&self) -> bool {
        let Agreement { confirmed, disputed, .. } = self.agreement();
        let is_comparable = self.monitor.comparable_since().is_some_and(|since| disputed >= since);
        !self.monitor.confirms() && is_comparable && disputed > confirmed && !self.has_arbitrary_hash().await
    }
}

impl Probe for NodeShared {
    fn is_running(&self) -> bool {
        self.stop_reason().is_none()
    }

    fn is_ready(self: Arc<Self>) -> BoxFuture<bool> {
        Box::pin(async move {
            let read = timeout(self.policy.tick, self.raft.read(|_| ())).await;
            let is_outvoted = self.outvoted_at(&self.agreement()).is_some();
            read == Ok(Ok(()))
                && self.state_problem().is_none()
                && (!is_outvoted || self.has_arbitrary_hash().await)
        })
    }

    fn status(self: Arc<Self>) -> BoxFuture<Status> {
        Box::pin(async move {
            let version = Some(self.monitor.version());
            if let Some(reason) = self.stop_reason() {
                let is_diverged = matches!(reason, Stopped::Diverged { .. });
                return Status {
                    version,
                    is_diverged,
                    ..Status::without_node(Role::Stopped, reason.to_string())
                };
            }
            let progress = *self.raft.progress().borrow();
            let leader = progress.leadership.leader;
            let commit = match leader {
                Some(leader) if leader == self.raft.id() => Some(progress.commit),
                // A follower's own commit index ends with its log, however far behind that is.
                Some(leader) => {
                    timeout(self.policy.tick / 2, self.survey.commit_of(leader)).await.ok().flatten()
                }
                None => None,
            };
            let applied = self.raft.progress().borrow().applied;
            let state_problem = self.state_problem();
            let is_diverged = state_problem.is_some() || self.is_disputed_before_gate().await;
            let backups = self.backups.borrow().clone();
            let switch_problem =
                self.current_offer().problem.filter(|_| self.release > self.monitor.version());
            let problems = [state_problem, switch_problem, self.clock_problem(), backups.problem()];

            Status {
                role: match progress.leadership.role {
                    RoleKind::Follower => Role::Follower,
                    RoleKind::PreCandidate | RoleKind::Candidate => Role::Candidate,
                    RoleKind::Leader => Role::Leader,
                },
                leader,
                lag: commit.map(|commit| commit.0.saturating_sub(applied.0)),
                version,
                is_diverged,
                clock_skew: self.clock_skew(),
                problem: problems.into_iter().flatten().reduce(|first, second| format!("{first}; {second}")),
                is_backup_overdue: backups.is_overdue(),
            }
        })
    }
}
