//! Notices that a copy of this cluster, which has the same id, has written to the archive.
//!
//! Nothing says which of the two is the original. So the one that the archive's end does not belong to stops uploading
//! permanently, and the other continues from a new full backup. Both report it.

use std::{fs, path::PathBuf};

use quorate_core::Index;
use quorate_runtime_tokio::{FeedError, FeedItem};
use tracing::warn;

use super::{Uploader, check::End};
use crate::{
    archive::{
        Segment,
        format::Fingerprint,
        inventory::Gap,
        names::{Name, SegmentName},
        objects::ReadError,
    },
    env::{backup_file::blocking, partial::Partial},
};

/// Names the archive that this node must not write. Once the log is compacted, a start could not find that out again.
const VERDICT_FILE: &str = "foreign-archive";

impl Uploader {
    /// Checks that the archive's end is in this node's log. The node must have made a read since the listing, so that it
    /// knows every entry that a leader can have uploaded.
    pub(super) async fn compare_end(&self, end: &End) -> Result<(), String> {
        let Some(newest) = end.catalog.last_index() else { return self.set_forked(false).await };

        let is_ahead = newest > self.raft.progress().borrow().commit.0;
        if is_ahead || self.has_stored_verdict().await {
            return self.set_forked(true).await;
        }

        if let Some(name) = end.segment() {
            let is_foreign = self.is_foreign(name).await?;
            if is_foreign {
                return self.set_forked(true).await;
            }
        }

        self.refuse_fork()
    }

    /// Checks the segments that others have uploaded while this node was in charge. A deposed leader's do no harm.
    pub(super) async fn compare_others(&self, end: &End) -> Result<(), String> {
        // The last segment is left to `compare_end`.
        for name in end.unknown.iter().filter(|name| Some(**name) != end.segment()) {
            let is_foreign = self.is_foreign(*name).await?;
            if is_foreign {
                let what = format!(
                    "a copy of this cluster has written to {}, so the moments from index {} to now cannot be restored. Give \
                     the copy another location",
                    self.objects.location(),
                    name.first
                );
                let last = end.catalog.last_index().unwrap_or(name.last);
                return self.record_gap(Gap { after: self.position_before(name.first), last }, &what).await;
            }
        }

        Ok(())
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

    /// Returns this node's entry at `index`, if it still has it.
    pub(super) async fn own_entry(&self, index: u64) -> Result<Option<Fingerprint>, FeedError> {
        let FeedItem::Entries(entries) = self.raft.subscribe(Index(index)).max_bytes(1).next().await? else {
            return Ok(None);
        };
        Ok(entries.runs().iter().flatten().find(|entry| entry.id.index.0 == index).map(Fingerprint::of))
    }

    /// Returns whether a segment ends with another entry than this node has there.
    async fn is_foreign(&self, name: SegmentName) -> Result<bool, String> {
        if self.state().compared == Some(name) || !self.objects.has_key(name.key) {
            return Ok(false);
        }

        let own = self.own_entry(name.last).await.map_err(|error| error.to_string())?;
        let object = Name::Segment(name);
        let decode = |contents| {
            Segment::decode(name, contents, 0).map_err(|why| self.objects.damaged(self.cluster, object, &why))
        };

        match self.objects.get(self.cluster, object).await.and_then(decode) {
            Ok(segment) if own.is_some() && segment.fingerprint_at(name.last) != own => return Ok(true),
            Ok(_) => {}
            Err(ReadError::Unavailable(why)) => return Err(why),
            // No restore can pass this segment, so the later entries need a new full backup.
            Err(ReadError::Unusable(why)) => {
                self.record_gap(Gap { after: self.position_before(name.first), last: name.last }, &why)
                    .await?;
            }
        }

        self.state().compared = Some(name);
        Ok(false)
    }

    // ---- the stored verdict ----

    /// Returns the file, and what it holds if it applies to this archive.
    fn verdict(&self) -> Option<(PathBuf, String)> {
        let dir = self.dir.as_ref().filter(|_| !self.objects.is_simulated())?;
        Some((dir.join(VERDICT_FILE), format!("{:016x} {}\n", self.cluster, self.objects.location())))
    }

    async fn has_stored_verdict(&self) -> bool {
        let Some((file, verdict)) = self.verdict() else { return false };
        let compare = move || Ok(fs::read(file).is_ok_and(|found| found == verdict.as_bytes()));
        blocking(compare).await.unwrap_or(false)
    }

    /// Records the verdict, and fails if it is a fork.
    async fn set_forked(&self, is_forked: bool) -> Result<(), String> {
        let was_forked = self.has_stored_verdict().await;
        if was_forked != is_forked
            && let Some((file, verdict)) = self.verdict()
        {
            let store = move || {
                let partial = Partial::create(&file)?;
                partial.write(if is_forked { verdict.as_bytes() } else { &[] })?;
                partial.finish()?.publish(&file)
            };
            if let Err(error) = blocking(store).await {
                warn!(node = %self.raft.id(), %error, "can't record whether the archive is this cluster's");
            }
        }

        self.state().is_forked = is_forked;
        self.refuse_fork()
    }
}
