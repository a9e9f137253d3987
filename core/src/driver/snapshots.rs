//! Decides when to take a snapshot and how much of the log to keep.

use alloc::collections::VecDeque;
use core::time::Duration;

use crate::Index;

/// When snapshots are due, and how much of the log is kept. Apply them to a [`SnapshotSchedule`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SnapshotRules {
    /// Whether snapshots are ever due. Default `true`.
    pub automatic: bool,
    /// One is due after this many applied entries. Default 100,000.
    pub entries: u64,
    /// One is also due after this many bytes of entries. Default 64 MiB.
    pub bytes: u64,
    /// It waits until the new entries reach this percentage of the last snapshot's size. Default 50.
    pub size_percent: u32,
    /// The entries to keep before a snapshot, for slightly lagging followers. Default 10,000.
    pub keep_entries: u64,
    /// Their maximum size. Default 16 MiB.
    pub keep_bytes: u64,
    /// The maximum size of the log that is held for a follower that is receiving a snapshot. Default 1 GiB.
    pub hold_bytes: u64,
    /// The bytes that one compaction step removes, unless the log grows faster. Default 1 MiB.
    pub piece_bytes: u64,
}

impl Default for SnapshotRules {
    fn default() -> Self {
        Self {
            automatic: true,
            entries: 100_000,
            bytes: 64 << 20,
            size_percent: 50,
            keep_entries: 10_000,
            keep_bytes: 16 << 20,
            hold_bytes: 1 << 30,
            piece_bytes: 1 << 20,
        }
    }
}

impl SnapshotRules {
    /// Returns when the next snapshot is due, if the log has grown enough for one. The time is on the
    /// clock that [`SnapshotSchedule::attempted`] is given, which may have any epoch.
    #[must_use]
    pub fn due_at(&self, log: &SnapshotSchedule) -> Option<Duration> {
        if !self.automatic {
            return None;
        }

        let entries = log.applied.0.saturating_sub(log.snapshot.0);
        let bytes = log.since_snapshot();
        let has_reached_threshold = entries >= self.entries || bytes >= self.bytes;

        // A large state is not written again for a small amount of log.
        let min_bytes = scaled(log.snapshot_bytes, self.size_percent.into(), 100);
        // With a durable state machine, only bytes applied since startup are counted. A node that restarts
        // often would never reach `min_bytes`.
        let is_size_unknown = !log.is_known_from(log.snapshot);
        let is_worth_writing = bytes >= min_bytes || is_size_unknown;

        let is_due = entries > 0 && has_reached_threshold && is_worth_writing;
        is_due.then(|| log.not_before.unwrap_or_default())
    }

    /// Returns the index to compact to, given the snapshot at `log.snapshot`. Keeps the entries from each
    /// index in `needed`, unless that retains too much, as it would for a peer that never fetches them.
    #[must_use]
    pub fn base(&self, log: &SnapshotSchedule, needed: impl IntoIterator<Item = Index>) -> Index {
        let snapshot = log.snapshot;
        let by_entries = Index(snapshot.0.saturating_sub(self.keep_entries));
        let by_bytes = log.first_within(snapshot, self.keep_bytes);
        let base = by_entries.max(by_bytes).min(snapshot);

        let held = needed.into_iter().filter(|from| log.between(*from, log.applied) <= self.hold_bytes);
        held.fold(base, Index::min)
    }

    /// Returns the log's base after the next compaction step from `log.base`, or `None` once `to` is reached.
    #[must_use]
    pub fn next_piece(&self, log: &SnapshotSchedule, to: Index) -> Option<Index> {
        if to <= log.base {
            return None;
        }

        // Compaction steps alternate with appends. If each step removed less than was appended, the log would
        // grow without bound. So a step may remove twice what was applied during the previous one.
        let previous_step = log.piece_began.unwrap_or(log.applied);
        let new_entries = log.applied.0.saturating_sub(previous_step.0);
        let new_bytes = log.between(previous_step, log.applied);
        let max_entries = new_entries.saturating_mul(2).max(log.piece_entries());
        let max_bytes = new_bytes.saturating_mul(2).max(self.piece_bytes);

        let by_entries = Index(log.base.0.saturating_add(max_entries));
        let by_bytes = log.last_within(log.base, max_bytes);
        let end = to.min(by_entries).min(by_bytes);

        // At least one entry, however big.
        Some(end.max(log.base.next()))
    }
}

