//! Snapshots: each holds the state and membership at its index (P1), installing one loses nothing (P2), and
//! the log is compacted only up to a durable one (P3).

use quorate_core::{Rebase, SendSnapshot, Snapshot};

use super::Ghost;
use crate::{
    check::violation::{Verdict, bail, ensure},
    report::stats::{Count, Counts},
};

impl Ghost {
    /// Checks that a snapshot's last entry and membership match the committed log.
    fn check_point(&self, slot: usize, what: &str, snapshot: &Snapshot) -> Verdict {
        let (n, last) = (slot + 1, snapshot.last);
        let info = self.committed.get(last.index.0);
        ensure!(
            info.is_some_and(|info| info.term == last.term.0),
            "P1",
            "node {n} {what} {last}, which is not committed"
        );
        let (since, membership) = self.committed.membership_at(last.index.0);
        ensure!(
            snapshot.membership == **membership,
            "P1",
            "node {n} {what} {last} with {:?}, but {membership:?} is in effect there, since {since}",
            snapshot.membership
        );
        Ok(())
    }

    /// Checks a compaction or snapshot installation.
    pub(super) fn check_rebase(
        &self,
        slot: usize,
        rebase: &Rebase,
        leads: bool,
        counts: &mut Counts,
    ) -> Verdict {
        let (n, images) = (slot + 1, &self.nodes[slot]);
        match rebase {
            Rebase::Compact(snapshot) => {
                counts.bump(Count::Compactions);
                self.check_point(slot, "compacts up to", snapshot)?;
                let index = snapshot.last.index.0;
                ensure!(
                    index <= images.applied,
                    "P3",
                    "node {n} compacts up to {index}, which it hasn't applied"
                );
                Ok(())
            }
            Rebase::Install(snapshot) => {
                counts.bump(Count::Installs);
                self.check_point(slot, "installs", snapshot)?;
                let last = snapshot.last;
                ensure!(!leads, "S3", "node {n} replaces its log up to {last} in the term that it leads");
                ensure!(
                    last.index.0 > images.commit,
                    "P2",
                    "node {n} installs {last} although its commit index is {}",
                    images.commit
                );
                let matches = images.live.get(last.index.0).is_some_and(|info| info.term == last.term.0);
                ensure!(
                    !matches,
                    "P2",
                    "node {n} installs {last} and discards a log that contains that entry"
                );
                Ok(())
            }
        }
    }

    /// Records the index of the newest snapshot on a node's disk.
    pub(crate) fn on_durable_snapshot(&mut self, slot: usize, snapshot: u64) -> Verdict {
        let images = &mut self.nodes[slot];
        let n = slot + 1;
        ensure!(
            snapshot >= images.snapshot,
            "S7",
            "the newest snapshot of node {n} goes back from {} to {snapshot}",
            images.snapshot
        );
        images.snapshot = snapshot;
        let base = images.durable.base();
        ensure!(
            base <= snapshot,
            "P3",
            "the log of node {n} begins after {base}, but its newest durable snapshot is at {snapshot}"
        );
        Ok(())
    }

    /// Checks a request to restore the state machine from a snapshot.
    pub(super) fn on_restore(&mut self, slot: usize, snapshot: &Snapshot) -> Verdict {
        self.check_point(slot, "restores", snapshot)?;
        let (n, index) = (slot + 1, snapshot.last.index.0);
        let images = &mut self.nodes[slot];
        ensure!(
            images.durable.base() >= index && images.snapshot >= index,
            "P3",
            "node {n} restores a snapshot at {index} before it is installed and durable"
        );
        ensure!(
            index > images.applied,
            "P2",
            "node {n} restores a snapshot at {index} after it applied {}",
            images.applied
        );
        images.applied = index;
        Ok(())
    }

    pub(super) fn on_send_snapshot(&mut self, slot: usize, send: &SendSnapshot) -> Verdict {
        let quorate_core::Body::InstallSnapshot { snapshot } = &send.message.body else {
            bail!("P1", "node {} sends a snapshot with the message {:?}", slot + 1, send.message.body);
        };
        self.check_point(slot, "sends", snapshot)?;
        let newest = self.nodes[slot].snapshot;
        ensure!(
            snapshot.last.index.0 <= newest,
            "P3",
            "node {} sends a snapshot at {}, but its newest is at {newest}",
            slot + 1,
            snapshot.last
        );
        self.check_claims(slot, send.to, &send.message)
    }
}
