//! [`Progress`]: how the archive is doing, for a node's status.

use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

use super::{Notice, Uploader};
use crate::problem::{Problem, ProblemKind};

/// The archive counts as behind after this many intervals, and at least this long.
const INTERVALS_OF_GRACE: u32 = 4;
const MIN_GRACE: Duration = Duration::from_secs(5);

/// How long a loss is reported.
const NOTICE_TIME: Duration = Duration::from_secs(600);

const ADVICE: &str = "Check that the bucket responds and has room, and that all nodes have the same location, keys and \
    credentials";

/// The parts of the work, each of which can fail by itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Job {
    Log,
    Backup,
    /// The upload of the state from before a switch.
    File,
    Check,
    Prune,
}

/// Not a stable interface.
#[derive(Clone, Default, Debug)]
pub struct Progress {
    /// On the leader, the age of the oldest entry that is not uploaded.
    pub lag: Option<Duration>,
    /// What is wrong, if anything.
    pub error: Option<String>,
    /// Whether a restore would now lose much more than an interval.
    pub is_behind: bool,
}

impl Progress {
    pub(crate) fn problem(&self) -> Option<Problem> {
        Some(Problem::new(ProblemKind::Backup, self.error.clone()?, ADVICE))
    }
}

impl Uploader {
    /// Returns how the archive is doing.
    #[must_use]
    pub fn progress(&self) -> Progress {
        let state = self.state();
        let grace = (self.interval * INTERVALS_OF_GRACE).max(MIN_GRACE);

        // Until it has checked the archive, a new leader does not know what its predecessor has uploaded.
        let lag = state.in_charge_since.map(|since| match state.has_taken_over {
            true => self.times.age_after(state.uploaded),
            false => since.elapsed(),
        });
        let lagging =
            lag.filter(|lag| *lag > grace).map(|lag| format!("the archive is {} s behind", lag.as_secs()));

        let is_backup_overdue =
            state.lacks_backup() && state.lacks_backup_since.is_some_and(|since| since.elapsed() > grace);
        let lacking = is_backup_overdue
            .then(|| "the latest entries cannot be restored until a full backup is complete".to_owned());
        let is_behind = lagging.is_some() || lacking.is_some();

        let recent_notice = state.notice.as_ref().filter(|notice| notice.found_at.elapsed() < NOTICE_TIME);
        let notice = recent_notice.map(|notice| notice.what.clone());
        let error = state.errors.values().next().cloned();

        let all: Vec<String> = [lagging, lacking, error, notice].into_iter().flatten().collect();
        Progress { lag, error: (!all.is_empty()).then(|| all.join("; ")), is_behind }
    }

    /// Records the outcome of a job. Only a change is logged, because it may fail every second for days.
    pub(super) fn report<T>(&self, job: Job, result: Result<T, String>) -> Option<T> {
        let node = self.raft.id();
        let mut state = self.state();

        match result {
            Ok(value) => {
                let previous_error = state.errors.remove(&job);
                if previous_error.is_some() {
                    info!(%node, ?job, "the archive works again");
                }
                Some(value)
            }
            Err(error) => {
                let previous_error = state.errors.insert(job, error.clone());
                if previous_error.is_none() {
                    warn!(%node, ?job, error, "the archive has failed, and is tried again");
                }
                None
            }
        }
    }

    /// Reports something that the archive has lost.
    pub(super) fn note(&self, what: String) {
        warn!(node = %self.raft.id(), "{what}");
        self.state().notice = Some(Notice { what, found_at: Instant::now() });
    }
}
