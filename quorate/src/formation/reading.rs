//! Decides what time it is from the wall clocks of several nodes (decision 48). No I/O.
//!
//! Times are durations since the Unix epoch.

use std::{cmp::Reverse, time::Duration};

use tokio::time::Instant;

/// Two clocks that differ by no more than this confirm each other.
pub(crate) const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);

/// A larger change of this node's clock means that it was set, or that the host was suspended.
const MAX_STEP: Duration = Duration::from_millis(200);

/// A time, and how far it may be off, because answers took a while or two clocks differ.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Estimate {
    pub(crate) earliest: Duration,
    pub(crate) time: Duration,
    pub(crate) latest: Duration,
}

impl Estimate {
    pub(crate) const fn exact(time: Duration) -> Self {
        Self { earliest: time, time, latest: time }
    }

    /// Returns the estimate once between `least` and `most` has passed. Its time assumes the least, so that no timer
    /// fires early.
    pub(super) fn after(self, least: Duration, most: Duration) -> Self {
        Self { earliest: self.earliest + least, time: self.time + least, latest: self.latest + most }
    }
}

/// A confirmed time, which stays valid while this node's clock runs steadily.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    /// When the peers were asked.
    pub(super) began: Instant,
    /// When the last answer arrived.
    pub(super) ended: Instant,
    /// This node's clock at `ended`.
    pub(super) own: Duration,
    /// The confirmed time at `ended`.
    pub(super) confirmed: Estimate,
    /// `false` if the node has trusted its own clock. Such a time must not count as a second clock later.
    pub(super) has_witness: bool,
}

impl Reading {
    /// Returns the confirmed time at `now`, by the monotonic clock.
    pub(super) fn at(&self, now: Instant) -> Estimate {
        let age = now - self.ended;
        self.confirmed.after(age, age)
    }

    /// Returns whether this node's clock, which shows `own`, has kept pace with the monotonic one.
    pub(super) fn is_steady(&self, now: Instant, own: Duration) -> bool {
        let expected = self.own + (now - self.ended);
        own.abs_diff(expected) <= MAX_STEP
    }
}

/// The result of asking the peers once.
#[derive(Debug)]
pub(super) struct Clocks {
    pub(super) own: Duration,
    /// The peers' clocks when `own` was read.
    pub(super) peers: Vec<Estimate>,
    pub(super) took: Duration,
    /// A time that was confirmed earlier, here or on a peer, and that a monotonic clock has kept since.
    pub(super) earlier: Option<Estimate>,
}

impl Clocks {
    /// Returns the median of the clocks, or `None` if a single wrong one could decide it.
    pub(super) fn confirm(&self) -> Option<Estimate> {
        if self.peers.is_empty() {
            return None;
        }

        let mut others = self.peers.clone();
        if let [peer] = self.peers[..] {
            // Two clocks cannot show which of them is wrong. An earlier result acts as a third, and without one they
            // must agree.
            match self.earlier {
                Some(earlier) => others.push(earlier),
                None if peer.time.abs_diff(self.own) > CLOCK_TOLERANCE => return None,
                None => {}
            }
        }

        // The median of all clocks is this node's clock, clamped to the two others in the middle. With an even number
        // of clocks this is the earlier of the two medians, because a service's time can catch up but cannot go back.
        others.sort_by_key(|other| Reverse(other.time));
        let middle = others.len().div_ceil(2);
        let latest = others[middle - 1].time;
        let earliest = others.get(middle).map_or(Duration::ZERO, |other| other.time);

        // The peers' times are up to `took` behind, so this node's clock is the better one unless it is ahead by more.
        let is_fast = self.own > latest + self.took;
        let time = if is_fast { latest } else { self.own.max(earliest) };

        others.push(Estimate::exact(self.own));
        Some(with_bounds(time, others))
    }
}

/// Adds the bounds within which the right time lies, if at least half of `clocks` are right.
fn with_bounds(time: Duration, mut clocks: Vec<Estimate>) -> Estimate {
    let outvoted = (clocks.len() - 1) / 2;

    clocks.sort_by_key(|clock| clock.earliest);
    let earliest = clocks[outvoted].earliest.min(time);

    clocks.sort_by_key(|clock| Reverse(clock.latest));
    let latest = clocks[outvoted].latest.max(time);

    Estimate { earliest, time, latest }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_000_000;
    const FAST: u64 = NOW + 3600;

    fn between(earliest: u64, latest: u64) -> Estimate {
        Estimate::exact(Duration::ZERO).after(Duration::from_secs(earliest), Duration::from_secs(latest))
    }

    #[test]
    fn no_minority_of_clocks_decides_the_time() {
        for (own, peers, earlier, expected) in [
            (NOW, &[][..], Some(NOW), None),
            (NOW, &[NOW - 1], None, Some(NOW)),
            (NOW + 30, &[NOW], None, Some(NOW)),
            (NOW, &[0], None, None),
            (0, &[NOW], None, None),
            (NOW, &[FAST], None, None),
            (NOW, &[0], Some(NOW), Some(NOW)),
            (0, &[NOW], Some(NOW), Some(NOW)),
            (FAST, &[NOW], Some(NOW), Some(NOW)),
            (NOW, &[NOW], Some(FAST), Some(NOW)),
            (NOW, &[FAST, 0], None, Some(NOW)),
            (FAST, &[NOW - 5, NOW], None, Some(NOW)),
            (0, &[NOW + 5, NOW], None, Some(NOW)),
            (FAST, &[FAST, NOW, NOW, NOW], None, Some(NOW)),
            (0, &[0, NOW, NOW, NOW], None, Some(NOW)),
        ] {
            let clocks = Clocks {
                own: Duration::from_secs(own),
                peers: peers.iter().map(|peer| between(*peer, *peer)).collect(),
                took: Duration::from_secs(1),
                earlier: earlier.map(|earlier| between(earlier, earlier)),
            };
            let time = clocks.confirm().map(|confirmed| confirmed.time);
            assert_eq!(time, expected.map(Duration::from_secs), "{clocks:?}");
        }
    }

    #[test]
    fn the_bounds_include_the_right_time_despite_slow_answers_and_a_wrong_clock() {
        let (quick, slow) = (between(NOW, NOW), between(NOW - 2, NOW + 1));
        for (own, peers, earlier, expected) in [
            (NOW, &[quick, slow][..], None, (NOW, NOW)),
            (NOW - 1, &[slow, slow], None, (NOW - 2, NOW + 1)),
            (0, &[quick, slow], None, (NOW - 2, NOW)),
            (0, &[quick], Some(slow), (NOW - 2, NOW)),
            (FAST, &[slow], Some(quick), (NOW, NOW + 1)),
            (NOW - 30, &[quick], None, (NOW - 30, NOW)),
            (NOW + 30, &[quick], None, (NOW, NOW + 30)),
        ] {
            let own = Duration::from_secs(own);
            let clocks = Clocks { own, peers: peers.to_vec(), took: Duration::from_secs(3), earlier };
            let Estimate { earliest, latest, .. } = clocks.confirm().unwrap();
            assert_eq!((earliest.as_secs(), latest.as_secs()), expected, "{clocks:?}");
        }
    }
}
