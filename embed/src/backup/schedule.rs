//! Writes backups to a directory at an interval, and deletes the oldest.

use std::{
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt as _,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use quorate_core::{Frozen, StateMachine};
use quorate_runtime_tokio as runtime;
use quorate_storage_redb::ArchiveHeader;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tracing::{info, warn};

use super::{
    file::{blocking, freeze, write_verified},
    partial::failed,
};
use crate::{Error, Result};

/// The longest delay before a failed backup is retried.
const RETRY: Duration = Duration::from_secs(60);

/// See [`Builder::backups`](crate::Builder::backups).
#[derive(Clone, Debug)]
pub struct Schedule {
    /// Where the backups go.
    pub dir: PathBuf,
    /// The time between two of them.
    pub interval: Duration,
    /// How many of this node's to keep.
    pub keep: usize,
}

/// How a schedule is doing.
#[derive(Clone, Default, Debug)]
pub struct Progress {
    /// The time of this node's newest backup.
    pub newest: Option<SystemTime>,
    /// Why the last attempt failed, if it did.
    pub error: Option<String>,
}

impl Schedule {
    /// Checks the settings.
    pub(crate) fn validate(&self) -> Result<()> {
        // File names have a resolution of one second.
        if !(1..=366 * 86_400).contains(&self.interval.as_secs()) {
            let interval = self.interval;
            return Err(Error::Config(format!(
                "backups: the interval is {interval:?}, but must be from 1 s to 366 days"
            )));
        }
        if self.keep == 0 {
            return Err(Error::Config("backups: the number to keep must be at least 1".into()));
        }
        Ok(())
    }

    /// Creates the directory. That is done only at the start: if it disappears later, its volume was probably
    /// unmounted.
    pub(crate) fn create_dir(&self) -> Result<()> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.dir);
        created.map_err(|error| failed("can't create the backup directory", &self.dir, error))
    }

    /// Backs up `raft`, a member of `cluster`, on schedule. Never returns.
    pub async fn run<M: StateMachine>(
        self,
        raft: &runtime::Node<M>,
        cluster: u64,
        report: watch::Sender<Progress>,
    ) {
        let Self { interval, keep, .. } = self;
        let files =
            Files { dir: self.dir.clone(), stem: format!("quorate-{cluster:016x}-{}", raft.id()), keep };
        let listed = files.clone();
        let found = blocking(move || {
            self.create_dir().inspect_err(|error| warn!("{error}"))?;
            Ok(listed.list(SystemTime::now()).unwrap_or_default().pop())
        });
        if let Ok(Some(newest)) = found.await {
            report.send_replace(Progress { newest: Some(newest), error: None });
            sleep(interval.saturating_sub(newest.elapsed().unwrap_or_default())).await;
        }
        // A backup needs a leader, and having none yet is normal at startup.
        let _stopped = raft.until_led().await;
        loop {
            let began = Instant::now();
            let time = SystemTime::now();
            match take(raft, cluster, files.clone(), time).await {
                Ok(file) => {
                    info!(node = %raft.id(), file = %file.display(), "wrote a scheduled backup");
                    report.send_replace(Progress { newest: Some(time), error: None });
                    sleep_until(began + interval).await;
                }
                Err(error) => {
                    let retry = interval.min(RETRY);
                    warn!(node = %raft.id(), %error, "scheduled backup failed; retrying in {retry:?}");
                    report.send_modify(|progress| progress.error = Some(error.to_string()));
                    sleep(retry).await;
                }
            }
        }
    }
}

/// Takes one backup, and returns its path.
async fn take<M: StateMachine>(
    raft: &runtime::Node<M>,
    cluster: u64,
    files: Files,
    time: SystemTime,
) -> Result<PathBuf> {
    let (header, state) = freeze(raft, cluster).await?;
    blocking(move || files.write(&header, &*state, time)).await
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
        let partial = write_verified(&self.dir.join(&self.stem), header, state)?;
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
