//! [`CommitTimes`]: when this node has learned that entries were committed.
//!
//! Most entries carry no time. Followers keep this record too, because the leader may die before it has uploaded its own.

use std::{
    collections::VecDeque,
    future::pending,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quorate_core::{Index, LogId, Term};
use quorate_runtime_tokio::{AnyMachine, Node};
use tokio::time::{Instant, sleep};

use crate::{
    archive::{
        format::Mark,
        names::{UNKNOWN_TIME, micros},
    },
    cluster::Estimate,
};

/// Beyond this number, the older half of the spans are joined in pairs.
const MAX_SPANS: usize = 16_384;

const RETRY: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct CommitTimes(Mutex<Record>);

#[derive(Default)]
struct Record {
    spans: VecDeque<Span>,
    /// The term in which this node has caught up with a leader that it still has.
    current_term: Option<Term>,
}

/// The entries after the previous span, up to `last`.
#[derive(Clone, Copy)]
struct Span {
    last: u64,
    /// `None` if they may have been committed long before this node heard of it.
    earliest: Option<Instant>,
    latest: Instant,
}

impl CommitTimes {
    /// Notes that the entries up to `last` are committed. `is_own` if this node has just committed them as the leader.
    pub(super) fn record(&self, last: LogId, is_own: bool) {
        let now = Instant::now();
        let mut record = self.lock();

        // A node that is still catching up may learn of a commit long after it has happened.
        let is_prompt = is_own || record.current_term == Some(last.term);
        record.push(Span { last: last.index.0, earliest: is_prompt.then_some(now), latest: now });
    }

    /// Covers what was committed before the record began.
    pub(super) fn record_past(&self, commit: Index) {
        let mut record = self.lock();
        match record.spans.front_mut() {
            Some(first) => first.earliest = None,
            None => record.push(Span { last: commit.0, earliest: None, latest: Instant::now() }),
        }
    }

    /// Keeps track of whether this node is up to date. Never returns.
    pub(super) async fn follow_leaders(&self, raft: &Node<AnyMachine>) {
        let mut leadership = raft.leadership();
        loop {
            let current = *leadership.borrow_and_update();
            self.lock().current_term = None;

            // After a linearizable read, this node has everything that was committed before it.
            let catch_up = async {
                while current.leader.is_none() || raft.read(|_| ()).await.is_err() {
                    sleep(RETRY).await;
                }
                self.lock().current_term = Some(current.term);
                pending::<()>().await;
            };

            tokio::select! {
                biased;
                changed = leadership.changed() => if changed.is_err() { pending::<()>().await },
                () = catch_up => {}
            }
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
        next.map_or(Duration::ZERO, |span| span.earliest.unwrap_or(span.latest).elapsed())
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
    fn push(&mut self, span: Span) {
        let is_known = self.spans.back().is_some_and(|back| back.last >= span.last);
        if is_known {
            return;
        }
        self.spans.push_back(span);

        if self.spans.len() > MAX_SPANS {
            let older: Vec<Span> = self.spans.drain(..MAX_SPANS / 2).collect();
            for [first, second] in older.as_chunks().0.iter().rev() {
                let earliest = first.earliest.filter(|_| second.earliest.is_some());
                self.spans.push_front(Span { earliest, ..*second });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn id(index: u64) -> LogId {
        LogId::new(Term(1), Index(index))
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_prompt_commit_has_an_exact_time() {
        let times = CommitTimes::default();
        times.record_past(Index(2));
        for (index, is_own) in [(4, true), (5, false), (9, true)] {
            advance(Duration::from_secs(1)).await;
            times.record(id(index), is_own);
        }

        let in_seconds = |marks: Vec<Mark>| -> Vec<_> {
            marks
                .iter()
                .map(|mark| (mark.last, mark.time / 1_000_000, mark.uncertainty / 1_000_000))
                .collect()
        };
        let now = Some(Estimate::exact(Duration::from_secs(100)));
        assert_eq!(in_seconds(times.marks(2, 7, now)), [(2, 97, 97), (4, 98, 0), (5, 99, 99), (7, 100, 0)]);
        assert_eq!(in_seconds(times.marks(3, 4, None)), [(4, 0, 0)]);
        assert_eq!(times.age_after(2), Duration::from_secs(2));

        times.forget_through(4);
        assert_eq!(in_seconds(times.marks(1, 4, now)), [(4, 98, 98)]);
    }

    #[tokio::test(start_paused = true)]
    async fn old_times_lose_precision_but_stay_true() {
        let times = CommitTimes::default();
        let count = 3 * MAX_SPANS as u64;
        for index in 1..=count {
            advance(Duration::from_millis(1)).await;
            times.record(id(index), true);
        }

        let marks = times.marks(1, count, Some(Estimate::exact(Duration::from_millis(count))));
        assert!(marks.len() <= MAX_SPANS);
        let mut first = 1;
        for mark in marks {
            assert_eq!((mark.time - mark.uncertainty, mark.time), (first * 1000, mark.last * 1000));
            first = mark.last + 1;
        }
    }
}
