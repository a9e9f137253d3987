//! Automatic compaction by age or by revision count, as with etcd's `--auto-compaction-mode`.
//!
//! Only the leader compacts, but every node samples revisions over time so that a new leader can continue.

use std::{collections::VecDeque, time::Duration};

use quorate_coord_api::pb::etcdserverpb::CompactionRequest;
use quorate_coord_machine::{Command, Machine};
use quorate_runtime_tokio::ReadError;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::info;

use super::Context;

/// How much history automatic compaction retains.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AutoCompaction {
    /// Retains history for this long. Compacts every hour, or at this interval if it is shorter.
    Periodic(Duration),
    /// Retains this many revisions. Compacts every five minutes.
    Revision(i64),
}

/// An invalid auto-compaction mode or retention.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct AutoCompactionError(String);

const HOUR: Duration = Duration::from_secs(3600);

/// Interval between compactions in revision mode.
const REVISION_INTERVAL: Duration = Duration::from_secs(300);

/// Number of revision samples between two periodic compactions.
const SAMPLES: u32 = 10;

impl AutoCompaction {
    /// Parses the values of etcd's `--auto-compaction-mode` and `--auto-compaction-retention` flags. Returns
    /// `None` for a retention of 0, which disables automatic compaction.
    ///
    /// # Errors
    /// If the mode is neither "periodic" nor "revision", or the retention is not a valid duration or count.
    pub fn parse(mode: &str, retention: &str) -> Result<Option<Self>, AutoCompactionError> {
        let number = retention.parse::<u32>();
        match (mode, number) {
            ("periodic" | "revision", Ok(0)) => Ok(None),
            // As in etcd, a number without a unit means hours.
            ("periodic", Ok(hours)) => Ok(Some(Self::Periodic(HOUR * hours))),
            ("periodic", Err(_)) => match crate::node::values::with_units(retention) {
                Ok(time) if time >= Duration::from_secs(1) => Ok(Some(Self::Periodic(time))),
                Ok(_) => Err(AutoCompactionError("the retention must be at least one second".into())),
                Err(why) => Err(AutoCompactionError(format!(
                    "{retention:?} is not a duration such as \"30m\", \"1h\" or a number of hours: {why}"
                ))),
            },
            ("revision", Ok(count)) => Ok(Some(Self::Revision(count.into()))),
            ("revision", Err(_)) => {
                Err(AutoCompactionError(format!("{retention:?} is not a number of revisions")))
            }
            _ => Err(AutoCompactionError(format!(
                "the mode must be \"periodic\" or \"revision\", not {mode:?}"
            ))),
        }
    }
}

/// Compacts periodically while this node is the leader.
pub(super) async fn run(ctx: Context, mode: AutoCompaction) {
    let begun = Instant::now();
    let mut plan = Plan::new(mode);
    let mut ticks = interval(plan.every());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        // Only as many revisions as are kept count, so a jump after a restore drops no history.
        let kept = if let AutoCompaction::Revision(kept) = mode { kept } else { 0 };
        let newest = move |machine: &Machine| machine.revision_before(kept).saturating_add(kept);
        let newest = match ctx.node.inspect(newest).await {
            Ok(revision) => revision,
            Err(ReadError::Stopped(_)) => return,
            Err(_) => continue,
        };
        let now = begun.elapsed();
        plan.note(newest);
        if !ctx.leads() {
            continue;
        }
        if let Some(revision) = plan.due(now, newest) {
            let compacted = Command::Compact(CompactionRequest { revision, physical: false });
            if ctx.propose(compacted).await {
                info!(node = %ctx.node.id(), revision, "compacted history automatically");
            }
            // A rejection means that the revision was already compacted.
            plan.done(now, revision);
        }
    }
}

/// Decides when to compact and up to which revision.
#[derive(Debug)]
struct Plan {
    mode: AutoCompaction,
    /// Sampled revisions, oldest first. Once the queue is full, the first is one retention period old.
    noted: VecDeque<i64>,
    /// The time and revision of the last compaction.
    last: Option<(Duration, i64)>,
}

