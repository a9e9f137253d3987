//! The task that measures a node's disk, makes room, and tells the cluster when there is none.

use std::{fs, path::PathBuf, sync::atomic::Ordering::Relaxed, time::Duration};

use quorate_core::{Index, LogId};
use quorate_runtime_tokio::NodeStatus;
use tokio::{
    sync::Notify,
    task::spawn_blocking,
    time::{Instant, sleep, sleep_until},
};
use tracing::{error, info, warn};

use super::{Ledger, Level};
use crate::{
    cluster::Operations,
    members::{Change, SpaceReport},
    problem::{Problem, ProblemKind},
};

/// The pause between two measurements, and that with less room than a disk can fill in that time.
const PAUSE: Duration = Duration::from_secs(1);
const SHORT_PAUSE: Duration = Duration::from_millis(100);
const SHORT_PAUSE_BELOW: u64 = 1 << 30;

/// The election timeouts between two attempts to drop the log.
const TICKS_PER_SHRINK: u32 = 5;

const ADVICE: &str = "Delete data (on the server, then run `quorate compact`), enlarge the disk, or remove other files from it";

impl Operations {
    /// Runs for as long as the node does, unless its disk is simulated and has no size.
    pub(in crate::cluster) async fn watch_space(&self) {
        if self.space.dir.is_none() && self.space.meter.is_none() {
            return;
        }

        // A report waits for a leader, and a snapshot for the disk. Neither may delay the next measurement.
        let (for_report, for_shrink) = (Notify::new(), Notify::new());
        let measure = async {
            loop {
                let pause = self.measure_space().await;
                for_report.notify_one();
                for_shrink.notify_one();
                sleep(pause).await;
            }
        };
        let report = async {
            loop {
                for_report.notified().await;
                self.report_space().await;
            }
        };
        tokio::join!(biased; measure, report, self.shrink_log(&for_shrink));
    }

    /// Updates the ledger, and gives up what is optional if that is due. Returns the pause until the next call.
    pub(in crate::cluster) async fn measure_space(&self) -> Duration {
        let on_disk = self.application().and_then(|application| application.usage());
        let Some(mut ledger) = self.space.measure(on_disk).await else { return PAUSE };
        if on_disk.is_none()
            && let Ok(NodeStatus { raft, .. }) = self.raft.status().await
        {
            let entries_after = |id: LogId| raft.last.index.0.saturating_sub(id.index.0);
            ledger = ledger.with_new_entries(entries_after(raft.snapshot), entries_after(raft.base));
        }

        let former = self.space.level();
        let level = ledger.level(former);
        self.space.held_log.store(ledger.held_log(), Relaxed);
        *self.space.last() = Some((ledger.clone(), level));
        if level != former {
            self.log_level(&ledger, level);
        }

        if ledger.is_tight() {
            self.give_up_optional(&ledger).await;
        }
        if ledger.room().min(ledger.log.free) < SHORT_PAUSE_BELOW { SHORT_PAUSE } else { PAUSE }
    }

    fn log_level(&self, ledger: &Ledger, level: Level) {
        let node = self.raft.id();
        match own_problem(ledger, level) {
            None => info!(%node, "this node's disk has room again"),
            Some(problem) if level == Level::Full => error!(%node, "{problem}"),
            Some(problem) => warn!(%node, "{problem}"),
        }
    }

    async fn give_up_optional(&self, ledger: &Ledger) {
        // The store deletes a snapshot once the log no longer reaches it.
        if ledger.files.superseded > 0
            && let Ok(status) = self.raft.status().await
        {
            self.space.drop_log_through(status.raft.snapshot.index);
        }

        for (path, _) in &ledger.files.copies {
            let delete =
                |path: PathBuf| if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            let owned = path.clone();
            if let Ok(Ok(())) = spawn_blocking(move || delete(owned)).await {
                warn!(node = %self.raft.id(), path = %path.display(), "deleted the copy of a replaced state, to make room");
            }
        }
    }

    /// Corrects what the member list says about this node's disk.
    async fn report_space(&self) {
        let id = self.raft.id();
        let Some(view) = self.views.borrow().clone() else { return };
        if self.space.ledger().is_none() || view.member(self.members.cluster, id.0).is_none() {
            return;
        }

        let is_full = self.space.is_full();
        let is_full_voter = view.list.full_voters().any(|voter| voter == id.0);
        let is_right =
            view.list.has_full_disk(id.0) == is_full && is_full_voter == (is_full && view.raft.is_voter(id));
        if is_right || !view.current {
            return;
        }

        let Ok(status) = self.raft.status().await else { return };
        let is_voter = status.raft.membership.is_voter(id);

        // After a restart, Raft dates its membership at the start of its own log, which differs between nodes. That
        // membership is at least as new as the view, which was sampled before it.
        let membership_index = status.raft.membership_index.0.max(view.list.index);
        let report = SpaceReport { id: id.0, is_full, is_voter, membership_index };
        self.members.attempt(0, Change::Space(report)).await;
    }

    /// While room is short, drops the log and gives that space back. Never returns.
    async fn shrink_log(&self, measured: &Notify) {
        let is_due = || self.space.is_full() || self.space.ledger().is_some_and(|ledger| ledger.is_tight());
        let mut reclaimed = Index(0);

        loop {
            measured.notified().await;
            if !is_due() {
                continue;
            }

            self.space.drop_log_through(self.raft.progress().borrow().applied);
            let next_round = Instant::now() + self.tick * TICKS_PER_SHRINK;
            while Instant::now() < next_round && is_due() {
                let base = self.raft.status().await.map_or(reclaimed, |status| status.raft.base.index);

                // Reclaiming blocks commits while it moves the remaining entries, so it waits until the log is shorter.
                // It also takes a little space first.
                let has_room = self.space.ledger().is_some_and(|it| it.log.free > it.log.reserve() / 8);
                if base > reclaimed && has_room {
                    reclaimed = base;
                    let _has_stopped = self.raft.reclaim().await;
                    break;
                }
                sleep(self.tick).await;
            }
            sleep_until(next_round).await;
        }
    }

    /// Returns the problems of this node's disk, and of a cluster that refuses growth.
    pub(in crate::cluster) fn space_problems(&self) -> impl Iterator<Item = Problem> {
        let own = self.space.last().as_ref().and_then(|(ledger, level)| own_problem(ledger, *level));

        let view = self.views.borrow().clone();
        let full: Vec<String> =
            view.iter().flat_map(|view| view.list.full_voters()).map(|id| id.to_string()).collect();
        let refusal = (!full.is_empty()).then(|| {
            let ids = full.join(", ");
            let what = format!(
                "the cluster refuses commands that add data, because the nodes [{ids}] have full disks"
            );
            Problem::new(ProblemKind::Space, what, format!("{ADVICE}, or replace those nodes"))
        });
        refusal.into_iter().chain(own)
    }
}

fn own_problem(ledger: &Ledger, level: Level) -> Option<Problem> {
    let degree = match level {
        Level::Enough => return None,
        Level::Short => "nearly full",
        Level::Full => "full, apart from a reserve",
    };
    Some(Problem::new(
        ProblemKind::Space,
        format!("this node's disk is {degree}: {}", ledger.describe()),
        ADVICE,
    ))
}
