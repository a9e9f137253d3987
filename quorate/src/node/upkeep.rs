//! What a node does for its tables: it checks its release against them, and drives their background work.

use std::time::Duration;

use tokio::time::sleep;

use super::shared::{NodeShared, POLL};
use crate::apply::{Check, Verdict};

/// The pause between two steps of the upkeep, which bounds its rate.
const PAUSE: Duration = Duration::from_secs(1);

impl NodeShared {
    /// Stops the node if the tables that its release declares do not fit the rows, or would not after its migration.
    pub(super) async fn check_declared_tables(&self) {
        let will_switch = self.release > self.monitor.version();
        let check = if will_switch { Check::AllRows } else { Check::SomeRows };
        self.check_release(check).await;
    }

    /// Stops the node if its release would not have computed its state, which must be the confirmed one.
    pub(super) async fn check_recent_steps(&self) {
        self.check_release(Check::RecentSteps).await;
    }

    async fn check_release(&self, check: Check) {
        if !self.kind.is_on_disk() {
            return;
        }

        loop {
            self.until_not_departed().await;

            let envelope = self.submitter.envelopes().for_rehearsal();
            let started = self.read_slowly(move |replica| replica.check_release(check, envelope)).await;
            let verdict = match started {
                Some(Some(running)) => running.await,
                Some(None) => Verdict::Passed,
                None => Verdict::Interrupted,
            };

            match verdict {
                Verdict::Passed => return,
                Verdict::Failed(reason) => return self.stop_and_wait(reason).await,
                Verdict::Interrupted => sleep(POLL).await,
            }
        }
    }

    /// Returns at once for a state that needs no upkeep.
    pub(super) async fn keep_up_tables(&self) {
        while self.kind.is_on_disk() {
            sleep(PAUSE).await;
            if self.monitor.is_withdrawn.get() {
                continue;
            }

            let is_space_low = self.operations.space.is_full();
            match self.read_regardless(move |replica| replica.upkeep(is_space_low)).await {
                Some(Some(step)) => step.await,
                Some(None) => return,
                None => {}
            }
        }
    }
}
