//! A rate-limited sample of the replicated state, shared by the controllers.

use std::{pin::pin, sync::Arc, time::Duration};

use quorate_core::{Membership, StateMachine as _};
use tokio::{sync::watch, time::sleep};

use super::{Context, RETRY};
use crate::pb::{
    command::{MemberRecord, MembersState},
    etcdserverpb::AlarmMember,
};

/// Minimum interval between samples.
const PAUSE: Duration = Duration::from_millis(50);

/// A recent sample of this node's state, which may lag behind the cluster.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct View {
    /// Whether the state includes everything committed before this node started. Until then it may be as old
    /// as the last snapshot.
    pub(super) current: bool,
    pub(super) members: MembersState,
    pub(super) alarms: Vec<AlarmMember>,
    /// [`Machine::bytes`](crate::machine::Machine::bytes)
    pub(super) bytes: u64,
    /// `false` while `bytes` includes compacted versions that have yet to be freed.
    pub(super) tidy: bool,
    pub(super) revision: i64,
    /// Raft's membership: the latest in this node's log, committed or not.
    pub(super) raft: Membership,
}

/// The latest view, or `None` before the first sample.
pub(super) type Views = watch::Receiver<Option<Arc<View>>>;

/// Samples the state whenever entries are applied, until the node stops.
pub(super) async fn observe(ctx: Context, views: watch::Sender<Option<Arc<View>>>) {
    let mut progress = ctx.node.progress();
    let (mut current, mut until_current) = (false, pin!(ctx.until_current()));
    loop {
        progress.mark_unchanged();
        let Ok(status) = ctx.node.status().await else { return };
        let raft = status.raft.membership;
        let view = ctx.node.read_stale(move |machine| View {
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
                // `bytes` keeps falling even if nothing is applied, so sample again.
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

/// Returns the latest view, waiting for the first if needed. Returns `None` if sampling stopped before that.
pub(super) async fn newest(views: &mut Views) -> Option<Arc<View>> {
    views.wait_for(Option::is_some).await.ok()?.clone()
}

impl View {
    /// Returns the record of member `id`, if the list belongs to `cluster`.
    pub(super) fn member(&self, cluster: u64, id: u64) -> Option<&MemberRecord> {
        let ours = self.members.cluster == cluster;
        self.members.members.iter().find(|member| ours && member.id == id)
    }

    /// Returns whether `id` was removed. A future member either has an unused id or is being added.
    pub(super) fn was_removed(&self, cluster: u64, id: u64) -> bool {
        let used = self.members.cluster == cluster && id < self.members.next_id;
        let awaited = self.members.wish.as_ref().is_some_and(|wish| wish.id == id);
        used && !awaited && self.member(cluster, id).is_none()
    }
}
