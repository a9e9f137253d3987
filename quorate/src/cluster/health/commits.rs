//! Detects stuck commits. Reads can't: they need only heartbeats, which a follower answers even while its
//! disk hangs or it waits for a snapshot.

use std::time::Duration;

use quorate_core::Index;
use quorate_runtime_tokio::Progress;
use tokio::{sync::watch, time::sleep};

/// Progress is sampled, so that a busy node doesn't wake the monitor for each commit.
const INTERVAL: Duration = Duration::from_millis(250);

/// Commits are stuck after this many samples (5 s) without progress. Counting samples instead of elapsed
/// time avoids a false alarm after the process was paused.
const SAMPLES: u32 = 20;

/// Tracks whether the node has uncommitted entries while its commit index stands still.
#[derive(Clone, Debug)]
pub(super) struct CommitMonitor(watch::Receiver<Option<Index>>);

impl CommitMonitor {
    /// Starts a task that ends when the node or the last clone of the monitor is dropped.
    pub(super) fn start(progress: watch::Receiver<Progress>) -> Self {
        let (stuck, receiver) = watch::channel(None);
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = sample(progress, &stuck) => {}
                () = stuck.closed() => {}
            }
        });
        Self(receiver)
    }

    /// The commit index, if it is stuck.
    pub(super) fn stuck_at(&self) -> Option<Index> {
        *self.0.borrow()
    }
}

async fn sample(mut progress: watch::Receiver<Progress>, stuck: &watch::Sender<Option<Index>>) {
    'monitor: loop {
        let Ok(commit) = progress.wait_for(|now| now.last > now.commit).await.map(|now| now.commit) else {
            return;
        };
        let resolved = |now: &Progress| now.commit != commit || now.last <= commit;
        for _ in 0..SAMPLES {
            sleep(INTERVAL).await;
            if resolved(&progress.borrow()) {
                continue 'monitor;
            }
        }
        stuck.send_replace(Some(commit));
        if progress.wait_for(resolved).await.is_err() {
            return;
        }
        stuck.send_replace(None);
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::{NodeId, RoleKind, Term};
    use quorate_runtime_tokio::Leadership;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_pending_entries_without_progress_are_stuck() {
        let leadership = Leadership { term: Term(1), leader: Some(NodeId(1)), role: RoleKind::Leader };
        let at = |commit, last| Progress { leadership, last, durable: last, commit, applied: commit };
        let progress = watch::Sender::new(at(Index(1), Index(1)));
        let monitor = CommitMonitor::start(progress.subscribe());
        for (step, commit, last, seconds, stuck) in [
            ("idle", 1, 1, 60, false),
            ("first write after idling", 1, 2, 4, false),
            ("slow, with a backlog", 2, 9, 4, false),
            ("still advancing", 3, 10, 4, false),
            ("appends are not progress", 3, 11, 2, true),
            ("still stuck", 3, 11, 60, true),
            ("recovered", 4, 11, 1, false),
            ("stuck again", 4, 11, 5, true),
            ("pending entries truncated", 4, 4, 1, false),
        ] {
            progress.send_replace(at(Index(commit), Index(last)));
            sleep(Duration::from_secs(seconds)).await;
            assert_eq!(monitor.stuck_at(), stuck.then_some(Index(commit)), "{step}");
        }
    }
}
