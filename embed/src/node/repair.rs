//! Repairs a replica that has departed from the confirmed state, or stops it (decision 51).

use std::future::pending;

use quorate_core::{Index, NodeId};
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info, warn};

use super::{confirmation::TICKS_PER_COMPARISON, shared::NodeShared};
use crate::{
    confirm::{Cause, Departure, Standing},
    error::{ROLL_BACK, Stopped},
    problem::{Problem, ProblemKind},
    replica::Control,
};

/// A replica that departs again within this many ticks of a repair stops. Its release or its machine is at fault.
const PROBATION_TICKS: u32 = 600;

/// A node that adopts the confirmed state chooses a member's once it has got no confirmed snapshot for this many ticks.
const TICKS_BEFORE_CHOICE: u32 = TICKS_PER_COMPARISON;

/// The pause after a snapshot that has had no effect grows with the square of the attempts, up to about a minute.
const MAX_ATTEMPTS_COUNTED: u32 = 25;

impl NodeShared {
    /// Handles each departure. Never returns.
    pub(super) async fn repair_forever(&self) {
        let mut repaired_at: Option<Instant> = None;
        loop {
            let Departure { index, cause, .. } = self.monitor.until(|standing| standing.departure).await;
            let node = self.raft.id();

            let keeps_own_state = !self.policy.stops && !cause.is_binding();
            if keeps_own_state {
                error!(%node, %index, "this node serves another state than its cluster has confirmed");
                let has_ended = |standing: &Standing| {
                    standing.departure.is_none_or(|departure| departure.cause.is_binding()).then_some(())
                };
                self.monitor.until(has_ended).await;
                self.leave_the_past().await;
                continue;
            }

            // A later entry may have chosen another state, or the leader may be sending a snapshot.
            self.until_caught_up_or_stuck().await;
            let Some(departure) = self.monitor.standing().departure else { continue };

            let is_on_probation =
                repaired_at.is_some_and(|at| at.elapsed() < self.policy.tick * PROBATION_TICKS);
            if let Some(reason) = self.reason_to_stop(departure, is_on_probation) {
                return self.stop_and_wait(reason).await;
            }

            let takes_snapshots = self.read_slowly(|replica| replica.takes_snapshots()).await;
            if takes_snapshots == Some(false) {
                return self.stop_and_wait(Stopped::Diverged { node, index: Index(index) }).await;
            }

            if departure.cause != Cause::Damage {
                error!(%node, %index, "this node's state is not the confirmed one; it serves nothing until it has a peer's");
            }

            let began = Instant::now();
            // Only the last branch ever completes. The others run for as long as the repair does.
            tokio::select! {
                biased;
                () = self.avoid_leadership() => {}
                () = self.end_disputes(), if self.policy.adopts => {}
                () = self.announce_if_rolled_back() => {}
                () = self.replace_state(departure) => {}
            }

            match departure.cause {
                Cause::Hash => repaired_at = Some(Instant::now()),
                Cause::Choice | Cause::Damage => {}
                // A client may repeat the command, and each repair costs a peer a snapshot.
                Cause::Failure(_) | Cause::Verdict { .. } => {
                    sleep(began.elapsed().min(self.policy.tick * TICKS_PER_COMPARISON)).await;
                }
            }
        }
    }

    /// Replaces tables whose damage no command has needed yet. They serve until a peer's have arrived. Never returns.
    pub(super) async fn repair_idle_damage(&self) {
        let monitor = &self.monitor;
        loop {
            monitor.until(|_| monitor.has_idle_damage.get().then_some(())).await;

            for attempt in (1_u32..).take_while(|_| monitor.has_idle_damage.get()) {
                // Any other repair ends this damage too.
                if !monitor.is_withdrawn.get() {
                    tokio::select! {
                        biased;
                        () = self.avoid_leadership() => {}
                        () = self.fetch_intact_state() => {}
                    }
                }

                // The peers may be damaged too, and each attempt moves the leadership.
                sleep(self.policy.tick * attempt.min(MAX_ATTEMPTS_COUNTED).pow(2)).await;
            }
        }
    }

