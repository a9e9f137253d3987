//! Answers health checks.

use std::sync::Arc;

use quorate_core::RoleKind;
use quorate_runtime_tokio::{Agreement, BoxFuture};
use tokio::time::timeout;

use super::shared::NodeShared;
use crate::{
    env::{Probe, Role, Status},
    error::Stopped,
};

impl Probe for NodeShared {
    fn is_running(&self) -> bool {
        self.stop_reason().is_none()
    }

    fn is_ready(self: Arc<Self>) -> BoxFuture<bool> {
        Box::pin(async move {
            let read = timeout(self.policy.tick, self.raft.read(|_| ())).await;
            let is_outvoted = self.outvoted_at(&self.agreement()).is_some();
            read == Ok(Ok(())) && (!is_outvoted || self.has_arbitrary_hash().await)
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
            let Agreement { confirmed, disputed, .. } = self.agreement();
            let is_comparable = self.monitor.comparable_since().is_some_and(|since| disputed >= since);
            let is_diverged = is_comparable && disputed > confirmed && !self.has_arbitrary_hash().await;
            let backups = self.backups.borrow().clone();
            let problems = self.clock_problem().into_iter().chain(backups.problem());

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
                problem: problems.reduce(|first, second| format!("{first}; {second}")),
                is_backup_overdue: backups.is_overdue(),
            }
        })
    }
}
