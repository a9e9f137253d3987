//! Scheduled backups, which `serve` writes to a directory.

use std::{
    path::PathBuf,
    time::{Duration, SystemTime},
};

use metrics::gauge;
use quorate::backup::{Progress, Schedule};
use quorate_coord_api::support::input;
use quorate_coord_machine::Machine;
use quorate_coord_server::metrics::names::BACKUP_AGE;
use quorate_runtime_tokio::Node;
use tokio::{sync::watch, time::sleep};
use tokio_util::task::AbortOnDropHandle;

/// The flags for scheduled backups.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct BackupArgs {
    /// Write backups to this directory periodically
    #[arg(long, value_name = "DIR")]
    backup_dir: Option<PathBuf>,
    /// Time between backups, such as 30m or 6h
    #[arg(long, value_name = "TIME", default_value = "1h", requires = "backup_dir", value_parser = interval)]
    backup_interval: Duration,
    /// Number of this node's backups to keep
    #[arg(long, value_name = "COUNT", default_value_t = 24, requires = "backup_dir",
          value_parser = clap::value_parser!(u32).range(1..))]
    backup_keep: u32,
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = humantime::parse_duration(input::trim(text)).ok();
    // File names have a resolution of one second.
    let interval = interval.filter(|time| (1..=366 * 86_400).contains(&time.as_secs()));
    interval.ok_or_else(|| "expected a time from 1s to 366d with a unit, such as 30m or 6h".to_owned())
}

impl BackupArgs {
    /// Starts the schedule, if a directory is set. Dropping the result stops it.
    pub(crate) fn start(&self, node: &Node<Machine>, cluster: u64) -> Option<AbortOnDropHandle<()>> {
        let schedule = Schedule {
            dir: self.backup_dir.clone()?,
            interval: self.backup_interval,
            keep: self.backup_keep as usize,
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
}

/// Keeps the metric of the newest backup's age up to date. Until there is one, it counts from the start.
async fn export_age(node: &Node<Machine>, progress: watch::Receiver<Progress>) {
    let started = SystemTime::now();
    let age = gauge!(BACKUP_AGE.name, "node" => node.id().to_string());
    loop {
        let newest = progress.borrow().newest.unwrap_or(started);
        age.set(newest.elapsed().unwrap_or_default().as_secs_f64());
        sleep(Duration::from_secs(1)).await;
    }
}
