//! What a node that has caught up does before it serves.

use std::pin::pin;

use tokio::time::{sleep, timeout};
use tracing::warn;

use super::shared::{NodeShared, Options};
use crate::{formation::REMINDER, members::control::Client, task::POLL};

impl NodeShared {
    /// Returns once the node, which has caught up, may serve. Never returns if the node stops first.
    pub(super) async fn prepare(&self, members: &Client, options: &Options) {
        let mut prepared = pin!(self.prepare_silently(members, options));
        while timeout(REMINDER, &mut prepared).await.is_err() {
            warn!(node = %self.context.raft.id(), "this node is waiting to agree with a quorum on its version and state");
        }
    }

    async fn prepare_silently(&self, members: &Client, options: &Options) {
        self.confirmer.finish_replay().await;
        self.switcher.check_timers().await;

        while !has_published(members, options.release.version).await {
            sleep(POLL).await;
        }

        if self.submitter.envelopes().uses_context {
            // If this fails, the node still serves reads, and its commands wait for a later survey.
            self.submitter.envelopes().clock.refresh().await;
        }

        self.switcher.check_declared_tables().await;
        self.switcher.finish_forming().await;
        self.switcher.check_initial_state(options.initial_hash).await;

        self.confirmer.keep_replayed_state().await;
        self.confirmer.confirm_at_start().await;
        self.switcher.check_recent_steps().await;
        self.switcher.offer_and_switch().await;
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
