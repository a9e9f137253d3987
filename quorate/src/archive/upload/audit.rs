//! Compares the archive with the inventory, and records what it has lost. A new full backup then repairs the latest entries.
//!
//! The whole retention takes many listings, so each check makes only a few of them, and the next one goes on from there.
//!
//! A volume that is away lists nothing, and may be back a moment later. So a loss counts only if two listings show it,
//! and the location is the cluster's own after each of them.

use tracing::warn;

use super::{Uploader, check::End};
use crate::archive::{
    Extent,
    catalog::Catalog,
    inventory::{Backup, Gap, Inventory, Loss, Position},
    names::{BackupId, Kind, Name, micros},
};

/// With default settings and constant writes, a week takes 32 checks, which is less than three hours.
const LISTINGS_PER_CHECK: u32 = 4;

const DISAPPEARED: &str = "Find what deletes or changes them, such as a lifecycle rule";

/// Where the audit is: in the log after a full backup.
#[derive(Clone, Copy)]
pub(super) struct Cursor {
    backup: BackupId,
    at: Position,
    /// The next full backup, or the end of the log when this turn began.
    last: u64,
}

impl Uploader {
    /// Records what the listing of the `end` lacks. `inventory` is from before it, when the log went up to `uploaded`.
    pub(super) async fn record_losses(
        &self,
        inventory: &Inventory,
        end: &End,
        uploaded: u64,
    ) -> Result<(), String> {
        for backup in &inventory.backups {
            let name = Name::Manifest(backup.id, backup.parts);
            let is_intact =
                end.manifests.iter().any(|it| it.name == name && it.bytes == backup.manifest_bytes);
            if !is_intact {
                self.lose_backup(backup.id).await?;
            }
        }

        let Some(start) = end.start else { return Ok(()) };
        let last = uploaded.max(end.index().unwrap_or_default());
        let mut catalog = end.catalog.clone();
        if self.inventory.known().missing(&catalog, start, last).is_some() {
            self.check_identity_again().await?;

            // A directory's listing may also miss a file that is added meanwhile, and yet show a later one.
            catalog.segments.append(&mut self.segments_from(start.index, Extent::All).await?.segments);
            catalog.segments.retain(|name, _| name.first <= last);
            if let Some(gap) = self.inventory.known().missing(&catalog, start, last) {
                self.lose_entries(gap).await?;
            }
        }

        let reached = self.inventory.known().follow(&catalog, start);
        self.note_listed(end, reached);
        Ok(())
    }

    pub(super) async fn audit(&self) -> Result<(), String> {
        for _ in 0..LISTINGS_PER_CHECK {
            let inventory = self.inventory.known();
            let cursor = self.state().audit;

            let next = match cursor.filter(|cursor| cursor.at.index < end_of(cursor, &inventory)) {
                Some(cursor) => self.audit_log(cursor, &inventory).await?,
                None => {
                    let Some(backup) = self.backup_after(cursor, &inventory) else { break };
                    self.audit_parts(backup, &inventory).await?
                }
            };
            self.state().audit = Some(next);
        }

        self.end_old_loss().await
    }

    fn backup_after(&self, cursor: Option<Cursor>, inventory: &Inventory) -> Option<Backup> {
        let position = match cursor {
            Some(cursor) => inventory.backups.partition_point(|backup| backup.id <= cursor.backup),
            // Nodes that often restart must not always begin at the same place.
            None => self.raft.progress().borrow().commit.0 as usize,
        };
        inventory.backups.get(position.checked_rem(inventory.backups.len())?).copied()
    }

    async fn audit_parts(&self, backup: Backup, inventory: &Inventory) -> Result<Cursor, String> {
        let id = backup.id;
        if self.lacks_parts(backup).await? {
            self.check_identity_again().await?;
            if self.lacks_parts(backup).await? {
                self.lose_backup(id).await?;
            }
        }

        let next = inventory.backups.iter().map(|it| it.id).find(|other| *other > id);
        let last = next.map_or(self.state().listed.index, |next| next.index);
        Ok(Cursor { backup: id, at: Position::at(id.index), last })
    }

    async fn lacks_parts(&self, Backup { id, parts, bytes, .. }: Backup) -> Result<bool, String> {
        let mut catalog = Catalog::default();
        catalog.manifests.insert(id, parts);
        catalog.extend(self.objects.list_parts(self.cluster, id).await?);
        Ok(catalog.missing_part(id).is_some() || catalog.bytes_of(id) != bytes)
    }

