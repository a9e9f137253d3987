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

/// The longest delay before a failed backup is retried, and between two checks of the directory.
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
        let Some(files) = operations.scheduled_files() else { return };

        let interval = self.interval;
        let node = raft.id();
        report.send_modify(|progress| progress.deadline = self.deadline_after(SystemTime::now()));
        let runner = Runner { schedule: self, node, files, space: space.clone(), report: report.clone() };

        runner.find_newest().await;

        // A backup needs a leader, and having none yet is normal at startup.
        let _stopped = raft.until_led().await;
        while let Err(error) = runner.prepare(operations).await {
            runner.back_off(&error).await;
        }

        let age = runner.report.borrow().newest.map(|newest| newest.elapsed().unwrap_or_default());
        let mut due = Instant::now() + age.map_or(Duration::ZERO, |age| interval.saturating_sub(age));
        loop {
            // A volume that has gone is reported long before the next backup.
            sleep_until(due.min(Instant::now() + RETRY)).await;
            let began = Instant::now();
            let is_due = began >= due;

            match runner.check_and_take(operations, is_due).await {
                Ok(()) if is_due => due = began + interval,
                Ok(()) => {}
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
    async fn find_newest(&self) {
        let listed = self.access(|files| files.list(SystemTime::now())).await;
        if let Some(newest) = listed.ok().and_then(|times| times.ok()?.pop()) {
            self.record_backup(newest);
        }
    }

    /// Probes the directory, so that a problem shows before the next backup is due.
    async fn prepare(&self, operations: &Operations) -> Result<()> {
        self.watch(operations.claim_backup_dir()).await?;
        self.find_newest().await;

        self.access(Files::probe).await??;
        info!(node = %self.node, dir = %self.schedule.dir.display(), "the backup directory is usable");
        self.report.send_modify(|progress| progress.error = None);
        Ok(())
    }

    /// Checks the directory, and takes a backup if one `is_due`.
    async fn check_and_take(&self, operations: &Operations, is_due: bool) -> Result<()> {
        // This comes first, so that a mount that already hangs does not pin a copy of the state.
        self.watch(operations.claim_backup_dir()).await?;
        if is_due {
            self.take(operations).await?;
        }

        self.report.send_modify(|progress| progress.error = None);
        Ok(())
    }

    async fn take(&self, operations: &Operations) -> Result<()> {
        self.access(Files::remove_leftovers).await?;

        let time = SystemTime::now();
        let (header, state) = operations.freeze(Source::Confirmed).await?;
        let state = self.space.leave_room(&self.schedule.dir, state);
        let files = self.files.clone();
        let file = blocking(move || files.write(&header, &*state, time)).await?;

        info!(node = %self.node, file = %file.display(), "wrote a scheduled backup");
        self.record_backup(time);
        Ok(())
    }

    /// Runs a short job on the directory.
    async fn access<T: Send + 'static>(&self, job: fn(&Files) -> T) -> Result<T> {
        let files = self.files.clone();
        self.watch(blocking(move || Ok(job(&files)))).await
    }

    /// Reports if a short job hangs.
    async fn watch<T>(&self, job: impl Future<Output = T>) -> T {
        let mut running = pin!(job);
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
