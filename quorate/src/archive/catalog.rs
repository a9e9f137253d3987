//! [`Catalog`]: what the names of one cluster's objects say about its history. No I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use super::{
    fork::Overlap,
    names::{BackupId, Name, SegmentName},
    objects::Found,
};

#[derive(Clone, Default)]
pub(super) struct Catalog {
    /// The segments that end before this index have not been listed.
    pub(super) listed_from: u64,
    /// The number of parts that each manifest states.
    pub(super) manifests: BTreeMap<BackupId, u64>,
    /// The sizes of the parts that exist.
    pub(super) parts: BTreeMap<(BackupId, u64), u64>,
    /// With their sizes, by first index. Those of two leaders may overlap.
    pub(super) segments: BTreeMap<SegmentName, u64>,
    /// The overlaps that have turned out to be forks. Their segments are excluded.
    pub(super) forks: Vec<Overlap>,
    /// The highest index of an object that is [excluded](Catalog::exclude).
    last_excluded: Option<u64>,
}

/// A complete full backup, and the segments that continue it without a gap.
pub(super) struct Chain {
    pub(super) backup: BackupId,
    pub(super) segments: Vec<SegmentName>,
}

impl Chain {
    pub(super) fn last(&self) -> u64 {
        self.segments.last().map_or(self.backup.index, |segment| segment.last)
    }

    pub(super) fn contains(&self, index: u64) -> bool {
        (self.backup.index..=self.last()).contains(&index)
    }

    pub(super) fn last_time(&self) -> u64 {
        let last_timed = self.segments.iter().rfind(|segment| segment.has_time());
        last_timed.map_or(0, |segment| segment.time).max(self.backup.time)
    }
}

impl Catalog {
    pub(super) fn add(&mut self, Found { name, bytes }: Found) {
        match name {
            Name::Segment(segment) => self.segments.insert(segment, bytes),
            Name::Part(id, number) => self.parts.insert((id, number), bytes),
            Name::Manifest(id, parts) => self.manifests.insert(id, parts),
        };
    }

    /// Leaves out an object that is of no use. The archive does not seem to end earlier for that.
    pub(super) fn exclude(&mut self, name: Name) {
        self.last_excluded = self.last_excluded.max(Some(name.index()));
        match name {
            Name::Segment(segment) => self.segments.remove(&segment),
            Name::Part(id, number) => self.parts.remove(&(id, number)),
            Name::Manifest(id, _) => self.manifests.remove(&id),
        };
    }

    /// Returns it without the segments that are truncated.
    pub(super) fn intact(&self) -> Self {
        let mut intact = self.clone();
        let truncated = self.segments.iter().filter(|(name, bytes)| name.is_truncated(**bytes));
        truncated.for_each(|(name, _)| intact.exclude(Name::Segment(*name)));
        intact
    }

    /// Includes the segments of known forks, because one that is listed later may contradict them too.
    pub(super) fn overlaps(&self) -> Vec<Overlap> {
        let mut segments = BTreeSet::from_iter(self.forks.iter().flat_map(|fork| fork.0));
        segments.extend(self.segments.keys());
        Overlap::among(&Vec::from_iter(segments))
    }

    pub(super) fn add_fork(&mut self, fork: Overlap) {
        self.forks.push(fork);
        fork.0.into_iter().for_each(|segment| self.exclude(Name::Segment(segment)));
    }

    /// Returns the name of the manifest of a full backup.
    pub(super) fn manifest(&self, id: BackupId) -> Name {
        Name::Manifest(id, self.manifests.get(&id).copied().unwrap_or_default())
    }

    /// Returns the first part that the full backup `id` lacks.
    pub(super) fn missing_part(&self, id: BackupId) -> Option<Name> {
        let parts = self.manifests.get(&id).copied().unwrap_or_default();
        (0..parts)
            .find(|number| !self.parts.contains_key(&(id, *number)))
            .map(|number| Name::Part(id, number))
    }

    /// Returns the complete full backups that are in no fork, oldest first.
    pub(super) fn backups(&self) -> impl DoubleEndedIterator<Item = BackupId> {
        let is_forked = |id: &BackupId| self.forks.iter().any(|fork| fork.indexes().contains(&id.index));
        self.manifests.keys().copied().filter(move |id| self.missing_part(*id).is_none() && !is_forked(id))
    }

