//! The pause with which a restored or recovered cluster begins (decision 66).

use quorate_transport_quic::ClusterId;
use tokio::time::sleep;

use super::Operations;
use crate::{
    error::Result,
    members::{Change, MemberList},
    problem::{Problem, ProblemKind},
};

impl Operations {
    /// Returns whether the cluster must have no effects outside itself. It lags a moment behind a resume.
    pub(crate) fn is_paused(&self) -> bool {
        let is_paused = |list: &MemberList| list.cluster == self.members.cluster && list.timeline().is_paused;
        self.views.borrow().as_ref().is_some_and(|view| is_paused(&view.list))
    }

    pub(crate) async fn resume(&self) -> Result<()> {
        self.members.propose(0, Change::Resume(true)).await?;

        // The caller expects this node's status to show it.
        self.raft.read(|_| ()).await?;
        let mut views = self.views.clone();
        let _has_stopped =
            views.wait_for(|view| view.as_ref().is_some_and(|it| !it.list.timeline().is_paused)).await;
        Ok(())
    }

    /// Resumes the cluster, whose id is in this node's settings. Never returns.
    pub(super) async fn resume_as_configured(&self) {
        loop {
            if self.is_paused() {
                let _repeated = self.resume().await;
            }
            sleep(self.tick).await;
        }
    }

    pub(super) fn pause_problem(&self) -> Option<Problem> {
        let (what, when) = match self.application() {
            Some(_) => ("runs no deliveries and no leader tasks", "Unless it is a test copy"),
            None => (
                "grants no lease for a minute",
                "That ends by itself. If no client can still hold a lost lock",
            ),
        };

        let problem = || {
            let what = format!("the cluster was restored or recovered, and {what}");
            let id = ClusterId(self.members.cluster);
            let advice =
                format!("{when}, run `quorate cluster resume`, or start a node with `QUORATE_RESUME={id}`");
            Problem::new(ProblemKind::Timeline, what, advice)
        };
        self.is_paused().then(problem)
    }
}
