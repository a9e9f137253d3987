//! Takes this node's part in deciding which steps have failed, and has a broken state rebuilt (decision 53).

use std::{future::pending, time::Duration};

use quorate_core::Index;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{error, warn};

use super::{confirmation::TICKS_PER_COMPARISON, shared::NodeShared};
use crate::{
    confirm::{Obstacle, Replies, Standing, Step, Verdict},
    error::Stopped,
    problem::{Problem, ProblemKind},
    replica::Control,
};

/// After this many attempts to restore its own snapshot, a node stops.
const REBUILD_ATTEMPTS: u32 = 3;

/// For this many ticks after a voter has missed a deadline, the leader does not wait for its votes.
const LATE_TICKS: u32 = 10;

/// A voter that has missed the deadline for a vote.
struct LateVoter {
    id: u64,
    since: Instant,
}

/// How the leader's wait for the votes on a step has ended.
enum Tally {
    /// The leader may propose this verdict.
    Due(Verdict),
    /// The step is no longer the first undecided one.
    Decided,
}

impl NodeShared {
    // ---- on every voter ----

    /// Proposes this node's votes and objections. Never returns.
    pub(super) async fn vote_forever(&self) {
        let node = self.raft.id().0;
        self.propose_whatever_is_due(|standing| {
            // A success outranks a failure, because its reply may have left (decision 53).
            let objection = standing.due_objection(node).map(Control::Verdict);
            objection.or_else(|| standing.due_vote(node).map(Control::Vote))
        })
        .await;
    }

    /// Lets a failure that stays undecided be stored. Never returns.
    ///
    /// It must not wait until this node has caught up: after a restart, that may need the voter that needs this state.
    pub(super) async fn note_overdue_failures(&self) {
        loop {
            let step = self.monitor.until(Standing::first_undecided).await;
            let decided = || {
                self.monitor.until(move |standing| (standing.first_undecided() != Some(step)).then_some(()))
            };

            if timeout(self.policy.tick * 2, decided()).await.is_err() {
                self.monitor.failures.set_overdue(step);
                decided().await;
            }
        }
    }

    /// Reports a failure that stays undecided, and counts the failed steps. Never returns.
    pub(super) async fn watch_failures(&self) {
        let failed = |standing: &Standing| standing.count.verdicts.failed;
        let mut counted = failed(&self.monitor.standing());
        loop {
            let first = self.monitor.standing().first_undecided();
            let changed = self.monitor.until(|standing| {
                let has_changed = standing.first_undecided() != first || failed(standing) > counted;
                has_changed.then_some(())
            });

            match first {
                Some(step) => {
                    if timeout(self.policy.tick * 2, changed).await.is_err() {
                        self.report_undecided(step).await;
                        continue;
                    }
                }
                None => changed.await,
            }

            self.monitor.problems.clear("verdict", ProblemKind::Stalled);

            let total = failed(&self.monitor.standing()).max(counted);
            self.raft.count_failed_steps(total - counted);
            counted = total;
        }
    }

    async fn report_undecided(&self, step: Step) {
        let count = self.monitor.standing().count.clone();
        let obstacle = count.verdicts.check_failure(step, &count.voters, &count.voters).err();
        let needs_other_build = obstacle == Some(Obstacle::OtherBuild);
        let Step { index, position } = step;

        let problem = if needs_other_build {
            let what = format!(
                "a step at index {index} has failed here, but another build may have acknowledged it"
            );
            let advice = "Start one voter with the build that was leading then, or with a corrected one. To have the \
                nodes drop the step even so,";
            Problem::new(ProblemKind::Stalled, what, advice).skippable(format_args!("{index}.{position}"))
        } else {
            let what = format!(
                "a step at index {index} has failed here, and most voters have not said whether it did there"
            );
            Problem::new(ProblemKind::Stalled, what, "Check that they run, and that they have caught up")
        };

        // No other member is going to run that build.
        let is_alone = count.voters == [self.raft.id().0];
        if needs_other_build && is_alone {
            let why = format!("{}; {problem}", self.explain_failure(step));
            return self.stop_and_wait(Stopped::Incompatible { why }).await;
        }

        error!(node = %self.raft.id(), "this node serves nothing: {problem}");
        self.monitor.problems.set("verdict", problem);
    }

    pub(super) fn explain_failure(&self, step: Step) -> String {
        let known = self.monitor.failures.explanation(step);
        known.unwrap_or_else(|| {
            format!("a step at index {} has failed; the members' logs say why", step.index)
        })
    }

    // ---- on the leader ----

    /// Proposes what only a leader may. Never returns.
    pub(super) async fn lead_verdicts(&self) {
        loop {
            let changed = self.raft.leader_changed();
            let term = self.term_as_leader().filter(|_| self.kind.is_typed());
            let lead = async {
                let Some(term) = term else { return pending().await };
                tokio::join!(self.claim_replies(term.0), self.declare_failures(term.0));
            };

            tokio::select! {
                biased;
                () = changed => {}
                () = lead => {}
            }
        }
    }