impl Plan {
    const fn new(mode: AutoCompaction) -> Self {
        Self { mode, noted: VecDeque::new(), last: None }
    }

    /// Returns the sampling interval.
    fn every(&self) -> Duration {
        match self.mode {
            AutoCompaction::Periodic(kept) => kept.min(HOUR) / SAMPLES,
            AutoCompaction::Revision(_) => REVISION_INTERVAL,
        }
    }

    /// Records the current revision.
    fn note(&mut self, revision: i64) {
        if let AutoCompaction::Periodic(kept) = self.mode {
            let most = kept.as_millis() / self.every().as_millis().max(1);
            self.noted.push_back(revision);
            while self.noted.len() as u128 > most + 1 {
                self.noted.pop_front();
            }
        }
    }

    /// Returns the revision to compact at, if a compaction is due.
    fn due(&self, now: Duration, newest: i64) -> Option<i64> {
        let (at, done) = self.last.unwrap_or_default();
        let revision = match self.mode {
            AutoCompaction::Periodic(kept) => {
                let full = self.noted.len() as u128 > kept.as_millis() / self.every().as_millis().max(1);
                let rested = self.last.is_none() || now.saturating_sub(at) >= kept.min(HOUR);
                *self.noted.front().filter(|_| full && rested)?
            }
            AutoCompaction::Revision(kept) => newest.saturating_sub(kept),
        };
        (revision > done && revision > 0).then_some(revision)
    }

    const fn done(&mut self, now: Duration, revision: i64) {
        self.last = Some((now, revision));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the minute and revision of each compaction, given one new revision per minute.
    fn compactions(mode: AutoCompaction, minutes: u64) -> Vec<(u64, i64)> {
        let mut plan = Plan::new(mode);
        let every = plan.every().as_secs() / 60;
        let mut done = Vec::new();
        for minute in (0..minutes).step_by(every as usize) {
            let (now, newest) = (Duration::from_secs(minute * 60), minute as i64 + 1);
            plan.note(newest);
            if let Some(revision) = plan.due(now, newest) {
                plan.done(now, revision);
                done.push((minute, revision));
            }
        }
        done
    }

    #[test]
    fn compaction_keeps_the_retention_window() {
        let hours = |hours| AutoCompaction::Periodic(HOUR * hours);
        assert_eq!(compactions(hours(1), 200), [(60, 1), (120, 61), (180, 121)]);
        assert_eq!(compactions(hours(10), 800), [(600, 1), (660, 61), (720, 121), (780, 181)]);
        let half = AutoCompaction::Periodic(HOUR / 2);
        assert_eq!(compactions(half, 100), [(30, 1), (60, 31), (90, 61)]);
        assert_eq!(compactions(AutoCompaction::Revision(10), 26), [(10, 1), (15, 6), (20, 11), (25, 16)]);
    }

    #[test]
    fn nothing_is_compacted_twice() {
        let mut plan = Plan::new(AutoCompaction::Revision(5));
        assert_eq!(plan.due(HOUR, 5), None);
        assert_eq!(plan.due(HOUR, 9), Some(4));
        plan.done(HOUR, 4);
        assert_eq!(plan.due(HOUR * 2, 9), None);
    }

    #[test]
    fn parses_etcds_mode_and_retention_syntax() {
        let parse = |mode: &str, retention: &str| AutoCompaction::parse(mode, retention);
        assert_eq!(parse("periodic", "1"), Ok(Some(AutoCompaction::Periodic(HOUR))));
        assert_eq!(parse("periodic", "1h30m"), Ok(Some(AutoCompaction::Periodic(HOUR * 3 / 2))));
        assert_eq!(parse("revision", "1000"), Ok(Some(AutoCompaction::Revision(1000))));
        assert_eq!((parse("periodic", "0"), parse("revision", "0")), (Ok(None), Ok(None)));
        for (mode, retention) in
            [("periodic", "soon"), ("periodic", "1ms"), ("revision", "1h"), ("hourly", "1")]
        {
            assert!(parse(mode, retention).is_err(), "{mode} {retention}");
        }
    }
}
