//! Notices that a copy of this cluster, which has the same id, has written to the archive.
//!
//! Nothing says which of the two is the original. So the one that the archive's end does not belong to stops uploading,
//! and reports that.
//!
//! A listing before each upload would double the cost of a bucket, and read a whole directory. So a leader stores a
//! *marker* and then lists. It need not list again while the marker is its own, because any other writer replaces that first.
//!
//! Two uploads may still cross, which is a [fork](crate::archive::fork). The copy that goes on records it as a gap.
//! So does a new leader with the segments whose [origin](super::origin) it cannot tell.

use quorate_core::Index;
use quorate_runtime_tokio::FeedItem;

use super::{Uploader, check::End, full::ATTEMPTS, origin::Origin};
use crate::archive::{
    catalog::Catalog,
    fork::Overlap,
    inventory::{Gap, Inventory, Position},
};

impl Uploader {
    /// Checks, before an upload that has had this many `failures`, that no copy has written since the last one.
    pub(super) async fn check_writer(&self, failures: u32) -> Result<(), String> {
        let own = self.state().marker.clone();
        if own.is_some() {
            match self.objects.get_marker(self.cluster).await {
                Ok(found) if found == own => return Ok(()),
                // An old one may be unreadable for good, as in cold storage.
                Err(why) if failures < ATTEMPTS => return Err(why),
                Ok(_) | Err(_) => self.state().marker = None,
            }
        }

        // The marker may be missing because the location is empty.
        self.check_identity_again().await?;
        let text = format!("node {} at {:?}", self.raft.id(), self.clock.own());
        let marker = self.objects.put_marker(self.cluster, text, failures).await?;

        let end = self.list_end(&self.inventory.known()).await?;
        self.catch_up(&end).await?;
        self.compare_end(&end).await?;
        self.state().marker = Some(marker);

        // An upload of the previous writer may be on its way.
        self.recheck_soon();
        Ok(())
    }

    /// Waits until this node knows every entry that a leader of its own cluster can have uploaded before a listing.
    pub(super) async fn catch_up(&self, end: &End) -> Result<(), String> {
        if self.is_behind(end) {
            self.raft
                .read(|_| ())
                .await
                .map_err(|error| format!("can't confirm the commit index: {error}"))?;
        }
        Ok(())
    }

    fn is_behind(&self, end: &End) -> bool {
        end.catalog.last_index() > Some(self.raft.progress().borrow().commit.0)
    }

    /// Checks that the archive's end is in this node's log, and records the forks before it. The node must have
    /// [caught up](Uploader::catch_up).
    pub(super) async fn compare_end(&self, end: &End) -> Result<(), String> {
        let origin = match end.segment() {
            _ if self.is_behind(end) => Origin::Foreign,
            Some(name) => self.origin_of_end(name, end).await?,
            // An empty archive is nobody's.
            None if end.catalog.last_index().is_none() => Origin::Own,
            None => Origin::Unknown,
        };

        self.state().is_end_unknown = origin == Origin::Unknown && end.segment().is_some();
        let is_forked = match origin {
            Origin::Own => false,
            Origin::Foreign => true,
            Origin::Unknown => self.has_stored_verdict().await || self.state().is_forked,
        };
        self.set_forked(is_forked).await?;
        self.record_forks(&end.catalog).await
    }

    /// Records a gap if the segments up to `last`, after which a new leader would go on, may be a copy's. Returns the
    /// entry after which it goes on.
    pub(super) async fn skip_unconfirmed(&self, end: &End, last: u64) -> Result<u64, String> {
        let own = self.state().own;
        let newest = self.inventory.known().newest().unwrap_or_default();
        let after = Position { index: own.index.max(newest), ..own };
        let Some(segment) = end.segment().filter(|segment| segment.last > after.index) else {
            return Ok(last);
        };

        // At least one entry is never uploaded, so that no restore goes on from those segments with this cluster's.
        let mut skipped = last + 1;
        if skipped <= self.raft.progress().borrow().commit.0 {
            // Those that have left the log belong to the same loss.
            let next = self.raft.subscribe(Index(skipped)).max_bytes(1).next().await;
            if let FeedItem::Gap { to, .. } = next.map_err(|error| error.to_string())? {
                skipped = to.0;
            }
        }

        let what = format!(
            "the entries {} to {} had left the log before this node could compare them with {}, so no restore is known \
             to pass them. If a copy of this cluster has that location too, give it another",
            after.index + 1,
            segment.last,
            self.objects.location()
        );
        self.record_gap(Gap { after, last: skipped }, &what).await?;
        Ok(skipped)
    }

    /// Compares the segments of `catalog` that overlap, unless this node has done so before.
    pub(super) async fn record_forks(&self, catalog: &Catalog) -> Result<(), String> {
        for overlap in catalog.overlaps() {
            if self.state().overlaps.contains(&overlap) {
                continue;
            }

            if overlap.is_fork(&self.objects, self.cluster).await.map_err(|error| error.to_string())? {
                self.record_fork(overlap).await?;
            }
            self.state().overlaps.insert(overlap);
        }

        let pruned_to = self.inventory.known().pruned_to;
        self.state().overlaps.retain(|overlap| *overlap.indexes().end() >= pruned_to);
        Ok(())
    }

    async fn record_fork(&self, fork: Overlap) -> Result<(), String> {
        let indexes = fork.indexes();
        let (first, last) = indexes.clone().into_inner();
        let what = format!(
            "a copy of this cluster has written to {}, so the moments that both have written cannot be restored. \
             Give the copy another location",
            self.objects.location(),
        );

        // The next full backup must be beyond the fork, so the gap has one more entry.
        let gap = Gap { after: self.position_before(first), last: last + 1 };
        let record = |inventory: &mut Inventory| {
            let is_loss = inventory.add_gap(gap);
            inventory.retain_backups(|id| !indexes.contains(&id.index));
            is_loss
        };
        self.require_backup(gap.last);
        self.lose(&what, &record).await
    }

    /// Fails if uploads would mix two histories.
    pub(super) fn refuse_fork(&self) -> Result<(), String> {
        if !self.state().is_forked {
            return Ok(());
        }

        Err(format!(
            "nothing is uploaded, because {} has entries that this cluster lacks. Either this cluster is a copy or was \
             rolled back, or a copy of it writes there. Give it another location, and run `quorate cluster \
             reset-backups` for it",
            self.objects.location()
        ))
    }
}
