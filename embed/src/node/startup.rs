//! What a node that has caught up does before it serves.

use std::pin::pin;

use tokio::time::{sleep, timeout};
use tracing::warn;

use super::shared::{NodeShared, POLL};
use crate::{cluster::REMINDER, members::control::Client};

impl NodeShared {
    /// Returns once the node, which has caught up, may serve. Never returns if the node stops first.
    pub(super) async fn prepare(&self, members: &Client, initial_hash: Option<u64>) {
        let mut prepared = pin!(self.prepare_silently(members, initial_hash));
        while timeout(REMINDER, &mut prepared).await.is_err() {
            warn!(node = %self.raft.id(), "this node is waiting to agree with a quorum on its version and state");
        }
    }

    async fn prepare_silently(&self, members: &Client, initial_hash: Option<u64>) {
        // A snapshot may have skipped the entry of the recorded hash.
        self.monitor.set_replaying(false);
        while !has_published(members).await {
            sleep(POLL).await;
        }
        if self.submitter.envelopes().needs_time() {
            // If this fails, the node still serves reads, and its commands wait for a later survey.
            self.submitter.envelopes().clock.refresh().await;
        }
        loop {
            match self.inspect(|replica| replica.due()).await {
                Ok(None) => break,
                Ok(Some(due)) => self.propose_due(due).await,
                Err(_) => {}
            }
            sleep(POLL).await;
        }
        let recorded = self.inspect(|replica| replica.initial_hash()).await.unwrap_or_default();
        if initial_hash.zip(recorded).is_some_and(|(ours, recorded)| ours != recorded) {
            warn!(
                node = %self.raft.id(),
                "this node's initial state is ignored, because the cluster was formed with another one; use a \
                 command or `migrate` to change the state"
            );
        }
        if self.policy.compares && self.policy.stops {
            tokio::select! {
                biased;
                () = self.stop_if_outvoted() => {}
                () = self.until_majority_agrees() => {}
            }
        }
    }
}

/// Returns whether the member list has the release that this node runs now.
async fn has_published(members: &Client) -> bool {
    let id = members.node.id().0;
    let is_listed = members.inspect(move |registry| {
        let mut members = registry.member_list().members.iter();
        members.any(|member| member.id == id && member.version == registry.supported_version())
    });
    is_listed.await == Ok(true)
}
