//! Undoes a failed step in memory, and repairs or stops a replica that has diverged from the confirmed state
//! (decision 67).

use quorate_core::{Index, NodeId};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{error, info, warn};

use super::{Confirmer, View, reporting::TICKS_PER_COMPARISON};
use crate::{
    cluster::backup::{DIVERGED, Series},
    confirm::{Cause, Control, Divergence},
    env::backup_file::Source,
    error::Stopped,
    problem::{Problem, ProblemKind},
};

/// A replica that diverges again within this many ticks of a repair stops. Its release or its machine is at fault.
const PROBATION_TICKS: u32 = 600;

/// After this many attempts to restore its own snapshot, a node stops.
const REBUILD_ATTEMPTS: u32 = 3;

/// The delay after a snapshot that has had no effect grows with the square of the attempts, up to about a minute.
const MAX_ATTEMPTS_COUNTED: u32 = 25;

/// What is wrong with the state.
enum Fault {
    Diverged,
    /// A step at this index has left it half changed.
    Broken(Index),
    /// The tables are damaged in pages that no command has needed. They serve until a peer's have arrived.
    IdleDamage,
}

impl Confirmer {
    /// Handles each fault of the state. Never returns.
    pub(crate) async fn repair_forever(&self) {
        let mut repaired_at: Option<Instant> = None;
        let mut idle_attempts: u32 = 0;

        // No state is fetched before this, unless it is for another reason than the last time.
        let mut delay: Option<(bool, Instant)> = None;
        loop {
            let is_delayed = |is_idle| {
                delay.is_some_and(|(was_idle, until)| was_idle == is_idle && Instant::now() < until)
            };
            let found = self.shared.until(|findings| match findings.broken_at {
                _ if findings.divergence.is_some() => (!is_delayed(false)).then_some(Fault::Diverged),
                Some(index) => Some(Fault::Broken(Index(index))),
                None => {
                    let is_due =
                        self.shared.has_idle_damage.get() && self.node.has_started.get() && !is_delayed(true);
                    is_due.then_some(Fault::IdleDamage)
                }
            });
            let fault = match delay {
                Some((_, until)) => timeout_at(until, found).await.ok(),
                None => Some(found.await),
            };

            match fault {
                None => delay = None,
                Some(Fault::Broken(index)) => self.rebuild(index).await,
                Some(Fault::Diverged) => {
                    let began = Instant::now();
                    let is_on_probation =
                        repaired_at.is_some_and(|at| at.elapsed() < self.node.tick * PROBATION_TICKS);

                    match self.repair(is_on_probation).await {
                        Some(Cause::Hash) => repaired_at = Some(Instant::now()),
                        // A client may repeat the command, and each repair costs a peer a snapshot.
                        Some(Cause::Failure(_) | Cause::Verdict { .. }) => {
                            let took = began.elapsed().min(self.node.tick * TICKS_PER_COMPARISON);
                            delay = Some((false, Instant::now() + took));
                        }
                        Some(Cause::Choice | Cause::Damage) | None => {}
                    }
                }
                Some(Fault::IdleDamage) => {
                    tokio::select! {
                        biased;
                        () = self.avoid_leadership() => {}
                        () = self.fetch_intact_state() => {}
                    }

                    // The peers may be damaged too, and each attempt moves the leadership.
                    idle_attempts = if self.shared.has_idle_damage.get() { idle_attempts + 1 } else { 0 };
                    let wait = self.node.tick * idle_attempts.clamp(1, MAX_ATTEMPTS_COUNTED).pow(2);
                    delay = Some((true, Instant::now() + wait));
                }
            }
        }
    }

    /// Takes a state in memory back to the node's own snapshot, and applies the log again.
    async fn rebuild(&self, index: Index) {
        for attempt in 1.. {
            let Err(error) = self.node.raft.rebuild_state(self.shared.origin.get()).await else { return };
            warn!(node = %self.node.raft.id(), %error, "cannot undo a failed step");
            if attempt == REBUILD_ATTEMPTS {
                let why = format!("{error}. Start the node again");
                return self.node.stop_and_wait(Stopped::NotUndone { index, why }).await;
            }

            // The leader may have sent a snapshot meanwhile.
            sleep(self.node.tick).await;
            if self.shared.findings().broken_at != Some(index.0) || self.shared.is_withdrawn.get() {
                return;
            }
        }
    }

