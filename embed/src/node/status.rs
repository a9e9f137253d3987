//! Answers health checks.

use std::sync::Arc;

use quorate_core::{Index, NodeId, RoleKind};
use quorate_runtime_tokio::BoxFuture;
use tokio::time::timeout;

use super::{
    confirmation::{Unconfirmed, dispute},
    shared::NodeShared,
};
use crate::{
    env::{
        Probe, Role, Status,
        admin::{Action, Details},
    },
    error::{Result, Stopped},
    problem::{Problem, ProblemKind},
};

impl NodeShared {
    /// Returns everything that is wrong with a running node.
    pub(super) async fn problems(&self) -> Vec<Problem> {
        let switch_problem = self.current_offer().problem.filter(|_| self.release > self.monitor.version());
        let backup_problem = self.backups.borrow().problem();
        let leader = self.raft.leadership().borrow().leader;
        let found = [
            self.state_problem(),
            switch_problem,
            self.clock_problem(),
            backup_problem,
            self.uploader.as_ref().and_then(|uploader| uploader.progress().problem()),
            self.alarm_problem(),
        ];

        let mut problems: Vec<_> = found.into_iter().flatten().collect();
        problems.extend(self.monitor.problems.list());
        problems.extend(self.member_problems.list());
        problems.extend(self.quorum_problem(leader).await);
        problems.sort_by_key(|problem| problem.kind);
        problems
    }

    /// Returns why this node's state cannot be trusted.
    fn state_problem(&self) -> Option<Problem> {
        let has_departed = self.monitor.standing().departure.is_some();
        let is_withdrawn = self.monitor.is_withdrawn.get();
        if !has_departed {
            return self.monitor.standing().is_disputed().then(dispute);
        }
        if is_withdrawn {
            return Some(self.repair_problem());
        }

        let advice = "Restart it without `stop_on_divergence(false)`, and it fetches a peer's";
        Some(Problem::new(ProblemKind::Diverged, Unconfirmed::Departed.to_string(), advice))
    }

    /// Returns why the cluster is down, or closer to that than it should be.
    async fn quorum_problem(&self, leader: Option<NodeId>) -> Option<Problem> {
        let Some(leader) = leader else {
            let advice = "If this lasts, check that most voters run and reach each other";
            return Some(Problem::new(ProblemKind::Quorum, "this node has no leader", advice));
        };

        // Only the leader knows which voters answer.
        self.term_as_leader()?;

        // A quiescent leader hears from nobody.
        let status = self.raft.status().await.ok().filter(|status| !status.raft.asleep)?;
        let others = status.raft.membership.voters().iter().filter(|voter| **voter != leader);
        let silent: Vec<_> =
            others.filter(|voter| !status.answering.contains(voter)).map(NodeId::to_string).collect();
        if silent.is_empty() {
            return None;
        }

        let what = format!("the voters [{}] do not answer", silent.join(", "));
        Some(Problem::new(ProblemKind::Quorum, what, "Start them, or add a node for each"))
    }

    async fn read_when_decided(&self) -> bool {
        self.monitor.until_decided().await;
        self.raft.read(|_| ()).await.is_ok()
    }

    /// Returns the leader's commit index. A follower's own ends with its log, however far behind that is.
    async fn leader_commit(&self, leader: Option<NodeId>, own_commit: Index) -> Option<Index> {
        let leader = leader?;
        if leader == self.raft.id() {
            return Some(own_commit);
        }
        timeout(self.policy.tick / 2, self.survey.commit_of(leader)).await.ok().flatten()
    }
}

impl Probe for NodeShared {
    fn is_running(&self) -> bool {
        self.stop_reason().is_none()
    }

    fn is_ready(self: Arc<Self>) -> BoxFuture<bool> {
        Box::pin(async move {
            let read = timeout(self.policy.tick, self.read_when_decided()).await;
            read == Ok(true) && !self.is_stopping.get() && self.state_problem().is_none()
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
            let commit = self.leader_commit(leader, progress.commit).await;
            let applied = self.raft.progress().borrow().applied;

            let is_diverged =
                self.state_problem().is_some_and(|problem| problem.kind != ProblemKind::Damaged);
            let problems = self.problems().await;
            let summary =
                problems.iter().map(ToString::to_string).reduce(|first, second| format!("{first}; {second}"));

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
                problem: summary,
                problems,
                failed_steps: self.monitor.standing().count.verdicts.failed,
                is_backup_overdue: self.backups.borrow().is_overdue(),
                archive_lag: self.uploader.as_ref().and_then(|uploader| uploader.progress().lag),
            }
        })
    }

    fn is_stuck(&self) -> bool {
        self.is_stuck.get()
    }

    fn details(self: Arc<Self>) -> BoxFuture<Option<Details>> {
        Box::pin(async move { self.collect_details().await })
    }

    fn administer(self: Arc<Self>, action: Action) -> BoxFuture<Result<String>> {
        Box::pin(async move { self.carry_out(action).await })
    }
}
