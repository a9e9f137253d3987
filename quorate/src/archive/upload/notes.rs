//! What a node notes in its directory about the archive's end. Once the log is compacted, a start could not find that out again.

use std::{fs, path::PathBuf};

use tracing::warn;

use super::Uploader;
use crate::{
    archive::{
        inventory::Position,
        names::{Name, SegmentName},
    },
    env::{backup_file::blocking, partial::Partial},
};

/// Names the archive that this node must not write.
const VERDICT_FILE: &str = "foreign-archive";

/// Names the last segment that is known to have this cluster's entries.
const OWN_SEGMENT_FILE: &str = "archived-segment";

impl Uploader {
    fn note_file(&self, name: &str) -> Option<PathBuf> {
        Some(self.dir.as_ref().filter(|_| !self.objects.is_simulated())?.join(name))
    }

    /// Records that the archive is this cluster's up to the end of `segment`.
    pub(super) async fn note_own(&self, segment: SegmentName) {
        {
            let mut state = self.state();
            if segment.last <= state.own.index {
                return;
            }
            state.own = Position { index: segment.last, time: segment.time.max(state.own.time) };
        }

        // A note that is lost or torn only makes the next start more careful, so it is not synced.
        let Some(file) = self.note_file(OWN_SEGMENT_FILE) else { return };
        let text = Name::Segment(segment).text(self.cluster);
        let _is_optional = blocking(move || Ok(fs::write(file, text))).await;
    }

    /// Returns the segment that was last [noted](Uploader::note_own), also by an earlier run.
    pub(super) async fn noted_own(&self) -> Option<SegmentName> {
        let file = self.note_file(OWN_SEGMENT_FILE)?;
        let text = blocking(move || Ok(fs::read_to_string(file))).await.ok()?.ok()?;
        match Name::parse(&text)? {
            (cluster, Name::Segment(segment)) if cluster == self.cluster => Some(segment),
            _ => None,
        }
    }

    /// Returns the file, and what it holds if it applies to this archive.
    fn verdict(&self) -> Option<(PathBuf, String)> {
        Some((self.note_file(VERDICT_FILE)?, format!("{:016x} {}\n", self.cluster, self.objects.location())))
    }

    pub(super) async fn has_stored_verdict(&self) -> bool {
        let Some((file, verdict)) = self.verdict() else { return false };
        let compare = move || Ok(fs::read(file).is_ok_and(|found| found == verdict.as_bytes()));
        blocking(compare).await.unwrap_or(false)
    }

    /// Records the verdict, and fails if it is a fork.
    pub(super) async fn set_forked(&self, is_forked: bool) -> Result<(), String> {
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
