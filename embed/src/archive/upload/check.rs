//! Finds out where the archive ends, and whether its latest entries can be restored.

use super::{StoredBackup, Uploader};
use crate::archive::{
    catalog::Catalog,
    names::{self, SegmentName},
};

/// A follower reports entries that the archive lacks after this many intervals.
const INTERVALS_OF_GRACE: u32 = 12;

/// The end of the archive.
pub(super) struct End {
    /// The segment that ends last.
    pub(super) segment: Option<SegmentName>,
    /// The entry after which the segments go on, or `None` if the archive is empty.
    pub(super) index: Option<u64>,
    /// The last entry that any object includes.
    pub(super) newest: u64,
    /// The segments that this node has neither seen before nor uploaded.
    pub(super) unknown: Vec<SegmentName>,
    /// The last entry that can be restored from the newest full backup.
    restorable: Option<u64>,
    has_other_keys: bool,
}

impl Uploader {
    /// Lists the end of the archive, and records what it finds. Objects with an unknown key count as missing.
    pub(super) async fn check(&self) -> Result<End, String> {
        if !self.state().is_prepared {
            self.objects.prepare().await?;
            self.state().is_prepared = true;
        }
        let uploaded_before = self.state().uploaded;

        let mut catalog = Catalog::default();
        let mut has_other_keys =
            self.list_into(&mut catalog, &names::folder(self.cluster, "full"), None).await?;

        let mut newest_first = catalog.manifests.keys().rev().copied();
        let newest = newest_first.next();
        let previous = newest_first.next();
        if let Some(id) = newest {
            self.list_into(&mut catalog, &names::parts_folder(self.cluster, id), None).await?;
        }

        // A leader may have died after its full backup, before the segments had got that far. If none reaches the newest
        // backup, list them from the previous one.
        let mut from = 0;
        for id in [newest, previous] {
            from = id.map_or(0, |id| id.index);
            let after = names::log_from(self.cluster, from);
            has_other_keys |=
                self.list_into(&mut catalog, &names::folder(self.cluster, "log"), Some(&after)).await?;
            if !catalog.segments.is_empty() || id.is_none() {
                break;
            }
        }

        let segment = catalog.segments.keys().max_by_key(|segment| segment.last).copied();
        let index = match segment {
            Some(segment) => Some(segment.last),
            None => newest.map(|id| if from > 0 { from } else { id.index }),
        };

        let backup = newest.filter(|id| catalog.missing_part(*id).is_none());
        let after_backup = backup.map(|id| catalog.segments_after(id.index)).unwrap_or_default();
        let restorable = after_backup.last().map(|segment| segment.last).or(backup.map(|id| id.index));

        // Objects that were there before may have been deleted since.
        let last = uploaded_before.max(index.unwrap_or_default());
        let mut state = self.state();
        state.backup = backup.map(|id| StoredBackup { id, bytes: catalog.bytes_of(id) });
        state.log_bytes = after_backup.iter().map(|segment| catalog.segments[segment]).sum();

        let is_last_restorable = restorable.is_some_and(|restorable| restorable >= last);
        if !is_last_restorable {
            state.backup_needed_at = state.backup_needed_at.max(catalog.start_of_stretch(last));
        }

        let newest = catalog.last_index().unwrap_or_default();
        let unknown = catalog.segments.keys().filter(|name| !state.known.contains(name)).copied().collect();
        state.known = catalog.segments.into_keys().collect();
        Ok(End { segment, index, newest, unknown, restorable, has_other_keys })
    }

    /// Adds the objects of `folder` to `catalog`. Returns whether it has left out any whose key this node lacks.
    async fn list_into(
        &self,
        catalog: &mut Catalog,
        folder: &str,
        after: Option<&str>,
    ) -> Result<bool, String> {
        let objects = self.objects.list(folder, after).await?;
        let (readable, others): (Vec<_>, Vec<_>) =
            objects.into_iter().partition(|it| self.objects.has_key(it.name.key()));
        catalog.extend(readable);
        Ok(!others.is_empty())
    }

    /// Notes what a check on the leader has found missing. The next full backup repairs it.
    pub(super) fn note_losses(&self, end: &End, uploaded_before: u64, had_backup: bool) {
        let location = self.objects.location();
        let lacks_key = end.restorable.is_none() && end.has_other_keys;
        let has_lost_objects = had_backup && end.restorable < Some(uploaded_before);

        if lacks_key {
            self.note(format!("{location} has objects that are encrypted with a key that this node lacks"));
        } else if has_lost_objects {
            self.note(format!("objects have disappeared from {location}"));
        }
    }

    /// Lets the leader notice deleted objects, and a follower that the leader writes elsewhere or not at all.
    pub(super) async fn check_periodically(&self) -> Result<(), String> {
        if self.may_write() { self.check_as_writer().await } else { self.check_as_observer().await }
    }

    async fn check_as_writer(&self) -> Result<(), String> {
        self.clock.refresh().await;
        let uploaded_before = self.state().uploaded;
        let had_backup = !self.state().lacks_backup();
        let end = self.check().await?;

        // Without a quorum, which the status reports, nothing can be compared.
        let has_quorum = self.raft.read(|_| ()).await.is_ok();
        if has_quorum {
            self.compare_end(&end).await?;
            self.compare_others(&end).await?;
        }

        self.note_losses(&end, uploaded_before, had_backup);
        Ok(())
    }

    /// The check of a follower, or of a leader that has not taken over or has found a fork.
    async fn check_as_observer(&self) -> Result<(), String> {
        let end = self.check().await?;

        // A follower must know of a fork before it leads, when its log may no longer show it. A new leader makes this
        // comparison in `take_over`.
        let is_taking_over = self.term_as_leader().is_some() && self.refuse_fork().is_ok();
        if !is_taking_over {
            let has_quorum = self.raft.read(|_| ()).await.is_ok();
            if has_quorum {
                self.compare_end(&end).await?;
            }
        }
        self.refuse_fork()?;

        // A leader reports its own lag, in `progress`.
        let restorable = end.restorable.unwrap_or_default();
        let is_up_to_date = self.times.age_after(restorable) <= self.interval * INTERVALS_OF_GRACE;
        if is_up_to_date || self.term_as_leader().is_some() {
            self.times.forget_through(restorable);
            return Ok(());
        }

        let location = self.objects.location();
        Err(match end.restorable {
            Some(index) => format!("this node can restore nothing after index {index} from {location}"),
            None if end.has_other_keys => format!("{location} is encrypted with a key that this node lacks"),
            None => format!("{location} has no full backup of this cluster"),
        })
    }
}
