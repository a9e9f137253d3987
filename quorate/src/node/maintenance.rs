//! Drives the background work of a node's tables.

use std::time::Duration;

use tokio::time::sleep;

use super::shared::NodeShared;

/// The pause between two steps of the maintenance, which bounds its rate.
const PAUSE: Duration = Duration::from_secs(1);

impl NodeShared {
    /// Returns at once for a state that needs no maintenance.
    pub(super) async fn maintain_tables(&self) {
        while self.context.kind.is_on_disk() {
            sleep(PAUSE).await;
            if self.monitor.confirm.is_withdrawn() {
                continue;
            }

            let is_space_low = self.context.operations.space.is_full();
            match self.replica.read_regardless(move |replica| replica.maintenance(is_space_low)).await {
                Some(Some(step)) => step.await,
                Some(None) => return,
                None => {}
            }
        }
    }
}
