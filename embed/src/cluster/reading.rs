//! Decides what time it is from the wall clocks of several nodes (decision 48). No I/O.
//!
//! Times are durations since the Unix epoch.

use std::time::Duration;

use tokio::time::Instant;

/// Two clocks that differ by no more than this confirm each other.
pub(crate) const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);

/// A larger change of this node's clock means that it was set, or that the host was suspended.
const MAX_STEP: Duration = Duration::from_millis(200);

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
    pub(super) confirmed: Duration,
    /// `false` if the node has trusted its own clock. Such a time must not count as a second clock later.
    pub(super) has_witness: bool,
}

impl Reading {
    /// Returns the confirmed time at `now`, by the monotonic clock.
    pub(super) fn at(&self, now: Instant) -> Duration {
        self.confirmed + (now - self.ended)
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
    /// The peers' clocks. Each was read up to `took` before `own`.
    pub(super) peers: Vec<Duration>,
    pub(super) took: Duration,
    /// A time that was confirmed earlier, here or on a peer, and that a monotonic clock has kept since.
    pub(super) earlier: Option<Duration>,
}

impl Clocks {
    /// Returns the median of the clocks, or `None` if a single wrong one could decide it.
    pub(super) fn confirm(&self) -> Option<Duration> {
        if self.peers.is_empty() {
            return None;
        }

        let mut others = self.peers.clone();
        if let [peer] = self.peers[..] {
            // Two clocks cannot show which of them is wrong. An earlier result acts as a third, and without one they
            // must agree.
            match self.earlier {
                Some(earlier) => others.push(earlier),
                None if peer.abs_diff(self.own) > CLOCK_TOLERANCE => return None,
                None => {}
            }
        }

        // The median of all clocks is this node's clock, clamped to the two others in the middle. With an even number
        // of clocks this is the earlier of the two medians, because a service's time can catch up but cannot go back.
        others.sort_by(|a, b| b.cmp(a));
        let middle = others.len().div_ceil(2);
        let latest = others[middle - 1];
        let earliest = others.get(middle).copied().unwrap_or_default();

        // The peers' times are up to `took` old, so this node's clock is the better one unless it is ahead by more.
        let is_fast = self.own > latest + self.took;
        Some(if is_fast { latest } else { self.own.max(earliest) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_000_000;
    const FAST: u64 = NOW + 3600;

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
                peers: peers.iter().copied().map(Duration::from_secs).collect(),
                took: Duration::from_secs(1),
                earlier: earlier.map(Duration::from_secs),
            };
            assert_eq!(clocks.confirm(), expected.map(Duration::from_secs), "{clocks:?}");
        }
    }
}
