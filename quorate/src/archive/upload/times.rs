//! [`CommitTimes`]: between which moments each entry was committed.
//!
//! Most entries carry no time. Followers keep this record too, because the leader may die before it has uploaded its own.
//!
//! A node may hear of a commit any time later: after a restart, behind a slow disk or link, or in a paused process. So
//! hearing of it is only the upper bound. The lower bound is the last moment at which the entry was provably not committed.

use std::{
    collections::VecDeque,
    ops::RangeInclusive,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quorate_core::Index;
use quorate_runtime_tokio::{AnyMachine, Consistency, Node};
use tokio::time::{Instant, sleep_until};

use crate::{
    archive::{
        format::{Mark, TOLERANCE},
        names::{UNKNOWN_TIME, micros},
    },
    formation::Estimate,
};

/// Beyond this number, the older half of the spans are joined in pairs.
const MAX_SPANS: usize = 16_384;

/// The time between two reads. It adds to each entry's uncertainty, so it leaves most of the tolerance for delays.
const READ_INTERVAL: Duration = Duration::from_micros(TOLERANCE / 4);

#[derive(Default)]
pub(super) struct CommitTimes(Mutex<Record>);

#[derive(Default)]
struct Record {
    spans: VecDeque<Span>,
    /// This node has heard of everything that was committed before then.
    complete_until: Option<Instant>,
}

/// The entries after the previous span, up to `last`.
#[derive(Clone, Copy)]
struct Span {
    last: u64,
    /// None of them was committed before then.
    earliest: Option<Instant>,
    /// When this node heard of the first, and of the last.
    heard: Instant,
    latest: Instant,
}

impl CommitTimes {
    /// Notes that `entries` are committed. If this node has appended them as the leader, it was `elected` before.
    pub(super) fn record(&self, entries: RangeInclusive<Index>, elected: Option<Instant>) {
        let mut record = self.lock();
        let earliest = record.complete_until.max(elected);

        // The bound does not hold for entries that were applied before the record began, or came in a snapshot.
        record.push(entries.start().0 - 1, None);
        record.push(entries.end().0, earliest);
    }

    /// Covers what was committed before the record began.
    pub(super) fn record_past(&self, commit: Index) {
        self.lock().push(commit.0, None);
    }

    /// Keeps proving that this node is up to date. Never returns.
    pub(super) async fn keep_reading(&self, raft: &Node<AnyMachine>) {
        loop {
            // After a linearizable read, this node has everything that was committed before the read began.
            let began = Instant::now();
            if raft.glance(Consistency::Linearizable, |_| ()).await.is_ok() {
                self.lock().complete_until = Some(began);
            }
            sleep_until(began + READ_INTERVAL).await;
        }
    }

    /// Returns the marks of the entries `first..=last`. `now` is the time since the Unix epoch, if that is known.
    pub(super) fn marks(&self, first: u64, last: u64, now: Option<Estimate>) -> Vec<Mark> {
        let Some(now) = now else { return vec![Mark { last, time: UNKNOWN_TIME, uncertainty: 0 }] };
        let instant = Instant::now();
        let time_of = |at: Instant, now: Duration| micros(now.saturating_sub(instant - at));

        let record = self.lock();
        let start = record.spans.partition_point(|span| span.last < first);
        let mut marks = Vec::new();

        for span in record.spans.range(start..) {
            let time = time_of(span.latest, now.latest);
            let earliest = span.earliest.map_or(0, |at| time_of(at, now.earliest));
            marks.push(Mark { last: span.last.min(last), time, uncertainty: time - earliest });
            if span.last >= last {
                return marks;
            }
        }

        // The remaining entries were applied while the record began, so their time is unknown.
        marks.push(Mark { last, time: micros(now.latest), uncertainty: micros(now.latest) });
        marks
    }

    /// Returns how long this node has known of an entry after `index`.
    pub(super) fn age_after(&self, index: u64) -> Duration {
        let record = self.lock();
        let next = record.spans.get(record.spans.partition_point(|span| span.last <= index));
        next.map_or(Duration::ZERO, |span| span.heard.elapsed())
    }

    /// Frees the times up to `index`, which the archive has.
    pub(super) fn forget_through(&self, index: u64) {
        let mut record = self.lock();
        let count = record.spans.partition_point(|span| span.last <= index);

        // One span stays, so that those entries get no later entry's time if they are uploaded again.
        record.spans.drain(..count.saturating_sub(1));
        if count > 1
            && let Some(first) = record.spans.front_mut()
        {
            first.earliest = None;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Record> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Record {
    fn push(&mut self, last: u64, earliest: Option<Instant>) {
        let is_known = last <= self.spans.back().map_or(0, |back| back.last);
        if is_known {
            return;
        }
        let now = Instant::now();
        self.spans.push_back(Span { last, earliest, heard: now, latest: now });

        if self.spans.len() > MAX_SPANS {
            let older: Vec<Span> = self.spans.drain(..MAX_SPANS / 2).collect();
            for [first, second] in older.as_chunks().0.iter().rev() {
                self.spans.push_front(Span { last: second.last, latest: second.latest, ..*first });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_entry_may_be_as_old_as_the_last_proof_that_it_was_not_committed() {
        let times = CommitTimes::default();
        let second = async || advance(Duration::from_secs(1)).await;
        times.record_past(Index(2));

        // At 95 s, a read has found nothing new. The node then lags, and is elected at 98 s.
        times.lock().complete_until = Some(Instant::now());
        for (first, last) in [(3, 4), (5, 5), (7, 7)] {
            second().await;
            times.record(Index(first)..=Index(last), None);
        }
        let elected = Instant::now();
        second().await;
        times.record(Index(8)..=Index(9), Some(elected));
        second().await;

        let in_seconds = |marks: Vec<Mark>| -> Vec<_> {
            marks
                .iter()
                .map(|mark| (mark.last, mark.time / 1_000_000, mark.uncertainty / 1_000_000))
                .collect()
        };
        let now = Some(Estimate::exact(Duration::from_secs(100)));
        let expected = [(2, 95, 95), (4, 96, 1), (5, 97, 2), (6, 98, 98), (7, 98, 3), (8, 99, 1)];
        assert_eq!(in_seconds(times.marks(2, 8, now)), expected);
        assert_eq!(in_seconds(times.marks(3, 4, None)), [(4, 0, 0)]);
        assert_eq!(times.age_after(2), Duration::from_secs(4));

        times.forget_through(4);
        assert_eq!(in_seconds(times.marks(1, 4, now)), [(4, 96, 96)]);
    }

    #[tokio::test(start_paused = true)]
    async fn old_times_lose_precision_but_stay_true() {
        let times = CommitTimes::default();
        let count = 3 * MAX_SPANS as u64;
        for index in 1..=count {
            advance(Duration::from_millis(1)).await;
            times.record(Index(index)..=Index(index), Some(Instant::now()));
        }

        assert_eq!(times.age_after(0), Duration::from_millis(count - 1));
        let marks = times.marks(1, count, Some(Estimate::exact(Duration::from_millis(count))));
        assert!(marks.len() <= MAX_SPANS);
        let mut first = 1;
        for mark in marks {
            assert_eq!((mark.time - mark.uncertainty, mark.time), (first * 1000, mark.last * 1000));
            first = mark.last + 1;
        }
    }
}