    async fn fetch_intact_state(&self) {
        self.move_past_own_snapshot().await;

        let confirmed = Index(self.monitor.standing().confirmed());
        if let Err(error) = self.raft.replace_state(self.sources(), confirmed).await {
            warn!(node = %self.raft.id(), %error, "no peer has sent a state to replace the damaged one");
        }
    }

    async fn until_caught_up_or_stuck(&self) {
        loop {
            let applied = self.raft.progress().borrow().applied;
            let has_caught_up =
                timeout(self.policy.tick * TICKS_PER_COMPARISON, self.until_caught_up()).await.is_ok();

            // The other members may run the same release, and have stopped already.
            if has_caught_up || self.raft.progress().borrow().applied == applied {
                return;
            }
        }
    }

    /// Returns why a repair would not help, or would only hide a faulty release.
    fn reason_to_stop(&self, departure: Departure, is_on_probation: bool) -> Option<Stopped> {
        let is_alone = self.monitor.standing().count.voters == [self.raft.id().0];

        // A peer's snapshot would hide a changed `apply`, so a bad release would spread (decision 51).
        let is_release_wrong = !self.has_started.get() && !departure.is_inherited;
        let is_suspect = is_release_wrong || is_on_probation;

        // An overruled replica fetches a state however often that happens, unless it is starting and its failure
        // contradicts a confirmed hash (decision 53).
        let is_cause_excused = match departure.cause {
            Cause::Hash => false,
            Cause::Failure(_) => !is_release_wrong,
            Cause::Choice | Cause::Verdict { .. } | Cause::Damage => true,
        };
        let may_fetch = self.policy.adopts || is_cause_excused || !is_suspect;
        if may_fetch && !is_alone {
            return None;
        }

        if let Cause::Failure(step) | Cause::Verdict { step, .. } = departure.cause
            && !self.policy.adopts
        {
            let why = format!(
                "{}, but the cluster has applied that step. Run the release that has, without `QUORATE_SKIP`. {ROLL_BACK}",
                self.explain_failure(step)
            );
            return Some(Stopped::Incompatible { why });
        }

        let index = Index(departure.index);
        if is_alone && self.policy.adopts {
            let why = format!(
                "it does not reproduce the state at index {index}, and has no peer to adopt it from. Start the \
                 release that has computed that state once with `adopt_confirmed_state(true)` and shut it down, \
                 which saves the state"
            );
            return Some(Stopped::Incompatible { why });
        }

        let is_replaying_own_log = self.has_run_before && departure.is_in_replay;
        let is_own_past = is_alone || is_replaying_own_log;
        if !self.has_started.get() && is_own_past {
            Some(Stopped::StateChanged { index: Some(index), part: None })
        } else {
            Some(Stopped::Diverged { node: self.raft.id(), index })
        }
    }

    /// Hands leadership to a member with the confirmed state, because replies come from the leader. Never returns.
    async fn avoid_leadership(&self) {
        for attempt in 0_u32.. {
            self.until_leading().await;

            let sources = self.sources();
            if let Some(successor) = sources.get(attempt as usize % sources.len().max(1)) {
                let _repeated = self.raft.transfer_leadership(Some(*successor)).await;
            }

            // The successor may have departed too, and hand it back.
            sleep(self.policy.tick * attempt.min(TICKS_PER_COMPARISON)).await;
        }
    }

    async fn until_leading(&self) {
        loop {
            let changed = self.raft.leader_changed();
            if self.term_as_leader().is_some() {
                return;
            }
            changed.await;
        }
    }

    /// In a rollback, stops the newer release from proposing more commands that this one cannot decode. Never returns.
    async fn announce_if_rolled_back(&self) {
        let is_rollback = self.policy.adopts && self.release <= self.monitor.version();
        if is_rollback {
            self.announce().await;
        }
        pending::<()>().await;
    }

