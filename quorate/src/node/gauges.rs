//! The metrics that only an application has. `docs/production.md` lists them.

use std::time::Duration;

use metrics::{Gauge, describe_gauge, gauge};
use quorate_core::NodeId;
use tokio::time::sleep;

use super::shared::NodeShared;

/// The time between two updates.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

fn register(name: &'static str, help: &'static str, node: NodeId) -> Gauge {
    describe_gauge!(name, help);
    gauge!(name, "node" => node.to_string())
}

impl NodeShared {
    /// Never returns.
    pub(super) async fn publish_gauges(&self) {
        let node = self.raft.id();
        let problems = Problems(register("quorate_app_problems", "Problems in this node's status.", node));
        let version = register("quorate_app_version", "Version of the application's state.", node);
        let timers = register("quorate_app_timers", "Pending timers.", node);

        loop {
            // A start that has not returned counts as one problem.
            let is_starting = !self.has_started.get();
            let count = self.operations.list_problems().await.len() + usize::from(is_starting);
            problems.0.set(count as f64);

            version.set(self.monitor.version());
            timers.set(self.monitor.stopwatch.pending_timers() as f64);
            sleep(INTERVAL).await;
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

/// What one outbox adds to the gauge of all, until it is dropped.
pub(super) struct GaugeShare {
    gauge: Gauge,
    value: u64,
}

impl GaugeShare {
    pub(super) fn of_outbox(node: NodeId) -> Self {
        let gauge =
            register("quorate_app_outbox_items", "Items in the outboxes that this node delivers.", node);
        Self { gauge, value: 0 }
    }

    pub(super) fn set(&mut self, value: u64) {
        self.gauge.increment(value as f64 - self.value as f64);
        self.value = value;
    }
}

impl Drop for GaugeShare {
    fn drop(&mut self) {
        self.set(0);
    }
}
