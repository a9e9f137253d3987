//! Finds out whether the location is the cluster's archive, and where that ends.
//!
//! A check lists the manifests, and the segments since the previous check. So its cost does not grow with the archive.

use super::Uploader;
use crate::archive::{
    Extent,
    catalog::Catalog,
    inventory::{Inventory, Position},
    names::{Kind, SegmentName},
    objects::Found,
};

/// A follower reports entries that the archive lacks after this many intervals.
const INTERVALS_OF_GRACE: u32 = 12;

const TO_BEGIN_ANEW: &str = "To begin a new archive instead, run `quorate cluster reset-backups`";

/// The manifests, and the end of the log.
pub(super) struct End {
    /// It has no truncated segment.
    pub(super) catalog: Catalog,
    /// The sizes of the manifests are compared too.
    pub(super) manifests: Vec<Found>,
    /// The segments are listed from here. It is `None` if the archive is empty.
    pub(super) start: Option<Position>,
    /// The segments that this node has neither seen before nor uploaded.
    pub(super) unknown: Vec<SegmentName>,
}

impl End {
    /// Returns the segment that ends last.
    pub(super) fn segment(&self) -> Option<SegmentName> {
        self.catalog.segments.keys().max_by_key(|segment| segment.last).copied()
    }

    /// Returns the entry after which the segments go on.
    pub(super) fn index(&self) -> Option<u64> {
        self.segment().map(|segment| segment.last).max(self.start.map(|start| start.index))
    }
}

impl Uploader {
    /// Lets the leader audit the archive, and a follower notice that the leader writes elsewhere or not at all.
    ///
    /// Returns `None` without a quorum, which the status reports.
    pub(super) async fn check_periodically(&self) -> Option<Result<(), String>> {
        let inventory = self.inventory.read().await.ok()?;
        Some(match self.may_write() {
            true => self.check_as_writer(&inventory).await,
            false => self.check_as_observer(&inventory).await,
        })
    }

    async fn check_as_writer(&self, inventory: &Inventory) -> Result<(), String> {
        self.clock.refresh().await;
        let uploaded_before = self.state().end.index;
        let end = self.list_end(inventory).await?;

        if self.catch_up(&end).await.is_err() {
            return Ok(());
        }

        self.compare_end(&end).await?;
        self.record_losses(inventory, &end, uploaded_before).await?;
        self.audit().await
    }

    /// The check of a follower, or of a leader that has not taken over or may not write.
    async fn check_as_observer(&self, inventory: &Inventory) -> Result<(), String> {
        let end = self.list_end(inventory).await?;

        // A follower must know of a fork before it leads, when its log may no longer show it. A new leader makes this
        // comparison in `take_over`.
        let is_taking_over = self.term_as_leader().is_some() && self.refuse_fork().is_ok();
        if is_taking_over || self.catch_up(&end).await.is_err() {
            return self.refuse_fork();
        }
        self.compare_end(&end).await?;

        // A leader reports its own lag, in `progress`.
        if self.state().in_charge_since.is_some() || self.term_as_leader().is_some() {
            return Ok(());
        }

        let inventory = self.inventory.known();
        let reached = inventory.follow(&end.catalog, end.start.unwrap_or_default());
        self.note_listed(&end, reached);

        let location = self.objects.location();
        if let Some(segment) = end.segment().filter(|segment| !self.objects.has_key(segment.key)) {
            return Err(self.lacks_key(segment.key));
        }

        let restorable = inventory.newest().map(|newest| inventory.reach(newest, reached).index.max(newest));
        if restorable.is_none() {
            // Only a full backup can show that the leader writes to the same place.
            self.recheck_soon();
        }

        let is_up_to_date =
            self.times.age_after(restorable.unwrap_or_default()) <= self.interval * INTERVALS_OF_GRACE;
        match restorable {
            _ if is_up_to_date => {
                self.times.forget_through(restorable.unwrap_or_default());
                Ok(())
            }
            Some(index) => Err(format!("this node can restore nothing after index {index} from {location}")),
            None => Err(format!("{location} has no full backup of this cluster")),
        }
    }

    /// `inventory` must have been read before, so that the listing has all that it names.
    pub(super) async fn list_end(&self, inventory: &Inventory) -> Result<End, String> {
        self.prepare(inventory).await?;
        let manifests = self.list(Kind::Manifests, inventory.pruned_to, Extent::All).await?;
        let mut catalog = Catalog::default();
        catalog.extend(manifests.iter().copied());
        self.check_identity(inventory, &catalog).await?;

        let start = self.start_of_listing(inventory, &catalog);
        catalog.extend(self.list(Kind::Segments, start.index, Extent::All).await?);
        let catalog = catalog.intact();

        // Without a start, the log is known to be whole only from the first thing that the archive has.
        let first_segment = catalog.segments.keys().next().map(|segment| segment.first - 1);
        let first = first_segment.or_else(|| catalog.last_index()).map(Position::at);
        let start = if start.index > 0 { Some(start) } else { first };

        let state = self.state();
        let unknown = catalog.segments.keys().filter(|name| !state.known.contains(name)).copied().collect();
        Ok(End { catalog, manifests, start, unknown })
    }

