//! A rate-limited sample of the member list, shared by the controllers.

use std::{pin::pin, sync::Arc, time::Duration};

use quorate_core::Membership;
use quorate_runtime_tokio::{AnyMachine, Node};
use tokio::{sync::watch, time::sleep};

use super::{Client, RETRY, erased::unproven};
use crate::members::{MemberList, Record};

/// Minimum interval between samples.
const PAUSE: Duration = Duration::from_millis(50);

/// A recent sample of this node's state, which may lag behind the cluster.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct View {
    /// Whether the list includes everything committed before this node started. Until then it may be as old
    /// as the last snapshot.
    pub(crate) current: bool,
    pub(crate) list: MemberList,
    /// Raft's membership: the latest in this node's log, committed or not.
    pub(crate) raft: Membership,
    /// Whether `raft` is committed.
    pub(crate) is_committed: bool,
    /// The learners that must not be promoted yet.
    pub(crate) unproven: Vec<u64>,
}

/// The latest view, or `None` before the first sample. Each waiting task has a channel of its own, because tokio
/// wakes the receivers of one channel in random order, which a simulation could not reproduce.
pub(crate) type Views = watch::Receiver<Option<Arc<View>>>;

/// Samples the list whenever the node makes progress, until it stops.
pub(super) async fn observe(client: Client, channels: Vec<watch::Sender<Option<Arc<View>>>>) {
    let node = &client.node;
    let mut progress = node.progress();
    let mut current = false;
    let mut until_current = pin!(until_current(node));

    loop {
        progress.mark_unchanged();
        let Ok(status) = node.status().await else { return };
        let sample = client.inspect(|registry| (registry.member_list().clone(), unproven(registry)));
        let Ok((list, unproven)) = sample.await else {
            sleep(RETRY).await;
            continue;
        };

        let is_committed = status.raft.membership_index <= status.raft.commit;
        let view =
            Some(Arc::new(View { current, list, raft: status.raft.membership, is_committed, unproven }));
        for channel in &channels {
            if *channel.borrow() != view {
                channel.send_replace(view.clone());
            }
        }

        sleep(PAUSE).await;
        tokio::select! {
            biased;
            is_current = &mut until_current, if !current => {
                if !is_current {
                    return;
                }
                current = true;
            }
            changed = progress.changed() => if changed.is_err() { return },
        }
    }
}

/// Waits until the state includes everything committed before now. Returns `false` if the node stops first.
async fn until_current(node: &Node<AnyMachine>) -> bool {
    while node.read(|_machine| ()).await.is_err() {
        tokio::select! {
            biased;
            _ = node.stopped() => return false,
            () = sleep(RETRY) => {}
        }
    }
    true
}

/// Returns the latest view, waiting for the first if needed. Returns `None` if sampling stopped before that.
pub(crate) async fn newest(views: &mut Views) -> Option<Arc<View>> {
    views.wait_for(Option::is_some).await.ok()?.clone()
}

impl View {
    /// Returns the record of member `id`, if the list belongs to `cluster`.
    pub(crate) fn member(&self, cluster: u64, id: u64) -> Option<&Record> {
        self.list.members.iter().find(|member| self.list.cluster == cluster && member.id == id)
    }
}

impl MemberList {
    /// Returns whether `id` was removed from `cluster`. A future member either has an unused id or is being added.
    pub(crate) fn was_removed(&self, cluster: u64, id: u64) -> bool {
        let is_id_used = self.cluster == cluster && id < self.next_id;
        let is_requested = self.pending.as_ref().is_some_and(|request| request.id == id);
        let is_member = self.members.iter().any(|member| member.id == id);
        is_id_used && !is_requested && !is_member
    }
}
