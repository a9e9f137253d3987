//! Deletes the objects that no moment within the retention needs.

use std::time::Duration;

use tracing::info;

use super::Uploader;
use crate::archive::{
    catalog::Catalog,
    names::{self, BackupId, Name, micros},
    objects::ReadError,
};

/// A backup that is dated this far ahead was taken while the clocks were wrong.
const FUTURE: Duration = Duration::from_secs(3600);

/// The last pruning that has succeeded, or has failed in a way that a retry cannot change.
pub(super) struct LastPrune {
    /// The oldest full backup that it kept.
    base: BackupId,
    result: Result<(), String>,
}

impl Uploader {
    pub(super) async fn prune(&self, last_prune: &mut Option<LastPrune>) -> Result<(), String> {
        // One wrong clock must not delete the history.
        let Some(now) = self.now().await else { return Ok(()) };

        let mut catalog = Catalog::default();
        catalog.extend(self.objects.list(&names::folder(self.cluster, "full"), None).await?);
        let Some(base) = oldest_to_keep(&catalog, now.earliest, self.retention) else { return Ok(()) };

        // Without its key, the base cannot be read back.
        if !self.objects.has_key(base.key) {
            return Ok(());
        }
        if let Some(last) = last_prune
            && last.base == base
        {
            return last.result.clone();
        }

        for folder in ["parts", "log"] {
            catalog.extend(self.objects.list(&names::folder(self.cluster, folder), None).await?);
        }
        let manifests = manifests_before(&catalog, base.index);
        let others = parts_and_segments_before(&catalog, base.index);

        if !manifests.is_empty() || !others.is_empty() {
            // Nothing is deleted until the backup that replaces it has been read back (decision 63).
            match self.read_back(base, catalog.manifests[&base]).await {
                Ok(()) => {}
                Err(ReadError::Unavailable(why)) => return Err(why),
                Err(ReadError::Unusable(why)) => {
                    let result = Err(format!(
                        "nothing is deleted until a later full backup takes the place of one: {why}"
                    ));
                    *last_prune = Some(LastPrune { base, result: result.clone() });
                    return result;
                }
            }

            // The manifests go first, so that an interruption leaves no backup that looks damaged.
            self.objects.delete(self.cluster, &manifests).await?;
            self.objects.delete(self.cluster, &others).await?;
            info!(node = %self.raft.id(), before = base.index, "deleted old objects from the archive");
        }

        *last_prune = Some(LastPrune { base, result: Ok(()) });
        Ok(())
    }

    async fn read_back(&self, id: BackupId, parts: u64) -> Result<(), ReadError> {
        for name in (0..parts).map(|number| Name::Part(id, number)).chain([Name::Manifest(id, parts)]) {
            self.objects.get(self.cluster, name).await?;
        }
        Ok(())
    }
}

/// Returns the newest backup from before the retention. One that is dated too early cannot outrank those before it.
fn oldest_to_keep(catalog: &Catalog, now: Duration, retention: Duration) -> Option<BackupId> {
    let cutoff = micros(now.checked_sub(retention)?);
    let backups = catalog.manifests.keys().filter(|id| id.time <= micros(now + FUTURE));
    backups.take_while(|id| id.time <= cutoff).last().copied()
}

fn manifests_before(catalog: &Catalog, index: u64) -> Vec<Name> {
    let manifests = catalog.manifests.iter().filter(|(id, _)| id.index < index);
    manifests.map(|(id, parts)| Name::Manifest(*id, *parts)).collect()
}

fn parts_and_segments_before(catalog: &Catalog, index: u64) -> Vec<Name> {
    let parts = catalog.parts.keys().filter(|(id, _)| id.index < index);
    let parts = parts.map(|(id, number)| Name::Part(*id, *number));

    let segments = catalog.segments.keys().filter(|segment| segment.last < index);
    let segments = segments.map(|segment| Name::Segment(*segment));

    parts.chain(segments).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_date_neither_deletes_recent_backups_nor_keeps_old_ones() {
        let day = Duration::from_secs(86_400);
        for (days, expected) in [
            (&[95, 96][..], None),
            (&[91, 92, 93, 94], Some(2)),
            (&[92, 95, 1, 96], Some(0)),
            (&[90, 400, 92, 95], Some(2)),
        ] {
            let mut catalog = Catalog::default();
            for (index, days) in (0..).zip(days) {
                catalog.manifests.insert(BackupId { index, time: micros(day * *days), node: 1, key: 0 }, 1);
            }
            assert_eq!(oldest_to_keep(&catalog, day * 100, day * 7).map(|id| id.index), expected, "{days:?}");
        }
    }
}
