//! Takes this node's part in confirming states: opens comparisons, reports its hashes, and waits for the result
//! (decision 51).

use std::time::Duration;

use quorate_core::Index;
use tokio::time::{sleep, timeout};
use tracing::{error, warn};

use super::shared::{NodeShared, POLL};
use crate::{
    confirm::{Cause, Standing},
    problem::{Problem, ProblemKind},
    replica::Control,
};

/// A start or a shutdown waits this many ticks for the members' reports. They may be busy, or repairing their states.
const REPORT_TICKS: u32 = 3;

/// The pause between two hashes is at least this many times as long as a hash takes.
const PAUSE_PER_HASH: u32 = 100;

/// Replicas are compared at least once in this many ticks.
pub(super) const TICKS_PER_COMPARISON: u32 = 10;

pub(super) fn dispute() -> Problem {
    Problem::new(
        ProblemKind::Disputed,
        "the members' states differ, and no majority agrees on one",
        END_DISPUTE,
    )
}

const END_DISPUTE: &str = "Start the missing members, \
    roll back a new release, or restart a node whose memory may be corrupt. If that does not help, call `keep_state` \
    or run `quorate cluster keep-state` for the member whose state to keep, or start that member once with `stop_on_divergence(false)`";

/// Why a state was not confirmed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Unconfirmed {
    #[error("this node's state is not the one that its cluster has confirmed")]
    Departed,
    #[error("{}", dispute())]
    Disputed,
    #[error("the state is being replaced")]
    Replaced,
    #[error("the state cannot be confirmed without a quorum")]
    NoQuorum,
    #[error("the state is not confirmed, because no majority of the voters reports its hash")]
    Unanswered,
}

impl NodeShared {
    // ---- waiting for a confirmation ----

    /// Waits until this replica has matched a confirmation that follows `at`. A hash at `at` itself may have been taken
    /// before the state was corrupted. It gives up once nothing has been confirmed for `patience`.
    pub(super) async fn confirm(&self, at: Index, patience: Duration) -> Result<(), Unconfirmed> {
        let restores = self.monitor.standing().restores;
        let outcome = |standing: &Standing| {
            if standing.departure.is_some() {
                Some(Err(Unconfirmed::Departed))
            } else if standing.restores != restores || standing.is_choosing() {
                Some(Err(Unconfirmed::Replaced))
            } else if standing.matched > at.0 {
                Some(Ok(()))
            } else {
                None
            }
        };

        // An unchanged state needs no entry. It is hashed again, because memory can fail at any time.
        let is_in_doubt = self.monitor.standing().is_in_doubt();
        if !is_in_doubt {
            let still_matches = self.read_slowly(|replica| replica.check_at_rest()).await.flatten();
            if still_matches == Some(true) {
                return Ok(());
            }
        }

        // An open comparison does not show that the cluster can still commit.
        let mut has_quorum = false;
        loop {
            let before = self.monitor.standing().clone();
            if let Some(result) = outcome(&before) {
                return result;
            }

            if !has_quorum || !before.has_compared_since(at.0 + 1) {
                has_quorum = self.open_comparison_after(at).await;
            }
            if has_quorum && let Ok(result) = timeout(patience, self.monitor.until(outcome)).await {
                return result;
            }

            // Keep waiting for as long as the cluster confirms anything.
            let now = self.monitor.standing();
            if now.confirmed() != before.confirmed() {
                continue;
            }

            return Err(if now.is_disputed() {
                Unconfirmed::Disputed
            } else if has_quorum {
                Unconfirmed::Unanswered
            } else {
                Unconfirmed::NoQuorum
            });
        }
    }

    /// Returns `false` if the cluster commits nothing. An overload or an election only delays the comparison.
    async fn open_comparison_after(&self, at: Index) -> bool {
        loop {
            let commit = self.raft.progress().borrow().commit;
            let proposed = self.raft.propose(Control::Compare(())).await;
            if proposed.is_ok() {
                return true;
            }

            sleep(self.policy.tick).await;
            if self.raft.progress().borrow().commit == commit {
                return false;
            }

            // The reply waits for the hash, which may take longer than any request.
            let standing = self.monitor.standing();
            let has_opened = standing.has_compared_since(at.0 + 1) || standing.matched > at.0;
            if has_opened {
                return true;
            }
        }
    }

    /// Confirms the state as of its last change.
    async fn confirm_briefly(&self) -> Result<(), Unconfirmed> {
        self.confirm(Index(self.monitor.changed_at()), self.report_patience()).await
    }

    pub(super) fn report_patience(&self) -> Duration {
        (self.policy.tick + self.monitor.hashed().took * 2) * REPORT_TICKS
    }

    /// Waits until a starting node's state is confirmed, or at least undisputed.
    pub(super) async fn confirm_at_start(&self) {
        loop {
            match self.confirm_briefly().await {
                Ok(()) | Err(Unconfirmed::Unanswered) => return,
                Err(Unconfirmed::Disputed) => {
                    error!(node = %self.raft.id(), "this node is waiting: {}", dispute());
                    let is_settled = self.monitor.until(|standing| (!standing.is_disputed()).then_some(()));
                    let _reminds = timeout(self.policy.tick * TICKS_PER_COMPARISON, is_settled).await;
                }
                // Do not compare again: until this node runs the others' release, each comparison of a busy cluster
                // makes it depart again.
                Err(Unconfirmed::Departed) if self.policy.adopts || self.is_overruled_by_verdict() => {
                    self.until_not_departed().await;
                    return;
                }
                Err(Unconfirmed::Departed) => self.until_not_departed().await,
                Err(Unconfirmed::Replaced | Unconfirmed::NoQuorum) => sleep(POLL).await,
            }
        }
    }

