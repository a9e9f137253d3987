//! Watches the node's disk, and has the cluster refuse growth before that is full (decision 58).

use std::{
    fmt,
    path::PathBuf,
    sync::{Arc, PoisonError},
    time::Duration,
};

use quorate_core::Index;
use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

use super::{confirmation::TICKS_PER_COMPARISON, shared::NodeShared};
use crate::{
    env::space::{Measurement, Space},
    problem::{Problem, ProblemKind},
    replica::{Control, SpaceReport},
    state::disk::Usage,
};

/// The pause between two measurements, and that with less room than a disk can fill in that time.
const PAUSE: Duration = Duration::from_secs(1);
const SHORT_PAUSE: Duration = Duration::from_millis(100);
const SHORT_PAUSE_BELOW: u64 = 1 << 30;

const ADVICE: &str = "Delete data, enlarge the disk, or remove other files from it";

/// Where a node learns its free space.
#[derive(Clone)]
pub(crate) enum Meter {
    Directory(PathBuf),
    /// A simulated disk may have no size.
    Hook(Option<Arc<dyn Fn() -> Space + Send + Sync>>),
}

impl fmt::Debug for Meter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

impl Meter {
    /// Measures the disk of the log. It may block.
    pub(super) fn log_space(&self) -> Option<Space> {
        match self {
            Self::Directory(dir) => Space::of(dir),
            Self::Hook(hook) => hook.as_ref().map(|measure| measure()),
        }
    }