    async fn audit_log(&self, cursor: Cursor, inventory: &Inventory) -> Result<Cursor, String> {
        let page = self.segments_from(cursor.at.index, Extent::Page).await?;
        self.record_forks(&page).await?;

        let at = inventory.follow(&page, cursor.at);
        if at.index > cursor.at.index {
            return Ok(Cursor { at, ..cursor });
        }

        self.check_identity_again().await?;

        // Segments are sorted by their last entry, so one on a later page may still close the gap.
        let rest = self.segments_from(at.index, Extent::All).await?;
        if let Some(gap) = inventory.missing(&rest, at, end_of(&cursor, inventory)) {
            self.lose_entries(gap).await?;
        }
        Ok(Cursor { at: Position::at(cursor.last), ..cursor })
    }

    async fn segments_from(&self, index: u64, extent: Extent) -> Result<Catalog, String> {
        let mut catalog = Catalog::default();
        catalog.extend(self.list(Kind::Segments, index, extent).await?);
        Ok(catalog.intact())
    }

    // ---- losses ----

    async fn lose_backup(&self, id: BackupId) -> Result<(), String> {
        self.check_identity_again().await?;
        let what = format!(
            "objects have disappeared from {}, or were truncated: the full backup of index {} is not whole. {DISAPPEARED}",
            self.objects.location(),
            id.index
        );

        // Another leader may have pruned it meanwhile.
        let remove = |inventory: &mut Inventory| {
            let was_listed = inventory.has(id);
            inventory.retain_backups(|other| other != id);
            was_listed
        };
        self.lose(&what, &remove).await
    }

    async fn lose_entries(&self, gap: Gap) -> Result<(), String> {
        self.check_identity_again().await?;
        let what = format!(
            "objects have disappeared from {}, or were truncated: it lacks entries from {} to {}. {DISAPPEARED}",
            self.objects.location(),
            gap.after.index + 1,
            gap.last
        );
        self.record_gap(gap, &what).await
    }

    /// Records a gap, which has the cause `what`.
    pub(super) async fn record_gap(&self, gap: Gap, what: &str) -> Result<(), String> {
        // A reset may erase the gap while an earlier full backup is on its way.
        self.require_backup(gap.last);
        self.lose(what, &|inventory| inventory.add_gap(gap)).await
    }

    /// Records the entry that has replaced the state as a gap, since a restore is not known to get past it.
    pub(super) async fn record_replacement(&self, index: u64) -> Result<(), String> {
        let mut known = Inventory::clone(&self.inventory.known());
        let gap = Gap { after: self.position_before(index), last: index };
        if !known.add_gap(gap) {
            return Ok(());
        }
        self.update(&|inventory| _ = inventory.add_gap(gap)).await
    }

    /// Returns the entry before `index`, with the latest time that this node knows it to reach.
    pub(super) fn position_before(&self, index: u64) -> Position {
        let state = self.state();
        let earlier = [state.end, state.listed].into_iter().filter(|position| position.index < index);
        Position { index: index.saturating_sub(1), time: earlier.map(|it| it.time).max().unwrap_or_default() }
    }

    /// Applies `change`, and has every node report `what` if it returns `true`.
    pub(super) async fn lose(
        &self,
        what: &str,
        change: &(dyn Fn(&mut Inventory) -> bool + Sync),
    ) -> Result<(), String> {
        let loss = Loss { what: what.to_owned(), time: micros(self.approximate_time()) };
        self.update(&|inventory| {
            if change(inventory) {
                inventory.loss = Some(loss.clone());
            }
        })
        .await?;

        if self.inventory.known().loss.as_ref() == Some(&loss) {
            warn!(node = %self.raft.id(), "{what}");
        }
        self.changed.notify_one();
        Ok(())
    }

    /// A loss is reported for one period of the full backups. So a rule that deletes every day is reported all the time.
    async fn end_old_loss(&self) -> Result<(), String> {
        let now = micros(self.approximate_time());
        let is_old = |loss: &mut Loss| now.abs_diff(loss.time) >= micros(self.backup_period());

        if self.inventory.known().loss.clone().take_if(is_old).is_some() {
            self.update(&|inventory| _ = inventory.loss.take_if(is_old)).await?;
        }
        Ok(())
    }
}

/// Returns the last entry that this turn checks. What follows a gap is of no use until the next full backup.
fn end_of(cursor: &Cursor, inventory: &Inventory) -> u64 {
    let is_pruned = inventory.oldest().is_none_or(|oldest| cursor.backup.index < oldest);
    if is_pruned { 0 } else { inventory.reach(cursor.backup.index, Position::at(cursor.last)).index }
}
