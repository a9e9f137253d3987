//! What an application adds to the health, the metrics and the administration of its [member](crate::cluster).

use super::shared::NodeShared;
use crate::{
    cluster::Application,
    env::{
        BoxedFuture, Role, Status,
        admin::{Action, Details},
        space::Usage,
    },
    error::{Result, Stopped},
    problem::Problem,
    task::register_gauge,
};

impl Application for NodeShared {
    fn problems(&self) -> Vec<Problem> {
        let found = [
            self.confirmer.state_problem(),
            self.switcher.problem(),
            self.confirmer.rollback_problem(),
            self.ticker.clock_problem(),
        ];
        found
            .into_iter()
            .flatten()
            .chain(self.monitor.problems.list())
            .chain(self.ticker.timer_problem())
            .collect()
    }

    fn can_read(&self) -> BoxedFuture<'_, bool> {
        Box::pin(async {
            self.monitor.confirm.until_decided().await;
            self.context.raft.read(|_| ()).await.is_ok() && self.confirmer.state_problem().is_none()
        })
    }

    fn until_copyable(&self) -> BoxedFuture<'_, ()> {
        Box::pin(self.monitor.confirm.until_decided())
    }

    fn spoiled_copies(&self) -> u64 {
        self.monitor.confirm.spoiled_copies()
    }

    fn is_stuck(&self) -> bool {
        self.stalls.is_stuck()
    }

    fn fault(&self) -> Option<Stopped> {
        self.monitor.fault.get().cloned()
    }

    fn usage(&self) -> Option<Usage> {
        self.context.kind.is_on_disk().then(|| self.monitor.usage())
    }

    fn add_to_status(&self, status: &mut Status) {
        status.version = Some(self.version.get());
        if status.role == Role::Stopped {
            return;
        }

        status.is_diverged = self.confirmer.state_problem().is_some() && !self.monitor.confirm.is_damaged();
        status.clock_skew = self.ticker.clock_skew();
        status.failed_steps = self.monitor.confirm.findings().count.verdicts.failed;
    }

    fn add_to_details(&self, details: &mut Details) {
        details.build = Some((self.context.build >> 32) as u32);
        details.confirmed = Some(self.monitor.confirm.findings().confirmed());
    }

    fn set_gauges(&self) {
        let gauge = |name, help| register_gauge(name, help, self.context.raft.id());
        gauge("quorate_app_version", "Version of the application's state.").set(self.version.get());
        gauge("quorate_app_timers", "Pending timers.").set(self.monitor.stopwatch.pending_timers() as f64);
    }

    fn carry_out(&self, action: Action) -> BoxedFuture<'_, Result<String>> {
        Box::pin(self.administer(action))
    }
}