    /// Returns once the state has been replaced, by a repair or by the leader's snapshot.
    async fn replace_state(&self, departure: Departure) {
        let node = self.raft.id();
        let restores = self.monitor.standing().restores;
        if !departure.cause.is_outcome() {
            self.set_state_aside(departure.index).await;
        }

        let mut waiting_since = Instant::now();
        for attempt in 1_u32.. {
            let current = self.monitor.standing().clone();
            let is_restored = current.restores != restores;
            let Some(Departure { index, .. }) = current.departure.filter(|_| !is_restored) else {
                info!(%node, "this node's state was replaced by the confirmed one");
                return;
            };

            self.move_past_own_snapshot().await;
            let fetched = self.raft.replace_state(self.sources(), Index(index)).await;
            let Err(error) = fetched else {
                // The snapshot may have no effect, and for a reason that lasts. So the next attempt waits.
                let restored = self.monitor.until(|standing| (standing.restores != restores).then_some(()));
                let pause = self.policy.tick / 10 * attempt.min(MAX_ATTEMPTS_COUNTED).pow(2);
                let _retries = timeout(pause, restored).await;
                continue;
            };
            warn!(%node, %error, "{}", self.repair_problem());

            let may_choose = self.policy.adopts || departure.cause.is_outcome();
            if may_choose && waiting_since.elapsed() >= self.policy.tick * TICKS_BEFORE_CHOICE {
                self.choose_remaining_state().await;
                waiting_since = Instant::now();
            }

            let changed =
                self.monitor.until(|standing| (standing.departure != current.departure).then_some(()));
            let _retries = timeout(self.policy.tick * attempt.min(TICKS_PER_COMPARISON), changed).await;
        }
    }

    /// Appends an entry if the log ends at this node's snapshot. The store takes only a newer snapshot, and no peer
    /// would have one.
    async fn move_past_own_snapshot(&self) {
        let ends_at_snapshot =
            self.raft.status().await.is_ok_and(|status| status.raft.snapshot.index >= status.raft.commit);
        if ends_at_snapshot {
            let _repeated = self.raft.propose(Control::Compare(())).await;
            let _until_applied = self.raft.read(|_| ()).await;
        }
    }

    /// Chooses a state in each dispute that lasts. Never returns.
    ///
    /// Halfway through a rollback, the two releases tie, and this node has no state to vote with.
    async fn end_disputes(&self) {
        loop {
            self.monitor.until(|standing| standing.is_disputed().then_some(())).await;

            let is_settled = self.monitor.until(|standing| (!standing.is_disputed()).then_some(()));
            if timeout(self.policy.tick, is_settled).await.is_err() {
                self.choose_remaining_state().await;
            }
        }
    }

    /// In a rollback, the members that can reproduce the confirmed state may no longer be a majority. Keeps the state of
    /// one that has not departed from it.
    async fn choose_remaining_state(&self) {
        let count = self.monitor.standing().count.clone();
        if count.hold.is_some() {
            return;
        }

        let reports = count.open.iter().flat_map(|comparison| &comparison.reports);
        let members = reports.filter(|report| report.hash.is_some()).map(|report| NodeId(report.node));

        // Prefer the leader's state, so that the replies that it has given still hold.
        let leader = self.raft.leadership().borrow().leader;
        let Some(member) = members.max_by_key(|member| Some(*member) == leader) else { return };

        if let Err(error) = self.keep_state_unless_departed(member).await {
            warn!(node = %self.raft.id(), %error, "the state of node {member} could not be adopted");
        }
    }

    /// Returns the other members that have had the confirmed state.
    fn sources(&self) -> Vec<NodeId> {
        let standing = self.monitor.standing();
        let mut members = standing.count.confirmed.members.clone();

        // The witness comes first: it has the outcome that the verdict has given the step.
        if let Some(Departure { cause: Cause::Verdict { witness, .. }, .. }) = standing.departure {
            members.retain(|member| *member != witness);
            members.insert(0, witness);
        }

        members.into_iter().map(NodeId).filter(|member| *member != self.raft.id()).collect()
    }

    pub(super) fn repair_problem(&self) -> Problem {
        let sources: Vec<_> = self.sources().iter().map(ToString::to_string).collect();
        if self.monitor.is_damaged.get() {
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

    /// Takes a snapshot and drops the log, so that no start replays the entries at which this node has gone on with
    /// another state than the confirmed one.
    pub(super) async fn leave_the_past(&self) {
        self.guard.drop_log_through(self.raft.progress().borrow().applied);
        if let Err(error) = self.raft.snapshot().await {
            warn!(node = %self.raft.id(), %error, "cannot save this node's state, so its next start may fail");
        }
    }
}