    /// Replaces the state of a replica that has diverged, or stops the node. Returns the cause, unless that was expected.
    async fn repair(&self, is_on_probation: bool) -> Option<Cause> {
        // A later entry may have chosen another state, or the leader may be sending a snapshot.
        self.until_caught_up_or_stuck().await;
        let divergence = self.shared.findings().divergence?;
        let is_rolling_back = self.shared.findings().is_rolling_back;
        let node = self.node.raft.id();
        let index = Index(divergence.index);

        // A step that has failed may have left no state to look at.
        let part = if divergence.cause == Cause::Hash { self.report_arbitrary_hash().await } else { None };
        if let Some(reason) = self.reason_to_stop(divergence, is_on_probation, part) {
            return self.node.stop_and_wait(reason).await;
        }
        if self.replica.read_slowly(View::takes_snapshots).await == Some(false) {
            return self.node.stop_and_wait(Stopped::Diverged { node, index }).await;
        }

        if divergence.cause != Cause::Damage {
            error!(%node, %index, "this node's state is not the confirmed one; it serves nothing until it is repaired");
        }

        // Only the last branch ever completes.
        tokio::select! {
            biased;
            () = self.avoid_leadership() => {}
            () = self.replace_state(divergence) => {}
        }
        Some(divergence.cause).filter(|cause| !is_rolling_back || cause.is_outcome())
    }

    async fn fetch_intact_state(&self) {
        self.move_past_own_snapshot().await;

        let confirmed = Index(self.shared.findings().confirmed());
        if let Err(error) = self.node.raft.replace_state(self.sources(), confirmed).await {
            warn!(node = %self.node.raft.id(), %error, "no peer has sent a state to replace the damaged one");
        }
    }

    async fn until_caught_up_or_stuck(&self) {
        loop {
            let applied = self.node.raft.progress().borrow().applied;
            let has_caught_up =
                timeout(self.node.tick * TICKS_PER_COMPARISON, self.until_caught_up()).await.is_ok();

            // The other members may run the same release, and have stopped already.
            if has_caught_up || self.node.raft.progress().borrow().applied == applied {
                return;
            }
        }
    }

    /// Returns why a repair would not help, or would only hide a faulty release.
    fn reason_to_stop(
        &self,
        divergence: Divergence,
        is_on_probation: bool,
        part: Option<String>,
    ) -> Option<Stopped> {
        let is_alone = self.shared.findings().count.voters == [self.node.raft.id().0];

        // A peer's snapshot would hide a changed `apply`, so a bad release would spread.
        let is_release_wrong = !self.node.has_started.get() && !divergence.is_inherited;
        let is_suspect = is_release_wrong || is_on_probation;

        // An overruled replica fetches a state however often that happens, unless it is starting and its failure
        // contradicts a confirmed hash.
        let is_cause_excused = match divergence.cause {
            Cause::Hash => false,
            Cause::Failure(_) => !is_release_wrong,
            Cause::Choice | Cause::Verdict { .. } | Cause::Damage => true,
        };
        let may_fetch = self.shared.findings().is_rolling_back || is_cause_excused || !is_suspect;
        if may_fetch && !is_alone {
            return None;
        }

        if let Cause::Failure(step) | Cause::Verdict { step, .. } = divergence.cause {
            return Some(self.shared.failures.applied_elsewhere(step));
        }

        let index = Index(divergence.index);
        let is_replaying_own_log = self.has_run_before && divergence.is_in_replay;
        let is_own_past = is_alone || is_replaying_own_log;
        if !self.node.has_started.get() && is_own_past {
            Some(Stopped::StateChanged { index: Some(index), part })
        } else {
            Some(Stopped::Diverged { node: self.node.raft.id(), index })
        }
    }

    /// Hands leadership to a member with the confirmed state, because replies come from the leader. Never returns.
    async fn avoid_leadership(&self) {
        for attempt in 0_u32.. {
            self.until_leading().await;

            let sources = self.sources();
            if let Some(successor) = sources.get(attempt as usize % sources.len().max(1)) {
                let _repeated = self.node.raft.transfer_leadership(Some(*successor)).await;
            }

            // The successor may have diverged too, and hand it back.
            sleep(self.node.tick * attempt.min(TICKS_PER_COMPARISON)).await;
        }
    }

    async fn until_leading(&self) {
        loop {
            let changed = self.node.raft.leader_changed();
            if self.node.term_as_leader().is_some() {
                return;
            }
            changed.await;
        }
    }

