//! Checks that a starting node's release fits the stored state, while a rollback is still possible.

use tokio::time::sleep;
use tracing::warn;

use super::{Switcher, View};
use crate::{
    apply::{Check, Verdict},
    error::Stopped,
    task::POLL,
};

impl Switcher {
    /// Stops the node now if a pending timer would stop it later, when a rollback may no longer be possible.
    pub(crate) async fn check_timers(&self) {
        loop {
            match self.replica.read_slowly(View::check_timers).await {
                Some(Ok(())) => return,
                Some(Err(why)) => return self.node.stop_and_wait(Stopped::Incompatible { why }).await,
                None => sleep(POLL).await,
            }
        }
    }

    /// Warns if this node was given another initial state than the cluster was formed with.
    pub(crate) async fn check_initial_state(&self, initial_hash: Option<u64>) {
        let recorded = self.replica.inspect(View::initial_hash).await.unwrap_or_default();
        let differs = initial_hash.zip(recorded).is_some_and(|(ours, recorded)| ours != recorded);
        if differs {
            warn!(
                node = %self.node.raft.id(),
                "this node's initial state is ignored, because the cluster was formed with another one; use a \
                 command or `migrate` to change the state"
            );
        }
    }

    /// Stops the node if the tables that its release declares do not fit the rows, or would not after its migration.
    pub(crate) async fn check_declared_tables(&self) {
        let will_switch = self.release.version > self.version.get();
        let check = if will_switch { Check::AllRows } else { Check::SomeRows };
        self.check_release(check).await;
    }

    /// Stops the node if its release would not have computed its state, which must be the confirmed one.
    pub(crate) async fn check_recent_steps(&self) {
        self.check_release(Check::RecentSteps).await;
    }

    async fn check_release(&self, check: Check) {
        if !self.node.kind.is_on_disk() {
            return;
        }

        loop {
            self.confirmer.until_not_diverged().await;

            let envelope = self.envelopes.for_dry_run();
            let started =
                self.replica.read_slowly(move |replica| replica.check_release(check, envelope)).await;
            let verdict = match started {
                Some(Some(running)) => running.await,
                Some(None) => Verdict::Passed,
                None => Verdict::Interrupted,
            };

            match verdict {
                Verdict::Passed => return,
                Verdict::Failed(reason) => return self.node.stop_and_wait(reason).await,
                Verdict::Interrupted => sleep(POLL).await,
            }
        }
    }
}
