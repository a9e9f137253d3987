//! Membership reconciliation on the leader (decision 19): initializes the member list from Raft's membership
//! and carries out pending membership changes.
//!
//! The reconciler keeps no state. A request stays in the replicated state until Raft's membership satisfies
//! it, so a new leader continues where the previous one stopped. Commands carry the leader's term, so those
//! of a deposed leader are rejected.

use std::time::Duration;

use quorate_core::{MembershipChange, RoleKind};
use quorate_runtime_tokio::ControlError;
use tokio::time::sleep;
use tracing::{info, warn};

use super::{
    Context, RETRY,
    policy::{Decision, Policy, of_refusal},
    view::{View, Views, newest},
};
use crate::{
    machine::KvError,
    pb::command::{
        CommandError, MemberRecord, MembersState, MembershipWish, RaftMembers, WishEnded,
        members_change::Change,
    },
};

/// Delay after a successful step, to let it take effect.
const STEP_DELAY: Duration = Duration::from_millis(20);

/// Reconciles whenever this node is the leader. `known` lists the other members in its configuration.
pub(super) async fn run(ctx: Context, policy: Policy, known: Vec<MemberRecord>, mut views: Views) {
    let mut leadership = ctx.node.leadership();
    while let Some(view) = newest(&mut views).await {
        let now = *leadership.borrow_and_update();
        if now.role == RoleKind::Leader && ctx.has_work(&view, &known) {
            if ctx.work(now.term.0, policy, &known).await.is_none() {
                sleep(RETRY).await;
            } else {
                sleep(STEP_DELAY).await;
            }
            continue;
        }
        tokio::select! {
            seen = views.changed() => if seen.is_err() { return },
            led = leadership.changed() => if led.is_err() { return },
        }
    }
}

impl Context {
    /// Checks cheaply for work, using a view that may be stale.
    fn has_work(&self, view: &View, known: &[MemberRecord]) -> bool {
        let members = &view.members;
        members.cluster != self.cluster
            || members.wish.is_some()
            || self.unregistered(members, known).is_some()
    }

    /// Performs one step. Returns `None` if it must be retried later.
    async fn work(&self, term: u64, policy: Policy, known: &[MemberRecord]) -> Option<()> {
        // A linearizable read sees everything earlier leaders committed, so no finished step is repeated.
        let members = self.node.read(|machine| machine.members().clone()).await.ok()?;
        let status = self.node.status().await.ok()?;
        let raft = &status.raft;
        if members.cluster != self.cluster {
            if raft.membership_index > raft.commit {
                return None;
            }
            let membership = RaftMembers::of(raft.membership_index, &raft.membership);
            return self.change(term, Change::Raft(membership)).await.then_some(());
        }
        if let Some(unregistered) = self.unregistered(&members, known) {
            return self.change(term, Change::Hearsay(unregistered.clone())).await.then_some(());
        }
        let Some(wish) = members.wish else { return Some(()) };
        let next = match policy.decide(&wish, &status) {
            Decision::Change(op) => {
                info!(node = %self.node.id(), ?op, "changing the membership");
                let change = MembershipChange::new(vec![op]);
                match self.node.change_membership(change).await {
                    // Applying the new membership completes the request.
                    Ok(_) => return Some(()),
                    Err(ControlError::Membership(why)) => of_refusal(&why),
                    Err(why) => {
                        warn!(node = %self.node.id(), %why, ?op, "membership change failed; will retry");
                        return None;
                    }
                }
            }
            next => next,
        };
        match next {
            Decision::Refuse(why) => self.refuse(term, &wish, &why).await.then_some(()),
            Decision::Change(_) | Decision::Nothing => Some(()),
        }
    }

    async fn refuse(&self, term: u64, wish: &MembershipWish, why: &KvError) -> bool {
        let CommandError { code, detail, .. } = why.to_wire();
        let ended = WishEnded { number: wish.number, code, detail };
        info!(node = %self.node.id(), %why, member = wish.id, "rejecting a membership change");
        self.change(term, Change::Refused(ended)).await
    }

    /// Finds a member that has not published its record and whose address is in this node's configuration.
    fn unregistered<'a>(
        &self,
        members: &MembersState,
        known: &'a [MemberRecord],
    ) -> Option<&'a MemberRecord> {
        let mut silent =
            members.members.iter().filter(|member| member.format == 0 && member.peer_urls.is_empty());
        silent.find_map(|silent| {
            known.iter().find(|known| known.id == silent.id && !known.peer_urls.is_empty())
        })
    }
}
