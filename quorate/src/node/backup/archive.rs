//! What an application's node tells the uploader of its archive.

use std::sync::Arc;

use crate::{archive::Host, codec::Step, env::space::Space, node::shared::NodeShared};

pub(in crate::node) struct NodeHost {
    node: Arc<NodeShared>,
}

impl NodeHost {
    pub(in crate::node) const fn new(node: Arc<NodeShared>) -> Self {
        Self { node }
    }
}

impl Host for NodeHost {
    fn replaced_at(&self) -> u64 {
        let count = &self.node.monitor.confirm.findings().count;
        count.obsolete.max(count.rolled_back_at)
    }

    fn failed_steps(&self, first: u64, last: u64) -> Option<Vec<Step>> {
        // A replica that waits for a rebuild or a peer's state counts entries as applied without running their steps.
        let monitor = &self.node.monitor;
        let is_broken = monitor.confirm.findings().broken_at.is_some_and(|index| index <= last);
        let has_run_all = !is_broken && !monitor.confirm.is_withdrawn();
        has_run_all.then(|| monitor.confirm.failures.recent(first, last))
    }

    fn space(&self) -> Option<Space> {
        let measured = self.node.context.operations.space.ledger();
        measured.filter(|_| self.node.context.kind.is_on_disk()).map(|measured| measured.state)
    }
}
