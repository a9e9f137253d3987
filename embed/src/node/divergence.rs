//! Before the gate of decision 51, keeps a node from serving a state that is not its cluster's (decision 41).

use std::{future::pending, sync::atomic::Ordering::Relaxed, time::Duration};

use quorate_core::Index;
use quorate_runtime_tokio::Agreement;
use tokio::time::{sleep, timeout};
use tracing::{error, warn};

use super::shared::{NodeShared, POLL};
use crate::{env::RecordedHash, error::Stopped, replica::Control};

/// How often a starting node asks for a comparison that nobody answers. Its peers may have turned them off.
const MAX_UNANSWERED: u32 = 3;

/// The pause between two hashes is at least this many times as long as a hash takes.
const PAUSE_PER_HASH: u32 = 100;

/// Replicas are compared at least once in this many ticks.
pub(super) const TICKS_PER_COMPARISON: u32 = 10;

impl NodeShared {
    /// Returns the index at which a majority had another state, unless one has shared this node's since.
    pub(super) fn outvoted_at(&self, agreement: &Agreement) -> Option<Index> {
        let is_proof = self.monitor.comparable_since().is_some_and(|since| agreement.outvoted >= since);
        let is_outvoted = is_proof && !self.monitor.confirms() && agreement.outvoted >= agreement.confirmed;
        is_outvoted.then_some(agreement.outvoted)
    }

    /// Records the hash of the current state, so that the next start can verify its replay up to here.
    pub(super) async fn record_hash(&self) {
        let recorded = self.read_slowly(|replica| replica.record_hash()).await;
        if recorded.is_some() {
            self.save_hash().await;
        }
    }

    /// Waits until a majority has the same state, or no member is known to have another.
    pub(super) async fn until_majority_agrees(&self) {
        let from = self.raft.progress().borrow().applied;
        let compares_outside_log = || self.monitor.comparable_since().is_some() && !self.monitor.confirms();

        let mut unanswered = 0;
        while compares_outside_log() && unanswered < MAX_UNANSWERED {
            let was_applied = self.raft.propose(Control::Compare(())).await.is_ok();

            // This waits for the node's own hash, which can take longer than a read may.
            while self.raft.read(|_| ()).await.is_err() {
                sleep(POLL).await;
            }

            let patience = if self.agreement().disputed > from {
                self.check_interval() * TICKS_PER_COMPARISON
            } else {
                self.policy.tick + self.monitor.hashed().took * 2
            };
            let confirmed = async {
                while self.agreement().confirmed <= from && !self.monitor.confirms() {
                    sleep(POLL).await;
                }
            };
            if timeout(patience, confirmed).await.is_ok() {
                return;
            }

            let is_disputed = self.agreement().disputed > from;
            if !is_disputed {
                unanswered += u32::from(was_applied);
            } else if self.has_arbitrary_hash().await {
                return;
            } else {
                error!(
                    node = %self.raft.id(),
                    "this node is waiting: its state differs from another member's, and no majority agrees on one. \
                     Start the missing members. To keep one member's state, start all with `stop_on_divergence(false)` \
                     and this release of quorate, and then run `quorate cluster keep-state`"
                );
            }
        }
    }

    /// Stops the node once a majority has another state. Never returns.
    pub(super) async fn stop_if_outvoted(&self) {
        let is_outvoted = |agreement: &Agreement| self.outvoted_at(agreement).is_some();
        let outvoted = self.raft.agreement().wait_for(is_outvoted).await.map(|found| found.outvoted);

        if let Ok(index) = outvoted
            && !self.has_arbitrary_hash().await
        {
            // The recorded hash is of the wrong state. If the fault was in memory, a replay gives the right one.
            self.monitor.hashed().is_wrong = true;
            self.save_hash().await;
            self.stop(Stopped::Diverged { node: self.raft.id(), index }).await;
        }

        pending::<()>().await;
    }

    pub(super) async fn has_arbitrary_hash(&self) -> bool {
        if !self.is_hash_arbitrary.load(Relaxed) {
            let is_arbitrary = self.read_slowly(|replica| replica.has_arbitrary_hash()).await;
            if is_arbitrary == Some(true) {
                self.is_hash_arbitrary.store(true, Relaxed);
            }
        }
        self.is_hash_arbitrary.load(Relaxed)
    }

    /// Records and compares hashes until the gate. The log then takes the place of the node file.
    pub(super) async fn compare_outside_the_log(&self) {
        tokio::select! {
            biased;
            () = self.monitor.until(|standing| (standing.confirmed() > 0).then_some(())) => {}
            () = self.compare_periodically() => {}
        }

        self.monitor.hashed().recorded_hash = None;
        if let Err(error) = self.file.update_recorded_hash(|stored| *stored = None).await {
            warn!(node = %self.raft.id(), %error, "cannot remove the state's hash from the node file");
        }
    }

    async fn compare_periodically(&self) {
        let mut work = 0;
        for tick in (1..=TICKS_PER_COMPARISON).cycle() {
            sleep(self.check_interval()).await;

            // A cluster that only waits for a timer is at rest.
            let applied = self.raft.progress().borrow().applied;
            let work_now = applied.0.saturating_sub(self.monitor.stopwatch.idle_ticks());
            let is_busy = work_now > work;
            work = work.max(work_now);

            let is_comparison = tick == TICKS_PER_COMPARISON;
            if is_busy || is_comparison {
                let compared = self.raft.compare_state().await;
                if compared.is_ok() {
                    self.save_hash().await;
                }
            }

            // Replicas that are at rest hash at the same index, and need no entry for that.
            let needs_entry = is_comparison && is_busy;
            if needs_entry && self.term_as_leader().is_some() && self.monitor.comparable_since().is_some() {
                let _repeated_later = self.raft.propose(Control::Compare(())).await;
            }
        }
    }

    pub(super) fn agreement(&self) -> Agreement {
        *self.raft.agreement().borrow()
    }

    pub(super) fn check_interval(&self) -> Duration {
        self.policy.tick.max(self.monitor.hashed().took.saturating_mul(PAUSE_PER_HASH))
    }

    /// Writes the latest hash to the node file.
    async fn save_hash(&self) {
        let update = |stored: &mut Option<RecordedHash>| {
            let hashed = self.monitor.hashed();
            *stored = if hashed.is_wrong { None } else { hashed.recorded_hash.or(*stored) };
        };

        if let Err(error) = self.file.update_recorded_hash(update).await {
            warn!(node = %self.raft.id(), %error, "cannot record the state's hash in the node file");
        }
    }
}
