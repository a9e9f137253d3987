//! What the duties look at: taken from the state when it has changed, a few times a second at most.

use std::{pin::pin, sync::Arc, time::Duration};

use quorate_core::{Membership, StateMachine as _};
use tokio::{sync::watch, time::sleep};

use super::{Duty, RETRY};
use crate::pb::{
    command::{MemberRecord, MembersState},
    etcdserverpb::AlarmMember,
};

/// So long the state is left alone after a look at it.
const PAUSE: Duration = Duration::from_millis(50);

/// What there was a moment ago on this node, which may lag behind.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct View {
    /// Does it have all that was committed when this node started? Until then it may be as old as the last snapshot, whatever has happened since.
    pub(super) current: bool,
    pub(super) members: MembersState,
    pub(super) alarms: Vec<AlarmMember>,
    /// [`Machine::bytes`](crate::machine::Machine::bytes)
    pub(super) bytes: u64,
    /// Else some of those are compacted away, and about to be freed.
    pub(super) tidy: bool,
    pub(super) revision: i64,
    /// Raft's membership: the latest in this node's log, committed or not.
    pub(super) raft: Membership,
}

/// The newest one, once there is one.
pub(super) type Views = watch::Receiver<Option<Arc<View>>>;

/// Looks whenever something was applied, until the node has stopped.
pub(super) async fn observe(duty: Duty, views: watch::Sender<Option<Arc<View>>>) {
    let mut progress = duty.node.progress();
    let (mut current, mut until_current) = (false, pin!(duty.until_current()));
    loop {
        progress.mark_unchanged();
        let Ok(status) = duty.node.status().await else { return };
        let raft = status.raft.membership;
        let view = duty.node.read_stale(move |machine| View {
            current,
            members: machine.members().clone(),
            alarms: machine.alarms().to_vec(),
            bytes: machine.bytes(),
            tidy: machine.is_tidy(),
            revision: machine.revision(),
            raft,
        });
        if let Ok(view) = view.await {
            if !view.tidy {
                // Its bytes go down, though nothing may be applied.
                progress.mark_changed();
            }
            views.send_if_modified(|seen| {
                let is_new = seen.as_deref() != Some(&view);
                if is_new {
                    *seen = Some(Arc::new(view));
                }
                is_new
            });
        } else {
            sleep(RETRY).await;
            continue;
        }
        sleep(PAUSE).await;
        tokio::select! {
            seen = progress.changed() => if seen.is_err() { return },
            () = &mut until_current, if !current => current = true,
        }
    }
}

/// The newest view, from now on; `None` when there will be none any more.
pub(super) async fn newest(views: &mut Views) -> Option<Arc<View>> {
    views.wait_for(Option::is_some).await.ok()?.clone()
}

impl View {
    /// What is known of a member of this cluster.
    pub(super) fn member(&self, cluster: u64, id: u64) -> Option<&MemberRecord> {
        let ours = self.members.cluster == cluster;
        self.members.members.iter().find(|member| ours && member.id == id)
    }

    /// Was it a member, and isn't any more? One that is yet to come has an id that was not used, or is just being added.
    pub(super) fn was_removed(&self, cluster: u64, id: u64) -> bool {
        let used = self.members.cluster == cluster && id < self.members.next_id;
        let awaited = self.members.wish.as_ref().is_some_and(|wish| wish.id == id);
        used && !awaited && self.member(cluster, id).is_none()
    }
}
