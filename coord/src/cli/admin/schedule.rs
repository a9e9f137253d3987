//! Scheduled backups, which `serve` writes to a directory.

use std::{
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt as _,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use metrics::gauge;
use quorate_coord::{machine::Machine, metrics::names::BACKUP_AGE};
use quorate_core::Frozen;
use quorate_runtime_tokio::Node;
use quorate_storage_redb::{ArchiveHeader, Identity};
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use super::{
    archive::{self, Backup},
    partial::Partial,
};
use crate::{
    cli::{Result, failure::Context as _, node::config::cluster_id},
    input,
};

/// The longest delay before a failed backup is retried.
const RETRY: Duration = Duration::from_secs(60);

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
        let files = Files {
            dir: self.backup_dir.clone()?,
            stem: format!("quorate-{}-{}", cluster_id::show(cluster), node.id()),
            keep: self.backup_keep as usize,
        };
        let identity = Identity { cluster: cluster.into(), node: node.id() };
        let task = tokio::spawn(run(node.clone(), identity, files, self.backup_interval));
        Some(AbortOnDropHandle::new(task))
    }
}

async fn run(node: Node<Machine>, identity: Identity, files: Files, interval: Duration) {
    let started = SystemTime::now();
    let prepared = files.clone();
    let found = spawn_blocking(move || prepared.prepare()).await.ok().flatten();
    let newest = watch::Sender::new(found.unwrap_or(started));
    let report = async {
        let age = gauge!(BACKUP_AGE.name, "node" => node.id().to_string());
        loop {
            age.set(newest.borrow().elapsed().unwrap_or_default().as_secs_f64());
            sleep(Duration::from_secs(1)).await;
        }
    };
    let write = async {
        if let Some(found) = found {
            sleep(interval.saturating_sub(found.elapsed().unwrap_or_default())).await;
        }
        // A backup needs a leader, and having none yet is normal at startup.
        let _stopped = node.leadership().wait_for(|now| now.leader.is_some()).await.map(drop);
        loop {
            let (began, time) = (Instant::now(), SystemTime::now());
            match take(&node, identity, files.clone(), time).await {
                Ok(file) => {
                    info!(node = %node.id(), file = %file.display(), "wrote a scheduled backup");
                    newest.send_replace(time);
                    sleep_until(began + interval).await;
                }
                Err(error) => {
                    let retry = interval.min(RETRY);
                    warn!(node = %node.id(), %error, "scheduled backup failed; retrying in {retry:?}");
                    sleep(retry).await;
                }
            }
        }
    };
    tokio::select! {
        () = report => {}
        () = write => {}
    }
}

/// Takes one backup, and returns its path.
async fn take(node: &Node<Machine>, identity: Identity, files: Files, time: SystemTime) -> Result<PathBuf> {
    let (snapshot, state) = node.freeze().await.context("can't read the state")?;
    let header = ArchiveHeader { identity, group: node.group(), snapshot };
    spawn_blocking(move || files.write(&header, &*state, time)).await.context("can't write the backup")?
}

/// One node's backups in a directory that may hold other files. Each is named `STEM-TIME.backup`.
#[derive(Debug, Clone)]
struct Files {
    dir: PathBuf,
    /// Contains the cluster and node ids, so that a node never deletes the backups of another, or of a
    /// cluster that it replaced.
    stem: String,
    keep: usize,
}

impl Files {
    /// Creates the directory, and returns the time of the newest backup. The directory is not created again
    /// later: if it disappears, its volume was probably unmounted.
    fn prepare(&self) -> Option<SystemTime> {
        if let Err(error) = DirBuilder::new().recursive(true).mode(0o700).create(&self.dir) {
            warn!(dir = %self.dir.display(), %error, "can't create the backup directory");
        }
        self.list(SystemTime::now()).ok()?.pop()
    }

    fn name(&self, time: SystemTime) -> String {
        let time = humantime::format_rfc3339_seconds(time).to_string();
        // Some file systems do not allow colons.
        format!("{}-{}.backup", self.stem, time.replace(':', "."))
    }

    /// Returns the times of the backups up to `now`, oldest first. Later ones come from a wrong clock, and
    /// must neither delay the next backup nor displace it.
    fn list(&self, now: SystemTime) -> std::io::Result<Vec<SystemTime>> {
        let time_of = |name: &str| {
            let time = name.strip_prefix(&self.stem)?.strip_prefix('-')?.strip_suffix(".backup")?;
            let time = humantime::parse_rfc3339(&time.replace('.', ":")).ok()?;
            (time <= now && self.name(time) == name).then_some(time)
        };
        let mut times = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            times.extend(entry?.file_name().to_str().and_then(time_of));
        }
        times.sort();
        Ok(times)
    }

    /// Writes, verifies and publishes a backup, and only then deletes the oldest.
    fn write(&self, header: &ArchiveHeader, state: &dyn Frozen, time: SystemTime) -> Result<PathBuf> {
        // The temporary name is constant, so that crashes leave at most one such file.
        let partial = Partial::create(&self.dir.join(&self.stem))?;
        let written = archive::write(partial.file(), header, state);
        written.context(format_args!("can't write {}", partial.path().display()))?;
        partial.sync()?;
        Backup::check(partial.path())?;
        let file = self.dir.join(self.name(time));
        partial.publish(&file)?;
        match self.list(time) {
            Ok(times) => {
                for old in times.into_iter().rev().skip(self.keep) {
                    let old = self.dir.join(self.name(old));
                    if let Err(error) = fs::remove_file(&old) {
                        warn!(file = %old.display(), %error, "can't delete an old backup");
                    }
                }
            }
            Err(error) => warn!(dir = %self.dir.display(), %error, "can't list the old backups"),
        }
        Ok(file)
    }
}
