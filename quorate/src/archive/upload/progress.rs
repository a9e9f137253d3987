//! [`Progress`]: how the archive is doing, for a node's status.

use std::time::Duration;

use tracing::{info, warn};

use super::Uploader;
use crate::{
    archive::{Range, inventory::Position},
    problem::{Problem, ProblemKind},
};

/// The archive counts as behind after this many intervals, and at least this long.
const INTERVALS_OF_GRACE: u32 = 4;
const MIN_GRACE: Duration = Duration::from_secs(5);

const ADVICE: &str =
    "Check the bucket or the directory, and that all nodes have the same location, keys and credentials";

const FORK_ADVICE: &str = "Find out which cluster is the copy. Each needs an archive of its own";

/// The parts of the work, each of which can fail by itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Job {
    Log,
    Backup,
    /// The upload of the state from before a switch.
    File,
    Enroll,
    Check,
    Prune,
}

pub(crate) struct Progress {
    /// On the leader, the age of the oldest entry that is not uploaded.
    pub(crate) lag: Option<Duration>,
    /// What is wrong, if anything.
    pub(crate) error: Option<String>,
    advice: &'static str,
}

impl Progress {
    pub(crate) fn problem(&self) -> Option<Problem> {
        Some(Problem::new(ProblemKind::Backup, self.error.clone()?, self.advice))
    }
}

impl Uploader {
    /// Returns how the archive is doing.
    pub(crate) fn progress(&self) -> Progress {
        let loss = self.inventory.known().loss.as_ref().map(|loss| loss.what.clone());
        let lacks_backup = self.lacks_backup();
        let state = self.state();
        let grace = (self.interval * INTERVALS_OF_GRACE).max(MIN_GRACE);

        // Until it has checked the archive, a new leader does not know what its predecessor has uploaded.
        let lag = state.in_charge_since.map(|since| match state.has_taken_over {
            true => self.times.age_after(state.end.index),
            false => since.elapsed(),
        });
        let lagging =
            lag.filter(|lag| *lag > grace).map(|lag| format!("the archive is {} s behind", lag.as_secs()));

        let is_backup_overdue =
            lacks_backup && state.lacks_backup_since.is_some_and(|since| since.elapsed() > grace);
        let lacking = is_backup_overdue
            .then(|| "the latest entries cannot be restored until a full backup is complete".to_owned());
        let error = state.errors.values().next().cloned();

        let all: Vec<String> = [lagging, lacking, error, loss].into_iter().flatten().collect();
        let advice = if state.is_forked { FORK_ADVICE } else { ADVICE };
        Progress { lag, error: (!all.is_empty()).then(|| all.join("; ")), advice }
    }

    /// Returns the moments to which a restore is known to work.
    pub(crate) fn restorable(&self) -> Vec<Range> {
        let inventory = self.inventory.known();
        let state = self.state();

        // If the archive has become a copy's, that deletes old objects, and no leader of this cluster records it.
        let may_be_foreign = state.is_end_unknown && !state.has_taken_over;
        if !state.is_usable() || may_be_foreign {
            return Vec::new();
        }

        let index = state.end.index.max(inventory.newest().unwrap_or_default());
        inventory.ranges(self.cluster, Position { index, ..state.end })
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
}
