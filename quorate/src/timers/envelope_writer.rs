//! The proposer's part of an envelope: the fence, the seed and the confirmed wall-clock time.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_core::Term;
use tokio::time::sleep;

use super::Stopwatch;
use crate::{
    codec::{envelope::Envelope, markers::KEYED},
    env::Kind,
    formation::{Survey, WallClock},
};

pub(crate) struct EnvelopeWriter {
    survey: Survey,
    pub(super) stopwatch: Arc<Stopwatch>,
    pub(crate) clock: WallClock,
    /// Whether all commands get an envelope, and not only fenced ones.
    pub(crate) uses_context: bool,
    /// The commands of a hand-written state machine may start with any byte.
    is_typed: bool,
}

/// The time for an envelope. Only [`EnvelopeWriter::time`] creates one, so no command can be sent with an unconfirmed
/// time.
#[derive(Clone, Copy)]
pub(crate) struct ConfirmedTime {
    /// `None` if commands [need no time](EnvelopeWriter::needs_time).
    wall: Option<Duration>,
    /// How often the replicated clock had been reset when the time was confirmed.
    resets: u64,
}

impl EnvelopeWriter {
    pub(crate) fn new(survey: Survey, stopwatch: Arc<Stopwatch>, kind: Kind) -> Self {
        let clock = WallClock::new(survey.clone());
        Self { clock, survey, stopwatch, uses_context: kind.uses_context(), is_typed: kind.is_typed() }
    }

    /// Returns `None` if a command must wait for [`EnvelopeWriter::until_confirmed`].
    pub(crate) fn time(&self) -> Option<ConfirmedTime> {
        if !self.uses_context {
            return Some(ConfirmedTime { wall: None, resets: 0 });
        }

        // A time that was confirmed before a reset may be the wrong one that the reset has undone.
        let (resets, last_reset) = self.stopwatch.resets();
        let wall = self.clock.now(last_reset)?;
        Some(ConfirmedTime { wall: Some(wall), resets })
    }

    pub(crate) async fn until_confirmed(&self) {
        let (_, last_reset) = self.stopwatch.resets();
        self.clock.until_confirmed(last_reset).await;
    }

    /// Returns whether `command` has an idempotency key, whose age is measured by the stamps of envelopes.
    pub(crate) fn has_key(&self, command: &[u8]) -> bool {
        self.is_typed && command.first() == Some(&KEYED)
    }

    /// Adds an envelope if the application or the command needs one.
    pub(crate) fn seal(&self, contents: Bytes, time: ConfirmedTime) -> Bytes {
        if time.wall.is_some() || self.has_key(&contents) {
            return self.enclose(&contents, Term(0), time);
        }
        contents
    }

    /// Adds an envelope. A `fence` of 0 admits every term.
    pub(crate) fn enclose(&self, contents: &[u8], fence: Term, time: ConfirmedTime) -> Bytes {
        let wall = u64::try_from(time.wall.unwrap_or_default().as_micros()).unwrap_or(u64::MAX);
        let draw = || u128::from(self.survey.random());
        let key = self.uses_context.then(|| (draw() << 64 | draw()).to_le_bytes());

        let envelope =
            Envelope { fence: fence.0, wall, seed: self.survey.random(), key, ..Envelope::default() };
        envelope.after_resets(time.resets).seal(contents)
    }

    /// Returns an envelope for a migration whose result is dropped, so that its time need not be confirmed.
    pub(crate) fn for_dry_run(&self) -> Option<Envelope> {
        let (resets, _) = self.stopwatch.resets();
        let time = self.time().unwrap_or_else(|| ConfirmedTime { wall: Some(self.clock.own()), resets });

        let sealed = self.seal(Bytes::new(), time);
        let (envelope, _) = Envelope::open(&sealed);
        envelope
    }

    /// Keeps the time confirmed, so that commands rarely wait for it. Never returns.
    pub(crate) async fn keep_surveying(&self, pause: Duration) {
        loop {
            sleep(pause).await;

            if self.time().is_none() {
                self.until_confirmed().await;
            } else if self.uses_context {
                self.clock.refresh().await;
            }
        }
    }
}
