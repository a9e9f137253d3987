//! The metrics of a node's problems, backups and application. `docs/metrics.md` lists them.

use std::time::{Duration, SystemTime};

use metrics::{Gauge, describe_gauge, gauge};
use tokio::time::{Instant, sleep};

use crate::{archive::Uploader, cluster::Operations, problem::ProblemKind};

/// The time between two updates.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long the age of the backups waits for the schedule to find an existing one.
const SEARCH_TIME: Duration = Duration::from_secs(5);

/// The number of problems. A node that has stopped has that one problem, for as long as its process serves the metrics.
struct Problems {
    of_kind: [(ProblemKind, Gauge); ProblemKind::ALL.len()],
    /// Only an application has this one.
    total: Option<Gauge>,
}

impl Problems {
    fn set(&self, kinds: &[ProblemKind]) {
        for (kind, gauge) in &self.of_kind {
            gauge.set(kinds.iter().filter(|other| *other == kind).count() as f64);
        }
        if let Some(total) = &self.total {
            total.set(kinds.len() as f64);
        }
    }
}

impl Drop for Problems {
    fn drop(&mut self) {
        self.set(&[ProblemKind::NotRunning]);
    }
}

impl Operations {
    /// Never returns, unless the node is simulated.
    pub(in crate::cluster) async fn publish_gauges(&self) {
        if self.dir.is_none() {
            return;
        }

        let node = self.raft.id().to_string();
        describe_gauge!("quorate_problems", "Problems of each kind in this node's status.");
        let of_kind =
            |kind| (kind, gauge!("quorate_problems", "node" => node.clone(), "kind" => format!("{kind:?}")));
        let total = self.application().map(|_| {
            describe_gauge!("quorate_app_problems", "Problems in this node's status.");
            gauge!("quorate_app_problems", "node" => node.clone())
        });
        let problems = Problems { of_kind: ProblemKind::ALL.map(of_kind), total };
        let set = |name: &'static str, value: f64| gauge!(name, "node" => node.clone()).set(value);

        let (began, began_at) = (Instant::now(), SystemTime::now());
        loop {
            problems.set(&Vec::from_iter(self.health.problems().await.iter().map(|problem| problem.kind)));
            if let Some(application) = self.application() {
                application.set_gauges();
            }

            // An age of zero before the directory is read would clear alerts at every restart. The wait is limited, so
            // that a node with no leader or with a hung mount still raises them.
            let backups = self.backups.borrow().clone();
            if self.schedule.is_some() && (backups.newest.is_some() || began.elapsed() >= SEARCH_TIME) {
                let age = backups.newest.unwrap_or(began_at).elapsed().unwrap_or_default();
                set("quorate_backup_age_seconds", age.as_secs_f64());
                set("quorate_backup_overdue", backups.is_overdue().into());
                set("quorate_backup_failing", backups.error.is_some().into());
            }

            if let Some(archive) = self.uploader.as_ref().map(Uploader::progress) {
                set("quorate_archive_lag_seconds", archive.lag.unwrap_or_default().as_secs_f64());
                set("quorate_archive_failing", archive.error.is_some().into());
            }
            sleep(INTERVAL).await;
        }
    }
}