    /// Like [`NodeShared::confirm_at_start`], for a node that goes on with its own state in any case.
    pub(super) async fn assert_own_state(&self) {
        match self.confirm_briefly().await {
            // No state can get a majority, so this node chooses its own (decision 51).
            Err(Unconfirmed::Disputed) if self.is_deadlocked() => {
                if let Err(error) = self.keep_state_unless_departed(self.raft.id()).await {
                    warn!(node = %self.raft.id(), %error, "this node's state was not given to the other members");
                }
            }
            // If most voters abstain as this one does, its state can replace the confirmed one.
            Err(Unconfirmed::Departed) => {
                let _no_quorum = self.raft.propose(Control::Compare(())).await;
                if timeout(self.report_patience(), self.until_not_departed()).await.is_ok() {
                    self.leave_the_past().await;
                }
            }
            Ok(()) | Err(_) => {}
        }
    }

    /// Confirms the state after the last commands, so that no other release can give them another result.
    pub(super) async fn confirm_before_shutdown(&self) {
        let has_leader = self.raft.leadership().borrow().leader.is_some();
        let is_changed = self.monitor.changed_at() > self.monitor.standing().confirmed();
        if has_leader && is_changed {
            let _unconfirmed = timeout(self.report_patience() / REPORT_TICKS, self.confirm_briefly()).await;
        }
    }

    pub(super) async fn until_not_departed(&self) {
        self.monitor.until(|standing| standing.departure.is_none().then_some(())).await;
    }

    fn is_overruled_by_verdict(&self) -> bool {
        self.monitor.standing().departure.is_some_and(|it| matches!(it.cause, Cause::Verdict { .. }))
    }

    fn is_deadlocked(&self) -> bool {
        self.monitor.standing().count.is_deadlocked()
    }

    async fn has_arbitrary_hash(&self) -> bool {
        self.read_slowly(|replica| replica.has_arbitrary_hash()).await == Some(true)
    }

    pub(super) fn check_interval(&self) -> Duration {
        self.policy.tick.max(self.monitor.hashed().took.saturating_mul(PAUSE_PER_HASH))
    }

    // ---- tasks ----

    /// Proposes this node's reports.
    pub(super) async fn report_forever(&self) {
        let node = self.raft.id().0;
        self.propose_whatever_is_due(|standing| {
            // A node that keeps a differing state abstains (decision 51).
            if let Some(report) = standing.due_report(node, !self.policy.stops) {
                return Some(Control::Report(report));
            }
            if let Some(matched) = standing.due_match(node) {
                return Some(Control::Matched(matched));
            }
            standing.needs_comparison(node).then_some(Control::Compare(()))
        })
        .await;
    }

    /// Proposes what `find_due` returns, until that changes. Never returns.
    pub(super) async fn propose_whatever_is_due(&self, find_due: impl Fn(&Standing) -> Option<Control>) {
        loop {
            let due = self.monitor.until(&find_due).await;
            let _repeated_if_still_due = self.raft.propose(due.clone()).await;

            // The leader may have replied before this node applied the entry.
            let is_counted =
                self.monitor.until(|standing| (find_due(standing).as_ref() != Some(&due)).then_some(()));
            let _repeated = timeout(self.policy.tick, is_counted).await;
        }
    }

    /// Opens a comparison whenever the state has changed, and otherwise checks that it has stayed the same.
    pub(super) async fn compare_forever(&self) {
        let mut waited = 0;
        for round in (1..=TICKS_PER_COMPARISON).cycle() {
            sleep(self.check_interval()).await;
            let count = self.monitor.standing().count.clone();
            let changed_at = self.monitor.changed_at();

            let is_at_rest = changed_at <= count.confirmed.index;
            if is_at_rest && round == TICKS_PER_COMPARISON {
                // The replica checks itself whenever it is hashed at rest.
                let _repeated_later = self.raft.compare_state().await;
            }

            // Comparisons must not pile up while the members are behind.
            waited = if count.open.is_empty() { TICKS_PER_COMPARISON } else { waited + 1 };
            let has_waited_enough = waited >= TICKS_PER_COMPARISON;
            let has_changed = changed_at > count.latest();
            if has_changed && has_waited_enough && self.term_as_leader().is_some() {
                waited = 0;
                let _repeated_later = self.raft.propose(Control::Compare(())).await;
            }
        }
    }

    /// Finds out whether a dispute is merely caused by an arbitrary hash, and otherwise reports it.
    pub(super) async fn watch_disputes(&self) {
        loop {
            self.monitor.until(|standing| standing.is_disputed().then_some(())).await;
            let is_settled = || self.monitor.until(|standing| (!standing.is_disputed()).then_some(()));

            // The next report usually ends it.
            let mut wait = self.policy.tick / 4;
            while timeout(wait, is_settled()).await.is_err() {
                if self.has_arbitrary_hash().await {
                    self.monitor.update_standing(|standing| standing.is_arbitrary = true);
                } else {
                    error!(node = %self.raft.id(), "no node is ready: {}", dispute());
                }
                wait = self.check_interval() * TICKS_PER_COMPARISON;
            }
        }
    }
}
