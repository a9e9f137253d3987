//! [`Overlap`]: two segments with entries of the same indexes.
//!
//! Those of one cluster's leaders agree. If they do not, two copies of the cluster have written them, which is a *fork*.
//! Nothing says which copy is the original, so a restore uses neither segment, and no full backup from their indexes.

use std::ops::RangeInclusive;

use super::{
    names::{Name, SegmentName},
    objects::{Objects, ReadError},
};

/// The first segment begins no later than the second.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Overlap(pub(super) [SegmentName; 2]);

impl Overlap {
    /// Returns all among `segments`, which are in order.
    pub(super) fn among(segments: &[SegmentName]) -> Vec<Self> {
        let mut overlaps = Vec::new();
        for (position, segment) in segments.iter().enumerate() {
            let later = segments[position + 1..].iter().take_while(|other| other.first <= segment.last);
            overlaps.extend(later.map(|other| Self([*segment, *other])));
        }
        overlaps
    }

    /// Returns the indexes that either segment has.
    pub(super) fn indexes(&self) -> RangeInclusive<u64> {
        let [earlier, later] = self.0;
        earlier.first..=earlier.last.max(later.last)
    }

    /// Downloads both segments, and returns whether they have different entries.
    pub(super) async fn is_fork(&self, objects: &Objects, cluster: u64) -> Result<bool, ReadError> {
        let [earlier, later] = self.0.map(|name| objects.get_segment(cluster, name));
        match tokio::try_join!(biased; earlier, later) {
            Ok((earlier, later)) => Ok(earlier.contradicts(&later)),
            // A segment that cannot be read is no part of any history.
            Err(ReadError::Unusable(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Describes it as a fork.
    pub(super) fn describe(&self, objects: &Objects, cluster: u64) -> String {
        let [earlier, later] = self.0.map(|name| objects.describe(cluster, Name::Segment(name)));
        format!(
            "Two copies of one cluster have written different entries to {earlier} and {later}, so neither \
             is restored"
        )
    }
}
