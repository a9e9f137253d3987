//! What an application adds to the health and the administration of its [member](crate::cluster).

use std::sync::atomic::Ordering::Relaxed;

use super::{doubt::dispute, shared::NodeShared};
use crate::{
    cluster::Application,
    env::{
        BoxedFuture, Role, Status,
        admin::{Action, Details},
        space::Usage,
    },
    error::{Result, Stopped},
    problem::{Problem, ProblemKind},
};

impl NodeShared {
    /// Returns why this node's state cannot be trusted.
    fn state_problem(&self) -> Option<Problem> {
        if self.monitor.is_withdrawn.get() {
            return Some(self.repair_problem());
        }
        self.monitor.standing().is_disputed().then(dispute)
    }

    fn timer_problem(&self) -> Option<Problem> {
        let count = self.monitor.stopwatch.failed_timers();
        let what = format!("timers have failed, and are tried again after growing pauses: {count} of them");
        let advice =
            "Remove the cause or correct the release, or cancel them with a command. The log names the cause";
        (count > 0).then(|| Problem::new(ProblemKind::Application, what, advice))
    }

    fn rollback_problem(&self) -> Option<Problem> {
        let what = "a build is being rolled back, so a node that computes another state fetches one instead of stopping";
        let advice = "Restart the remaining nodes with the previous release. To call that off, run `quorate cluster \
            keep-state MEMBER` without `--rollback`";
        let is_rolling_back = self.monitor.standing().count.rollback.is_some();
        is_rolling_back.then(|| Problem::new(ProblemKind::Migration, what, advice))
    }
}

impl Application for NodeShared {
    fn problems(&self) -> Vec<Problem> {
        let switch_problem = self.current_offer().problem.filter(|_| self.release > self.monitor.version());
        let found = [self.state_problem(), switch_problem, self.rollback_problem(), self.clock_problem()];
        found.into_iter().flatten().chain(self.monitor.problems.list()).chain(self.timer_problem()).collect()
    }

    fn can_read(&self) -> BoxedFuture<'_, bool> {
        Box::pin(async {
            self.monitor.until_decided().await;
            self.raft.read(|_| ()).await.is_ok() && self.state_problem().is_none()
        })
    }

    fn until_copyable(&self) -> BoxedFuture<'_, ()> {
        Box::pin(self.monitor.until_decided())
    }

    fn spoiled_copies(&self) -> u64 {
        self.monitor.postponed_copies.load(Relaxed) + self.monitor.standing().restores
    }

    fn is_stuck(&self) -> bool {
        self.is_stuck.get()
    }

    fn fault(&self) -> Option<Stopped> {
        self.monitor.fault().cloned()
    }

    fn usage(&self) -> Option<Usage> {
        self.kind.is_on_disk().then(|| self.monitor.usage())
    }

    fn add_to_status(&self, status: &mut Status) {
        status.version = Some(self.monitor.version());
        if status.role == Role::Stopped {
            return;
        }

        status.is_diverged = self.state_problem().is_some() && !self.monitor.is_damaged.get();
        status.clock_skew = self.clock_skew();
        status.failed_steps = self.monitor.standing().count.verdicts.failed;
    }

    fn add_to_details(&self, details: &mut Details) {
        details.build = Some((self.policy.build >> 32) as u32);
        details.confirmed = Some(self.monitor.standing().confirmed());
    }

    fn carry_out(&self, action: Action) -> BoxedFuture<'_, Result<String>> {
        Box::pin(self.administer(action))
    }
}
