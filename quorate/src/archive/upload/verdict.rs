//! Stores that the archive is a copy's. Once the log is compacted, a start may be unable to find that out again.

use std::{fs, path::PathBuf};

use tracing::warn;

use super::Uploader;
use crate::env::{backup_file::blocking, partial::Partial};

/// Names the archive that this node must not write.
const VERDICT_FILE: &str = "foreign-archive";

impl Uploader {
    /// Returns the file, and what it holds if it applies to this archive.
    fn verdict(&self) -> Option<(PathBuf, String)> {
        let dir = self.dir.as_ref().filter(|_| !self.objects.is_simulated())?;
        Some((dir.join(VERDICT_FILE), format!("{:016x} {}\n", self.cluster, self.objects.location())))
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
