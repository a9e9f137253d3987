//! What an application adds to the health and the administration of its [member](crate::cluster).

use super::{
    confirmation::{Unconfirmed, dispute},
    shared::NodeShared,
};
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
}

impl Application for NodeShared {
    fn problems(&self) -> Vec<Problem> {
        let switch_problem = self.current_offer().problem.filter(|_| self.release > self.monitor.version());
        let found = [self.state_problem(), switch_problem, self.clock_problem()];
        found.into_iter().flatten().chain(self.monitor.problems.list()).collect()
    }

    fn can_read(&self) -> BoxedFuture<'_, bool> {
        Box::pin(async {
            self.monitor.until_decided().await;
            self.raft.read(|_| ()).await.is_ok() && self.state_problem().is_none()
        })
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
