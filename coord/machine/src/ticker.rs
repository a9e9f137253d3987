//! The leader's side of the replicated lease clock.

use quorate_coord_api::pb::command::Tick;
use quorate_core::Term;

/// Measures elapsed time and produces the [`Tick`]s that a node proposes while it is the leader.
///
/// Use one per process. Call [`Ticker::next`] periodically, propose the tick it returns, and call it again
/// once the outcome is known or the proposal is abandoned. Ticks may be lost, be delayed or race with another
/// leader's: the replicated clock never counts an interval twice, so no lease expires early.
///
/// Time without a leader is not counted, because no lease can be renewed during it.
///
/// ```
/// use quorate_coord_machine::Ticker;
/// use quorate_core::Term;
///
/// let mut ticker = Ticker::new();
/// // The replicated clock is at 7000 ms and the local clock at 1 s.
/// assert_eq!(ticker.next(Term(3), 7000, 1_000_000), None);
/// let tick = ticker.next(Term(3), 7000, 1_600_000).unwrap();
/// assert_eq!((tick.from, tick.to), (7000, 7600));
/// // The tick was applied. The time that took is counted by the next one.
/// assert_eq!(ticker.next(Term(3), 7600, 1_900_000), None);
/// let tick = ticker.next(Term(3), 7600, 2_200_000).unwrap();
/// assert_eq!((tick.from, tick.to), (7600, 8200));
/// ```
#[derive(Clone, Default, Debug)]
pub struct Ticker {
    counting: Option<Counting>,
}

#[derive(Clone, Debug)]
struct Counting {
    /// The term in which this node is the leader.
    term: Term,
    /// The replicated clock value that is counted from.
    from: u64,
    /// The local clock at that point, in µs.
    since: u64,
    /// The latest tick sent from there: its target value and the local clock when it was measured.
    sent: Option<(u64, u64)>,
    /// The longest interval that was asked for since that point, in milliseconds.
    longest: u64,
}

impl Ticker {
    /// The interval between the ticks of [`Ticker::next`], in milliseconds.
    pub const EVERY_MS: u64 = 500;

    /// Maximum time that such a tick counts, in milliseconds. A leader that stalls for longer, because its
    /// process was paused or its disk was slow, accepts no renewals meanwhile, so the stall must not expire
    /// leases.
    pub(crate) const MOST_MS: u64 = 1000;

    /// Creates a ticker that has measured nothing yet.
    #[must_use]
    pub const fn new() -> Self {
        Self { counting: None }
    }

    /// Returns the next tick if one is due. Call it only while this node is the leader.
    ///
    /// `term` is the leader's term. `applied_ms` is the replicated clock as applied on this node
    /// ([`Machine::now`](super::Machine::now)), and `clock_us` is the local clock, with any origin. **Read
    /// the state before the local clock**, or the tick may include time that was already counted.
    pub fn next(&mut self, term: Term, applied_ms: u64, clock_us: u64) -> Option<Tick> {
        self.next_every(Self::EVERY_MS, term, applied_ms, clock_us).ok()
    }

