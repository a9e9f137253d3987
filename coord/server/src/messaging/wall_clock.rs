//! The Unix time for idle times, idempotency keys, expiry and ids, which no single node's clock decides.
//!
//! It is this node's clock, kept between the two latest of its peers' clocks. So it is never later than all of
//! those, and never earlier than two of them.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate::cluster::Survey;
use quorate_coord_api::support::system;
use tokio::time::Instant;

use crate::guard::lock;

/// How long the peers' times are used before they are read again, if at least two have answered, and if not.
const MAX_AGE: Duration = Duration::from_secs(60);
const MAX_AGE_INCOMPLETE: Duration = Duration::from_secs(2);

/// A larger change of this node's clock means that it was set, or that the host was suspended.
const MAX_STEP_MS: u64 = 200;

/// Clones share their readings.
#[derive(Clone, Debug)]
pub(crate) struct WallClock(Option<Arc<Peers>>);

#[derive(Debug)]
struct Peers {
    survey: Survey,
    reading: Mutex<Option<Reading>>,
    /// Held during a survey.
    surveying: Arc<tokio::sync::Mutex<()>>,
}

/// What the clocks showed at one instant, in milliseconds.
#[derive(Clone, Copy, Debug)]
struct Reading {
    at: Instant,
    own: u64,
    answers: usize,
    /// 0 unless two peers have answered.
    earliest: u64,
    /// [`u64::MAX`] unless a peer has answered.
    latest: u64,
    next_survey: Instant,
}

impl Reading {
    /// `peers` are in µs, the latest first. Each was read during the time that the survey `took`.
    fn new(at: Instant, own: u64, peers: &[u64], took: Duration) -> Self {
        let earliest = peers.get(1).map_or(0, |us| us / 1000);
        let latest = peers.first().map_or(u64::MAX, |us| us / 1000 + millis(took) + 1);
        let next_survey = at + if earliest > 0 { MAX_AGE } else { MAX_AGE_INCOMPLETE };
        Self { at, own, answers: peers.len(), earliest, latest, next_survey }
    }

    /// Returns the agreed time, unless this node's clock has jumped.
    fn agree(&self, now: Instant, own: u64) -> Option<u64> {
        let since = millis(now.saturating_duration_since(self.at));
        let is_steady = own.abs_diff(self.own + since) <= MAX_STEP_MS;
        is_steady.then(|| own.clamp(self.earliest + since, self.latest.saturating_add(since)))
    }
}

impl WallClock {
    /// Without a survey, this node's clock is trusted.
    pub(super) fn new(survey: Option<Survey>) -> Self {
        Self(
            survey.map(|survey| {
                Arc::new(Peers { survey, reading: Mutex::default(), surveying: Arc::default() })
            }),
        )
    }

    /// Waits for the peers only the first time, after this node's clock has jumped, and when missing peers are back.
    pub(crate) async fn now_ms(&self) -> u64 {
        let Some(peers) = &self.0 else { return own_ms() };
        loop {
            let now = Instant::now();
            if let Some((time, reading)) = peers.known(now) {
                if now >= reading.next_survey
                    && let Ok(surveying) = peers.surveying.clone().try_lock_owned()
                {
                    let peers = peers.clone();
                    tokio::spawn(async move { (peers.read().await, surveying) });
                }
                return time;
            }
            Box::pin(peers.read_unless_known()).await;
        }
    }
}

impl Peers {
    /// Returns the agreed time and the reading behind it, unless the peers must be asked first.
    fn known(&self, now: Instant) -> Option<(u64, Reading)> {
        let reading = (*lock(&self.reading))?;
        let is_outdated = reading.answers < 2
            && now >= reading.next_survey
            && self.survey.connected_members() > reading.answers;
        Some((reading.agree(now, self.own_ms()).filter(|_| !is_outdated)?, reading))
    }

    async fn read_unless_known(&self) {
        let _surveying = self.surveying.lock().await;
        if self.known(Instant::now()).is_none() {
            self.read().await;
        }
    }

    async fn read(&self) {
        let start = Instant::now();
        let times = self.survey.wall_times().await;
        let new = Reading::new(Instant::now(), self.own_ms(), &times, start.elapsed());
        let mut known = lock(&self.reading);
        // The one peer that is left may have the wrong clock, so what two have said still counts.
        let better =
            known.filter(|old| new.earliest == 0 && old.earliest > 0 && old.agree(new.at, new.own).is_some());
        *known = Some(better.map_or(new, |old| Reading { next_survey: new.next_survey, ..old }));
    }

    fn own_ms(&self) -> u64 {
        self.survey.own_wall_time() / 1000
    }
}

/// Returns this node's Unix time in milliseconds.
pub(crate) fn own_ms() -> u64 {
    millis(system::wall_time())
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_skewed_clock_does_not_set_the_agreed_time() {
        const NOW: u64 = 10_000_000;
        const HOUR: u64 = 3_600_000;
        let at = Instant::now();
        for (own, peers, expected) in [
            (NOW, &[NOW + HOUR, NOW - 5][..], NOW),
            (NOW, &[NOW + 5, NOW - HOUR], NOW),
            (NOW + HOUR, &[NOW - 1, NOW - 5], NOW),
            (NOW - HOUR, &[NOW + 5, NOW], NOW),
            (NOW + HOUR, &[NOW - 1], NOW),
            (NOW, &[], NOW),
        ] {
            let reading =
                Reading::new(at, own, &Vec::from_iter(peers.iter().map(|ms| ms * 1000)), Duration::ZERO);
            let later = at + Duration::from_secs(7);
            assert_eq!(reading.agree(later, own + 7000), Some(expected + 7000), "{own} {peers:?}");
            assert_eq!(reading.agree(later, own + HOUR), None, "the clock has jumped");
        }
    }
}