    /// Records in the log that this build replies, unless the log already says so. Never returns.
    async fn claim_replies(&self, term: u64) {
        let build = self.policy.build;
        self.propose_whatever_is_due(|standing| {
            // Otherwise the build would count as one that may have acknowledged the undecided step.
            let is_due = standing.is_decided() && !standing.count.verdicts.is_replier(build);
            is_due.then_some(Control::Replies(Replies { build, term }))
        })
        .await;
    }

    /// Gives the verdict on the steps that have failed here and on the other voters. Never returns.
    async fn declare_failures(&self, term: u64) {
        let node = self.raft.id().0;
        // A voter whose state machine is stuck must not delay every verdict.
        let mut late: Vec<LateVoter> = Vec::new();
        loop {
            let first = self.monitor.until(Standing::first_undecided).await;
            let deadline = Instant::now() + self.policy.tick;

            // Waiting for every voter would turn one dead machine and one bad command into an outage (decision 53).
            let silent = self.silent_members().await;
            late.retain(|voter| voter.since.elapsed() < self.policy.tick * LATE_TICKS);
            let waived: Vec<_> = late.iter().map(|voter| voter.id).chain(silent.iter().copied()).collect();

            let tally_without = |waived: &[u64], standing: &Standing| {
                if standing.first_undecided() != Some(first) {
                    return Some(Tally::Decided);
                }
                standing.due_failure(node, term, waived).map(Tally::Due)
            };
            let votes = self.monitor.until(|standing| tally_without(&waived, standing));
            let tally = match timeout_at(deadline, votes).await {
                Ok(tally) => tally,
                // After the deadline, the missing voters are waived too.
                Err(_) => {
                    let missing = self.monitor.standing().voters_without(first);
                    let answering = missing.into_iter().filter(|voter| !silent.contains(voter));
                    late = answering.map(|id| LateVoter { id, since: Instant::now() }).collect();
                    self.monitor.until(|standing| tally_without(&standing.voters(), standing)).await
                }
            };

            let Tally::Due(verdict) = tally else {
                // A voter has objected, so wait for all voters again.
                late.clear();
                continue;
            };
            let missing = self.monitor.standing().voters_without(first);
            late.retain(|voter| missing.contains(&voter.id));

            // A voter that has returned in the meantime may be able to apply the step.
            let still_silent = self.silent_members().await;
            let has_returned = |voter: &u64| silent.contains(voter) && !still_silent.contains(voter);
            if missing.iter().any(has_returned) {
                continue;
            }

            let _repeated = self.raft.propose(Control::Verdict(verdict)).await;
            let applied =
                self.monitor.until(|standing| (standing.first_undecided() != Some(first)).then_some(()));
            let _repeated = timeout(self.policy.tick, applied).await;
        }
    }

    /// Returns the members that have sent nothing for a tick longer than the member that was heard last.
    ///
    /// `NodeStatus::answering` would not do: it lacks a healthy member until a new leader has matched its log.
    async fn silent_members(&self) -> Vec<u64> {
        let Ok(status) = self.raft.status().await else { return Vec::new() };
        let others = || status.raft.peers.iter().filter(|peer| peer.id != status.raft.id);
        let Some(latest) = others().map(|peer| peer.heard).max() else { return Vec::new() };

        let silent =
            others().filter(|peer| Duration::from_micros(latest.since(peer.heard)) >= self.policy.tick);
        silent.map(|peer| peer.id.0).collect()
    }

    // ---- undoing a step in memory ----

    /// Has the state rebuilt whenever a step has left it half changed. Never returns.
    pub(super) async fn rebuild_forever(&self) {
        let mut failed_attempts = 0;
        loop {
            // A replica that has departed gets a peer's state in any case.
            let is_due =
                |standing: &Standing| standing.broken_at.filter(|_| !self.monitor.is_withdrawn.get());
            let index = Index(self.monitor.until(is_due).await);

            let origin = self.monitor.origin.get();
            let rebuilt = self.raft.rebuild_state(origin).await;
            let Err(error) = rebuilt else {
                failed_attempts = 0;
                continue;
            };

            failed_attempts += 1;
            warn!(node = %self.raft.id(), %error, "cannot undo a failed step");
            if failed_attempts == REBUILD_ATTEMPTS {
                let why = format!("{error}. Start the node again");
                return self.stop_and_wait(Stopped::NotUndone { index, why }).await;
            }
            sleep(self.policy.tick).await;
        }
    }

    /// Drops what only a replay from before the node's snapshot would need. Never returns.
    pub(super) async fn forget_the_past(&self) {
        loop {
            if let Ok(status) = self.raft.status().await
                && status.raft.base.index > Index(0)
            {
                self.monitor.failures.forget_through(status.raft.base.index.0);
                self.monitor.origin.set(None);
            }
            sleep(self.policy.tick * TICKS_PER_COMPARISON).await;
        }
    }
}