    /// Like [`Ticker::next`], for the interval that [`Machine::tick_interval_ms`](super::Machine::tick_interval_ms)
    /// asks for. If no tick is due, returns the µs until one is.
    #[doc(hidden)]
    pub fn next_every(
        &mut self,
        every_ms: u64,
        term: Term,
        applied_ms: u64,
        clock_us: u64,
    ) -> Result<Tick, u64> {
        let begin = |since| Counting { term, from: applied_ms, since, sent: None, longest: Self::EVERY_MS };
        let now = match self.counting.take() {
            // After this node's own tick, count from when it was measured rather than when it was applied.
            Some(Counting { term: of, sent: Some((to, at)), .. }) if of == term && to == applied_ms => {
                begin(at)
            }
            Some(counting) if counting.term == term && counting.from == applied_ms => counting,
            Some(_) | None => begin(clock_us),
        };
        // Restart the measurement if the clock went backwards.
        let now = if now.since > clock_us { begin(clock_us) } else { now };
        let now = self.counting.insert(now);
        now.longest = now.longest.max(every_ms);
        let most_ms = now.longest + (Self::MOST_MS - Self::EVERY_MS);
        now.since = now.since.max(clock_us.saturating_sub(most_ms * 1000));
        let last = now.sent.map_or(now.since, |(_, at)| at);
        if let wait @ 1.. = (every_ms * 1000).saturating_sub(clock_us.saturating_sub(last)) {
            return Err(wait);
        }
        let passed = (clock_us - now.since) / 1000;
        let to = now.from.saturating_add(passed);
        // Carry any fraction of a millisecond over to the next tick.
        now.sent = Some((to, now.since + passed * 1000));
        Ok(Tick { from: now.from, to })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERM: Term = Term(1);

    /// Calls `next` with the local clock in milliseconds.
    fn next(ticker: &mut Ticker, term: Term, applied: u64, clock_ms: u64) -> Option<(u64, u64)> {
        ticker.next(term, applied, clock_ms * 1000).map(|tick| (tick.from, tick.to))
    }

    /// Returns a ticker that started counting from 100 at local time 5000 ms.
    fn counting() -> Ticker {
        let mut ticker = Ticker::new();
        assert_eq!(next(&mut ticker, TERM, 100, 5000), None);
        ticker
    }

    #[test]
    fn consecutive_ticks_lose_no_time() {
        let mut ticker = Ticker::new();
        let (mut applied, mut clock) = (0, 123_456);
        assert_eq!(ticker.next(TERM, applied, clock), None);
        for _ in 0..1000 {
            clock += 500_999;
            applied = ticker.next(TERM, applied, clock).unwrap().to;
            // Applying the tick takes time.
            clock += 100_000;
            assert_eq!(ticker.next(TERM, applied, clock), None);
        }
        assert_eq!(applied, (1000 * 600_999 - 100_000) / 1000);
    }

    #[test]
    fn resends_a_lost_tick_with_the_time_elapsed_since() {
        let mut ticker = counting();
        assert_eq!(next(&mut ticker, TERM, 100, 5499), None);
        assert_eq!(next(&mut ticker, TERM, 100, 5500), Some((100, 600)));
        assert_eq!(next(&mut ticker, TERM, 100, 5900), None, "not at once");
        assert_eq!(next(&mut ticker, TERM, 100, 6000), Some((100, 1100)));
        assert_eq!(next(&mut ticker, TERM, 1100, 6500), Some((1100, 1600)));
    }

    #[test]
    fn restarts_counting_when_an_unexpected_tick_is_applied() {
        let mut ticker = counting();
        assert_eq!(next(&mut ticker, TERM, 100, 5500), Some((100, 600)));
        assert_eq!(next(&mut ticker, TERM, 100, 6000), Some((100, 1100)));
        // The first tick was applied after all, or another leader's was.
        assert_eq!(next(&mut ticker, TERM, 600, 6300), None);
        assert_eq!(next(&mut ticker, TERM, 600, 6800), Some((600, 1100)));
    }

    #[test]
    fn does_not_count_time_from_an_earlier_term() {
        let mut ticker = counting();
        assert_eq!(next(&mut ticker, TERM, 100, 5500), Some((100, 600)));
        assert_eq!(next(&mut ticker, Term(2), 100, 6100), None);
        assert_eq!(next(&mut ticker, Term(2), 100, 6600), Some((100, 600)));
        assert_eq!(
            next(&mut ticker, Term(3), 600, 7000),
            None,
            "nor since the last tick of its earlier term"
        );
        assert_eq!(next(&mut ticker, Term(3), 600, 7500), Some((600, 1100)));
    }

    #[test]
    fn caps_the_time_counted_for_a_leader_stall() {
        let mut ticker = counting();
        assert_eq!(next(&mut ticker, TERM, 100, 65_000), Some((100, 1100)));
        assert_eq!(next(&mut ticker, TERM, 1100, 65_500), Some((1100, 1600)));
        assert_eq!(next(&mut ticker, TERM, 1100, 95_500), Some((1100, 2100)));
    }

    #[test]
    fn shortening_the_interval_keeps_the_time_already_elapsed() {
        let mut ticker = Ticker::new();
        assert_eq!(ticker.next_every(10_000, TERM, 100, 0), Err(10_000_000));
        assert_eq!(ticker.next_every(40, TERM, 100, 9_000_000), Ok(Tick { from: 100, to: 9100 }));
        assert_eq!(ticker.next_every(40, TERM, 9100, 9_010_000), Err(30_000));
        // A stall after a short interval is limited again.
        assert_eq!(ticker.next_every(40, TERM, 9100, 15_000_000), Ok(Tick { from: 9100, to: 10_100 }));
    }

    #[test]
    fn restarts_counting_when_the_local_clock_goes_backwards() {
        let mut ticker = counting();
        assert_eq!(next(&mut ticker, TERM, 100, 5500), Some((100, 600)));
        assert_eq!(next(&mut ticker, TERM, 100, 1000), None);
        assert_eq!(next(&mut ticker, TERM, 100, 1500), Some((100, 600)));
        assert_eq!(next(&mut ticker, TERM, 600, 1100), None);
        assert_eq!(next(&mut ticker, TERM, 600, 1600), Some((600, 1100)));
    }

    #[test]
    fn extreme_clock_values_do_not_overflow() {
        let mut ticker = Ticker::new();
        assert_eq!(ticker.next(TERM, u64::MAX, 0), None);
        assert!(ticker.next(TERM, u64::MAX, u64::MAX).is_some_and(|tick| tick.to == u64::MAX));
        assert_eq!(ticker.next(TERM, u64::MAX, u64::MAX), None);
    }
}