    /// Returns once the state has been replaced, by a repair or by the leader's snapshot.
    async fn replace_state(&self, divergence: Divergence) {
        let node = self.node.raft.id();
        let mut restores = self.shared.findings().restores;
        if !divergence.cause.is_outcome() {
            self.set_state_aside(divergence.index).await;
        }
        if self.shared.findings().divergence.is_some_and(|divergence| divergence.may_rebuild) {
            self.rebuild_from_own_log().await;
            restores = self.shared.findings().restores;
        }

        for attempt in 1_u32.. {
            let current = self.shared.findings().clone();
            let is_restored = current.restores != restores;
            let Some(Divergence { index, .. }) = current.divergence.filter(|_| !is_restored) else {
                info!(%node, "this node's state was replaced by the confirmed one");
                return;
            };

            self.move_past_own_snapshot().await;
            let fetched = self.node.raft.replace_state(self.sources(), Index(index)).await;
            let Err(error) = fetched else {
                // The snapshot may have no effect, and for a reason that lasts. So the next attempt waits.
                let restored = self.shared.until(|findings| (findings.restores != restores).then_some(()));
                let delay = self.node.tick / 10 * attempt.min(MAX_ATTEMPTS_COUNTED).pow(2);
                let _retries = timeout(delay, restored).await;
                continue;
            };
            warn!(%node, %error, "{}", self.repair_problem());

            let changed =
                self.shared.until(|findings| (findings.divergence != current.divergence).then_some(()));
            let _retries = timeout(self.node.tick * attempt.min(TICKS_PER_COMPARISON), changed).await;
        }
    }

    /// Undoes a corruption of the memory without a peer. If the result diverges too, the node stands aside.
    async fn rebuild_from_own_log(&self) {
        self.move_past_own_snapshot().await;
        if let Err(error) = self.node.raft.rebuild_state(self.shared.origin.get()).await {
            warn!(node = %self.node.raft.id(), %error, "cannot apply the log again");
        }

        self.shared.update_findings(|findings| {
            findings.divergence.iter_mut().for_each(|divergence| divergence.may_rebuild = false);
        });
    }

    /// Appends an entry if the log ends at this node's snapshot. The store takes only a newer snapshot, and no peer
    /// would have one.
    async fn move_past_own_snapshot(&self) {
        let ends_at_snapshot = self
            .node
            .raft
            .status()
            .await
            .is_ok_and(|status| status.raft.snapshot.index >= status.raft.commit);
        if ends_at_snapshot {
            let _repeated = self.node.raft.propose(Control::Compare(())).await;
            let _until_applied = self.node.raft.read(|_| ()).await;
        }
    }

    /// Returns the other members that have had the confirmed state.
    fn sources(&self) -> Vec<NodeId> {
        let findings = self.shared.findings();
        let mut members = findings.count.confirmed.members.clone();

        // The witness comes first: it has the outcome that the verdict has given the step.
        if let Some(Divergence { cause: Cause::Verdict { witness, .. }, .. }) = findings.divergence {
            members.retain(|member| *member != witness);
            members.insert(0, witness);
        }

        members.into_iter().map(NodeId).filter(|member| *member != self.node.raft.id()).collect()
    }

    pub(super) fn repair_problem(&self) -> Problem {
        let sources: Vec<_> = self.sources().iter().map(ToString::to_string).collect();
        if self.shared.is_damaged.get() {
            let what = format!(
                "this node's state is damaged, and it waits for a snapshot from one of the nodes [{}]",
                sources.join(", ")
            );
            let advice = "Check the disk. If all members are damaged, restore a backup";
            return Problem::new(ProblemKind::Diverged, what, advice);
        }

        let what = format!(
            "this node's state is not the confirmed one, and it waits for a snapshot from one of the nodes [{}]",
            sources.join(", ")
        );
        let advice = "If they no longer run the release that has computed that state, start one with it, until the others \
            are ready. If most members are lost, run `quorate cluster keep-state` for one that serves";
        Problem::new(ProblemKind::Diverged, what, advice)
    }

    /// Takes a snapshot and drops the log, so that no start has to reproduce the entries so far. Returns whether it could.
    pub(super) async fn leave_the_past(&self) -> bool {
        self.guard.drop_log_through(self.node.raft.progress().borrow().applied);
        let saved = self.node.raft.snapshot().await;
        if let Err(error) = &saved {
            warn!(node = %self.node.raft.id(), %error, "cannot save this node's state, so its next start may fail");
        }
        saved.is_ok()
    }

    /// Saves a state that is about to be replaced, for the operator to examine.
    async fn set_state_aside(&self, index: u64) {
        // Saving a state on disk would need a checkpoint of it, and take as long as the repair.
        let Some(dir) = self.node.dir.clone().filter(|_| !self.node.kind.is_on_disk()) else { return };

        let series = Series { dir, prefix: DIVERGED.into(), keep: 1 };
        let save = async {
            self.node.operations.save_in(series, index, self.node.operations.freeze(Source::Own).await?).await
        };
        if let Err(error) = save.await {
            warn!(node = %self.node.raft.id(), %error, "cannot save this node's state before it is replaced");
        }
    }
}
