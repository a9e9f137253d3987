//! [`Inventory`]: what a cluster's backups should hold (decision 63). It is replicated, and its tags are stored. No I/O.
//!
//! Every entry after the oldest full backup is in a segment, or else in a gap. That holds up to the newest full backup, so a
//! node needs to list only what follows.

mod keeper;

use std::mem;

use super::{
    Range,
    catalog::Catalog,
    names::{BackupId, SegmentName, cluster_folder, system_time},
};

pub(crate) use keeper::Keeper;

/// Each change replaces the whole inventory, so it lists at most this many full backups, and as many gaps.
const MAX_ITEMS: usize = 256;

/// A node needs the writer of the archive's last segment, which is among the last few.
const MAX_WRITERS: usize = 32;

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Inventory {
    /// Where the last full backup went. Until there is one, this is empty, and any location will do.
    #[prost(string, tag = "1")]
    pub(crate) location: String,
    /// The full backups that have been read back, in the order of the log.
    #[prost(message, repeated, tag = "2")]
    pub(super) backups: Vec<Backup>,
    /// In the order of the log, and without overlaps.
    #[prost(message, repeated, tag = "3")]
    pub(super) gaps: Vec<Gap>,
    /// The objects before this index have been deleted.
    #[prost(uint64, tag = "4")]
    pub(super) pruned_to: u64,
    /// The last loss, while it is reported.
    #[prost(message, optional, tag = "5")]
    pub(super) loss: Option<Loss>,
    /// The members that have a directory of scheduled backups.
    #[prost(uint64, repeated, tag = "6")]
    pub(crate) directories: Vec<u64>,
    /// Oldest first.
    #[prost(message, repeated, tag = "7")]
    pub(super) writers: Vec<Writer>,
}

/// A leader that has begun to upload. It is recorded before its first segment, and each of those has its id.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Writer {
    /// Tells it from the leader that a copy of the cluster has in the same term.
    #[prost(fixed64, tag = "1")]
    pub(super) id: u64,
    #[prost(uint64, tag = "2")]
    pub(super) term: u64,
    /// The end of the last segment before its own, if it has found that to be the cluster's.
    #[prost(message, optional, tag = "3")]
    pub(super) after: Option<Position>,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Backup {
    #[prost(message, required, tag = "1")]
    pub(super) id: BackupId,
    #[prost(uint64, tag = "2")]
    pub(super) parts: u64,
    /// The size of those objects.
    #[prost(uint64, tag = "3")]
    pub(super) bytes: u64,
    #[prost(uint64, tag = "4")]
    pub(super) manifest_bytes: u64,
}

/// An entry in the archive.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Position {
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    /// The time of its segment or of an earlier one, or 0.
    #[prost(uint64, tag = "2")]
    pub(super) time: u64,
}

/// Entries that no restore can pass.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Gap {
    /// The entry before the first.
    #[prost(message, required, tag = "1")]
    pub(super) after: Position,
    #[prost(uint64, tag = "2")]
    pub(super) last: u64,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Loss {
    #[prost(string, tag = "1")]
    pub(super) what: String,
    /// When it was found, in µs since the Unix epoch.
    #[prost(uint64, tag = "2")]
    pub(super) time: u64,
}

impl Position {
    pub(super) const fn at(index: u64) -> Self {
        Self { index, time: 0 }
    }

    pub(super) const fn end_of(segment: SegmentName) -> Self {
        Self { index: segment.last, time: segment.time }
    }
}

impl Inventory {
    pub(super) fn oldest(&self) -> Option<u64> {
        self.backups.first().map(|backup| backup.id.index)
    }

    pub(super) fn newest(&self) -> Option<u64> {
        self.backups.last().map(|backup| backup.id.index)
    }

    pub(super) fn has(&self, id: BackupId) -> bool {
        self.backups.iter().any(|backup| backup.id == id)
    }

    /// Returns the last entry up to `end` that the log reaches from `index`. It is before `index` if that is in a gap.
    pub(super) fn reach(&self, index: u64, end: Position) -> Position {
        let gap = self.gaps.iter().find(|gap| gap.last > index);
        gap.map(|gap| gap.after).filter(|after| after.index < end.index).unwrap_or(end)
    }

