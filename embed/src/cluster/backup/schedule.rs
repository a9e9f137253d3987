//! Writes backups to a directory at an interval, and deletes the oldest.

use std::{
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    time::{Duration, SystemTime},
};

use quorate_core::NodeId;
use quorate_storage_redb::RedbStore;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};
use tracing::{info, warn};

use super::directory::{self, Files};
use crate::{
    cluster::{DiskSpace, Operations},
    env::backup_file::{Source, blocking},
    error::{Error, Result},
    problem::{Problem, ProblemKind},
};

/// The longest delay before a failed backup is retried.
const RETRY: Duration = Duration::from_secs(60);

/// How long a few small file operations may take before the directory counts as unresponsive.
const RESPONSE_TIME: Duration = Duration::from_secs(10);

/// A backup is overdue once it is late by an interval, and by at least this.
const MIN_GRACE: Duration = Duration::from_secs(5);

/// See [`Builder::backups`](crate::Builder::backups).
#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    /// Where the backups go.
    pub(crate) dir: PathBuf,
    /// The time between two of them.
    pub(crate) interval: Duration,
    /// How many of this node's to keep.
    pub(crate) keep: usize,
}

/// How a schedule is doing.
#[derive(Clone, Default, Debug)]
pub(crate) struct Progress {
    /// The time of this node's newest backup.
    pub(crate) newest: Option<SystemTime>,
    /// Why the last attempt failed, if it did.
    pub(crate) error: Option<String>,
    /// When the next backup becomes overdue. It is a time, so that a schedule that hangs need not report anything.
    deadline: Option<SystemTime>,
}

impl Progress {
    /// Returns whether the next backup is late by more than an interval.
    pub(crate) fn is_overdue(&self) -> bool {
        self.deadline.is_some_and(|deadline| SystemTime::now() > deadline)
    }

    pub(crate) fn problem(&self) -> Option<Problem> {
        let what = match &self.error {
            Some(why) => format!("the last backup failed: {why}"),
            None if self.is_overdue() => "a backup is overdue".to_owned(),
            None => return None,
        };
        let advice = "Check that there is a leader, and that the directory responds and has room";
        Some(Problem::new(ProblemKind::Backup, what, advice))
    }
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

    /// Fails if the node has no store in `data` yet, and the backup directory cannot be created.
    ///
    /// A node with a store always starts. Otherwise a share that is down would keep a whole cluster from restarting.
    pub(crate) async fn check_first_start(&self, data: &Path) -> Result<()> {
        let data = data.to_owned();
        let dir = self.dir.clone();
        let check = blocking(move || match RedbStore::identity_in(data) {
            Ok(None) => directory::create(&dir),
            Ok(Some(_)) | Err(_) => Ok(()),
        });

        // The running schedule reports a directory that does not respond.
        timeout(RESPONSE_TIME, check).await.unwrap_or(Ok(()))
    }

    /// Backs up the node on schedule. Never returns.
    pub(in crate::cluster) async fn run(self, operations: &Operations) {
        let Operations { raft, space, backups: report, .. } = operations;
        let cluster = operations.members.cluster;

        let interval = self.interval;
        let node = raft.id();
        let files = Files::new(self.dir.clone(), cluster, node, self.keep);
        report.send_modify(|progress| progress.deadline = self.deadline_after(SystemTime::now()));
        let runner = Runner { schedule: self, node, files, space: space.clone(), report: report.clone() };

        // Only this step creates the directory. If it disappears later, its volume was probably unmounted.
        while let Err(error) = runner.prepare().await {
            runner.back_off(&error).await;
        }

        let newest = runner.report.borrow().newest;
        if let Some(newest) = newest {
            sleep(interval.saturating_sub(newest.elapsed().unwrap_or_default())).await;
        }

        // A backup needs a leader, and having none yet is normal at startup.
        let _stopped = raft.until_led().await;
        loop {
            let began = Instant::now();
            match runner.take(operations).await {
                Ok(()) => sleep_until(began + interval).await,
                Err(error) => runner.back_off(&error).await,
            }
        }
    }

    fn deadline_after(&self, time: SystemTime) -> Option<SystemTime> {
        time.checked_add(self.interval)?.checked_add(self.interval.max(MIN_GRACE))
    }
}

/// A running schedule.
struct Runner {
    schedule: Schedule,
    node: NodeId,
    files: Files,
    space: Arc<DiskSpace>,
    report: watch::Sender<Progress>,
}

impl Runner {
    /// Finds the newest backup, and probes the directory so that a problem shows before the next one is due.
    async fn prepare(&self) -> Result<()> {
        let listed = self.access(|files| files.list(SystemTime::now())).await?;
        if let Some(newest) = listed.unwrap_or_default().pop() {
            self.record_backup(newest);
        }

        self.access(Files::prepare).await??;
        info!(node = %self.node, dir = %self.schedule.dir.display(), "the backup directory is usable");
        self.report.send_modify(|progress| progress.error = None);
        Ok(())
    }

    /// Takes one backup.
    async fn take(&self, operations: &Operations) -> Result<()> {
        // This comes first, so that a mount that already hangs does not pin a copy of the state.
        self.access(Files::remove_leftovers).await?;

        let time = SystemTime::now();
        let (header, state) = operations.freeze(Source::Confirmed).await?;
        let state = self.space.leave_room(&self.schedule.dir, state);
        let files = self.files.clone();
        let file = blocking(move || files.write(&header, &*state, time)).await?;

        info!(node = %self.node, file = %file.display(), "wrote a scheduled backup");
        self.record_backup(time);
        self.report.send_modify(|progress| progress.error = None);
        Ok(())
    }

    /// Runs a short job on the directory, and reports if it hangs.
    async fn access<T: Send + 'static>(&self, job: fn(&Files) -> T) -> Result<T> {
        let files = self.files.clone();
        let mut running = pin!(blocking(move || Ok(job(&files))));
        if let Ok(result) = timeout(RESPONSE_TIME, &mut running).await {
            return result;
        }

        let error = format!("{} does not respond; check its mount", self.schedule.dir.display());
        warn!(node = %self.node, %error, "scheduled backups are waiting");
        self.report.send_modify(|progress| progress.error = Some(error));

        // A system call cannot be cancelled, and each new attempt would block one more thread.
        running.await
    }

    fn record_backup(&self, time: SystemTime) {
        self.report.send_modify(|progress| {
            progress.newest = Some(time);
            progress.deadline = self.schedule.deadline_after(time);
        });
    }

    /// Reports a failure, and waits until the next attempt.
    async fn back_off(&self, error: &Error) {
        let retry = self.schedule.interval.min(RETRY);
        warn!(node = %self.node, %error, "scheduled backup failed; retrying in {retry:?}");
        self.report.send_modify(|progress| progress.error = Some(error.to_string()));
        sleep(retry).await;
    }
}
