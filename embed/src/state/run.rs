//! Applies the steps of one log entry: the timers that are due, and then its commands or migrations.

use quorate_core::{Index, LogId};
use tracing::error;

use super::{
    Typed,
    adapter::{Adapter as _, Failure, Target},
    context::Context,
    sinks::{Cause, Effect, Sinks},
};
use crate::{error::ROLL_BACK, format::codec};

/// The most timers that fire in one entry, so that commands and reads do not wait for a large backlog. Part of the
/// format.
const TIMERS_PER_ENTRY: usize = 1000;

pub(super) struct Run<'a, S: Typed> {
    pub(super) entry: LogId,
    /// See [`Switch::applied_at`](super::Switch::applied_at).
    pub(super) applied_at: Index,
    /// The number of steps so far.
    pub(super) steps: usize,
    pub(super) state: &'a mut Target<S>,
    pub(super) cx: Context<S>,
    /// Why the replica must stop. No step runs once it is set.
    pub(super) error: &'a mut Option<String>,
    pub(super) sinks: Option<&'a Sinks<S>>,
}

impl<S: Typed> Run<'_, S> {
    /// Fires the timers that are due. Those that they schedule wait for the next entry.
    pub(super) fn fire_timers(&mut self) {
        for id in self.cx.timeline.due(TIMERS_PER_ENTRY) {
            // An earlier timer may have cancelled this one.
            let Some(command) = self.cx.timeline.cancel(id) else { continue };
            if let Some(command) = self.decode(&command, "scheduled command") {
                self.before(Cause::Timer(&command));
                let result = S::PrivateAdapter::apply(self.state, command, &mut self.cx);
                let reply = self.check(result);
                self.after_unheard(reply.as_ref());
            }
        }
    }

    /// Applies one command, and appends its reply to `out`, if given.
    pub(super) fn command(&mut self, command: &[u8], out: Option<&mut Vec<u8>>) {
        let Some(command) = self.decode(command, "command") else { return };
        self.before(Cause::Command(&command));
        let result = S::PrivateAdapter::apply(self.state, command, &mut self.cx);
        let reply = self.check(result);
        match (self.after(reply.as_ref()), reply, out) {
            (None, Some(reply), Some(out)) => codec::write_reply(&reply, out),
            (Some(failure), Some(_), Some(out)) => codec::write_failure(&failure, out),
            (Some(failure), None, Some(out)) => codec::write_refusal(&failure, out),
            (None, None, _) | (_, _, None) => {}
        }
    }

    pub(super) fn migrate(&mut self, version: u32) {
        if self.error.is_some() {
            return;
        }
        self.cx.version = version;
        self.before(Cause::Migration(version));
        let result = S::PrivateAdapter::migrate(self.state, version, &mut self.cx);
        self.check(result);
        self.after_unheard(None);
    }

    fn check<T>(&mut self, result: Result<T, Failure>) -> Option<T> {
        let recorded = result.map_err(|failure| match failure {
            Failure::Refused(why) => self.cx.failure = Some(why),
            Failure::Fatal(why) => *self.error = Some(why),
        });
        recorded.ok()
    }

    fn decode(&mut self, command: &[u8], kind: &str) -> Option<S::Command> {
        if self.error.is_some() {
            return None;
        }
        let decoded = codec::decode(command).map_err(|error| {
            *self.error = Some(format!(
                "cannot decode the {kind} at index {}: {error}; upgrade this node to a release of the application \
                 that understands the command, then restart it. A renamed variant or field needs `#[serde(rename)]`. \
                 {ROLL_BACK}",
                self.entry.index
            ));
        });
        decoded.ok()
    }

    fn before(&mut self, cause: Cause<'_, S>) {
        if let Some(Sinks { observer: Some(observer), .. }) = self.sinks {
            observer.before(self.entry, self.steps, cause);
        }
        self.steps += 1;
    }

    /// Like [`Run::after`], for a step that has no proposer to report a failure to.
    fn after_unheard(&mut self, reply: Option<&S::Reply>) {
        if let Some(failure) = self.after(reply) {
            *self.error = Some(format!(
                "in a timer or migration at index {}, {failure}; correct the application, then restart this node",
                self.entry.index
            ));
        }
    }

    /// Publishes the step's events. Returns why it was refused or could not schedule a command, if so.
    fn after(&mut self, reply: Option<&S::Reply>) -> Option<String> {
        if self.error.is_some() {
            return None;
        }
        let failure = self.cx.failure.take();
        if let Some(failure) = &failure {
            error!(index = %self.entry.index, "{failure}");
        }
        if let Some(Sinks { observer: Some(observer), .. }) = self.sinks {
            let (events, timers, failure) = (&self.cx.events, self.cx.timeline.hash(), failure.as_deref());
            let look = |state: &S::State, hash| {
                observer.after(Effect { state, hash, reply, events, timers, failure });
            };
            *self.error = S::PrivateAdapter::inspect(self.state, look).err();
        }
        let sinks = self.sinks.filter(|sinks| !sinks.monitor.is_withdrawn.get());
        for event in self.cx.events.drain(..) {
            let _no_subscribers = sinks.map(|sinks| sinks.events.send(Ok((self.applied_at, event))));
        }
        failure
    }
}