    /// Returns what can be restored if the log is whole up to `end`, apart from the gaps.
    pub(super) fn ranges(&self, cluster: u64, end: Position) -> Vec<Range> {
        let mut ranges: Vec<Range> = Vec::new();
        for Backup { id, .. } in &self.backups {
            if ranges.last().is_some_and(|range| id.index <= range.last_index) {
                continue;
            }

            let last = self.reach(id.index, end);
            ranges.push(Range {
                cluster: cluster_folder(cluster),
                first_index: id.index,
                last_index: last.index.max(id.index),
                first_time: system_time(id.time),
                last_time: system_time(last.time.max(id.time)),
            });
        }
        ranges
    }

    // ---- comparing it with a listing ----

    /// Follows the segments of `catalog` from `start`, across the known gaps.
    pub(super) fn follow(&self, catalog: &Catalog, start: Position) -> Position {
        let ending_there = catalog.segments.keys().filter(|segment| segment.last == start.index);
        let mut at = Position { time: ending_there.map(|it| it.time).fold(start.time, u64::max), ..start };

        loop {
            for segment in catalog.segments_after(at.index) {
                at = Position { index: segment.last, time: segment.time.max(at.time) };
            }

            match self.gaps.iter().find(|gap| (gap.after.index..gap.last).contains(&at.index)) {
                Some(gap) => at.index = gap.last,
                None => return at,
            }
        }
    }

    /// Returns the stretch from the first to the last entry that `catalog` lacks between `start` and `last`, unless all of
    /// those are known.
    pub(super) fn missing(&self, catalog: &Catalog, start: Position, last: u64) -> Option<Gap> {
        let after = self.follow(catalog, start);
        (after.index < last).then(|| Gap { after, last: catalog.start_of_stretch(last).max(after.index + 1) })
    }

    // ---- changes ----

    /// Forgets what the backups should hold. It stays true who has written them.
    pub(crate) fn reset(&mut self) {
        *self = Self { writers: mem::take(&mut self.writers), ..Self::default() };
    }

    /// Adds a writer, unless its term has one.
    pub(super) fn add_writer(&mut self, writer: Writer) {
        if self.writers.iter().all(|other| other.term != writer.term) {
            self.writers.push(writer);
        }
        if self.writers.len() > MAX_WRITERS {
            self.writers.remove(0);
        }
    }

    /// Adds a backup up to which the log is known to be whole.
    pub(super) fn add_backup(&mut self, backup: Backup) {
        if let Err(position) = self.backups.binary_search_by_key(&backup.id, |other| other.id) {
            self.backups.insert(position, backup);
        }

        // The one that goes stays in the archive, and the log leads past it.
        if self.backups.len() > MAX_ITEMS {
            let distance = |position: &usize| {
                self.backups[position + 1].id.time.abs_diff(self.backups[position - 1].id.time)
            };
            let closest = (1..MAX_ITEMS).min_by_key(distance);
            self.backups.remove(closest.unwrap_or(1));
        }
        self.drop_old_gaps();
    }

    pub(super) fn retain_backups(&mut self, is_kept: impl Fn(BackupId) -> bool) {
        self.backups.retain(|backup| is_kept(backup.id));
        self.drop_old_gaps();
    }

    /// Returns whether that has lost a moment that could be restored.
    pub(super) fn add_gap(&mut self, mut gap: Gap) -> bool {
        let before = self.gaps.clone();
        self.gaps.retain(|other| {
            let overlaps = other.after.index < gap.last && gap.after.index < other.last;
            if overlaps {
                let after = if other.after.index <= gap.after.index { other.after } else { gap.after };
                gap = Gap { after, last: other.last.max(gap.last) };
            }
            !overlaps
        });
        self.gaps.push(gap);
        self.gaps.sort_by_key(|gap| gap.last);

        if self.gaps.len() > MAX_ITEMS {
            self.gaps[1].after = self.gaps[0].after;
            self.gaps.remove(0);
        }
        self.drop_old_gaps();
        self.gaps != before && !self.backups.is_empty()
    }

