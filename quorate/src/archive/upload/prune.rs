//! Deletes the objects that no moment within the retention needs.

use std::time::Duration;

use tracing::info;

use super::Uploader;
use crate::archive::{
    Extent,
    catalog::Catalog,
    names::{BackupId, Kind, Name, micros},
    objects::ReadError,
};

/// A backup that is dated this far ahead was taken while the clocks were wrong.
const FUTURE: Duration = Duration::from_secs(3600);

/// A full backup that cannot replace the older ones, and why. It is not read again.
pub(super) type Unusable = (BackupId, String);

impl Uploader {
    pub(super) async fn prune(&self, unusable: &mut Option<Unusable>) -> Result<(), String> {
        // One wrong clock must not delete the history.
        let Some(now) = self.now().await else { return Ok(()) };

        let inventory = self.inventory.known();
        let mut catalog = Catalog::default();
        catalog.extend(self.list(Kind::Manifests, inventory.pruned_to, Extent::All).await?);

        // A full backup that the log has yet to reach must not replace all that the inventory has.
        catalog.manifests.retain(|id, _| inventory.newest().is_none_or(|newest| id.index <= newest));
        let Some(base) = oldest_to_keep(&catalog, now.earliest, self.retention) else { return Ok(()) };

        // A node without the key may be misconfigured, and must not delete what the others can restore.
        if base.index <= inventory.pruned_to || !self.objects.has_key(base.key) {
            return Ok(());
        }

        // Nothing is deleted until the backup that replaces it has been read back (decision 63).
        if !inventory.has(base) {
            self.check_base(base, catalog.manifests[&base], unusable).await?;
        }
        self.update(&|inventory| inventory.retain_backups(|id| id.index >= base.index)).await?;

        // Objects that were pruned may be back, as in a copy that was made before.
        let oldest = self.list(Kind::Manifests, 0, Extent::Page).await?.into_iter().map(|it| it.name.index());
        let start = oldest.fold(inventory.pruned_to, u64::min);

        // The manifests go first, so that an interruption leaves no backup that looks damaged.
        for kind in [Kind::Manifests, Kind::Parts, Kind::Segments] {
            self.delete_between(kind, start, base.index).await?;
        }
        self.check_identity_again().await?;
        info!(node = %self.raft.id(), before = base.index, "deleted old objects from the archive");
        self.update(&|inventory| inventory.pruned_to = inventory.pruned_to.max(base.index)).await
    }

    async fn check_base(
        &self,
        base: BackupId,
        parts: u64,
        unusable: &mut Option<Unusable>,
    ) -> Result<(), String> {
        let why = match unusable {
            Some((id, why)) if *id == base => why,
            _ => match self.read_back(base, parts).await {
                Ok(()) => return Ok(()),
                Err(ReadError::Unavailable(why)) => return Err(why),
                Err(ReadError::Unusable(why)) => &unusable.insert((base, why)).1,
            },
        };
        Err(format!("nothing is deleted until a later full backup takes the place of one: {why}"))
    }

    /// Deletes the objects from the index `start` to before `end`, a page at a time.
    async fn delete_between(&self, kind: Kind, mut start: u64, end: u64) -> Result<(), String> {
        let mut deleted = Vec::new();
        loop {
            // A listing may lag behind a deletion.
            let page = self.list(kind, start, Extent::Page).await?.into_iter().map(|object| object.name);
            let names: Vec<Name> =
                page.filter(|name| name.index() < end && !deleted.contains(name)).collect();
            let Some(last) = names.iter().map(|name| name.index()).max() else { return Ok(()) };

            self.objects.delete(self.cluster, &names).await?;
            start = last;
            deleted = names;
        }
    }
}

/// Returns the newest backup from before the retention. One that is dated too early cannot outrank those before it.
fn oldest_to_keep(catalog: &Catalog, now: Duration, retention: Duration) -> Option<BackupId> {
    let cutoff = micros(now.checked_sub(retention)?);
    let backups = catalog.manifests.keys().filter(|id| id.time <= micros(now + FUTURE));
    backups.take_while(|id| id.time <= cutoff).last().copied()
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
