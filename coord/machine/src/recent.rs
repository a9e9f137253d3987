//! A bounded log of the newest changes, so that watches need not scan all keys for them.

use std::{collections::VecDeque, sync::Arc};

use quorate_coord_api::pb::mvccpb::{Event, KeyValue};

use super::store::Record;

/// Changes per chunk.
const CHUNK: usize = 256;

/// Number of chunks kept, which together hold about 32,000 changes.
const CHUNKS: usize = 128;

/// Limits on the number and approximate size of the compacted changes that are retained.
const KEPT: usize = 4096;
const KEPT_BYTES: usize = 16 << 20;

/// What is retained of a change.
#[derive(Clone, Debug)]
pub(super) enum Change {
    /// The version that it created, which the store still has.
    Version(Record),
    /// Its event, built before compaction removed that version or the previous one.
    Kept(Arc<Event>),
    /// Nothing, so that the memory of a compacted version is freed.
    Dropped,
}

/// All changes since some revision. Not part of the replicated state: replicas may retain different amounts.
/// Clones share chunks.
#[derive(Clone, Debug)]
pub(super) struct Recent {
    /// Each change with its revision, oldest first. No chunk is empty.
    chunks: VecDeque<Arc<Vec<(i64, Change)>>>,
    /// Every change after this revision is present.
    after: i64,
}

impl Recent {
    /// Creates an empty log for a store at `revision`.
    pub(super) const fn after(revision: i64) -> Self {
        Self { chunks: VecDeque::new(), after: revision }
    }

    pub(super) fn push(&mut self, revision: i64, record: Record) {
        let change = (revision, Change::Version(record));
        match self.chunks.back_mut() {
            Some(last) if last.len() < CHUNK => Arc::make_mut(last).push(change),
            _ => {
                let mut chunk = Vec::with_capacity(CHUNK);
                chunk.push(change);
                self.chunks.push_back(Arc::new(chunk));
            }
        }
        if self.chunks.len() > CHUNKS
            && let Some((last, _)) = self.chunks.pop_front().as_ref().and_then(|gone| gone.last())
        {
            // Later chunks may hold more of this revision, but it is now incomplete.
            self.after = *last;
        }
    }

    /// Prepares for a compaction at `revision`. Copies the newest affected events for watchers that have not
    /// received them yet, and drops the older ones.
    pub(super) fn keep(&mut self, revision: i64, event: impl Fn(&Record) -> Option<Event>) {
        let (mut count, mut bytes) = (0, 0);
        let changes = self.chunks.iter_mut().rev().flat_map(|chunk| Arc::make_mut(chunk).iter_mut().rev());
        // Changes at `revision` itself need a copy too: their previous values are compacted.
        for (at, change) in changes.filter(|(at, _)| *at <= revision) {
            if count == KEPT || bytes >= KEPT_BYTES {
                self.after = self.after.max(*at);
            }
            if *at <= self.after {
                *change = Change::Dropped;
                continue;
            }
            if let Change::Version(record) = change {
                *change = event(record).map_or(Change::Dropped, |event| Change::Kept(Arc::new(event)));
            }
            count += 1;
            if let Change::Kept(event) = change {
                let size = |kv: &KeyValue| kv.key.len() + kv.value.len();
                bytes +=
                    event.kv.as_ref().map_or(0, size) + event.prev_kv.as_ref().map_or(0, |kv| kv.value.len());
            }
        }
        while self.chunks.front().and_then(|chunk| chunk.last()).is_some_and(|(last, _)| *last <= self.after)
        {
            self.chunks.pop_front();
        }
    }

    /// Returns the oldest revision that [`Recent::since`] accepts.
    pub(super) const fn first(&self) -> i64 {
        self.after.saturating_add(1)
    }

    /// Returns the changes from `revision` on, or `None` if some are no longer retained.
    pub(super) fn since(&self, revision: i64) -> Option<impl Iterator<Item = &(i64, Change)>> {
        let known = revision > self.after;
        known.then(|| {
            let first =
                self.chunks.partition_point(|chunk| chunk.last().is_some_and(|(at, _)| *at < revision));
            let change = self.chunks.range(first..).flat_map(|chunk| chunk.iter());
            change.skip_while(move |(at, _)| *at < revision)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Version;

    /// Adds `count` changes, three per revision.
    fn fill(recent: &mut Recent, count: usize) {
        for n in 0..count {
            let (modified, order) = (2 + n as i64 / 3, n as u32 % 3);
            recent.push(modified, Record::new(&Version { key: b"", modified, order, stored: None }));
        }
    }

    fn revisions(recent: &Recent, since: i64) -> Option<Vec<i64>> {
        Some(recent.since(since)?.map(|(at, _)| *at).collect())
    }

    #[test]
    fn compaction_keeps_the_newest_complete_revisions() {
        let mut recent = Recent::after(1);
        fill(&mut recent, 3 * KEPT);
        let newest = KEPT as i64 + 1;
        recent.keep(newest - 10, |_| Some(Event::default()));
        // A partly dropped revision counts as missing.
        let first = newest - 10 - (KEPT as i64 / 3) + 1;
        assert_eq!((recent.first(), revisions(&recent, first - 1)), (first, None));
        let known: Vec<_> = recent.since(first).unwrap().collect();
        assert!(known.iter().all(|(at, change)| matches!(change, Change::Kept(_)) == (*at <= newest - 10)));
        let mut all = recent.chunks.iter().flat_map(|chunk| chunk.iter());
        assert!(all.all(|(at, change)| *at > newest - 10 || !matches!(change, Change::Version(_))));
        assert_eq!(known.len() as i64, 3 * (newest + 1 - first));
    }

    #[test]
    fn since_returns_all_changes_or_none_if_some_were_dropped() {
        let mut recent = Recent::after(1);
        assert_eq!(revisions(&recent, 1), None);
        assert_eq!(revisions(&recent, 2), Some(vec![]));
        let all = CHUNK * CHUNKS + CHUNK;
        fill(&mut recent, all);
        let newest = 2 + (all as i64 - 1) / 3;
        assert_eq!(revisions(&recent, newest), Some(vec![newest; (all - 1) % 3 + 1]));
        assert_eq!(revisions(&recent, newest + 1), Some(vec![]));
        // The first chunk was dropped, and with it part of this revision.
        let cut = 2 + (CHUNK as i64 - 1) / 3;
        assert_eq!(revisions(&recent, cut), None);
        let known = revisions(&recent, cut + 1).unwrap();
        assert_eq!(known.first(), Some(&(cut + 1)));
        assert!(known.is_sorted() && known.iter().filter(|revision| **revision == cut + 1).count() == 3);
    }
}
