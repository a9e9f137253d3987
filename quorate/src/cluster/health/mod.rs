//! Whether a node is ready, and the one list of its problems. Every tool and page shows that list.
//!
//! | Module | Job |
//! | --- | --- |
//! | `raft`, `commits` | Find the problems that the Raft node alone shows |
//! | `gauges` | Exports the list, and the state of the backups, as metrics |
//! | `quorum` | Tells from the members' reports which of them may stop |

mod commits;
mod gauges;
mod quorum;
mod raft;

use std::sync::{Arc, atomic::Ordering::Relaxed};

use quorate_core::{Index, NodeId};
use quorate_runtime_tokio::BoxFuture;
use tokio::time::timeout;

use super::Operations;
use crate::{
    archive::Uploader,
    env::{
        Probe, Role, Status,
        admin::{Action, Details},
    },
    error::{Result, Stopped},
    problem::Problem,
};
pub use quorum::Quorum;
pub use raft::BareNode;
pub(super) use raft::RaftHealth;

impl Operations {
    /// Returns everything that is wrong with a running node.
    pub(crate) async fn list_problems(&self) -> Vec<Problem> {
        let application = self.application();
        let mut problems = application.as_ref().map(|it| it.problems()).unwrap_or_default();

        problems.extend(self.health.reported());
        problems.extend(self.task_problems.list());
        problems.extend(self.space_problems());
        problems.extend(self.pause_problem());
        problems.extend(self.lost_setting_problem());
        problems.extend(self.backups.borrow().problem());
        problems.extend(self.uploader.as_ref().and_then(|uploader| uploader.progress().problem()));
        problems.extend(self.raft_health.problems(application.is_some()).await);

        problems.sort_by_key(|problem| problem.kind);
        problems
    }

    /// Returns the leader's commit index. A follower's own ends with its log, however far behind that is.
    async fn leader_commit(&self, leader: Option<NodeId>) -> Option<Index> {
        let leader = leader?;
        if leader == self.raft.id() {
            return Some(self.raft.progress().borrow().commit);
        }
        timeout(self.tick / 2, self.survey.commit_of(leader)).await.ok().flatten()
    }

    async fn running_status(&self) -> Status {
        let leader = self.raft.leadership().borrow().leader;
        let commit = self.leader_commit(leader).await;
        let applied = self.raft.progress().borrow().applied;

        let status = self.raft_health.status(self.list_problems().await);
        Status {
            lag: commit.map(|commit| commit.0.saturating_sub(applied.0)),
            is_backup_overdue: self.backups.borrow().is_overdue(),
            archive_lag: self.uploader.as_ref().and_then(|uploader| uploader.progress().lag),
            restorable: self.uploader.as_ref().map(Uploader::restorable).unwrap_or_default(),
            ..status
        }
    }
}

impl Probe for Operations {
    fn is_running(&self) -> bool {
        self.stop_reason().is_none() && !self.is_dropped.load(Relaxed)
    }

    fn is_ready(self: Arc<Self>) -> BoxFuture<bool> {
        Box::pin(async move {
            let can_read = async {
                match self.application() {
                    Some(application) => application.can_read().await,
                    None => self.raft.read(|_| ()).await.is_ok(),
                }
            };
            timeout(self.tick, can_read).await == Ok(true) && !self.is_stopping.load(Relaxed)
        })
    }

    fn status(self: Arc<Self>) -> BoxFuture<Status> {
        Box::pin(async move {
            let mut status = match self.stop_reason() {
                Some(reason) => Status {
                    is_diverged: matches!(reason, Stopped::Diverged { .. }),
                    ..Status::without_node(Role::Stopped, reason.to_string())
                },
                None => self.running_status().await,
            };

            if let Some(application) = self.application() {
                application.add_to_status(&mut status);
            }
            status
        })
    }

    fn problems(self: Arc<Self>) -> BoxFuture<Vec<Problem>> {
        Box::pin(async move { self.list_problems().await })
    }

    fn stuck_commit(&self) -> Option<Index> {
        self.raft_health.stuck_commit()
    }

    fn is_stuck(&self) -> bool {
        self.application().is_some_and(|application| application.is_stuck())
    }

    fn details(self: Arc<Self>) -> BoxFuture<Option<Details>> {
        Box::pin(async move { self.collect_details().await })
    }

    fn administer(self: Arc<Self>, action: Action) -> BoxFuture<Result<String>> {
        Box::pin(async move { self.carry_out(action).await })
    }
}
