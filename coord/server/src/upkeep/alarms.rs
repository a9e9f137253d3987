//! Raises etcd's alarms: NOSPACE when the state exceeds this node's quota, and CORRUPT when replicas diverge.

use std::{collections::BTreeSet, time::Duration};

use quorate_coord_api::pb::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use quorate_coord_machine::Command;
use quorate_core::NodeId;
use tokio::time::{sleep, timeout};
use tracing::{error, warn};

use super::{
    Context, RETRY,
    view::{View, Views, newest},
};

/// Followers wait this long so that the leader normally raises the only alarm. They act if the leader has a
/// larger quota.
const FOLLOWER_DELAY: Duration = Duration::from_secs(2);

/// Maximum wait for compacted versions to be freed. It is bounded because compactions can follow each other.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for enough reports to tell which of two replicas is wrong.
const TIE_BREAK_DELAY: Duration = Duration::from_secs(5);

/// Raises NOSPACE while the state exceeds the quota, and raises it again if it is disarmed too early.
pub(super) async fn watch_space(ctx: Context, quota: u64, mut views: Views) {
    let is_due = |view: &View| {
        let raised = view.alarms.iter().any(|raised| raised.alarm() == AlarmType::Nospace);
        view.current && view.bytes > quota && !raised
    };
    while let Some(view) = newest(&mut views).await {
        if is_due(&view) {
            if !ctx.leads() {
                sleep(FOLLOWER_DELAY).await;
            }
            let tidy = views.wait_for(|view| view.as_ref().is_some_and(|view| view.tidy));
            drop(timeout(SWEEP_TIMEOUT, tidy).await);
            if newest(&mut views).await.is_some_and(|view| is_due(&view)) {
                warn!(node = %ctx.node.id(), bytes = view.bytes, quota, "the state exceeds the quota: raising NOSPACE");
                ctx.raise(AlarmType::Nospace, ctx.node.id()).await;
                // Give the alarm time to appear in the view.
                sleep(RETRY).await;
            }
            continue;
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Raises CORRUPT for replicas that diverge
/// ([`Node::divergences`](quorate_runtime_tokio::Node::divergences)).
pub(super) async fn watch_replicas(ctx: Context) {
    let mut divergences = ctx.node.divergences();
    let mut raised = BTreeSet::new();
    loop {
        let mut found = divergences.borrow_and_update().clone();
        if found.iter().any(|found| found.minority.is_empty()) {
            // A third replica's report may still break the tie.
            sleep(TIE_BREAK_DELAY).await;
            found = divergences.borrow_and_update().clone();
        }
        for divergence in found {
            let wrong = match &divergence.minority[..] {
                [] => vec![divergence.node],
                minority => minority.to_vec(),
            };
            for id in wrong {
                if !raised.contains(&(id, divergence.first_different)) {
                    error!(node = %ctx.node.id(), %divergence, "replicas have diverged: raising CORRUPT for node {id}");
                    while !ctx.raise(AlarmType::Corrupt, id).await {
                        sleep(RETRY).await;
                    }
                    raised.insert((id, divergence.first_different));
                }
            }
        }
        if divergences.changed().await.is_err() {
            return;
        }
    }
}

impl Context {
    async fn raise(&self, alarm: AlarmType, member: NodeId) -> bool {
        let action = AlarmAction::Activate.into();
        self.propose(Command::Alarm(AlarmRequest { action, member_id: member.0, alarm: alarm.into() })).await
    }
}
