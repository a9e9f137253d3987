//! Raises the alarms that etcd has: NOSPACE when the state has grown over this node's quota, CORRUPT when replicas differ.

use std::{collections::BTreeSet, time::Duration};

use quorate_core::NodeId;
use tokio::time::{sleep, timeout};
use tracing::{error, warn};

use super::{
    Duty, RETRY,
    view::{View, Views, newest},
};
use crate::{
    machine::Command,
    pb::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
};

/// The leader notices first, so that one alarm says it for all. Others are there for the case that it has a larger quota.
const PRECEDENCE: Duration = Duration::from_secs(2);

/// How long to wait for what is compacted to be freed. Not for ever: one compaction may follow the other.
const TIDYING: Duration = Duration::from_secs(10);

/// How long to wait for it to be known which of two replicas is wrong.
const VERDICT: Duration = Duration::from_secs(5);

/// Looks at how much the state takes. As long as it is over the quota, an alarm that is ended is raised again.
pub(super) async fn watch_space(duty: Duty, quota: u64, mut views: Views) {
    let is_due = |view: &View| {
        let raised = view.alarms.iter().any(|raised| raised.alarm() == AlarmType::Nospace);
        view.current && view.bytes > quota && !raised
    };
    while let Some(view) = newest(&mut views).await {
        if is_due(&view) {
            if !duty.leads() {
                sleep(PRECEDENCE).await;
            }
            let tidy = views.wait_for(|view| view.as_ref().is_some_and(|view| view.tidy));
            drop(timeout(TIDYING, tidy).await);
            if newest(&mut views).await.is_some_and(|view| is_due(&view)) {
                warn!(node = %duty.node.id(), bytes = view.bytes, quota, "the state is over the quota: raising NOSPACE");
                duty.raise(AlarmType::Nospace, duty.node.id()).await;
                // Until it is seen.
                sleep(RETRY).await;
            }
            continue;
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Waits for replicas that are found to differ ([`Node::divergences`](quorate_runtime_tokio::Node::divergences)).
pub(super) async fn watch_replicas(duty: Duty) {
    let mut divergences = duty.node.divergences();
    let mut raised = BTreeSet::new();
    loop {
        let mut found = divergences.borrow_and_update().clone();
        if found.iter().any(|found| found.minority.is_empty()) {
            // What a third one says may come yet.
            sleep(VERDICT).await;
            found = divergences.borrow_and_update().clone();
        }
        for divergence in found {
            let wrong = match &divergence.minority[..] {
                [] => vec![divergence.node],
                minority => minority.to_vec(),
            };
            for id in wrong {
                if !raised.contains(&(id, divergence.first_different)) {
                    error!(node = %duty.node.id(), %divergence, "replicas differ: raising CORRUPT for node {id}");
                    while !duty.raise(AlarmType::Corrupt, id).await {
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

impl Duty {
    async fn raise(&self, alarm: AlarmType, member: NodeId) -> bool {
        let action = AlarmAction::Activate.into();
        self.propose(Command::Alarm(AlarmRequest { action, member_id: member.0, alarm: alarm.into() })).await
    }
}
