//! Chooses one member's state, and makes sure that every hold ends (decision 51).

use quorate_core::NodeId;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::shared::NodeShared;
use crate::{
    confirm::Hold,
    error::{Error, Result},
    members::MembershipError,
    replica::{Control, EndHold, Keep},
};

/// The leader ends a hold after this many ticks, in case its member is stuck. A large state may need longer, so each
/// time doubles the next limit.
const FIRST_LIMIT_TICKS: u32 = 30;

/// How often the chosen member proposes its report before it gives up.
const REPORT_ATTEMPTS: u32 = 3;

impl NodeShared {
    /// Implements [`Node::keep_state`](crate::Node::keep_state).
    pub(super) async fn keep_state(&self, member: NodeId) -> Result<()> {
        self.keep(Keep { member: member.0, may_have_departed: true }).await
    }

    /// Like [`NodeShared::keep_state`], unless that would change a confirmed state.
    pub(super) async fn keep_state_unless_departed(&self, member: NodeId) -> Result<()> {
        self.keep(Keep { member: member.0, may_have_departed: false }).await
    }

    async fn keep(&self, keep: Keep) -> Result<()> {
        let member = NodeId(keep.member);

        self.raft.read(|_| ()).await?;
        let before = self.monitor.standing().count.clone();
        let is_member = before.voters.contains(&member.0) || before.learners.contains(&member.0);
        if !is_member {
            return Err(MembershipError::NotFound.into());
        }

        let unknown = |error| Error::Unknown(format!("it is unknown whether the state was chosen: {error}"));
        self.raft.propose(Control::Keep(keep)).await?;
        self.raft.read(|_| ()).await.map_err(unknown)?;

        // The hold may have begun at any index after this one.
        let began = before.latest();
        let outcome = self
            .monitor
            .until(|standing| (!standing.is_choosing()).then_some(standing.count.obsolete > began));
        let is_chosen = tokio::select! {
            biased;
            is_chosen = outcome => is_chosen,
            stopped = self.raft.stopped() => return Err(Error::Unknown(stopped.to_string())),
        };

        if !is_chosen {
            let why = format!("node {member} has not written a snapshot of its state; check that it runs");
            return Err(Error::Unavailable(why));
        }
        Ok(())
    }

    /// Does this node's part in each hold. Never returns.
    pub(super) async fn tend_holds(&self) {
        let mut limit = self.policy.tick * FIRST_LIMIT_TICKS;
        loop {
            let hold = self.monitor.until(|standing| standing.hold().cloned()).await;
            let tend = async {
                if hold.node == self.raft.id().0 {
                    self.finish_own(&hold).await;
                } else {
                    let deadline = Instant::now() + limit;
                    self.until_abandoned(&hold, deadline).await;
                    if Instant::now() >= deadline {
                        limit = limit.saturating_mul(2);
                    }
                }
                self.end_hold(&hold, 0).await;
            };

            tokio::select! {
                biased;
                () = self.until_ended(&hold) => {}
                () = tend => {}
            }
        }
    }

    /// Returns once nothing on this node is going to end its hold.
    async fn finish_own(&self, hold: &Hold) {
        if !hold.keeps_state {
            // Wait for a running switch. If there is none, the hold is that of an earlier run, or of an attempt that has
            // timed out.
            drop(self.switching.lock().await);
            return;
        }

        // The member may have been rolled back since the report for which it was chosen.
        if !hold.may_have_departed && self.monitor.standing().departure.is_some() {
            return;
        }

        // A confirmation would let the undecided step stand, although this state lacks its effect.
        if !self.monitor.standing().is_decided() {
            return;
        }

        // The others fetch this snapshot, so it must exist before they give up their states.
        let node = self.raft.id();
        self.monitor.set_chosen_at(hold.index);
        if let Err(error) = self.raft.snapshot().await {
            warn!(%node, %error, "this node's state cannot be kept");
            return;
        }

        info!(%node, "this node's state replaces any other");
        for _ in 0..REPORT_ATTEMPTS {
            let Some(report) = self.monitor.standing().report(node.0, hold.index) else { return };
            let _repeated = self.raft.propose(Control::Report(report)).await;
            sleep(self.policy.tick).await;
        }
    }

    /// Returns once this node leads, and the member of the hold is silent or late.
    async fn until_abandoned(&self, hold: &Hold, deadline: Instant) {
        loop {
            let term = self.term_as_leader();
            sleep(self.policy.tick).await;

            // A new leader has heard from nobody yet.
            let has_led_for_a_tick = term.is_some() && term == self.term_as_leader();
            if !has_led_for_a_tick {
                continue;
            }

            let Ok(status) = self.raft.status().await else { continue };
            let is_late = Instant::now() >= deadline;
            let is_silent = !status.answering.contains(&NodeId(hold.node));
            if is_late || is_silent {
                warn!(node = %self.raft.id(), "resuming commands, because node {} has not done so", hold.node);
                return;
            }
        }
    }

    /// Ends the hold, with a switch to `version` unless that is 0.
    pub(super) async fn end_hold(&self, hold: &Hold, version: u32) {
        let end = EndHold { hold: hold.index, switch_to: version };
        loop {
            let _repeated = self.raft.propose(Control::EndHold(end)).await;
            if timeout(self.policy.tick, self.until_ended(hold)).await.is_ok() {
                return;
            }
        }
    }

    pub(super) async fn until_ended(&self, hold: &Hold) {
        self.monitor.until(|standing| (standing.hold() != Some(hold)).then_some(())).await;
    }
}
