//! Takes this member's part in confirming states: it reports, and waits for the result (decision 67).

use std::time::Duration;

use quorate_core::Index;
use tokio::time::{sleep, timeout};
use tracing::error;

use super::{Confirmer, View, doubt::dispute};
use crate::{
    confirm::{Announcement, Cause, Control, Findings, STOPPING},
    task::POLL,
};

/// A start or a shutdown waits this many ticks for the members' reports. They may be busy, or repairing their states.
const REPORT_TICKS: u32 = 3;

/// The interval between two hashes is at least this many times as long as a hash takes.
const INTERVAL_PER_HASH: u32 = 100;

/// Replicas are compared at least once in this many ticks.
pub(crate) const TICKS_PER_COMPARISON: u32 = 10;

/// A stopping node waits this many ticks for the peers that are fetching its state.
const HANDOVER_TICKS: u32 = 5;

/// Why a state was not confirmed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Unconfirmed {
    #[error("this node's state is not the one that its cluster has confirmed")]
    Diverged,
    #[error("{}", dispute())]
    Disputed,
    #[error("the state is being replaced")]
    Replaced,
    #[error("the state cannot be confirmed without a quorum")]
    NoQuorum,
    #[error("the state is not confirmed, because no majority of the voters reports its hash")]
    Unanswered,
}

impl Confirmer {
    // ---- waiting for a confirmation ----

    /// Waits until this replica has matched a confirmation that follows `at`. A hash at `at` itself may have been taken
    /// before the state was corrupted. It gives up once nothing has been confirmed for `patience`.
    pub(super) async fn confirm(&self, at: Index, patience: Duration) -> Result<(), Unconfirmed> {
        let restores = self.shared.findings().restores;
        let outcome = |findings: &Findings| {
            if findings.divergence.is_some() {
                Some(Err(Unconfirmed::Diverged))
            } else if findings.restores != restores || findings.is_choosing() {
                Some(Err(Unconfirmed::Replaced))
            } else if findings.matched > at.0 {
                Some(Ok(()))
            } else {
                None
            }
        };

        // An unchanged state needs no entry. It is hashed again, because memory can fail at any time.
        let is_in_doubt = self.shared.findings().is_in_doubt();
        if !is_in_doubt {
            let still_matches = self.replica.read_slowly(View::check_at_rest).await.flatten();
            if still_matches == Some(true) {
                return Ok(());
            }
        }

        // An open comparison does not show that the cluster can still commit.
        let mut has_quorum = false;
        loop {
            let before = self.shared.findings().clone();
            if let Some(result) = outcome(&before) {
                return result;
            }

            if !has_quorum || !before.has_compared_since(at.0 + 1) {
                has_quorum = self.open_comparison_after(at).await;
            }
            if has_quorum && let Ok(result) = timeout(patience, self.shared.until(outcome)).await {
                return result;
            }

            // Keep waiting for as long as the cluster confirms anything.
            let now = self.shared.findings();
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
            let commit = self.node.raft.progress().borrow().commit;
            let proposed = self.node.raft.propose(Control::Compare(())).await;
            if proposed.is_ok() {
                return true;
            }

            sleep(self.node.tick).await;
            if self.node.raft.progress().borrow().commit == commit {
                return false;
            }

            // The reply waits for the hash, which may take longer than any request.
            let findings = self.shared.findings();
            let has_opened = findings.has_compared_since(at.0 + 1) || findings.matched > at.0;
            if has_opened {
                return true;
            }
        }
    }

    /// Confirms the state as of its last change.
    async fn confirm_briefly(&self) -> Result<(), Unconfirmed> {
        self.confirm(Index(self.shared.changed_at()), self.report_patience()).await
    }

    pub(crate) fn report_patience(&self) -> Duration {
        (self.node.tick + self.shared.hashed().took * 2) * REPORT_TICKS
    }