/// What [`SnapshotRules`] decide on. It estimates the size of the log applied since startup: cumulative bytes
/// at some indexes (marks), with linear interpolation between them.
///
/// Memory is bounded: beyond 2,048 marks, every second one is dropped.
#[derive(Debug)]
pub struct SnapshotSchedule {
    /// The log begins after this.
    base: Index,
    /// The last published snapshot.
    snapshot: Index,
    snapshot_bytes: u64,
    applied: Index,
    /// The end of the pause after the last attempt to take a snapshot.
    not_before: Option<Duration>,
    /// During compaction, the applied index when the latest step began.
    piece_began: Option<Index>,
    /// Cumulative bytes up to each index, counted from the first mark.
    marks: VecDeque<Mark>,
    /// The minimum distance between marks in bytes, except for the last one.
    grain: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Mark {
    index: Index,
    bytes: u64,
}

/// The maximum number of marks.
const MARKS: usize = 2048;
/// The initial distance between marks, in bytes.
const GRAIN: u64 = 64 << 10;

/// Entries per compaction step when their sizes are unknown.
const BLIND_PIECE: u64 = 2_048;
/// The maximum entries per compaction step, however small they are.
const MAX_PIECE: u64 = 65_536;

impl SnapshotSchedule {
    /// Starts with the log's `base`, the newest snapshot's index and size, and the `applied` index.
    #[must_use]
    pub fn new(base: Index, snapshot: Index, snapshot_bytes: u64, applied: Index) -> Self {
        let marks = VecDeque::from([Mark { index: applied, bytes: 0 }]);
        Self {
            base,
            snapshot,
            snapshot_bytes,
            applied,
            not_before: None,
            piece_began: None,
            marks,
            grain: GRAIN,
        }
    }

    /// Notes that the next entries, up to `last` and totalling `bytes`, were passed to the state machine.
    pub fn submitted(&mut self, last: Index, bytes: u64) {
        let Some(newest) = self.marks.back().copied() else { return };
        if last <= newest.index {
            return;
        }

        // The newest mark moves forward until it would be more than one grain from the mark before it.
        let mark = Mark { index: last, bytes: newest.bytes.saturating_add(bytes) };
        let previous = self.marks.len().checked_sub(2).and_then(|at| self.marks.get(at));
        let is_within_grain =
            previous.is_some_and(|previous| mark.bytes.saturating_sub(previous.bytes) <= self.grain);
        if is_within_grain {
            self.marks.pop_back();
        }
        self.marks.push_back(mark);

        if self.marks.len() > MARKS {
            self.halve_marks(mark);
        }
    }

    /// Drops every second mark except `newest`, and doubles the distance between future marks.
    fn halve_marks(&mut self, newest: Mark) {
        let mut is_even = false;
        self.marks.retain(|mark| {
            is_even = !is_even;
            is_even || *mark == newest
        });
        self.grain = self.grain.saturating_mul(2);
    }

    /// Updates the applied index.
    pub fn applied(&mut self, up_to: Index) {
        self.applied = self.applied.max(up_to);
    }

    /// Notes that a snapshot started or failed. The next one is due no sooner than `pause` after `now`.
    pub fn attempted(&mut self, now: Duration, pause: Duration) {
        self.not_before = Some(now.saturating_add(pause));
    }

    /// Notes that a snapshot taken on this node was published.
    pub fn published(&mut self, at: Index, bytes: u64) {
        if at >= self.snapshot {
            self.snapshot = at;
            self.snapshot_bytes = bytes;
        }
    }

    /// Notes that a compaction step is starting, or that none remains.
    pub fn cutting(&mut self, goes_on: bool) {
        self.piece_began = goes_on.then_some(self.applied);
    }

    /// Updates the log's base.
    pub fn compacted(&mut self, base: Index) {
        self.base = self.base.max(base);

        // Keep the mark before the base, for interpolation.
        while self.marks.get(1).is_some_and(|second| second.index <= self.base) {
            self.marks.pop_front();
        }
    }

    /// Notes that an installed snapshot replaced the log.
    pub fn installed(&mut self, at: Index, bytes: u64) {
        let not_before = self.not_before;
        *self = Self { not_before, ..Self::new(at, at, bytes, at) };
    }

