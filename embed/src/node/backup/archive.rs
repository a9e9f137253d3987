//! Runs the [`Uploader`](crate::archive::Uploader) of an application's node.

use crate::{archive::Host, confirm::Step, env::space::Space, node::shared::NodeShared};

struct NodeHost<'a> {
    node: &'a NodeShared,
    /// The log up to here may come from a release that has been rolled back.
    adopted_at: u64,
}

impl NodeShared {
    pub(in crate::node) async fn keep_archive(&self) {
        let Some(uploader) = &self.uploader else { return };
        let adopted_at = if self.policy.adopts { self.raft.progress().borrow().applied.0 } else { 0 };
        uploader.run_on(&NodeHost { node: self, adopted_at }).await;
    }
}

impl Host for NodeHost<'_> {
    fn replaced_at(&self) -> u64 {
        let obsolete = self.node.monitor.standing().count.obsolete;
        obsolete.max(self.adopted_at)
    }

    fn failed_steps(&self, first: u64, last: u64) -> Option<Vec<Step>> {
        // A replica that waits for a rebuild or a peer's state counts entries as applied without running their steps.
        let monitor = &self.node.monitor;
        let is_broken = monitor.standing().broken_at.is_some_and(|index| index <= last);
        let has_run_all = !is_broken && !monitor.is_withdrawn.get();
        has_run_all.then(|| monitor.failures.recent(first, last))
    }

    fn space(&self) -> Option<Space> {
        let measured = self.node.last_measurement();
        measured.filter(|_| self.node.kind.is_on_disk()).map(|measured| measured.state)
    }
}
