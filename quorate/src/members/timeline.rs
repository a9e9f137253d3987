//! [`Timeline`]: where a restored or recovered cluster comes from (decision 66). No I/O.

/// By how much numbers jump if the clock is not ahead of them. etcd's manual advises the same for a restore.
pub const MARGIN: u64 = 1_000_000_000;

/// What a cluster that was restored or recovered knows of the one that it replaces. The tags are stored.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Timeline {
    /// The id of the formed cluster that it descends from.
    #[prost(fixed64, tag = "1")]
    pub lineage: u64,
    /// Orders the timelines of a lineage: the time of the restore or recovery, in µs since the Unix epoch.
    #[prost(uint64, tag = "2")]
    pub number: u64,
    /// The numbers that it issues are above this, and those of earlier timelines below.
    #[prost(uint64, tag = "3")]
    pub floor: u64,
    /// The cluster whose log it continues.
    #[prost(fixed64, tag = "4")]
    pub parent: u64,
    /// It has that log up to about this index.
    #[prost(uint64, tag = "5")]
    pub forked_at: u64,
    /// It has no effects outside the cluster until it is resumed.
    #[prost(bool, tag = "6")]
    pub is_paused: bool,
}

/// The clock readings with which a timeline begins, in µs since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Beginning {
    /// When the operator restored or recovered the data. A node that is started much later must not outrank a
    /// restore in between.
    #[prost(uint64, tag = "1")]
    pub requested_at: u64,
    /// The current time.
    #[prost(uint64, tag = "2")]
    pub now: u64,
}

impl Timeline {
    /// Returns the first timeline of a lineage, which is that of the formed `cluster`.
    #[must_use]
    pub const fn first(cluster: u64) -> Self {
        Self { lineage: cluster, number: 0, floor: 0, parent: 0, forked_at: 0, is_paused: false }
    }

    /// Returns the timeline that continues this one, which belongs to `cluster`, from the log index `forked_at`.
    #[must_use]
    pub fn fork(self, cluster: u64, forked_at: u64, beginning: Beginning) -> Self {
        // No cluster issues a million numbers a second, so a correct clock is ahead of all of them.
        let issued = self.number_of(forked_at);
        let floor = if beginning.now > issued { beginning.now } else { issued.saturating_add(MARGIN) };

        Self {
            lineage: self.lineage,
            number: beginning.requested_at.max(self.number.saturating_add(1)),
            floor,
            parent: cluster,
            forked_at,
            is_paused: true,
        }
    }

    /// Returns the number that stands for the log entry at `index`, and for no entry of another timeline.
    #[must_use]
    pub(crate) const fn number_of(self, index: u64) -> u64 {
        self.floor.saturating_add(index.saturating_sub(self.forked_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000_000;

    fn at(time: u64) -> Beginning {
        Beginning { requested_at: time, now: time }
    }

    #[test]
    fn a_second_restore_of_an_older_backup_continues_above_the_first() {
        let first = Timeline::first(7).fork(7, 5_000_000_000, at(NOW));
        let second = Timeline::first(7).fork(7, 10, at(NOW + 1_000_000));
        assert!(second.number > first.number && second.lineage == first.lineage);
        assert!(second.number_of(11) > first.number_of(5_000_900_000));
    }

    #[test]
    fn a_clock_that_is_behind_the_backup_gives_a_later_timeline_too() {
        let parent = Timeline::first(7).fork(7, 10, at(NOW));
        let child = parent.fork(8, 500, at(NOW - 1));
        assert_eq!((child.number, child.floor), (NOW + 1, parent.number_of(500) + MARGIN));
    }
}