    /// Notes that the state machine was restored from an installed snapshot, whose size is now known.
    pub fn restored(&mut self, at: Index, bytes: u64) {
        if at == self.snapshot {
            self.snapshot_bytes = bytes;
        }
    }

    /// Returns the log's base.
    #[must_use]
    pub const fn base(&self) -> Index {
        self.base
    }

    /// Returns the index of the last snapshot.
    #[must_use]
    pub const fn snapshot(&self) -> Index {
        self.snapshot
    }

    fn since_snapshot(&self) -> u64 {
        self.between(self.snapshot, self.applied)
    }

    /// Returns the known bytes of the entries after `from` and up to `to`.
    fn between(&self, from: Index, to: Index) -> u64 {
        self.bytes_at(to).saturating_sub(self.bytes_at(from))
    }

    /// Returns the cumulative bytes at `index`, interpolated between marks.
    fn bytes_at(&self, index: Index) -> u64 {
        let at = self.marks.partition_point(|mark| mark.index <= index);
        let Some(before) = self.mark_before(at) else {
            return self.marks.front().map_or(0, |first| first.bytes);
        };
        let Some(after) = self.marks.get(at) else { return before.bytes };

        let span_bytes = after.bytes.saturating_sub(before.bytes);
        let span_entries = after.index.since(before.index);
        let entries = index.since(before.index);
        before.bytes.saturating_add(scaled(span_bytes, entries, span_entries))
    }

    /// Returns the first index after which the entries up to `end` total at most `bytes`.
    fn first_within(&self, end: Index, bytes: u64) -> Index {
        let min_total = self.bytes_at(end).saturating_sub(bytes);
        let at = self.marks.partition_point(|mark| mark.bytes < min_total);

        // Sizes before the first mark are unknown, so the byte limit removes none of those entries.
        if at == 0 {
            return Index(0);
        }
        self.marks.get(at).map_or(end, |mark| mark.index.min(end))
    }

    /// Returns the last index up to which the entries after `from` total at most `bytes`, as far as is known.
    fn last_within(&self, from: Index, bytes: u64) -> Index {
        let max_total = self.bytes_at(from).saturating_add(bytes);
        let at = self.marks.partition_point(|mark| mark.bytes <= max_total);
        let Some(after) = self.marks.get(at) else { return Index(u64::MAX) };
        let before = self.mark_before(at).unwrap_or(Mark { index: from, bytes: 0 });

        // Interpolate towards the next mark.
        let span_bytes = after.bytes.saturating_sub(before.bytes);
        let span_entries = after.index.since(before.index);
        let remaining_bytes = max_total.saturating_sub(before.bytes);
        before.index.plus(scaled(span_entries, remaining_bytes, span_bytes))
    }

    /// Returns the mark before position `at` of `marks`.
    fn mark_before(&self, at: usize) -> Option<Mark> {
        self.marks.get(at.checked_sub(1)?).copied()
    }

    /// Returns the entries per compaction step, unless the log grows faster.
    fn piece_entries(&self) -> u64 {
        if self.is_known_from(self.base) { MAX_PIECE } else { BLIND_PIECE }
    }

