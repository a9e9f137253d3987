//! Runs on the leader (decision 19): initializes the member list from Raft's membership, carries out the
//! pending request, and replaces silent voters with [standbys](super::standbys).
//!
//! The reconciler keeps no state that another leader would need. A request stays in the replicated state until Raft's
//! membership satisfies it, so a new leader continues where the previous one stopped. Updates carry the leader's term,
//! so those of a deposed leader are rejected.

use std::{sync::Arc, time::Duration};

use quorate_core::{ChangeOp, MembershipChange, NodeId, RoleKind};
use quorate_runtime_tokio::{ControlError, NodeStatus};
use tokio::time::sleep;
use tracing::{info, warn};

use super::{
    Client, Clock, RETRY,
    erased::unproven,
    liveness::Liveness,
    micros,
    policy::{Decision, Learners, Policy, after_refusal, replaced_by},
    standbys::{StandbyRule, Step},
    view::{View, Views, newest},
};
use crate::members::{Beginning, Change, MemberList, Outcome, Record, Request};

/// Delay after a successful step, to let it take effect.
const STEP_DELAY: Duration = Duration::from_millis(20);

/// Reconciles whenever this node is the leader. `known` lists the other members in its configuration. Without `standby_rule`, only
/// the operator demotes and removes members.
pub(super) async fn run(
    client: Client,
    policy: Policy,
    standby_rule: Option<StandbyRule>,
    known: Vec<Record>,
    clock: Arc<dyn Clock>,
    mut views: Views,
) {
    let mut leadership = client.node.leadership();
    let mut liveness = Liveness::default();
    // With a standby rule, `apply_standby_rule` promotes the new members instead.
    let promotes = standby_rule.is_none();

    while let Some(view) = newest(&mut views).await {
        let current = *leadership.borrow_and_update();
        let is_leader = current.role == RoleKind::Leader;

        let list = &view.list;
        let learners = Learners::of(list, &view.unproven);
        let has_proven_joiner = learners.proven().next().is_some();
        let must_promote = has_proven_joiner && promotes;
        let has_work = !client.is_initialized(list)
            || list.pending.is_some()
            || must_promote
            || without_address(list, &known).is_some();

        if is_leader && has_work {
            let has_succeeded = step(&client, current.term.0, policy, promotes, &known, &*clock).await;
            sleep(if has_succeeded { STEP_DELAY } else { RETRY }).await;
            continue;
        }

        let mut pause = None;
        if let Some(standby_rule) = standby_rule
            && is_leader
            && list.members.len() > 1
        {
            let has_changed = apply_standby_rule(&client, standby_rule, &view, &mut liveness).await;
            pause = Some(if has_changed || has_proven_joiner {
                STEP_DELAY * 5
            } else {
                standby_rule.election_timeout
            });
        }

        tokio::select! {
            biased;
            changed = leadership.changed() => if changed.is_err() { return },
            changed = views.changed() => if changed.is_err() { return },
            () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
        }
    }
}

/// Takes the step that `standby_rule` asks for. Returns `false` if there is none, or it has failed.
async fn apply_standby_rule(
    client: &Client,
    standby_rule: StandbyRule,
    view: &View,
    liveness: &mut Liveness,
) -> bool {
    let node = &client.node;
    let Ok(status) = node.status().await else { return false };
    liveness.sample(&status, standby_rule.election_timeout);

    // The view costs nothing, but may be old. It only tells whether a linearizable read is worthwhile.
    if standby_rule.decide(&liveness.members(&status, &view.list, &view.unproven)).is_none() {
        return false;
    }
    let read = client.read(|registry| (registry.member_list().clone(), unproven(registry)));
    let Ok((list, unproven)) = read.await else { return false };

    // The list is sure to reflect Raft's membership only if that was settled before the read, and is unchanged.
    let Ok(status_after) = node.status().await else { return false };
    let was_settled =
        status.raft.membership_index <= status.raft.commit && !status.raft.membership.is_joint();
    let is_unchanged = status_after.raft.membership == status.raft.membership;
    if list.pending.is_some() || !was_settled || !is_unchanged {
        return false;
    }

    let Some(step) = standby_rule.decide(&liveness.members(&status, &list, &unproven)) else { return false };
    info!(node = %node.id(), "{}", step.describe());
    match step {
        Step::Request(kind, id) => {
            let request = Request { kind: kind.into(), id: id.0, ..Request::default() };
            client.attempt(status.raft.term.0, Change::Request(request)).await
        }
        Step::Change(ops) => node.change_membership(MembershipChange::new(ops)).await.is_ok(),
    }
}

