//! The model's timers: each fires once, in order, never early, and soon once the cluster is sound. One that panics is
//! tried again.

use std::{collections::BTreeMap, time::Duration};

use super::{command::Due, draw::DISTANT, model::Moment, subject::CANCELLABLE};
use crate::{
    check::violation::{Broken, Verdict, bail, ensure},
    real::env::START,
};

/// How much later a timer may fire if an election comes between, in µs.
const ELECTION: u64 = 3_000_000;

/// The resolution of tokio's timers, in µs.
const RESOLUTION: u64 = 1_000;

/// The pause after a timer's first failure, in µs. Later ones are longer.
const FIRST_PAUSE: u64 = 1_000_000;

#[derive(Clone, Default)]
pub(super) struct Timers {
    /// The number of timers so far.
    scheduled: u64,
    pending: BTreeMap<u64, Timer>,
    failed: BTreeMap<u64, Retry>,
    /// The last entry in which a timer has failed.
    failed_in: Option<u64>,
    /// When timers have failed, in µs.
    failures: Vec<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Retry {
    /// In µs.
    not_before: u64,
    is_first: bool,
}

#[derive(Clone, Copy, Debug)]
struct Timer {
    due: Due,
    /// The step that has set it, and a time before the proposal of that step, in µs.
    set: Moment,
    proposed: u64,
}

/// What a timer's punctuality depends on.
#[derive(Clone, Copy)]
pub(super) struct Conditions {
    /// Since when there have been no faults, unless time has jumped since.
    pub(super) sound_since: Option<u64>,
    /// The time of a commit or two, in µs.
    pub(super) slack: u64,
    /// How long one timer that fails holds up the next, in µs.
    pub(super) slack_per_failure: u64,
    /// Most wall clocks are wrong at some point of the run.
    pub(super) has_wrong_time: bool,
}

impl Timers {
    pub(super) fn set(&mut self, due: Due, set: Moment, proposed: u64) {
        self.scheduled += 1;
        self.pending.insert(self.scheduled, Timer { due, set, proposed });
    }

    /// Returns whether the timer that was scheduled `age` before the last was pending.
    pub(super) fn cancel(&mut self, age: u8) -> bool {
        let number = self.scheduled.wrapping_sub(age.into());
        usize::from(age) < CANCELLABLE
            && (self.pending.remove(&number).is_some() || self.failed.remove(&number).is_some())
    }