    /// Returns whether the sizes of all entries after `index` are known.
    fn is_known_from(&self, index: Index) -> bool {
        self.marks.front().is_some_and(|first| first.index <= index)
    }
}

/// Returns `value * part / whole`, where a `whole` of 0 counts as 1.
fn scaled(value: u64, part: u64, whole: u64) -> u64 {
    let product = u128::from(value).saturating_mul(part.into());
    u64::try_from(product.checked_div(whole.into()).unwrap_or(product)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    impl SnapshotRules {
        fn is_due(&self, log: &SnapshotSchedule, now: Duration) -> bool {
            self.due_at(log).is_some_and(|due| due <= now)
        }
    }

    fn policy() -> SnapshotRules {
        SnapshotRules {
            entries: 1_000,
            bytes: 1 << 20,
            keep_entries: 100,
            keep_bytes: 64 << 10,
            piece_bytes: 128 << 10,
            ..SnapshotRules::default()
        }
    }

    /// Applies `entries` more entries of `size` bytes, ten at a time.
    fn grow(log: &mut SnapshotSchedule, entries: u64, size: u64) {
        let end = log.applied.0 + entries;
        while log.applied.0 < end {
            let last = Index((log.applied.0 + 10).min(end));
            log.submitted(last, (last.0 - log.applied.0) * size);
            log.applied(last);
        }
    }

    #[test]
    fn snapshot_is_due_at_the_entry_or_byte_threshold() {
        let mut log = SnapshotSchedule::new(Index(0), Index(0), 0, Index(0));
        assert!(!policy().is_due(&log, SECOND), "of nothing");
        grow(&mut log, 999, 10);
        assert!(!policy().is_due(&log, SECOND));
        grow(&mut log, 1, 10);
        assert!(policy().is_due(&log, SECOND));
        assert!(!SnapshotRules { automatic: false, ..policy() }.is_due(&log, SECOND));

        let mut log = SnapshotSchedule::new(Index(0), Index(0), 0, Index(0));
        grow(&mut log, 255, 4 << 10);
        assert!(!policy().is_due(&log, SECOND));
        grow(&mut log, 1, 4 << 10);
        assert!(policy().is_due(&log, SECOND));
        log.published(log.applied, 10);
        assert!(!policy().is_due(&log, SECOND));
        grow(&mut log, 256, 4 << 10);
        assert!(policy().is_due(&log, SECOND));
    }

    #[test]
    fn unapplied_entries_do_not_count_towards_a_snapshot() {
        let mut log = SnapshotSchedule::new(Index(0), Index(0), 0, Index(0));
        log.submitted(Index(5_000), 5 << 20);
        log.applied(Index(999));
        assert!(!policy().is_due(&log, SECOND));
        log.applied(Index(1_000));
        assert!(policy().is_due(&log, SECOND));
    }

    #[test]
    fn large_state_defers_a_snapshot_until_the_log_grows() {
        let mut log = SnapshotSchedule::new(Index(0), Index(0), 8 << 20, Index(0));
        grow(&mut log, 1_023, 4 << 10);
        assert!(!policy().is_due(&log, SECOND));
        grow(&mut log, 1, 4 << 10);
        assert!(policy().is_due(&log, SECOND), "half of its size");
        assert!(SnapshotRules { size_percent: 0, ..policy() }.is_due(&log, SECOND));
    }

    #[test]
    fn log_from_before_a_restart_counts_towards_a_snapshot() {
        let mut log = SnapshotSchedule::new(Index(0), Index(1_000), 8 << 20, Index(500_000));
        grow(&mut log, 1, 10);
        assert!(policy().is_due(&log, SECOND));
        // Once.
        log.published(log.applied, 8 << 20);
        grow(&mut log, 1_000, 10);
        assert!(!policy().is_due(&log, SECOND));
        // Nor for a few entries.
        let mut log = SnapshotSchedule::new(Index(0), Index(1_000), 8 << 20, Index(1_100));
        grow(&mut log, 100, 10);
        assert!(!policy().is_due(&log, SECOND));
    }

    #[test]
    fn pauses_after_each_attempt() {
        let mut log = SnapshotSchedule::new(Index(0), Index(0), 0, Index(0));
        grow(&mut log, 1_000, 10);
        log.attempted(SECOND, 10 * SECOND);
        assert!(!policy().is_due(&log, 10 * SECOND));
        assert!(policy().is_due(&log, 11 * SECOND));
        log.installed(Index(5_000), 10);
        grow(&mut log, 1_000, 10);
        assert!(!policy().is_due(&log, 10 * SECOND), "an installed one does not end the pause");
    }

    #[test]
    fn retained_entries_are_limited_by_count_and_bytes() {
        let mut log = SnapshotSchedule::new(Index(0), Index(0), 0, Index(0));
        grow(&mut log, 1_000, 10);
        log.published(Index(1_000), 1);
        assert_eq!(policy().base(&log, None), Index(900));
        grow(&mut log, 1_000, 4 << 10);
        log.published(Index(2_000), 1);
        // 64 KiB are 16 entries; marks are of 64 KiB at the best.
        let base = policy().base(&log, None);
        assert!((1_984..=2_000).contains(&base.0), "{base}");
        // Nothing is known of what was before the start, so only entries count there.
        let log = SnapshotSchedule::new(Index(50), Index(500), 0, Index(500));
        assert_eq!(policy().base(&log, None), Index(400));
    }

    #[test]
    fn retains_entries_for_a_follower_receiving_a_snapshot() {
        let mut log = SnapshotSchedule::new(Index(0), Index(0), 0, Index(0));
        grow(&mut log, 3_000, 1 << 10);
        log.published(Index(3_000), 1);
        assert_eq!(policy().base(&log, Some(Index(1_000))), Index(1_000));
        let little = SnapshotRules { hold_bytes: 1 << 20, ..policy() };
        assert!(little.base(&log, Some(Index(1_000))) > Index(2_900), "unless it is too much");
        let (gone, slow) = (Index(1_000), Index(2_800));
        let some = SnapshotRules { hold_bytes: log.between(slow, log.applied), ..policy() };
        assert_eq!(some.base(&log, [gone, slow]), slow, "which is nobody else's loss");
        assert!(
            policy().base(&log, Some(Index(2_999))) < Index(2_999),
            "one that is near holds nothing back"
        );
    }

    #[test]
    fn compacts_in_batches_of_bounded_bytes() {
        let mut log = SnapshotSchedule::new(Index(0), Index(0), 0, Index(0));
        grow(&mut log, 2_000, 1 << 10);
        log.published(Index(2_000), 1);
        let policy = policy();
        let (mut pieces, to) = (0, policy.base(&log, None));
        while let Some(next) = policy.next_piece(&log, to) {
            assert!(next > log.base() && next <= to);
            assert!(next.0 - log.base().0 <= 128, "{} entries at once", next.0 - log.base().0);
            log.compacted(next);
            pieces += 1;
        }
        assert_eq!(log.base(), to);
        assert!((15..=17).contains(&pieces), "{pieces} pieces");
        // One that is bigger than a piece is cut all the same.
        log.submitted(Index(2_001), 100 << 20);
        log.submitted(Index(2_002), 1);
        log.applied(Index(2_002));
        log.published(Index(2_002), 1);
        while let Some(next) = policy.next_piece(&log, Index(2_002)) {
            log.compacted(next);
        }
        assert_eq!(log.base(), Index(2_002));
    }

    #[test]
    fn compacts_small_or_unmeasured_entries_by_count() {
        let mut log = SnapshotSchedule::new(Index(0), Index(0), 0, Index(0));
        grow(&mut log, 200_000, 0);
        assert_eq!(policy().next_piece(&log, Index(200_000)), Some(Index(MAX_PIECE)));
        let log = SnapshotSchedule::new(Index(10), Index(100_000), 0, Index(100_000));
        assert_eq!(policy().next_piece(&log, Index(100_000)), Some(Index(10 + BLIND_PIECE)));
        assert_eq!(policy().next_piece(&log, Index(10)), None);
    }

    #[test]
    fn compaction_batch_is_twice_the_growth_during_the_previous_one() {
        let to = Index(100_000);
        let mut log = SnapshotSchedule::new(Index(0), to, 0, to);
        log.cutting(true);
        grow(&mut log, 5_000, 1);
        assert_eq!(policy().next_piece(&log, to), Some(Index(10_000)));
        log.cutting(false);
        grow(&mut log, 5_000, 1);
        assert_eq!(policy().next_piece(&log, to), Some(Index(BLIND_PIECE)), "the first one is small again");
    }

    #[test]
    fn tracks_a_long_log_in_bounded_memory() {
        let mut log = SnapshotSchedule::new(Index(0), Index(0), 0, Index(0));
        for n in 1..=100_000_u64 {
            log.submitted(Index(n * 10), 64 << 10);
        }
        log.applied(Index(1_000_000));
        assert!(log.marks.len() <= MARKS);
        assert_eq!(log.since_snapshot(), 100_000 * (64 << 10));
        // Even entries lie on a line, however coarse.
        assert_eq!(log.bytes_at(Index(500_000)), 50_000 * (64 << 10));
        log.published(Index(1_000_000), 1);
        log.compacted(Index(999_000));
        assert!(log.marks.len() < 5, "{}", log.marks.len());
        assert_eq!(log.between(Index(999_000), Index(1_000_000)), 100 * (64 << 10));
    }
}
