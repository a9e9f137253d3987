//! Runs on the leader (decision 19): initializes the member list from Raft's membership, carries out the
//! pending request, and keeps the [seats](super::seats) filled.
//!
//! The reconciler keeps no state that another leader would need. A request stays in the replicated state until Raft's membership satisfies
//! it, so a new leader continues where the previous one stopped. Updates carry the leader's term, so those of a
//! deposed leader are rejected.

use std::time::Duration;

use quorate_core::{ChangeOp, MembershipChange, RoleKind};
use quorate_runtime_tokio::ControlError;
use tokio::time::sleep;
use tracing::{info, warn};

use super::{
    Client, RETRY,
    attendance::Attendance,
    erased::{AnyRegistry, unproven},
    policy::{Decision, Learners, Policy, after_refusal, replaced_by},
    seats::{Seats, Step},
    view::{View, Views, newest},
};
use crate::members::{Change, MemberList, Outcome, RaftMembers, Record, Request};

/// Delay after a successful step, to let it take effect.
const STEP_DELAY: Duration = Duration::from_millis(20);

/// Reconciles whenever this node is the leader. `known` lists the other members in its configuration. Without `seats`, only
/// the operator demotes and removes members.
pub(super) async fn run(
    client: Client,
    policy: Policy,
    seats: Option<Seats>,
    known: Vec<Record>,
    mut views: Views,
) {
    let mut leadership = client.node.leadership();
    let mut attendance = Attendance::default();
    while let Some(view) = newest(&mut views).await {
        let (now, list) = (*leadership.borrow_and_update(), &view.list);
        let learners =
            Learners { joining: &list.joining, standbys: &list.standbys, unproven: &view.unproven };
        let is_joining = learners.proven().next().is_some();
        let has_work = list.cluster != client.cluster
            || list.pending.is_some()
            || (is_joining && seats.is_none())
            || without_address(list, &known).is_some();

        let is_leader = now.role == RoleKind::Leader;
        if is_leader && has_work {
            let done = step(&client, now.term.0, policy, seats.is_none(), &known).await.is_some();
            sleep(if done { STEP_DELAY } else { RETRY }).await;
            continue;
        }

        let mut pause = None;
        if let Some(seats) = seats.filter(|_| is_leader && list.members.len() > 1) {
            let has_changed = fill_seats(&client, seats, &view, &mut attendance).await.is_some();
            pause = Some(if has_changed || is_joining { STEP_DELAY * 5 } else { seats.election_timeout });
        }

        tokio::select! {
            biased;
            changed = leadership.changed() => if changed.is_err() { return },
            changed = views.changed() => if changed.is_err() { return },
            () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
        }
    }
}

/// Takes the step that `seats` asks for. Returns `None` if there is none, or it has failed.
async fn fill_seats(client: &Client, seats: Seats, view: &View, attendance: &mut Attendance) -> Option<()> {
    let node = &client.node;
    let status = node.status().await.ok()?;
    attendance.sample(&status, seats.election_timeout);

    // The view is free, but may be old.
    seats.decide(&attendance.members(&status, &view.list, &view.unproven))?;
    let read = |registry: &dyn AnyRegistry| {
        registry.has_standbys().then(|| (registry.member_list().clone(), unproven(registry)))
    };
    let (list, unproven) = client.read(read).await.ok()??;

    // Otherwise the list may not reflect Raft's membership.
    let was_settled =
        status.raft.membership_index <= status.raft.commit && !status.raft.membership.is_joint();
    let is_unchanged = node.status().await.ok()?.raft.membership == status.raft.membership;
    if list.pending.is_some() || !was_settled || !is_unchanged {
        return None;
    }

    let step = seats.decide(&attendance.members(&status, &list, &unproven))?;
    info!(node = %node.id(), "{}", step.describe());
    match step {
        Step::Request(kind, id) => {
            let request = Request { kind: kind.into(), id: id.0, ..Request::default() };
            client.attempt(status.raft.term.0, Change::Request(request)).await.then_some(())
        }
        Step::Change(ops) => node.change_membership(MembershipChange::new(ops)).await.ok().map(drop),
    }
}

/// Performs one step. Returns `None` if it must be retried later.
async fn step(client: &Client, term: u64, policy: Policy, promotes: bool, known: &[Record]) -> Option<()> {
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

    let learners = Learners { joining: &list.joining, standbys: &list.standbys, unproven: &unproven };
    let Some(request) = &list.pending else {
        // The view that started this step may be older than the last promotion.
        let Some(op) = learners.promotion(&status).filter(|_| promotes) else {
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
