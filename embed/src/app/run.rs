//! Applies the steps of one log entry: the timers that are due, and then its commands or migrations.

use quorate_core::LogId;
use tracing::error;

use super::{
    codec,
    outlet::{Cause, Effect, Outlet},
};
use crate::service::{Context, Service};

/// The most timers that fire in one entry, so that commands and reads do not wait for a large backlog. Part of the
/// format.
const TIMERS_PER_ENTRY: usize = 1000;

pub(super) struct Run<'a, S: Service> {
    pub(super) entry: LogId,
    /// The number of steps so far.
    pub(super) steps: usize,
    pub(super) state: &'a mut S,
    pub(super) cx: Context<S>,
    /// Why the replica must stop. No step runs once it is set.
    pub(super) error: &'a mut Option<String>,
    pub(super) outlet: Option<&'a Outlet<S>>,
}

impl<S: Service> Run<'_, S> {
    /// Fires the timers that are due. Those that they schedule wait for the next entry.
    pub(super) fn fire_timers(&mut self) {
        for id in self.cx.timeline.due(TIMERS_PER_ENTRY) {
            // An earlier timer may have cancelled this one.
            let Some(command) = self.cx.timeline.cancel(id) else { continue };
            if let Some(command) = self.decode(&command, "scheduled command") {
                self.before(Cause::Timer(&command));
                let reply = self.state.apply(command, &mut self.cx);
                self.after_unheard(Some(&reply));
            }
        }
    }

    /// Applies one command, and appends its reply to `out`, if given.
    pub(super) fn command(&mut self, command: &[u8], out: Option<&mut Vec<u8>>) {
        let Some(command) = self.decode(command, "command") else { return };
        self.before(Cause::Command(&command));
        let reply = self.state.apply(command, &mut self.cx);
        match (self.after(Some(&reply)), out) {
            (None, Some(out)) => codec::write_reply(&reply, out),
            (Some(failure), Some(out)) => codec::write_failure(&failure, out),
            (_, None) => {}
        }
    }

    pub(super) fn migrate(&mut self, version: u32) {
        if self.error.is_some() {
            return;
        }
        self.cx.version = version;
        self.before(Cause::Migration(version));
        self.state.migrate(version, &mut self.cx);
        self.after_unheard(None);
    }

    fn decode(&mut self, command: &[u8], kind: &str) -> Option<S::Command> {
        if self.error.is_some() {
            return None;
        }
        let decoded = codec::decode(command).map_err(|error| {
            *self.error = Some(format!(
                "cannot decode the {kind} at index {}: {error}; upgrade this node to a release of the application \
                 that understands the command, then restart it",
                self.entry.index
            ));
        });
        decoded.ok()
    }

    fn before(&mut self, cause: Cause<'_, S>) {
        if let Some(Outlet { observer: Some(observer), .. }) = self.outlet {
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

    /// Publishes the step's events. Returns why it could not schedule a command, if so.
    fn after(&mut self, reply: Option<&S::Reply>) -> Option<String> {
        let failure = self.cx.failure.take();
        if let Some(failure) = &failure {
            error!(index = %self.entry.index, "{failure}");
        }
        if let Some(Outlet { observer: Some(observer), .. }) = self.outlet {
            observer.after(Effect {
                state: self.state,
                reply,
                events: &self.cx.events,
                timers: self.cx.timeline.hash(),
                failure: failure.as_deref(),
            });
        }
        for event in self.cx.events.drain(..) {
            let _no_subscribers = self.outlet.map(|outlet| outlet.events.send(Ok(event)));
        }
        failure
    }
}
