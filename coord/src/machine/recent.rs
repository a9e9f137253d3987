//! A bounded log of the newest changes, so that watches need not scan all keys for them.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;

use crate::pb::mvccpb::Event;

/// Changes per chunk.
const CHUNK: usize = 256;

/// Number of chunks kept, which together hold about 32,000 changes.
const CHUNKS: usize = 128;

/// Limits on the number and approximate size of the compacted changes that are retained.
const KEPT: usize = 4096;
const KEPT_BYTES: usize = 16 << 20;

/// A reference to the version of a key that a change created.
#[derive(Clone, Debug)]
pub(super) struct ChangeRef {
    pub(super) revision: i64,
    pub(super) order: u32,
    pub(super) key: Bytes,
    /// A copy of the event, made before compaction removes that version.
    pub(super) kept: Option<Arc<Event>>,
}

/// All changes since some revision. Not part of the replicated state: replicas may retain different amounts.
/// Clones share chunks.
#[derive(Clone, Debug)]
pub(super) struct Recent {
    /// Oldest first. No chunk is empty.
    chunks: VecDeque<Arc<Vec<ChangeRef>>>,
    /// Every change after this revision is present.
    after: i64,
}

impl Recent {
    /// Creates an empty log for a store at `revision`.
    pub(super) const fn after(revision: i64) -> Self {
        Self { chunks: VecDeque::new(), after: revision }
    }

    pub(super) fn push(&mut self, change: ChangeRef) {
        match self.chunks.back_mut() {
            Some(last) if last.len() < CHUNK => Arc::make_mut(last).push(change),
            _ => {
                let mut chunk = Vec::with_capacity(CHUNK);
                chunk.push(change);
                self.chunks.push_back(Arc::new(chunk));
            }
        }
        if self.chunks.len() > CHUNKS
            && let Some(last) = self.chunks.pop_front().as_ref().and_then(|gone| gone.last())
        {
            // Later chunks may hold more of this revision, but it is now incomplete.
            self.after = last.revision;
        }
    }

    /// Prepares for a compaction at `revision`. Copies the newest affected events for watchers that have not
    /// received them yet, and drops the older ones.
    pub(super) fn keep(&mut self, revision: i64, event: impl Fn(&ChangeRef) -> Option<Event>) {
        let (mut count, mut bytes) = (0, 0);
        for chunk in self.chunks.iter_mut().rev() {
            for change in Arc::make_mut(chunk).iter_mut().rev() {
                // Changes at `revision` itself need a copy too: their previous values are compacted.
                if change.revision > revision || change.revision <= self.after {
                    continue;
                }
                if count == KEPT || bytes >= KEPT_BYTES {
                    self.after = change.revision;
                    continue;
                }
                if change.kept.is_none() {
                    change.kept = event(change).map(Arc::new);
                }
                count += 1;
                bytes += change.kept.as_ref().map_or(0, |event| {
                    let size =
                        |kv: &Option<crate::pb::mvccpb::KeyValue>| kv.as_ref().map_or(0, |kv| kv.value.len());
                    change.key.len() + size(&event.kv) + size(&event.prev_kv)
                });
            }
        }
        while self
            .chunks
            .front()
            .and_then(|chunk| chunk.last())
            .is_some_and(|last| last.revision <= self.after)
        {
            self.chunks.pop_front();
        }
    }

    /// Returns the oldest revision that [`Recent::since`] accepts.
    pub(super) const fn first(&self) -> i64 {
        self.after.saturating_add(1)
    }

    /// Returns the changes from `revision` on, or `None` if some are no longer retained.
    pub(super) fn since(&self, revision: i64) -> Option<impl Iterator<Item = &ChangeRef>> {
        let known = revision > self.after;
        known.then(|| {
            let first = self
                .chunks
                .partition_point(|chunk| chunk.last().is_some_and(|change| change.revision < revision));
            let change = self.chunks.range(first..).flat_map(|chunk| chunk.iter());
            change.skip_while(move |change| change.revision < revision)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn revisions(recent: &Recent, since: i64) -> Option<Vec<i64>> {
        Some(recent.since(since)?.map(|change| change.revision).collect())
    }

    #[test]
    fn a_compaction_leaves_the_newest_changes_in_whole_revisions() {
        let mut recent = Recent::after(1);
        for n in 0..3 * KEPT {
            let (revision, order) = (2 + n as i64 / 3, n as u32 % 3);
            recent.push(ChangeRef { revision, order, key: Bytes::new(), kept: None });
        }
        let newest = KEPT as i64 + 1;
        let event = |change: &ChangeRef| Some(Event { r#type: change.order as i32, ..Event::default() });
        recent.keep(newest - 10, event);
        // A partly dropped revision counts as missing.
        let first = newest - 10 - (KEPT as i64 / 3) + 1;
        assert_eq!((recent.first(), revisions(&recent, first - 1)), (first, None));
        let known: Vec<&ChangeRef> = recent.since(first).unwrap().collect();
        assert!(known.iter().all(|change| change.kept.is_some() == (change.revision <= newest - 10)));
        assert_eq!(known.len() as i64, 3 * (newest + 1 - first));
    }

    #[test]
    fn it_knows_all_since_a_revision_or_says_that_it_does_not() {
        let mut recent = Recent::after(1);
        assert_eq!(revisions(&recent, 1), None);
        assert_eq!(revisions(&recent, 2), Some(vec![]));
        let all = CHUNK * CHUNKS + CHUNK;
        // Three changes per revision.
        for n in 0..all {
            let (revision, order) = (2 + n as i64 / 3, n as u32 % 3);
            recent.push(ChangeRef { revision, order, key: Bytes::new(), kept: None });
        }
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
