//! Runs on the leader (decision 19): initializes the member list from Raft's membership and carries out the
//! pending request.
//!
//! The reconciler keeps no state. A request stays in the replicated state until Raft's membership satisfies
//! it, so a new leader continues where the previous one stopped. Updates carry the leader's term, so those of a
//! deposed leader are rejected.

use std::time::Duration;

use quorate_core::{ChangeOp, MembershipChange, RoleKind};
use quorate_runtime_tokio::ControlError;
use tokio::time::sleep;
use tracing::{info, warn};

use super::{
    Client, RETRY,
    erased::unproven,
    policy::{Decision, Learners, Policy, after_refusal, replaced_by},
    view::{Views, newest},
};
use crate::members::{Change, MemberList, Outcome, RaftMembers, Record};

/// Delay after a successful step, to let it take effect.
const STEP_DELAY: Duration = Duration::from_millis(20);

/// Reconciles whenever this node is the leader. `known` lists the other members in its configuration.
pub(super) async fn run(client: Client, policy: Policy, known: Vec<Record>, mut views: Views) {
    let mut leadership = client.node.leadership();
    while let Some(view) = newest(&mut views).await {
        let (now, list) = (*leadership.borrow_and_update(), &view.list);
        let has_work = list.cluster != client.cluster
            || list.pending.is_some()
            || Learners { joining: &list.joining, unproven: &view.unproven }.proven().next().is_some()
            || without_address(list, &known).is_some();
        if now.role == RoleKind::Leader && has_work {
            let done = step(&client, now.term.0, policy, &known).await.is_some();
            sleep(if done { STEP_DELAY } else { RETRY }).await;
            continue;
        }
        tokio::select! {
            biased;
            changed = leadership.changed() => if changed.is_err() { return },
            changed = views.changed() => if changed.is_err() { return },
        }
    }
}

/// Performs one step. Returns `None` if it must be retried later.
async fn step(client: &Client, term: u64, policy: Policy, known: &[Record]) -> Option<()> {
    let node = &client.node;
    // A linearizable read sees everything earlier leaders committed, so no finished step is repeated.
    let (list, unproven) =
        client.read(|registry| (registry.member_list().clone(), unproven(registry))).await.ok()?;
    let status = node.status().await.ok()?;
    let raft = &status.raft;
    if list.cluster != client.cluster {
        if raft.membership_index > raft.commit {
            return None;
        }
        let members = RaftMembers::of(raft.membership_index, &raft.membership);
        return client.attempt(term, Change::Initialize(members)).await.then_some(());
    }
    if let Some(record) = without_address(&list, known) {
        return client.attempt(term, Change::PublishOnBehalf(record.clone())).await.then_some(());
    }

    let learners = Learners { joining: &list.joining, unproven: &unproven };
    let Some(request) = &list.pending else {
        // The view that started this step may be older than the last promotion.
        let Some(op) = learners.promotion(&status) else {
            return learners.proven().next().is_none().then_some(());
        };
        info!(node = %node.id(), ?op, "changing the membership");
        return node.change_membership(MembershipChange::new(vec![op])).await.ok().map(drop);
    };
    let replaced = replaced_by(request, &list.members);
    let next = match policy.decide(request, replaced, learners, &status) {
        Decision::Change(op) => {
            info!(node = %node.id(), ?op, "changing the membership");
            let ops = Vec::from_iter(replaced.map(ChangeOp::Remove).into_iter().chain([op]));
            match node.change_membership(MembershipChange::new(ops)).await {
                // Applying the new membership completes the request.
                Ok(_) => return Some(()),
                Err(ControlError::Membership(why)) => after_refusal(&why),
                Err(why) => {
                    warn!(node = %node.id(), %why, ?op, "membership change failed; will retry");
                    return None;
                }
            }
        }
        next => next,
    };
    let Decision::Refuse(why) = next else { return Some(()) };
    info!(node = %node.id(), %why, member = request.id, "rejecting a membership change");
    let (code, detail) = why.code();
    let outcome = Outcome { number: request.number, code, detail: detail.into() };
    client.attempt(term, Change::Reject(outcome)).await.then_some(())
}

/// Finds a member that has no address in `list` but has one in `known`, and returns the latter record.
pub(crate) fn without_address<'a>(list: &MemberList, known: &'a [Record]) -> Option<&'a Record> {
    let mut silent = list.members.iter().filter(|member| member.version == 0 && member.peer_urls.is_empty());
    silent.find_map(|silent| known.iter().find(|known| known.id == silent.id && !known.peer_urls.is_empty()))
}
