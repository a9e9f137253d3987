//! What a node that has caught up does before it serves.

use std::pin::pin;

use tokio::time::{sleep, timeout};
use tracing::warn;

use super::shared::{NodeShared, POLL};
use crate::{error::Stopped, formation::REMINDER, members::control::Client};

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

        self.until_caught_up().await;
        self.monitor.until_decided().await;
        self.monitor.until(|_| (!self.monitor.is_withdrawn.get()).then_some(())).await;
        self.check_timers().await;

        while !has_published(members, self.release).await {
            sleep(POLL).await;
        }

        if self.submitter.envelopes().uses_context {
            // If this fails, the node still serves reads, and its commands wait for a later survey.
            self.submitter.envelopes().clock.refresh().await;
        }

        self.check_declared_tables().await;
        self.finish_forming().await;

        let recorded = self.inspect(|replica| replica.initial_hash()).await.unwrap_or_default();
        let differs = initial_hash.zip(recorded).is_some_and(|(ours, recorded)| ours != recorded);
        if differs {
            warn!(
                node = %self.raft.id(),
                "this node's initial state is ignored, because the cluster was formed with another one; use a \
                 command or `migrate` to change the state"
            );
        }

        self.keep_replayed_state().await;
        self.confirm_at_start().await;
        self.check_recent_steps().await;
        self.offer_and_switch().await;
    }

    /// Stops the node now if a pending timer would stop it later, when a rollback may no longer be possible.
    async fn check_timers(&self) {
        loop {
            match self.read_slowly(|replica| replica.check_timers()).await {
                Some(Ok(())) => return,
                Some(Err(why)) => return self.stop_and_wait(Stopped::Incompatible { why }).await,
                None => sleep(POLL).await,
            }
        }
    }
}

/// Returns whether the member list has the release that this node runs now.
async fn has_published(members: &Client, app_version: u32) -> bool {
    let id = members.node.id().0;
    let is_listed = members.inspect(move |registry| {
        let own = (id, registry.supported_protocol(), app_version);
        registry
            .member_list()
            .members
            .iter()
            .any(|member| (member.id, member.protocol, member.app_version) == own)
    });
    is_listed.await == Ok(true)
}
