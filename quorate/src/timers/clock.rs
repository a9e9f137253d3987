//! The replicated clock (decision 43).
//!
//! Between two stamped entries, it advances by no more than the time that passed between their stamps. A timer that
//! runs on it therefore never fires early.

use quorate_core::LogId;

use crate::codec::envelope::{Envelope, Stamp};

/// Times are in µs.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Clock {
    /// The time that leaders have measured. Timers run on this.
    #[prost(uint64, tag = "1")]
    pub(crate) elapsed: u64,
    /// What turns `elapsed` into the time since the Unix epoch. Only a [reset](Clock::reset) lowers it.
    #[prost(uint64, tag = "2")]
    offset: u64,
    /// The last stamped entry. Its term is 0 if the clock is [paused](Clock::pause).
    #[prost(uint64, tag = "3")]
    pub(crate) index: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) term: u64,
    /// The highest reading of that term's leader.
    #[prost(uint64, tag = "5")]
    reading: u64,
    #[prost(uint64, tag = "6")]
    pub(crate) resets: u64,
}

impl Clock {
    pub(crate) const NEW: Self = Self { elapsed: 0, offset: 0, index: 0, term: 0, reading: 0, resets: 0 };

    /// Returns the time since the Unix epoch.
    pub(crate) const fn now(&self) -> u64 {
        self.elapsed.saturating_add(self.offset)
    }

    /// Keeps the time until the next stamp from counting.
    pub(crate) const fn pause(&mut self) {
        self.term = 0;
    }

    pub(crate) fn advance(&mut self, entry: LogId, envelope: Envelope) {
        let Stamp { reading, seen_term, estimate } = envelope.stamp;

        if entry.term.0 == self.term {
            // A term has one leader, so both readings come from one clock. Concurrent stamps can be out of order.
            self.elapsed = self.elapsed.saturating_add(reading.saturating_sub(self.reading));
            self.reading = self.reading.max(reading);
        } else {
            // An estimate from an older stamp could include time that a leader in between has left out. A timer
            // from that leader's term would then fire early.
            let has_seen_last_term = seen_term == self.term;
            let is_paused = self.term == 0;
            if has_seen_last_term && !is_paused {
                self.elapsed = self.elapsed.max(estimate);
            }
            self.reading = reading;
        }

        // A command that was under way during a reset would bring the wrong time back.
        if envelope.is_after_resets(self.resets) {
            self.offset = self.offset.max(envelope.wall.saturating_sub(self.elapsed));
        }

        self.index = entry.index.0;
        self.term = entry.term.0;
    }

    /// Like [`Clock::advance`], but takes the envelope's time even if that is earlier. A retry has no further effect.
    pub(crate) fn reset(&mut self, entry: LogId, envelope: Envelope) {
        if envelope.is_after_resets(self.resets) {
            self.offset = 0;
            self.advance(entry, envelope);
            self.resets += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::{Index, Term};

    use super::*;

    #[test]
    fn times_from_before_a_reset_are_ignored() {
        let entry = LogId::new(Term(1), Index(1));
        let envelope = |wall, resets| Envelope { wall, ..Envelope::default() }.after_resets(resets);
        let mut clock = Clock::NEW;
        clock.advance(entry, envelope(9000, 0));

        clock.reset(entry, envelope(100, 0));
        clock.advance(entry, envelope(9001, 0));
        assert_eq!(clock.now(), 100);

        clock.advance(entry, envelope(200, 1));
        clock.reset(entry, envelope(100, 0));
        assert_eq!(clock.now(), 200);
    }

    #[test]
    fn only_measured_time_elapses_and_the_wall_clock_never_goes_back() {
        let mut clock = Clock::NEW;
        let steps = [
            ("the first stamp", 1, [500, 0, 9], 1000, (0, 1000)),
            ("the same leader", 1, [530, 1, 7], 0, (30, 1030)),
            ("a reordered stamp", 1, [520, 1, 0], 0, (30, 1030)),
            ("no interval counts twice", 1, [540, 1, 99], 0, (40, 1040)),
            ("a new leader that has seen the previous term", 2, [9000, 1, 45], 0, (45, 1045)),
            ("a new leader that has not", 3, [70, 1, 800], 0, (45, 1045)),
            ("a low estimate", 4, [70, 3, 44], 0, (45, 1045)),
            ("a later wall clock", 4, [71, 4, 1], 5000, (46, 5000)),
            ("an earlier wall clock", 4, [73, 4, 2], 10, (48, 5002)),
        ];
        for (index, (what, term, [reading, seen_term, estimate], wall, expected)) in (1..).zip(steps) {
            let envelope =
                Envelope { wall, stamp: Stamp { reading, seen_term, estimate }, ..Envelope::default() };
            clock.advance(LogId::new(Term(term), Index(index)), envelope);
            assert_eq!((clock.elapsed, clock.now()), expected, "{what}");
        }
    }
}
