//! Scheduled backups, which `serve` writes to a directory.

use std::time::{Duration, SystemTime};

use metrics::gauge;
use quorate::backup::{Progress, Schedule};
use quorate_coord_machine::Machine;
use quorate_runtime_tokio::Node;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use super::Settings;
use crate::metrics::names::BACKUP_AGE;

/// How long the age metric waits for the schedule to find an existing backup.
const SEARCH_TIME: Duration = Duration::from_secs(5);

/// Starts the schedule, if a directory is set. Dropping the result stops it.
pub(super) fn start(
    settings: &Settings,
    node: &Node<Machine>,
    cluster: u64,
) -> Option<AbortOnDropHandle<()>> {
    let schedule = Schedule {
        dir: settings.backup_dir.clone()?,
        interval: settings.backup_interval,
        keep: settings.backup_keep,
    };
    let node = node.clone();
    let (report, progress) = watch::channel(Progress::default());
    let task = tokio::spawn(async move {
        tokio::select! {
            () = schedule.run(&node, cluster, report) => {}
            () = export_age(&node, progress) => {}
        }
    });
    Some(AbortOnDropHandle::new(task))
}

/// Keeps the metric of the newest backup's age up to date. Until there is one, it counts from the start.
async fn export_age(node: &Node<Machine>, mut progress: watch::Receiver<Progress>) {
    let started = SystemTime::now();
    // Exporting an age of zero before the directory is read would clear alerts at every restart. The wait is limited,
    // so that a node with no leader or with a hung mount still raises them.
    let _none_found = timeout(SEARCH_TIME, progress.changed()).await;
    let age = gauge!(BACKUP_AGE.name, "node" => node.id().to_string());
    loop {
        let newest = progress.borrow().newest.unwrap_or(started);
        age.set(newest.elapsed().unwrap_or_default().as_secs_f64());
        sleep(Duration::from_secs(1)).await;
    }
}
