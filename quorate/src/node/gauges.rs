//! The metrics that only an application has. `docs/production.md` lists them.

use metrics::Gauge;
use tokio::time::sleep;

use super::shared::NodeShared;
use crate::task::{GAUGE_INTERVAL, register_gauge};

impl NodeShared {
    /// Never returns.
    pub(super) async fn publish_gauges(&self) {
        let node = self.context.raft.id();
        let problems =
            Problems(register_gauge("quorate_app_problems", "Problems in this node's status.", node));
        let version = register_gauge("quorate_app_version", "Version of the application's state.", node);
        let timers = register_gauge("quorate_app_timers", "Pending timers.", node);

        loop {
            // A start that has not returned counts as one problem.
            let is_starting = !self.context.has_started.get();
            let count = self.context.operations.list_problems().await.len() + usize::from(is_starting);
            problems.0.set(count as f64);

            version.set(self.version.get());
            timers.set(self.monitor.stopwatch.pending_timers() as f64);
            sleep(GAUGE_INTERVAL).await;
        }
    }
}

/// A node that has stopped has that one problem, for as long as its process serves the metrics.
struct Problems(Gauge);

impl Drop for Problems {
    fn drop(&mut self) {
        self.0.set(1);
    }
}