    pub(super) fn bytes_of(&self, id: BackupId) -> u64 {
        self.parts.range((id, 0)..=(id, u64::MAX)).map(|(_, bytes)| bytes).sum()
    }

    /// Returns the highest index that any segment or manifest has.
    pub(super) fn last_index(&self) -> Option<u64> {
        let of_backups = self.manifests.keys().map(|id| id.index);
        self.segments.keys().map(|segment| segment.last).chain(of_backups).chain(self.last_excluded).max()
    }

    /// Returns segments with the entries after `index`, up to the first gap. Each adds at least one entry.
    pub(super) fn segments_after(&self, index: u64) -> Vec<SegmentName> {
        let mut chain = Vec::new();
        let mut last = index;

        for segment in self.segments.keys() {
            if segment.first > last + 1 {
                break;
            }
            if segment.last > last {
                last = segment.last;
                chain.push(*segment);
            }
        }

        chain
    }

    /// Returns the entries after `index` that no segment has, although the archive goes on.
    pub(super) fn gaps_after(&self, index: u64) -> Vec<RangeInclusive<u64>> {
        let mut gaps = Vec::new();
        let mut last = index;

        for segment in self.segments.keys() {
            if segment.first > last + 1 {
                gaps.push(last + 1..=segment.first - 1);
            }
            last = last.max(segment.last);
        }

        // A full backup may be ahead of every segment.
        if let Some(end) = self.last_index()
            && end > last
        {
            gaps.push(last + 1..=end);
        }

        gaps
    }

    /// Returns the longest chains, oldest first. There is a gap between any two.
    pub(super) fn chains(&self) -> Vec<Chain> {
        let mut chains: Vec<Chain> = Vec::new();
        for backup in self.backups().filter(|id| id.index >= self.listed_from) {
            let is_covered = chains.last().is_some_and(|chain| chain.contains(backup.index));
            if !is_covered {
                chains.push(Chain { backup, segments: self.segments_after(backup.index) });
            }
        }
        chains
    }

    /// Returns the lowest index from which the segments lead to `index` without a gap.
    pub(super) fn start_of_stretch(&self, index: u64) -> u64 {
        let by_last: BTreeSet<(u64, u64)> = self.segments.keys().map(|it| (it.last, it.first)).collect();
        let mut start = index;

        for (last, first) in by_last.into_iter().rev() {
            if last < start {
                break;
            }
            start = start.min(first - 1);
        }

        start
    }
}

impl Extend<Found> for Catalog {
    fn extend<I: IntoIterator<Item = Found>>(&mut self, objects: I) {
        for object in objects {
            self.add(object);
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::archive) fn catalog(backups: &[(u64, bool)], segments: &[(u64, u64)]) -> Catalog {
        let mut names = Vec::new();
        for &(index, is_complete) in backups {
            let id = BackupId { index, time: 0, node: 1, key: 0 };
            names.extend([Name::Manifest(id, if is_complete { 1 } else { 2 }), Name::Part(id, 0)]);
        }
        names.extend(
            segments.iter().map(|&(first, last)| {
                Name::Segment(SegmentName { first, last, time: 0, key: 0, bytes: None })
            }),
        );

        let mut catalog = Catalog::default();
        catalog.extend(names.into_iter().map(|name| Found { name, bytes: 1 }));
        catalog
    }

    #[test]
    fn a_chain_passes_overlaps_and_ends_at_a_gap() {
        let segments = [(1, 4), (5, 9), (7, 8), (8, 12), (14, 20), (21, 30), (40, 41)];
        let catalog = catalog(&[(5, true), (9, true), (13, false), (22, true)], &segments);

        let ranges: Vec<_> =
            catalog.chains().iter().map(|chain| (chain.backup.index, chain.last())).collect();
        assert_eq!(ranges, [(5, 12), (22, 30)]);
        assert_eq!([41, 50].map(|index| catalog.start_of_stretch(index)), [39, 50]);
        assert_eq!(catalog.last_index(), Some(41));
        assert_eq!(catalog.gaps_after(5), [13..=13, 31..=39]);
    }
}