    async fn measure(&self) -> Option<Measurement> {
        match self {
            Self::Directory(dir) => Measurement::of_directory(dir.clone()).await,
            Self::Hook(_) => self.log_space().map(Measurement::of),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Level {
    Enough,
    /// The status warns.
    Short,
    /// The cluster refuses growth.
    Full,
}

impl Measurement {
    /// Returns how a state in memory uses the disk. Its log can only be compacted if another snapshot fits.
    const fn usage_in_memory(self) -> Usage {
        let needed = self.largest_snapshot.saturating_sub(self.partial_snapshot);
        Usage { bytes: self.largest_snapshot, needed, reusable: 0 }
    }

    /// Returns by how much the state can still grow, before the reserve.
    const fn room(self, usage: Usage) -> u64 {
        (self.state.free + usage.reusable).saturating_sub(usage.needed)
    }

    fn level(self, usage: Usage, former: Level) -> Level {
        let reserve = self.state.reserve();
        let room = self.room(usage);

        // The alarm ends only with a margin. Otherwise it would come and go with every command.
        let limit = if former == Level::Full { reserve + reserve / 4 } else { reserve };

        if room < limit || self.log.is_critical() || self.state.is_critical() {
            Level::Full
        } else if room < 2 * reserve + usage.bytes / 10 || self.log.free < self.log.reserve() {
            Level::Short
        } else {
            Level::Enough
        }
    }
}

impl NodeShared {
    /// Creates the reserve file, so that no later task has to.
    pub(super) async fn reserve_space(&self) {
        self.meter.measure().await;
    }

    pub(super) async fn watch_space(&self) {
        if matches!(self.meter, Meter::Hook(None)) {
            return;
        }

        let mut level = Level::Enough;
        loop {
            let Some(measurement) = self.meter.measure().await else {
                sleep(PAUSE).await;
                continue;
            };

            let usage =
                if self.kind.is_on_disk() { self.monitor.usage() } else { measurement.usage_in_memory() };
            let former = level;
            level = measurement.level(usage, former);
            self.show_level(level, former, measurement);
            *self.measured.lock().unwrap_or_else(PoisonError::into_inner) = Some(measurement);

            let room = measurement.room(usage).min(measurement.log.free);
            let pause = if room < SHORT_PAUSE_BELOW { SHORT_PAUSE } else { PAUSE };
            sleep(pause).await;
        }
    }

    pub(super) fn last_measurement(&self) -> Option<Measurement> {
        *self.measured.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn show_level(&self, level: Level, former: Level, measurement: Measurement) {
        let node = self.raft.id();
        let has_changed = level != former;
        if has_changed {
            self.monitor.is_space_low.set(level == Level::Full);
            // This wakes the tasks that wait for the flag.
            self.monitor.update_standing(|_| {});
        }

        if level == Level::Enough {
            self.monitor.problems.clear("own", ProblemKind::Space);
            if has_changed {
                info!(%node, "this node's disk has room again");
            }
            return;
        }

        let free = measurement.log.free.min(measurement.state.free) >> 20;
        let degree = if level == Level::Full { "full, apart from a reserve" } else { "nearly full" };
        let what = format!("this node's disk is {degree}: {free} MiB are free");
        let problem = Problem::new(ProblemKind::Space, what, ADVICE);

        if has_changed {
            match level {
                Level::Full => error!(%node, "{problem}"),
                Level::Enough | Level::Short => warn!(%node, "{problem}"),
            }
        }
        self.monitor.problems.set("own", problem);
    }

    /// Tells the cluster whenever this node's disk becomes full, or has room again. Never returns.
    pub(super) async fn report_space(&self) {
        let node = self.raft.id().0;
        self.propose_whatever_is_due(|standing| {
            let is_full = self.monitor.is_space_low.get();
            let is_listed_as_full = standing.count.full_disks.contains(&node);
            (is_full != is_listed_as_full).then_some(Control::Space(SpaceReport { node, is_full }))
        })
        .await;
    }

    /// While this node's disk is full, drops its log and gives that space back. Never returns.
    pub(super) async fn shrink_log(&self) {
        loop {
            self.monitor.until(|_| self.monitor.is_space_low.get().then_some(())).await;
            self.shrink_log_while_full().await;
        }
    }

    async fn shrink_log_while_full(&self) {
        // Reclaiming blocks commits while it moves the remaining entries, so it waits until the log is shorter.
        let mut reclaimed = self.raft.status().await.map_or(Index(0), |status| status.raft.base.index);

        while self.monitor.is_space_low.get() {
            self.guard.drop_log_through(self.raft.progress().borrow().applied);

            let next_round = Instant::now() + self.policy.tick * TICKS_PER_COMPARISON;
            while Instant::now() < next_round && self.monitor.is_space_low.get() {
                let base = self.raft.status().await.map_or(reclaimed, |status| status.raft.base.index);

                // The store moves its pages, which takes a little space first.
                let has_room =
                    self.meter.measure().await.is_some_and(|it| it.log.free > it.log.reserve() / 8);
                if base > reclaimed && has_room {
                    reclaimed = base;
                    let _has_stopped = self.raft.reclaim().await;
                    break;
                }

                sleep(self.policy.tick).await;
            }

            tokio::time::sleep_until(next_round).await;
        }
    }

    /// Returns the problem of a cluster that refuses growth.
    pub(super) fn alarm_problem(&self) -> Option<Problem> {
        let full: Vec<_> = self.monitor.standing().count.full_voters().map(|id| id.to_string()).collect();
        if full.is_empty() {
            return None;
        }

        let what = format!(
            "the cluster refuses commands that add data, because the nodes [{}] have full disks",
            full.join(", ")
        );
        Some(Problem::new(ProblemKind::Space, what, format!("{ADVICE}, or replace those nodes")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn level(free: u64, usage: Usage, former: Level) -> Level {
        let space = Space { free: free * MIB, capacity: 1 << 40 };
        Measurement::of(space).level(usage, former)
    }

    #[test]
    fn a_warning_precedes_the_alarm_which_ends_only_with_a_margin() {
        let levels = |former| [300, 200, 140, 100].map(|free| level(free, Usage::default(), former));
        assert_eq!(levels(Level::Enough), [Level::Enough, Level::Short, Level::Short, Level::Full]);
        assert_eq!(levels(Level::Full), [Level::Enough, Level::Short, Level::Full, Level::Full]);
    }

    #[test]
    fn the_written_part_of_a_snapshot_is_not_counted_twice() {
        let level = |free, written| {
            let measurement = Measurement {
                largest_snapshot: 1000 * MIB,
                partial_snapshot: written * MIB,
                ..Measurement::of(Space { free: free * MIB, capacity: 1 << 40 })
            };
            measurement.level(measurement.usage_in_memory(), Level::Enough)
        };
        assert_eq!([level(1500, 0), level(600, 900)], [Level::Enough; 2]);
        assert_eq!(level(600, 0), Level::Full);
    }

    #[test]
    fn pending_changes_count_as_used_and_free_pages_only_for_the_state() {
        let pending = Usage { needed: 900 * MIB, ..Usage::default() };
        let emptied = Usage { reusable: 900 * MIB, ..Usage::default() };
        assert_eq!(level(1000, pending, Level::Enough), Level::Full);
        assert_eq!([100, 50].map(|free| level(free, emptied, Level::Full)), [Level::Short, Level::Full]);
    }
}