    /// Waits until a starting node's state is confirmed, or at least undisputed.
    pub(crate) async fn confirm_at_start(&self) {
        loop {
            match self.confirm_briefly().await {
                Ok(()) | Err(Unconfirmed::Unanswered) => return,
                Err(Unconfirmed::Disputed) => {
                    error!(node = %self.node.raft.id(), "this node is waiting: {}", dispute());
                    let is_settled = self.shared.until(|findings| (!findings.is_disputed()).then_some(()));
                    let _reminds = timeout(self.node.tick * TICKS_PER_COMPARISON, is_settled).await;
                }
                // Do not compare again: until this node runs the others' release, each comparison of a busy cluster
                // makes it diverge again.
                Err(Unconfirmed::Diverged) if self.is_expected_to_differ() => {
                    self.until_not_diverged().await;
                    return;
                }
                Err(Unconfirmed::Diverged) => self.until_not_diverged().await,
                Err(Unconfirmed::Replaced | Unconfirmed::NoQuorum) => sleep(POLL).await,
            }
        }
    }

    /// Leaves nothing that only this build could decide, as far as the other members answer in time.
    pub(super) async fn settle_before_shutdown(&self) {
        self.node.is_stopping.set(true);
        self.shared.update_findings(|_| {});
        if self.node.raft.leadership().borrow().leader.is_none() {
            return;
        }

        // From its announcement on, no step is shown before it is settled, so the next build may fail it.
        let is_unshared = |findings: &Findings| {
            let is_announced = findings.count.verdicts.builds.get(&self.node.raft.id().0) == Some(&STOPPING);
            (is_announced || findings.count.verdicts.shared_build().is_none()).then_some(())
        };
        let _still_shared = timeout(self.node.tick, self.shared.until(is_unshared)).await;
        self.confirm_before_shutdown().await;

        // The peers that this build has overruled may have no other source.
        let is_unneeded = |findings: &Findings| {
            let has_peer_aside = findings.count.verdicts.aside().next().is_some();
            (findings.divergence.is_some() || !has_peer_aside).then_some(())
        };
        let _still_needed = timeout(self.node.tick * HANDOVER_TICKS, self.shared.until(is_unneeded)).await;
    }

    /// Confirms the state after the last commands, so that no other release can give them another result.
    async fn confirm_before_shutdown(&self) {
        let is_changed = || self.shared.changed_at() > self.shared.findings().confirmed();
        let is_alone = self.shared.findings().count.voters == [self.node.raft.id().0];
        let confirm = async {
            // The commands that this node has queued may follow a comparison. Those of a peer would never end.
            while is_changed() && self.confirm_briefly().await.is_ok() && is_alone {}
        };
        let _unconfirmed = timeout(self.report_patience() / REPORT_TICKS, confirm).await;
    }

    pub(crate) async fn until_not_diverged(&self) {
        self.shared.until(|findings| findings.divergence.is_none().then_some(())).await;
    }

    fn is_expected_to_differ(&self) -> bool {
        let findings = self.shared.findings();
        findings.is_rolling_back
            || findings.divergence.is_some_and(|it| matches!(it.cause, Cause::Verdict { .. }))
    }

    pub(super) fn check_interval(&self) -> Duration {
        self.node.tick.max(self.shared.hashed().took.saturating_mul(INTERVAL_PER_HASH))
    }

    // ---- the task ----

    /// Proposes whatever the cluster has yet to hear from this member. Never returns.
    ///
    /// `announcement` returns what this node must say about its release, if the log lacks that.
    pub(crate) async fn report_forever(&self, announcement: impl Fn(&Findings) -> Option<Announcement>) {
        let due_entry = |findings: &Findings| {
            announcement(findings).map(Control::Announce).or_else(|| self.due_entry(findings))
        };

        loop {
            let due = self.shared.until(due_entry).await;

            // A busy leader may refuse it, and every caller may be waiting for it.
            if self.node.raft.propose(due.clone()).await.is_err() {
                sleep(POLL).await;
                continue;
            }

            // The leader may have replied before this node applied the entry.
            let is_counted = |findings: &Findings| (due_entry(findings).as_ref() != Some(&due)).then_some(());
            let _repeated = timeout(self.node.tick, self.shared.until(is_counted)).await;
        }
    }

    fn due_entry(&self, findings: &Findings) -> Option<Control> {
        let node = self.node.raft.id().0;

        // A success outranks a failure, because it may have been shown.
        let objection = || findings.due_objection(node).map(Control::Verdict);
        let report = || findings.due_report(node).map(Control::Report);
        let comparison = || findings.needs_comparison(node).then_some(Control::Compare(()));
        objection().or_else(report).or_else(comparison)
    }
}