    fn drop_old_gaps(&mut self) {
        let oldest = self.oldest().unwrap_or_default();
        self.gaps.retain(|gap| gap.last > oldest);
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::archive::catalog::tests::catalog;

    fn backup(index: u64) -> Backup {
        Backup { id: BackupId { index, time: index, node: 1, key: 2 }, parts: 3, bytes: 4, manifest_bytes: 5 }
    }

    fn gap(after: u64, last: u64) -> Gap {
        Gap { after: Position::at(after), last }
    }

    fn inventory(backups: &[u64], gaps: &[(u64, u64)]) -> Inventory {
        let mut inventory = Inventory::default();
        backups.iter().for_each(|index| inventory.add_backup(backup(*index)));
        gaps.iter().for_each(|(after, last)| _ = inventory.add_gap(gap(*after, *last)));
        inventory
    }

    fn ranges(inventory: &Inventory, end: u64) -> Vec<(u64, u64)> {
        inventory.ranges(1, Position::at(end)).iter().map(|it| (it.first_index, it.last_index)).collect()
    }

    #[test]
    fn a_range_ends_at_a_gap_and_the_next_begins_at_a_backup() {
        let inventory = inventory(&[10, 20, 27, 30, 40], &[(1, 10), (25, 28), (26, 30), (45, 46)]);
        assert_eq!(inventory.gaps, [gap(25, 30), gap(45, 46)]);
        assert_eq!(ranges(&inventory, 50), [(10, 25), (27, 27), (30, 45)]);
        assert_eq!(ranges(&inventory, 41), [(10, 25), (27, 27), (30, 41)]);
    }

    #[test]
    fn a_loss_is_found_once() {
        let mut inventory = inventory(&[5], &[(9, 12)]);
        let catalog = catalog(&[], &[(4, 9), (13, 20), (15, 22), (25, 26), (30, 31), (32, 40)]);
        assert_eq!(inventory.missing(&catalog, Position::at(5), 22), None);

        let lost = inventory.missing(&catalog, Position::at(5), 40).unwrap();
        assert_eq!(lost, gap(22, 29));
        assert!(inventory.add_gap(lost) && !inventory.add_gap(lost));
        assert_eq!(inventory.missing(&catalog, Position::at(5), 40), None);
        assert_eq!(inventory.missing(&catalog, Position::at(5), 41), Some(gap(40, 41)));
    }

    #[test]
    fn its_size_is_bounded_and_the_ends_stay() {
        let indexes = Vec::from_iter((1..2000).map(|number| number * 10));
        let gaps = Vec::from_iter(indexes.iter().map(|index| (index + 1, index + 2)));
        let inventory = inventory(&indexes, &gaps);

        assert_eq!((inventory.oldest(), inventory.newest()), (Some(10), Some(19_990)));
        assert!(inventory.backups.windows(2).all(|pair| pair[1].id.index - pair[0].id.index <= 200));
        assert_eq!(ranges(&inventory, 20_000)[0], (10, 11));
        assert!(inventory.encoded_len() < 16 << 10);
    }

    #[test]
    fn the_encoding_is_stable() {
        let inventory = Inventory {
            location: "l".into(),
            pruned_to: 6,
            loss: Some(Loss { what: "w".into(), time: 7 }),
            directories: vec![8],
            gaps: vec![Gap { after: Position { index: 9, time: 10 }, last: 11 }],
            backups: vec![backup(1)],
            writers: vec![Writer { id: 12, term: 13, after: Some(Position::at(14)) }],
        };
        let expected =
            b"\x0a\x01l\x12\x13\x0a\x0b\x08\x01\x10\x01\x18\x01\x25\x02\0\0\0\x10\x03\x18\x04\x20\x05\
            \x1a\x08\x0a\x04\x08\x09\x10\x0a\x10\x0b\x20\x06\x2a\x05\x0a\x01w\x10\x07\x32\x01\x08\
            \x3a\x0f\x09\x0c\0\0\0\0\0\0\0\x10\x0d\x1a\x02\x08\x0e";
        assert_eq!(inventory.encode_to_vec(), expected);
    }
}
