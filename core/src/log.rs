//! The in-memory view of the log: the term of each index, a cache of recent entries, and what is durable.
//!
//! Terms never decrease along the log (paper §5.3), so the map from index to term is a short list of the
//! places where the term changes. That list answers every protocol decision, so the core never reads storage.

use alloc::{collections::VecDeque, vec::Vec};

use crate::{
    Few, Index, LogId, Recovered, Run, Term, TermStart, WriteSeq,
    collections::{fifo::Fifo, queue::trim_capacity},
};

#[derive(Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
pub(crate) struct Log {
    /// The last entry removed by compaction.
    base: LogId,
    /// The first index of each term after `base`.
    terms: Vec<TermStart>,
    last: LogId,
    /// Consecutive recent entries, ending at `last`. This includes every entry that is not yet durable.
    cache: VecDeque<Run>,
    cached_bytes: usize,
    max_cached_bytes: usize,
    /// The parts of the log that are not yet durable, each with the write that persists it.
    unpersisted: Fifo<Segment>,
    /// The current log is durable up to here. An index that is durable with since-truncated contents does not
    /// count.
    durable: Index,
}

/// The part of the log, ending at `last`, that write `seq` persists.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[cfg_attr(feature = "replay", derive(serde::Deserialize))]
struct Segment {
    last: Index,
    seq: WriteSeq,
}

/// The result of reading from the cache.
#[derive(Debug)]
pub(crate) enum Read {
    Cached(Few<Run>),
    NotCached,
}

impl Log {
    pub(crate) fn new(recovered: &Recovered, max_cached_bytes: usize) -> Self {
        let last_term = recovered.terms.last().map_or(recovered.base.term, |start| start.term);
        Self {
            base: recovered.base,
            terms: recovered.terms.clone(),
            last: LogId::new(last_term, recovered.last),
            cache: VecDeque::new(),
            cached_bytes: 0,
            max_cached_bytes,
            unpersisted: Fifo::new(),
            durable: recovered.last,
        }
    }

    pub(crate) const fn base(&self) -> LogId {
        self.base
    }

    pub(crate) const fn last(&self) -> LogId {
        self.last
    }

    pub(crate) const fn durable(&self) -> Index {
        self.durable
    }

    #[cfg(feature = "replay")]
    pub(crate) fn terms(&self) -> &[TermStart] {
        &self.terms
    }

    pub(crate) const fn cached_bytes(&self) -> usize {
        self.cached_bytes
    }

    /// Returns the term at `index`; `None` below the base or beyond the end.
    #[inline(always)]
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index > self.last.index || index < self.base.index {
            return None;
        }
        // The base's term outlives compaction, for the consistency check of the entry after it (§7).
        if index == self.base.index {
            return Some(self.base.term);
        }

        // Fast path: most lookups are in the newest term.
        if let Some(newest) = self.terms.last()
            && newest.first <= index
        {
            return Some(newest.term);
        }