    pub(super) fn are_all_distant(&self) -> bool {
        let are_retried = self.failed.values().all(|retry| !retry.is_first);
        are_retried
            && self.pending.values().all(|timer| match timer.due {
                Due::After(delay) => delay > DISTANT,
                Due::At(time) => time > START + DISTANT,
            })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Checks the firing of a timer, which may be one that `panics`. Returns a time before which it cannot have fired, in µs.
    pub(super) fn fire(
        &mut self,
        number: u64,
        panics: bool,
        at: Moment,
        conditions: Conditions,
    ) -> Result<u64, Broken> {
        ensure!(
            self.failed_in != Some(at.index),
            "timer",
            "timer {number} fires in an entry in which one has failed"
        );

        let retry = self.failed.remove(&number);
        let earliest = match retry {
            Some(Retry { not_before, .. }) => {
                ensure!(at.true_time >= not_before, "timer", "timer {number} is tried again without a pause");
                not_before
            }
            None => self.fire_first(number, at, conditions)?,
        };

        if panics {
            self.failed
                .insert(number, Retry { not_before: earliest + FIRST_PAUSE, is_first: retry.is_none() });
            self.failed_in = Some(at.index);
            self.failures.push(at.true_time);
        }
        Ok(earliest)
    }

    fn fire_first(&mut self, number: u64, at: Moment, conditions: Conditions) -> Result<u64, Broken> {
        let Some(timer) = self.pending.remove(&number) else {
            bail!("timer", "timer {number} fires again, or although it was cancelled or undone");
        };
        ensure!(at.index > timer.set.index, "timer", "timer {number} fires in the entry that has set it");

        let earliest = timer.check_not_early(number, at, conditions)?;
        timer.check_not_late(number, at, conditions, &self.failures)?;
        self.check_order(number, timer, at)?;
        Ok(earliest)
    }

    /// Checks that no timer that is known to be due waits for a command, which was `proposed` after that time in µs.
    pub(super) fn check_none_overtaken(&self, at: Moment, proposed: u64) -> Verdict {
        if self.failed_in == Some(at.index) {
            return Ok(());
        }

        for (number, timer) in self.pending.iter().filter(|(_, timer)| timer.set.index < at.index) {
            let is_due = match timer.due {
                Due::After(delay) if delay.is_zero() => true,
                // Time may be lost with a leader.
                Due::After(delay) => {
                    at.term == timer.set.term && proposed > timer.set.true_time + micros(delay) + RESOLUTION
                }
                Due::At(time) => time <= at.now,
            };
            ensure!(
                !is_due,
                "timer",
                "a command at {:?} overtakes timer {number}, which is due: {timer:?}",
                at.now
            );
        }
        Ok(())
    }

    fn check_order(&self, number: u64, fired: Timer, at: Moment) -> Verdict {
        for (other, timer) in &self.pending {
            let is_earlier = match (timer.due, fired.due) {
                // The clock of delays is not visible, but it never goes back.
                (Due::After(delay), Due::After(own)) if timer.set.index == fired.set.index => {
                    (delay, *other) < (own, number)
                }
                (Due::After(delay), Due::After(own)) => *other < number && delay <= own,
                (Due::At(time), Due::At(own)) => timer.set.index < at.index && (time, *other) < (own, number),
                (Due::After(_), Due::At(_)) | (Due::At(_), Due::After(_)) => false,
            };
            ensure!(
                !is_earlier,
                "timer",
                "timer {number} fires before timer {other}: {fired:?} and {timer:?}"
            );
        }
        Ok(())
    }
}

impl Timer {
    fn check_not_early(self, number: u64, at: Moment, conditions: Conditions) -> Result<u64, Broken> {
        let (earliest, is_due) = match self.due {
            Due::After(delay) => {
                (self.proposed + micros(delay), conditions.has_wrong_time || at.now >= self.set.now + delay)
            }
            Due::At(time) => (self.proposed, at.now >= time),
        };
        ensure!(
            is_due && at.true_time >= earliest,
            "timer",
            "timer {number} fires early, at {at:?}: {self:?}"
        );
        Ok(earliest)
    }

    fn check_not_late(self, number: u64, at: Moment, conditions: Conditions, failures: &[u64]) -> Verdict {
        let Some(sound_since) = conditions.sound_since else { return Ok(()) };
        let has_same_leader = at.term == self.set.term;

        let due = match self.due {
            // Time may be lost with a leader, but not once the cluster is sound.
            Due::After(delay) if has_same_leader => self.set.true_time + micros(delay),
            Due::After(delay) => self.set.true_time.max(sound_since) + micros(delay),
            Due::At(_) if conditions.has_wrong_time => return Ok(()),
            // The service's time may be behind the true one.
            Due::At(time) => {
                (micros(time.saturating_sub(START)) + self.set.lag().max(at.lag())).max(self.set.true_time)
            }
        };

        // Timers keep their order, and each one that fails ahead of this one needs a verdict.
        let failed_ahead = failures.iter().filter(|time| **time >= due).count() as u64;
        let election = if has_same_leader { 0 } else { ELECTION };
        let slack = conditions.slack + failed_ahead * conditions.slack_per_failure + election;
        let lateness = at.true_time.saturating_sub(due.max(sound_since));
        ensure!(
            lateness <= slack,
            "timer",
            "timer {number} fires {lateness} µs late in a sound cluster: {self:?}"
        );
        Ok(())
    }
}

pub(super) fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}
