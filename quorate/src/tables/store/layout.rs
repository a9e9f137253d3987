//! [`Layout`]: which runs the file has, and the rules for when they are merged and folded (decision 57).
//!
//! The rules depend on sizes alone, so that a simulation is reproducible.

use super::run::RunInfo;
use crate::tables::catalog::StoredTable;

/// A merge makes its largest run at least this many times as large, so a row is merged only once or twice.
const MERGE_RATIO: u64 = 6;

/// No merge makes a run larger than the base divided by this. The fold would follow too soon for it to pay off.
const BASE_PER_MERGE: u64 = 8;

/// A fold begins once the base is at most this many times as large as the runs. Each row in them then costs about as
/// many rows of the base.
const BASE_PER_RUNS: u64 = 2;

/// A fold also begins at this many runs, each of which a scan must search, or at this many keys, whose filters take two
/// bytes each.
const MAX_RUNS: usize = 16;
const MAX_KEYS: u64 = 8 << 20;

/// A checkpoint folds this many times its own size, so that the fold ends long before the next one is due.
const FOLD_SPEED: u64 = 6;

/// The limits that depend on the scale of the state.
#[derive(Clone, Copy)]
pub(super) struct Sizes {
    /// Runs are always merged while they are this small together.
    pub(super) small_run: u64,
    /// A larger merge would delay its checkpoint by seconds.
    pub(super) largest_merge: u64,
    /// A checkpoint folds at least this much.
    pub(super) fold_step: u64,
    /// A scan may have to pass this many removed rows in the runs.
    pub(super) removals: u64,
    /// Less unused space is not worth any work.
    pub(super) garbage: u64,
}

impl Sizes {
    pub(super) const REAL: Self = Self {
        small_run: 32 << 10,
        largest_merge: 256 << 20,
        fold_step: 8 << 20,
        removals: 16 << 10,
        garbage: 1 << 20,
    };

    /// Lets a few kilobytes of rows reach every case.
    pub(super) const SIMULATED: Self =
        Self { small_run: 256, largest_merge: 16 << 10, fold_step: 512, removals: 16, garbage: 2 << 10 };

    /// Returns how much to fold in a checkpoint whose changes have `bytes`.
    pub(super) fn fold_budget(self, bytes: u64) -> u64 {
        self.fold_step.max(bytes * FOLD_SPEED)
    }
}

#[derive(Clone, prost::Message)]
pub(super) struct Layout {
    /// A checksum of the checkpoint that it belongs to. A [`legacy`](crate::legacy) checkpoint leaves the layout stale.
    #[prost(fixed32, tag = "1")]
    pub(super) checkpoint_sum: u32,
    /// The size of the current rows, and their tables.
    #[prost(uint64, tag = "2")]
    pub(super) live_bytes: u64,
    #[prost(message, repeated, tag = "3")]
    pub(super) tables: Vec<StoredTable>,

    #[prost(uint64, tag = "4")]
    pub(super) base_bytes: u64,
    /// The highest [`Layout::bytes`] since the file was last compacted.
    #[prost(uint64, tag = "5")]
    pub(super) peak_bytes: u64,
    /// Oldest first.
    #[prost(message, repeated, tag = "6")]
    pub(super) runs: Vec<RunInfo>,
    #[prost(uint64, tag = "7")]
    pub(super) next_run: u64,
    #[prost(message, optional, tag = "8")]
    pub(super) fold: Option<Fold>,

    /// The size of the recent steps, or 0 if those in the file do not lead to this checkpoint.
    #[prost(uint64, tag = "9")]
    pub(super) recent_bytes: u64,
}

/// The progress of writing the oldest runs into the base. They stay until that is complete, so reads need not know of it.
#[derive(Clone, prost::Message)]
pub(super) struct Fold {
    #[prost(uint32, tag = "1")]
    pub(super) runs: u32,
    /// Their ranges are cleared first, and their entries are written after that.
    #[prost(bool, tag = "2")]
    pub(super) has_cleared: bool,
    /// The key at which it continues.
    #[prost(bytes = "vec", tag = "3")]
    pub(super) next: Vec<u8>,
}

impl Layout {
    /// Returns the size of the base and the runs.
    pub(super) fn bytes(&self) -> u64 {
        self.base_bytes + self.runs.iter().map(|run| run.bytes).sum::<u64>()
    }

    /// Returns whether changes of `bytes` would be folded at once, so that a run would be a detour.
    pub(super) const fn needs_no_run(&self, bytes: u64) -> bool {
        self.runs.is_empty() && self.base_bytes <= bytes * BASE_PER_RUNS
    }

    /// Returns how many of the newest runs to merge with changes of `bytes`.
    pub(super) fn runs_to_merge(&self, bytes: u64, sizes: Sizes) -> usize {
        let folding = self.fold.as_ref().map_or(0, |fold| fold.runs as usize);
        let limit = sizes.largest_merge.min(self.base_bytes / BASE_PER_MERGE);

        let mut chosen = 0;
        let mut total = bytes;
        let mut largest = 0;
        for (count, run) in (1..).zip(self.runs[folding..].iter().rev()) {
            total += run.bytes;
            largest = run.bytes.max(largest);

            let is_small = total <= sizes.small_run;
            let pays_off = total >= largest * MERGE_RATIO && total <= limit;
            if is_small || pays_off {
                chosen = count;
            }
        }
        chosen
    }

    /// Returns whether a fold should begin. One gives back the space of removed and replaced rows.
    pub(super) fn is_fold_due(&self, sizes: Sizes, is_space_low: bool) -> bool {
        let sum = |part: fn(&RunInfo) -> u64| self.runs.iter().map(part).sum::<u64>();
        let entries = sum(|run| run.entries);
        let removals = sum(|run| run.removals);

        let are_large = sum(|run| run.bytes) * BASE_PER_RUNS >= self.base_bytes;
        let are_many = self.runs.len() >= MAX_RUNS || entries >= MAX_KEYS;
        let are_mostly_removals = removals >= sizes.removals && removals >= entries / 2;

        let allowed = if is_space_low { 0 } else { self.live_bytes / 2 };
        let has_garbage = self.bytes() > self.live_bytes + allowed + sizes.garbage;

        let is_worthwhile = are_large || are_many || are_mostly_removals || has_garbage;
        !self.runs.is_empty() && is_worthwhile
    }

    /// Returns whether so much of the file is unused that a start should give that back. It takes time for each row.
    pub(super) fn is_compaction_due(&self, sizes: Sizes, is_space_low: bool) -> bool {
        let needed = self.bytes() + sizes.garbage;
        let allowed = if is_space_low { needed + needed / 4 } else { needed * 3 };
        self.peak_bytes > allowed
    }
}