        // An entry belongs to the last term that starts at or before it.
        let started = self.terms.partition_point(|start| start.first <= index);
        self.terms.get(started.checked_sub(1)?).map(|start| start.term)
    }

    /// Returns whether the entry is in the log or is its base.
    #[inline(always)]
    pub(crate) fn contains(&self, id: LogId) -> bool {
        // The first comparison is a fast path: an append usually follows the last entry.
        id == self.last || self.term_at(id.index) == Some(id.term)
    }

    /// Returns the last entry at or before `index` whose term is at most `term`, or else the base.
    ///
    /// This lets follower and leader skip a whole term per round trip where their logs differ (paper §5.3).
    pub(crate) fn last_common(&self, index: Index, term: Term) -> LogId {
        let mut end = self.last.index.min(index);
        for start in self.terms.iter().rev() {
            if start.first > end {
                continue;
            }
            if start.term <= term {
                return LogId::new(start.term, end);
            }

            // Up to `index`, the other log has no term above `term`, so no entry of this term can match.
            end = start.first.prev();
        }
        self.base
    }

    /// Returns the first index in `first..=last` at which this log has no entry of `term`, or the index after
    /// `last` if there is none. Equal terms at an index imply equal logs up to it (Log Matching, paper §5.3).
    #[inline]
    pub(crate) fn first_difference(&self, first: Index, last: Index, term: Term) -> Index {
        // Entries up to the base are committed, so they count as matching.
        let first = first.max(self.base.index.next());
        if first > last || self.term_at(first) != Some(term) {
            return first;
        }

        // The entry at `first` matches, and so does every later one until this log's term ends.
        let next_term = self.terms.partition_point(|start| start.first <= first);
        let term_end = self.terms.get(next_term).map_or(self.last.index, |next| next.first.prev());
        term_end.min(last).next()
    }

    /// Appends a run that directly follows the last entry. Write `seq` persists it.
    #[inline]
    pub(crate) fn append(&mut self, run: Run, seq: WriteSeq) {
        debug_assert_eq!(run.first(), self.last.index.next(), "a gap in the log");
        debug_assert!(run.term() >= self.last.term, "terms never decrease along the log");

        // The first entry after the base needs a term start even if it continues the base's term.
        let needs_term_start = run.term() != self.last.term || self.terms.is_empty();
        if needs_term_start {
            self.terms.push(TermStart { first: run.first(), term: run.term() });
        }
        self.last = run.last_id();

        // The runs of one write share a segment.
        let segment = Segment { last: self.last.index, seq };
        if self.unpersisted.last().is_some_and(|newest| newest.seq == seq) {
            self.unpersisted.replace_last(segment);
        } else {
            self.unpersisted.push(segment);
        }

        self.cached_bytes = self.cached_bytes.saturating_add(run.bytes());
        self.cache.push_back(run);
        self.evict();
    }

    /// Removes the entries from `from` on.
    pub(crate) fn truncate(&mut self, from: Index) {
        while self.terms.last().is_some_and(|start| start.first >= from) {
            self.terms.pop();
        }
        let end = from.prev();
        let last_term = self.terms.last().map_or(self.base.term, |start| start.term);
        self.last = LogId::new(last_term, end);

        // The removed indexes will be reused, and their new entries are not durable until they are written.
        self.durable = self.durable.min(end);
        self.truncate_cache(from);
        self.truncate_unpersisted(end);
    }

    /// Removes the cached entries from `from` on.
    fn truncate_cache(&mut self, from: Index) {
        while let Some(run) = self.cache.pop_back() {
            self.cached_bytes = self.cached_bytes.saturating_sub(run.bytes());
            if let Some(kept) = run.ending_before(from) {
                self.cached_bytes = self.cached_bytes.saturating_add(kept.bytes());
                self.cache.push_back(kept);
                break;
            }
        }
    }

    /// Cuts the segments off after `end`. Otherwise the write of a removed entry would mark its replacement
    /// as durable.
    fn truncate_unpersisted(&mut self, end: Index) {
        while let Some(segment) = self.unpersisted.last()
            && segment.last > end
        {
            self.unpersisted.pop_last();

            // If the cut is inside this segment, its write still persists the entries up to the cut.
            let previous_end = self.unpersisted.last().map_or(self.durable, |previous| previous.last);
            let keeps_entries = previous_end < end;
            if keeps_entries {
                self.unpersisted.push(Segment { last: end, ..segment });
            }
        }
    }

    /// Removes the entries up to and including `base`.
    pub(crate) fn compact(&mut self, base: LogId) {
        self.base = base;

        // Keep the term of the first remaining entry, if there is one, and make it start at that entry.
        let first = base.index.next();
        let obsolete = self.terms.partition_point(|start| start.first <= first).saturating_sub(1);
        self.terms.drain(..obsolete);
        if self.last.index == base.index {
            self.terms.clear();
        } else if let Some(oldest) = self.terms.first_mut() {
            oldest.first = oldest.first.max(first);
        }

        // A run that reaches beyond the base stays cached as a whole.
        while self.cache.front().is_some_and(|run| run.last() <= base.index) {
            self.evict_oldest();
        }
    }

    /// Replaces the whole log with a snapshot at `last`, which write `seq` installs.
    pub(crate) fn install(&mut self, last: LogId, commit: Index, seq: WriteSeq) {
        self.base = last;
        self.last = last;
        self.terms.clear();
        self.cache.clear();
        self.cached_bytes = 0;

        // Until the write completes, the disk holds the old log. Only its committed part is known to agree
        // with the snapshot, so no more than that still counts as durable.
        self.durable = self.durable.min(commit);
        self.unpersisted.clear();
        self.unpersisted.push(Segment { last: last.index, seq });
    }

    /// Marks all writes up to `seq` as durable. Durability is tracked by write rather than by index, because
    /// truncation reuses indexes: the write of the old entry says nothing about the new one.
    #[inline]
    pub(crate) fn persisted(&mut self, seq: WriteSeq) {
        while let Some(segment) = self.unpersisted.first()
            && segment.seq <= seq
        {
            self.durable = segment.last;
            self.unpersisted.pop_first();
        }
        self.evict();
    }

    /// Returns the write that makes the log durable up to `index`; `None` if it already is.
    #[inline]
    pub(crate) fn required_write(&self, index: Index) -> Option<WriteSeq> {
        if index <= self.durable {
            return None;
        }

        // No segment covers an index beyond the end of the log. Such an index waits for the newest write.
        let covering = self.unpersisted.iter().find(|segment| segment.last >= index).copied();
        covering.or(self.unpersisted.last()).map(|segment| segment.seq)
    }

    /// Reads `first..=last` from the cache, up to `max_bytes` but at least one entry.
    #[inline(always)]
    pub(crate) fn read(&self, first: Index, last: Index, max_bytes: usize) -> Read {
        // Fast path: the range starts with the whole newest run, so nothing needs slicing.
        if let Some(newest) = self.cache.back()
            && newest.first() == first
            && newest.last() <= last
            && newest.bytes() <= max_bytes
        {
            return Read::Cached(Few::one(newest.clone()));
        }
        self.read_parts(first, last, max_bytes)
    }

    /// The general case of [`Log::read`], which may span runs and slice them.
    fn read_parts(&self, first: Index, last: Index, max_bytes: usize) -> Read {
        // Find the run that contains `first`. The newest run needs no search.
        let at = match self.cache.back() {
            Some(newest) if newest.first() <= first => self.cache.len().saturating_sub(1),
            Some(_) | None => self.cache.partition_point(|run| run.last() < first),
        };
        let is_cached = self.cache.get(at).is_some_and(|run| run.first() <= first);
        if !is_cached {
            return Read::NotCached;
        }

        let mut entries = Few::new();
        let mut room = max_bytes;
        for run in self.cache.range(at..) {
            let in_range = run.starting_at(first).and_then(|rest| rest.ending_before(last.next()));
            let Some(wanted) = in_range else { break };

            // `within` returns at least one entry, so its result can exceed the limit. Only the first entry
            // of a read may do that.
            let taken = wanted.within(room);
            if !entries.is_empty() && taken.bytes() > room {
                break;
            }

            let is_partial = taken.bytes() < wanted.bytes();
            room = room.saturating_sub(taken.bytes());
            entries.push(taken);

            // After part of a run, the next run would leave a gap.
            if is_partial {
                break;
            }
        }
        Read::Cached(entries)
    }

    /// Returns whether entries read from storage match this log from `first` on. An empty list does not.
    pub(crate) fn holds(&self, first: Index, entries: &[Run]) -> bool {
        let mut next = first;
        for run in entries {
            let is_consecutive = run.first() == next;
            if !is_consecutive {
                return false;
            }

            let differs = self.first_difference(next, run.last(), run.term()) <= run.last();
            if differs {
                return false;
            }
            next = run.last().next();
        }
        next > first
    }

    /// Releases spare capacity.
    pub(crate) fn shrink(&mut self) {
        trim_capacity(&mut self.cache);
        self.terms.shrink_to_fit();
        self.unpersisted.shrink();
    }

    /// Evicts the oldest runs until the cache is within its limit. Entries that are not durable are never
    /// evicted, because they could not be loaded from storage (contract rule 10).
    #[inline]
    fn evict(&mut self) {
        while self.cached_bytes > self.max_cached_bytes
            && let Some(oldest) = self.cache.front()
            && oldest.last() <= self.durable
        {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        if let Some(run) = self.cache.pop_front() {
            self.cached_bytes = self.cached_bytes.saturating_sub(run.bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::{ENTRY_HEADER, Incarnation, Membership, NodeId};

    /// The size of each entry in these tests.
    const ENTRY: usize = ENTRY_HEADER + 1;

    fn run(term: u64, first: u64, count: usize) -> Run {
        Run::commands(Term(term), Index(first), &vec![[7_u8]; count]).unwrap()
    }

    /// A snapshot, then entries 11 to 13 of term 2, and 14 to 16 and 17 to 19 of term 3. Each run is one
    /// write.
    fn log(max_cached_bytes: usize) -> Log {
        let membership = Membership::of_voters([NodeId(1)]);
        let base = LogId::new(Term(2), Index(10));
        let recovered = Recovered { base, last: Index(10), ..Recovered::fresh(Incarnation(1), membership) };
        let mut log = Log::new(&recovered, max_cached_bytes);
        for (seq, run) in [(1, run(2, 11, 3)), (2, run(3, 14, 3)), (3, run(3, 17, 3))] {
            log.append(run, WriteSeq(seq));
        }
        log
    }

    fn read(log: &Log, first: u64, last: u64, max_bytes: usize) -> Option<Vec<(u64, u64)>> {
        match log.read(Index(first), Index(last), max_bytes) {
            Read::Cached(runs) => Some(runs.iter().map(|run| (run.first().0, run.last().0)).collect()),
            Read::NotCached => None,
        }
    }

    #[test]
    fn durable_index_follows_writes_across_truncation() {
        let mut log = log(usize::MAX);
        let required_write = |log: &Log, index| log.required_write(Index(index)).map(|seq| seq.0);
        assert_eq!(
            [10, 11, 13, 14, 19].map(|index| required_write(&log, index)),
            [None, Some(1), Some(1), Some(2), Some(3)]
        );
        // Keep one entry of the second write and none of the third, then append replacements.
        log.truncate(Index(15));
        log.append(run(4, 15, 2), WriteSeq(4));
        assert_eq!([14, 15, 16].map(|index| required_write(&log, index)), [Some(2), Some(4), Some(4)]);
        for (seq, durable) in [(1, 13), (2, 14), (3, 14), (4, 16)] {
            log.persisted(WriteSeq(seq));
            assert_eq!(log.durable(), Index(durable), "write {seq}");
        }
        log.truncate(Index(12));
        assert_eq!((log.durable(), required_write(&log, 11)), (Index(11), None));
    }

    #[test]
    fn cache_evicts_only_durable_entries_over_its_limit() {
        let mut log = log(6 * ENTRY);
        assert_eq!(log.cached_bytes(), 9 * ENTRY);
        log.persisted(WriteSeq(1));
        // The cache is exactly at its limit.
        assert_eq!(log.cached_bytes(), 6 * ENTRY);
        log.persisted(WriteSeq(3));
        assert_eq!(log.cached_bytes(), 6 * ENTRY);
        assert_eq!((read(&log, 13, 19, 1 << 20), read(&log, 14, 14, 1 << 20)), (None, Some(vec![(14, 14)])));
    }

    #[test]
    fn reads_respect_the_byte_limit_but_return_one_entry() {
        let log = log(usize::MAX);
        for (first, last, entries, expected) in [
            (11, 19, 9, vec![(11, 13), (14, 16), (17, 19)]),
            (12, 18, 9, vec![(12, 13), (14, 16), (17, 18)]),
            (11, 19, 6, vec![(11, 13), (14, 16)]),
            (11, 19, 5, vec![(11, 13), (14, 15)]),
            (11, 19, 0, vec![(11, 11)]),
            (17, 19, 3, vec![(17, 19)]),
            (17, 19, 2, vec![(17, 18)]),
            (14, 16, 9, vec![(14, 16)]),
        ] {
            assert_eq!(
                read(&log, first, last, entries * ENTRY),
                Some(expected),
                "{first} to {last}, {entries}"
            );
        }
        assert_eq!(read(&log, 11, 19, 4 * ENTRY - 1), Some(vec![(11, 13)]));
        assert_eq!(read(&log, 10, 19, 9 * ENTRY), None);
    }

    #[test]
    fn compaction_drops_terms_and_cached_runs() {
        for (base, term, terms, cached) in [
            (11, 2, vec![(12, 2), (14, 3)], 9),
            (13, 2, vec![(14, 3)], 6),
            (14, 3, vec![(15, 3)], 6),
            (16, 3, vec![(17, 3)], 3),
            (19, 3, vec![], 0),
        ] {
            let mut log = log(usize::MAX);
            log.compact(LogId::new(Term(term), Index(base)));
            let left: Vec<_> = log.terms.iter().map(|start| (start.first.0, start.term.0)).collect();
            assert_eq!((left, log.cached_bytes()), (terms, cached * ENTRY), "{base}");
            assert_eq!(log.term_at(Index(base)), Some(Term(term)));
            assert_eq!(log.term_at(Index(base - 1)), None);
        }
    }
}