/// Performs one step. Returns `false` if it must be retried later.
async fn step(
    client: &Client,
    term: u64,
    policy: Policy,
    promotes: bool,
    known: &[Record],
    clock: &dyn Clock,
) -> bool {
    // A linearizable read sees everything earlier leaders committed, so no finished step is repeated.
    let read = client.read(|registry| (registry.member_list().clone(), unproven(registry)));
    let Ok((list, unproven)) = read.await else { return false };
    let Ok(status) = client.node.status().await else { return false };

    if !client.is_initialized(&list) {
        let now = micros(clock.wall());
        let is_in_term = status.raft.term.0 == term;
        return is_in_term && client.initialize(&status.raft, Beginning { requested_at: now, now }).await;
    }

    if let Some(record) = without_address(&list, known) {
        return client.attempt(term, Change::PublishOnBehalf(record.clone())).await;
    }

    let learners = Learners::of(&list, &unproven);
    let Some(request) = &list.pending else {
        return promote_joiner(client, learners, &status, promotes).await;
    };

    let replaced = replaced_by(request, &list.members);
    let decision = policy.decide(request, replaced, learners, &status);
    carry_out(client, term, request, replaced, decision).await
}

/// Promotes a new voter, if one is ready and the reconciler `promotes`. Returns `false` if this must be retried later.
async fn promote_joiner(
    client: &Client,
    learners: Learners<'_>,
    leader: &NodeStatus,
    promotes: bool,
) -> bool {
    if promotes && let Some(op) = learners.promotion(leader) {
        info!(node = %client.node.id(), ?op, "changing the membership");
        let result = client.node.change_membership(MembershipChange::new(vec![op])).await;
        return result.is_ok();
    }

    // There may be nobody left to promote: the view that started this step may be older than the last promotion.
    learners.proven().next().is_none()
}

/// Carries out the decision on the pending `request`. Returns `false` if this must be retried later.
async fn carry_out(
    client: &Client,
    term: u64,
    request: &Request,
    replaced: Option<NodeId>,
    mut decision: Decision,
) -> bool {
    let node = &client.node;
    if let Decision::Change(op) = decision {
        info!(node = %node.id(), ?op, "changing the membership");
        let ops = match replaced {
            Some(old) => vec![ChangeOp::Remove(old), op],
            None => vec![op],
        };

        match node.change_membership(MembershipChange::new(ops)).await {
            // Applying the new membership completes the request.
            Ok(_) => return true,
            Err(ControlError::Membership(why)) => decision = after_refusal(&why),
            Err(why) => {
                warn!(node = %node.id(), %why, ?op, "membership change failed; will retry");
                return false;
            }
        }
    }

    let Decision::Refuse(why) = decision else { return true };
    info!(node = %node.id(), %why, member = request.id, "rejecting a membership change");
    let (code, detail) = why.code();
    let outcome = Outcome { number: request.number, code, detail: detail.into() };
    client.attempt(term, Change::Reject(outcome)).await
}

/// Finds a member that has no address in `list` but has one in `known`, and returns the latter record.
pub(crate) fn without_address<'a>(list: &MemberList, known: &'a [Record]) -> Option<&'a Record> {
    let mut unpublished =
        list.members.iter().filter(|member| member.protocol == 0 && member.peer_urls.is_empty());
    unpublished
        .find_map(|member| known.iter().find(|record| record.id == member.id && !record.peer_urls.is_empty()))
}
