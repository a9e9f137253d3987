//! [`WallClock`]: the time as other nodes confirm it, for services and for the server (decision 48).

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::{Instant, sleep_until};
use tracing::warn;

use super::{
    Reminder, Survey,
    protocol::QUICK,
    reading::{Clocks, Estimate, Reading},
    survey::Reply,
};

/// How often the peers are asked again.
const INTERVAL: Duration = Duration::from_secs(60);

/// How soon they are asked again if fewer than two have answered, and more have become reachable.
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

/// The outcome of a survey.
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
        self.survey.0.confirmed_time(since).map(|confirmed| confirmed.time)
    }

    /// Like [`WallClock::now`], with how far the time may be off.
    pub(crate) fn estimate(&self) -> Option<Estimate> {
        self.survey.0.confirmed_time(None)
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
        if age >= INTERVAL {
            return true;
        }

        // The last survey has failed, or this node's clock has jumped since.
        if age >= RETRY && self.now(None).is_none() {
            return true;
        }

        // It takes two peers to outvote a wrong clock.
        let had_few_answers = last.answers < 2;
        age >= SHORT_INTERVAL && had_few_answers && self.survey.connected_members() > last.answers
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

    /// Asks the peers for their clocks once, and stores the outcome.
    async fn read_clocks(&self, since: Option<Instant>, reminder: &mut Reminder) {
        let is_retry = self.last().as_ref().is_some_and(|last| last.failure.is_some());
        let began = Instant::now();
        let answers = self.survey.ask_for_time(is_retry).await;

        // If no peer confirms a time, the previous reading stays in use for as long as this node's clock is steady.
        let result = self.judge(began, &answers);
        if let Ok(reading) = result {
            let has_better_reading = !reading.has_witness && self.survey.0.witnessed_time(since).is_some();
            if !has_better_reading {
                self.survey.0.lock().reading = Some(reading);
            }
        }

        let answers = answers.len();
        *self.last() = Some(Attempt { ended: Instant::now(), answers, failure: result.err() });

        if self.now(None).is_none() && reminder.is_due("") {
            warn!("commands wait, because {}", self.problem());
        }
    }

    /// Returns the time that `answers` confirm, or why they confirm none.
    fn judge(&self, began: Instant, answers: &[Reply]) -> Result<Reading, String> {
        let local = &self.survey.0;
        let ended = Instant::now();

        // A peer has read its clock between the question and its own answer, however long the other answers took.
        let reported = |reply: &Reply, [time, lead, lag]: [u64; 3]| {
            let estimate = Estimate {
                earliest: Duration::from_micros(time.saturating_sub(lead)),
                time: Duration::from_micros(time),
                latest: Duration::from_micros(time.saturating_add(lag)),
            };
            (time > 0).then(|| estimate.after(ended - reply.arrived, ended - began))
        };
        let wall_time = |reply: &Reply| reported(reply, [reply.status.wall_time, 0, 0]);
        let confirmed_time = |reply @ Reply { status, .. }: &Reply| {
            reported(reply, [status.confirmed_time, status.confirmed_lead, status.confirmed_lag])
        };

        let previous = local.lock().reading.filter(|reading| reading.has_witness);
        let earlier = match previous {
            Some(reading) => Some(reading.at(ended)),
            None => answers.iter().find_map(confirmed_time),
        };
        let clocks = Clocks {
            own: local.environment.clock.wall(),
            peers: answers.iter().filter_map(wall_time).collect(),
            took: ended - began,
            earlier,
        };

        let has_witness = !clocks.peers.is_empty();
        let confirmed = if has_witness {
            confirm_with_peers(&clocks, answers)?
        } else if self.survey.is_sole_voter() {
            // A sole voter is a quorum, and must not depend on peers that it only lists.
            Estimate::exact(clocks.own)
        } else {
            return Err(NO_ANSWER.into());
        };
        Ok(Reading { began, ended, own: clocks.own, confirmed, has_witness })
    }

    fn last(&self) -> MutexGuard<'_, Option<Attempt>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the time that the clocks confirm, given that at least one peer has reported its own.
fn confirm_with_peers(clocks: &Clocks, answers: &[Reply]) -> Result<Estimate, String> {
    let Some(confirmed) = clocks.confirm() else {
        return Err(match clocks.peers[..] {
            [peer] => disagreement(clocks.own.abs_diff(peer.time), answers),
            _ => NO_ANSWER.into(),
        });
    };

    if clocks.took > MAX_DURATION {
        return Err(NO_ANSWER.into());
    }
    Ok(confirmed)
}

fn disagreement(difference: Duration, answers: &[Reply]) -> String {
    let peer = answers.first().map_or("", |reply| &reply.status.address);
    format!(
        "the clocks of this node and of {} differ by {} s. Correct the wrong one, or start another member",
        peer.escape_debug(),
        difference.as_secs()
    )
}