    /// Creates the location of an archive that has yet to begin.
    async fn prepare(&self, inventory: &Inventory) -> Result<(), String> {
        let term = self.term_as_leader();

        // If the leader's folder goes before its first full backup is complete, so has the volume.
        let has_prepared = term.is_some() && self.state().prepared_in == term;
        if has_prepared || !inventory.location.is_empty() {
            return Ok(());
        }

        // Objects go only below the cluster's folder, so a follower must not create one beside the leader's.
        self.objects.prepare(term.map(|_| self.cluster)).await?;
        self.state().prepared_in = term;
        Ok(())
    }

    fn start_of_listing(&self, inventory: &Inventory, manifests: &Catalog) -> Position {
        let state = self.state();
        match inventory.newest() {
            Some(newest) => Position { index: newest.max(state.listed.index), ..state.listed },
            None if state.has_taken_over => state.listed,
            // A leader may have died after its full backup, before the segments had got that far.
            None => Position::at(manifests.manifests.keys().nth_back(1).map_or(0, |id| id.index)),
        }
    }

    /// Notes that the log is whole up to `reached`, apart from the inventory's gaps. The next listing begins there.
    pub(super) fn note_listed(&self, end: &End, reached: Position) {
        let newest = self.inventory.known().newest().unwrap_or_default();
        let mut state = self.state();
        let newest = newest.max(state.log_from);
        state.count_log_from(newest);
        for name in end.unknown.iter().filter(|name| name.last > newest) {
            state.log_bytes += end.catalog.segments[name];
        }
        state.known.extend(&end.unknown);
        state.known.retain(|name| name.last >= reached.index);

        state.listed = reached;
        if !state.has_taken_over {
            state.end = reached;
        }
    }

    /// Fails if the location has nothing of what the cluster has archived. It is then not mounted, or is another one.
    ///
    /// Also fails if this node lacks the archive's key. The operator may have no copy of the one that it has.
    async fn check_identity(&self, inventory: &Inventory, manifests: &Catalog) -> Result<(), String> {
        let is_own = inventory.location.is_empty()
            || has_backup_of(inventory, manifests)
            || self.has_only_segments(inventory).await?;

        let location = self.objects.location();
        let other_key =
            inventory.backups.last().map(|it| it.id.key).filter(|key| !self.objects.has_key(*key));
        let verdict = if !is_own {
            let subject = if location == inventory.location { "it" } else { &inventory.location };
            Err(format!(
                "{location} has none of the objects that this cluster has archived to {subject}, so this node uploads \
                 nothing. Mount its volume, or correct the location. {TO_BEGIN_ANEW}"
            ))
        } else if let Some(key) = other_key {
            Err(format!(
                "{}, so it uploads nothing. Add that key, or another location if this cluster is a copy. {TO_BEGIN_ANEW}",
                self.lacks_key(key)
            ))
        } else {
            Ok(())
        };

        self.state().identity = Some(verdict.clone());
        verdict
    }

    /// Returns whether a location that has shown none of the cluster's full backups has segments of it.
    async fn has_only_segments(&self, inventory: &Inventory) -> Result<bool, String> {
        let segments =
            self.list(Kind::Segments, inventory.oldest().unwrap_or_default(), Extent::Page).await?;
        if segments.is_empty() {
            return Ok(false);
        }

        // The volume may have returned between the two listings. The first would then make every backup count as lost.
        if has_backup_of(inventory, &self.list_manifests(inventory).await?) {
            return Err(format!("{} has changed during a check, which is repeated", self.objects.location()));
        }
        Ok(true)
    }

    async fn list_manifests(&self, inventory: &Inventory) -> Result<Catalog, String> {
        let mut manifests = Catalog::default();
        manifests.extend(self.list(Kind::Manifests, inventory.pruned_to, Extent::All).await?);
        Ok(manifests)
    }

    /// A volume may go during a check, and a later listing then shows nothing.
    pub(super) async fn check_identity_again(&self) -> Result<(), String> {
        let inventory = self.inventory.known();
        self.prepare(&inventory).await?;

        let manifests = self.list_manifests(&inventory).await?;
        self.check_identity(&inventory, &manifests).await
    }

    /// Repeats the last verdict on the location.
    pub(super) fn refuse_other_location(&self) -> Result<(), String> {
        self.state().identity.clone().unwrap_or(Ok(()))
    }

    fn lacks_key(&self, key: u32) -> String {
        format!("{} is encrypted with a key that this node lacks (id {key:08x})", self.objects.location())
    }

    pub(super) async fn list(&self, kind: Kind, index: u64, extent: Extent) -> Result<Vec<Found>, String> {
        self.objects.list(self.cluster, kind, index, extent).await
    }
}

fn has_backup_of(inventory: &Inventory, manifests: &Catalog) -> bool {
    manifests.manifests.keys().any(|id| inventory.has(*id))
}
