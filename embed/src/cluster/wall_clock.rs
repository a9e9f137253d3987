//! [`WallClock`]: the time as other nodes confirm it, for services and for the server (decision 48).

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::{Instant, sleep_until};
use tracing::warn;

use super::{
    Reminder, Survey,
    protocol::{QUICK, Status},
    reading::{Clocks, Reading},
};

/// How often the peers are asked again, and how soon after more of them have become reachable.
const INTERVAL: Duration = Duration::from_secs(60);
const SHORT_INTERVAL: Duration = Duration::from_secs(2);

/// The pause after a survey that has confirmed nothing.
const RETRY: Duration = Duration::from_millis(200);

/// A survey only takes longer than this if the process was paused, and its answers are then out of date.
const MAX_DURATION: Duration = QUICK.saturating_add(Duration::from_secs(1));

const NO_ANSWER: &str = "no other node has answered in time. Check that this node can reach their peer ports";

/// The confirmed time since the Unix epoch. Not a stable interface.
#[derive(Debug)]
pub struct WallClock {
    survey: Survey,
    last: Mutex<Option<Attempt>>,
    /// Held during a survey, so that concurrent callers share one.
    surveying: tokio::sync::Mutex<Reminder>,
}

#[derive(Clone, Debug)]
struct Attempt {
    ended: Instant,
    /// The number of peers that have reported a time.
    answers: usize,
    failure: Option<String>,
}

impl WallClock {
    /// Creates a clock that has yet to ask the peers.
    #[must_use]
    pub fn new(survey: Survey) -> Self {
        Self { survey, last: Mutex::default(), surveying: Reminder::every(INTERVAL).into() }
    }

    /// Returns the time, if a survey has confirmed it. With `since`, surveys that began before then do not count.
    pub fn now(&self, since: Option<Instant>) -> Option<Duration> {
        self.survey.0.confirmed_time(since)
    }

    /// Asks the peers until [`WallClock::now`] has a result. Cancel-safe.
    pub async fn until_confirmed(&self, since: Option<Instant>) -> Duration {
        let mut reminder = self.surveying.lock().await;
        loop {
            if let Some(time) = self.now(since) {
                return time;
            }
            let failed = self.last().clone().filter(|last| last.failure.is_some());
            if let Some(failed) = failed {
                sleep_until(failed.ended + RETRY).await;
            }
            self.read_clocks(since, &mut reminder).await;
        }
    }

    /// Returns whether [`WallClock::refresh`] has work to do.
    pub fn is_due(&self) -> bool {
        let Some(last) = self.last().clone() else { return true };
        let age = last.ended.elapsed();
        let has_more_peers = || last.answers < 2 && self.survey.connected_members() > last.answers;

        age >= INTERVAL
            || (age >= RETRY && self.now(None).is_none())
            || (age >= SHORT_INTERVAL && has_more_peers())
    }

    /// Asks the peers once, if that is due and no other caller is asking them.
    pub async fn refresh(&self) {
        if let Ok(mut reminder) = self.surveying.try_lock()
            && self.is_due()
        {
            self.read_clocks(None, &mut reminder).await;
        }
    }

    /// Returns how far this node's own clock is from the confirmed time.
    pub(crate) fn own_error(&self) -> Option<Duration> {
        Some(self.now(None)?.abs_diff(self.own()))
    }

    /// Returns what this node's clock says, which may be wrong.
    pub(crate) fn own(&self) -> Duration {
        self.survey.wall_time()
    }

    /// Explains why [`WallClock::now`] has no result.
    pub fn problem(&self) -> String {
        let failure = self.last().clone().and_then(|last| last.failure);
        format!("the time is not confirmed: {}", failure.as_deref().unwrap_or(NO_ANSWER))
    }

    async fn read_clocks(&self, since: Option<Instant>, reminder: &mut Reminder) {
        let is_retry = self.last().as_ref().is_some_and(|last| last.failure.is_some());
        let began = Instant::now();
        let answers = self.survey.ask_for_time(is_retry).await;

        // If no peer confirms a time, the previous reading stays in use for as long as this node's clock is steady.
        let result = self.judge(began, &answers);
        if let Ok(reading) = result
            && (reading.has_witness || self.survey.0.witnessed_time(since).is_none())
        {
            self.survey.0.lock().reading = Some(reading);
        }
        let answers = answers.iter().filter(|status| status.wall_time > 0).count();
        *self.last() = Some(Attempt { ended: Instant::now(), answers, failure: result.err() });

        if self.now(None).is_none() && reminder.is_due("") {
            warn!("commands wait, because {}", self.problem());
        }
    }

    fn judge(&self, began: Instant, answers: &[Status]) -> Result<Reading, String> {
        let presence = &self.survey.0;
        let ended = Instant::now();
        let reported = |micros| (micros > 0).then(|| Duration::from_micros(micros));
        let own_earlier = presence.lock().reading.filter(|it| it.has_witness).map(|it| it.at(ended));
        let clocks = Clocks {
            own: presence.environment.clock.wall(),
            peers: answers.iter().filter_map(|status| reported(status.wall_time)).collect(),
            took: ended - began,
            earlier: own_earlier
                .or_else(|| answers.iter().find_map(|status| reported(status.confirmed_time))),
        };

        let confirmed = match (&clocks.peers[..], clocks.confirm()) {
            // A sole voter is a quorum, and must not depend on peers that it only lists.
            ([], _) if self.survey.is_sole_voter() => clocks.own,
            // Releases up to 0.1.1 answer without a time, and a cluster must serve while it is upgraded from them.
            ([], _) if !answers.is_empty() => clocks.own,
            (_, Some(confirmed)) if clocks.took <= MAX_DURATION => confirmed,
            ([peer], None) => return Err(disagreement(clocks.own.abs_diff(*peer), answers)),
            _ => return Err(NO_ANSWER.into()),
        };
        Ok(Reading { began, ended, own: clocks.own, confirmed, has_witness: !clocks.peers.is_empty() })
    }

    fn last(&self) -> MutexGuard<'_, Option<Attempt>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn disagreement(difference: Duration, answers: &[Status]) -> String {
    let peer = answers.iter().find(|status| status.wall_time > 0).map_or("", |status| &status.address);
    format!(
        "the clocks of this node and of {} differ by {} s. Correct the wrong one, or start another member",
        peer.escape_debug(),
        difference.as_secs()
    )
}
