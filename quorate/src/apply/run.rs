//! Applies the steps of one log entry: the timers that are due, and then its commands or migrations.

use std::fmt::Display;

use quorate_core::{Index, LogId};
use tracing::error;

use super::{
    adapter::{Adapter as _, Failure, Target},
    context::{Context, Mark},
    monitor::Monitor,
    repeat::{Repeater, hash_unordered},
    replicate::Typed,
    sinks::{Cause, Effect, Inputs, Sinks},
    watcher::{Finished, Input, Watcher},
};
use crate::{
    codec::{self, Step, hash::mix},
    env::replay_note::Place,
    once::Header,
    problem::{Panic, Problem, ProblemKind, catch},
};

/// The most timers that fire in one entry, so that commands and reads do not wait for a large backlog. Part of the
/// format.
const TIMERS_PER_ENTRY: usize = 1000;

const SKIPPED: &str = "it had no effect, because it panicked in the cluster or an operator skipped it";

/// The application of one log entry. A step is one command, timer or migration.
pub(crate) struct Run<'a, S: Typed> {
    pub(crate) entry: LogId,
    /// See [`Switch::applied_at`](crate::apply::Switch::applied_at).
    pub(crate) applied_at: Index,
    /// The number of steps so far.
    pub(crate) steps: u32,
    /// Whether the entry has removed expired idempotency keys.
    pub(crate) has_removed_keys: bool,
    pub(crate) state: &'a mut Target<S>,
    pub(crate) cx: Context<S>,
    /// Why the replica must stop. No step runs once it is set.
    pub(crate) error: &'a mut Option<String>,
    pub(crate) sinks: Option<&'a Sinks<S>>,
    /// The node's monitor, if steps may [fail](crate::confirm::failures).
    pub(crate) monitor: Option<&'a Monitor>,
    pub(crate) watcher: Option<&'a mut dyn Watcher<S>>,
    pub(crate) repeater: Option<&'a mut dyn Repeater<S>>,
    /// The sum of the hashes of the steps that have succeeded, if the node needs it.
    pub(crate) outcome: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Command,
    Timer,
}

enum Outcome<R> {
    /// The step has run. Without a reply, it was refused or the replica must stop.
    Ran(Option<R>),
    /// The step has panicked, could not be decoded, or was skipped (decision 67).
    Failed { step: Step, is_dropped: bool },
}

impl<'a, S: Typed> Run<'a, S> {
    /// Fires the timers that are due. Those that they schedule wait for the next entry.
    pub(crate) fn fire_timers(&mut self) {
        let mut has_failed = false;
        for id in self.cx.timing.due(TIMERS_PER_ENTRY) {
            // The rest wait, so that commands and reads run between two failures. They still count as steps, because
            // replicas name a command by its position even if they disagree about a timer.
            if has_failed {
                self.steps += 1;
                continue;
            }

            // An earlier timer may have cancelled this one.
            let Some(timer) = self.cx.timing.cancel(id) else { continue };
            self.set_running(Some(self.steps));

            let reply = match self.step(&timer.command.encoded, Kind::Timer) {
                Outcome::Ran(reply) => reply,
                Outcome::Failed { is_dropped, .. } => {
                    has_failed = !self.cx.has_legacy_timers;
                    if has_failed && !is_dropped {
                        self.cx.timing.retry_later(id, timer);
                    }
                    continue;
                }
            };

            // A timer has no caller that could be told of a failure.
            let failure = self.finish_step(reply.as_ref());
            let declined = self.cx.declined.take().map(|declined| declined.to_string());
            if let Some(failure) = failure.or(declined) {
                self.report_timer_failure(&failure);
            }
            if let Some(error) = self.cx.timer_error.take() {
                self.report_timer_error(&error);
            }

            survive("dropping a reply", || drop(reply));
        }
    }

    /// Applies one command, and appends its reply to `out`, if given.
    pub(crate) fn command(&mut self, command: &[u8], out: Option<&mut Vec<u8>>) {
        match Header::open(command) {
            Some((header, command)) => self.command_once(header, command, out),
            None => self.run_command(command, out),
        }
    }

    /// Like [`Run::command`], for a command without a key.
    pub(crate) fn run_command(&mut self, command: &[u8], out: Option<&mut Vec<u8>>) {
        let reply = match self.step(command, Kind::Command) {
            Outcome::Ran(reply) => reply,
            Outcome::Failed { step, .. } => {
                if let Some(out) = out {
                    codec::write_failed_step(step.index, step.position, out);
                }
                return;
            }
        };

        let failure = self.finish_step(reply.as_ref());
        if let Some(declined) = self.cx.declined.take() {
            if let Some(out) = out {
                declined.write(out);
            }
            return;
        }

        if let Some(out) = out {
            match failure {
                // The command was applied, but could not schedule another.
                Some(failure) if reply.is_some() => codec::write_failure(&failure, out),
                Some(failure) => codec::write_refusal(&failure, out),
                None => {
                    // Without a reply or a failure, the replica must stop.
                    if let Some(reply) = &reply {
                        write_reply::<S>(reply, out);
                    }
                }
            }
        }
        survive("dropping a reply", || drop(reply));
    }

    pub(crate) fn migrate(&mut self, version: u32) {
        if self.error.is_some() {
            return;
        }

        self.cx.version = version;
        self.steps += 1;
        self.notify_observer(Cause::Migration(version));
        if let Some(watcher) = &mut self.watcher {
            let step = Step { index: self.applied_at.0, position: self.steps - 1 };
            watcher.begin(step, Input::Migration(version));
        }

        let result = S::PrivateAdapter::migrate(self.state, version, &mut self.cx);
        self.record_error(result);
        if let Some(failure) = self.finish_step(None) {
            self.stop_for_unheard(&failure);
        }
    }

    /// Tells the node that the entry's commands are running, or its timer at this position.
    pub(crate) fn set_running(&self, timer: Option<u32>) {
        if let Some(sinks) = self.sinks {
            let place = Place { index: self.applied_at.0, position: timer };
            sinks.monitor.confirm.failures.set_running(Some(place));
        }
    }

    // ---- one step ----

    /// Decodes and applies a command or a timer, unless it must be skipped.
    fn step(&mut self, encoded: &[u8], kind: Kind) -> Outcome<S::Reply> {
        let step = Step { index: self.applied_at.0, position: self.steps };
        self.steps += 1;
        if self.error.is_some() {
            return Outcome::Ran(None);
        }

        // An earlier step has left the state half changed. Nothing more runs on it until it has been restored.
        if self.monitor.is_some_and(|monitor| monitor.confirm.failures.is_state_broken.get()) {
            return Outcome::Failed { step, is_dropped: false };
        }

        let is_timer = kind == Kind::Timer;
        if let Some(watcher) = &mut self.watcher {
            let input = if is_timer { Input::Timer(encoded) } else { Input::Command(encoded) };
            watcher.begin(step, input);
        }

        let place = Place { index: step.index, position: is_timer.then_some(step.position) };
        if let Some(skipped) = self.monitor.and_then(|monitor| monitor.confirm.failures.skips(step, place)) {
            self.notify_watcher(None, Some(SKIPPED));
            return Outcome::Failed { step, is_dropped: skipped.is_dropped };
        }

        S::PrivateAdapter::begin_step(self.state, encoded, is_timer);
        let Some(monitor) = self.monitor else {
            let reply = match codec::decode(encoded) {
                Ok(command) => {
                    let result = self.apply(command, encoded, kind);
                    self.record_error(result)
                }
                Err(error) => {
                    *self.error = Some(undecodable(kind, self.entry.index, &error));
                    None
                }
            };
            return Outcome::Ran(reply);
        };

        // A panic in decoding is caught separately, because there is nothing to undo yet.
        let why = match catch(|| codec::decode(encoded)) {
            Ok(Ok(command)) => {
                let mark = self.cx.mark(S::PrivateAdapter::KIND.is_on_disk());
                match catch(|| self.apply(command, encoded, kind)) {
                    Ok(Err(Failure::Failed(why))) => {
                        self.cx.reset_to(mark);
                        describe::<S>(encoded, place, &why)
                    }
                    Ok(result) => {
                        self.cx.end(true);
                        let reply = self.record_error(result);
                        self.add_outcome(step, reply.as_ref());
                        return Outcome::Ran(reply);
                    }
                    Err(panic) => describe::<S>(encoded, place, &self.undo(monitor, mark, panic)),
                }
            }
            Ok(Err(error)) => undecodable(kind, self.applied_at, &error),
            Err(panic) => undecodable(kind, self.applied_at, &format!("its serde code {panic}")),
        };

        self.report_failed_step(monitor, kind, step, place, why);
        Outcome::Failed { step, is_dropped: false }
    }

    fn add_outcome(&mut self, step: Step, reply: Option<&S::Reply>) {
        if let Some(sum) = &mut self.outcome {
            let place = mix(step.index, step.position.into());
            let result = mix(reply.map_or(0, hash_unordered), self.cx.timing.hash());
            *sum = sum.wrapping_add(mix(place, result));
        }
    }

    /// Shows a failed step in the status, and records it for the node's vote.
    fn report_failed_step(&mut self, monitor: &Monitor, kind: Kind, step: Step, place: Place, why: String) {
        let advice = match kind {
            Kind::Command => "It had no effect, unless another member could apply it. Correct the release",
            Kind::Timer => {
                "It is tried again later, unless another member could apply it. Correct the release"
            }
        };
        monitor.problems.note("step", Problem::new(ProblemKind::Application, &why, advice));

        if let Err(stopped) = monitor.confirm.failures.fail(step, place, why) {
            *self.error = Some(stopped.to_string());
            monitor.fault.set(stopped);
        }
    }

    fn apply(&mut self, command: S::Command, encoded: &[u8], kind: Kind) -> Result<S::Reply, Failure> {
        let cause = match kind {
            Kind::Command => Cause::Command(&command),
            Kind::Timer => Cause::Timer(&command),
        };
        self.notify_observer(cause);

        match &mut self.repeater {
            Some(repeater) => repeater.apply(self.state, command, encoded, &mut self.cx),
            None => S::PrivateAdapter::apply(self.state, command, &mut self.cx),
        }
    }

    /// Undoes a step that has panicked, or leaves that to the state machine. Returns what has happened.
    #[cold]
    fn undo(&mut self, monitor: &Monitor, mark: Mark, panic: Panic) -> String {
        self.cx.reset_to(mark);

        let result = S::PrivateAdapter::roll_back(self.state);
        let is_rolled_back = self.record_error(result);
        if is_rolled_back == Some(false) {
            // Only a state in memory can be rebuilt from a clone or a snapshot.
            if S::PrivateAdapter::KIND.is_on_disk() {
                panic.resume();
            }
            monitor.confirm.failures.is_state_broken.set(true);
        }
        panic.to_string()
    }

    /// Returns the value of `result`, or records why it has none.
    fn record_error<T>(&mut self, result: Result<T, Failure>) -> Option<T> {
        match result {
            Ok(value) => return Some(value),
            Err(Failure::Refused(why)) => self.cx.failure = Some(why),
            Err(Failure::Declined(declined)) => self.cx.declined = Some(declined),
            Err(Failure::Failed(why)) => {
                *self.error = Some(format!("a step at index {} {why}", self.applied_at));
            }
            Err(Failure::Fatal(why)) => *self.error = Some(why),
        }
        None
    }

    /// Tells the observer, if there is one, that a step begins.
    fn notify_observer(&self, cause: Cause<'_, S>) {
        let Some(Sinks { observer: Some(observer), .. }) = self.sinks else { return };
        let number = self.steps as usize - 1;

        let look = |state: &S::State, hash: &dyn Fn() -> Option<u64>| {
            observer.inputs(Inputs {
                position: (self.entry, number),
                state,
                hash,
                timers: self.cx.timing.hash(),
                now: self.cx.timing.now(),
                random: self.cx.random,
            });
        };
        let _fails_the_step_too = S::PrivateAdapter::inspect(self.state, look);

        observer.before(self.entry, number, cause);
    }

    /// Publishes the step's events. Returns why it was refused or could not schedule a command, if so.
    fn finish_step(&mut self, reply: Option<&S::Reply>) -> Option<String> {
        if self.error.is_some() {
            return None;
        }

        let failure = self.cx.failure.take();
        if let Some(failure) = &failure {
            error!(index = %self.entry.index, "{failure}");
        }

        if let Some(Sinks { observer: Some(observer), .. }) = self.sinks {
            let events = &self.cx.events;
            let timers = self.cx.timing.hash();
            let failure = failure.as_deref();

            let look = |state: &S::State, hash: &dyn Fn() -> Option<u64>| {
                observer.after(Effect { state, hash: hash(), reply, events, timers, failure });
            };
            *self.error = S::PrivateAdapter::inspect(self.state, look).err();
        }

        if self.watcher.is_some() {
            let declined = self.cx.declined.as_ref().map(ToString::to_string);
            self.notify_watcher(reply, failure.as_deref().or(declined.as_deref()));
        }

        if let Some(sinks) = self.sinks
            && !self.cx.events.is_empty()
        {
            let step = Step { index: self.applied_at.0, position: self.steps - 1 };
            survive("publishing an event", || sinks.gate.publish(step, self.cx.events.drain(..)));
        }
        self.cx.events.clear();

        failure
    }

    /// Tells the watcher, if there is one, how the step has ended.
    fn notify_watcher(&mut self, reply: Option<&S::Reply>, failure: Option<&str>) {
        let Some(watcher) = &mut self.watcher else { return };
        let events = &self.cx.events;
        let now = self.cx.timing.now();
        let timers = self.cx.timing.hash();

        let look = |state: &S::State, hash: &dyn Fn() -> Option<u64>| {
            watcher.end(Finished { state, hash, reply, events, failure, now, timers });
        };
        *self.error = S::PrivateAdapter::inspect(self.state, look).err();
    }

    // ---- failures that have no caller ----

    /// Reports what a timer could not write or schedule. Every replica has the same result, so the cluster can go on.
    fn report_timer_failure(&mut self, failure: &str) {
        let Some(monitor) = self.monitor else {
            self.stop_for_unheard(failure);
            return;
        };

        let what = format!("in a timer at index {}, {failure}", self.entry.index);
        let advice = "Correct the release, and repeat the timer's work with a command";
        monitor.problems.note("timer", Problem::new(ProblemKind::Application, what, advice));
    }

    /// Shows the error that a timer has returned, which no caller hears.
    fn report_timer_error(&self, error: &str) {
        let Some(monitor) = self.monitor else { return };
        let what = format!("a timer at index {} has returned the error {error}", self.entry.index);
        let advice = "It had no effect, and does not fire again. If that is intended, return `Ok` there";
        monitor.problems.note("timer error", Problem::new(ProblemKind::Application, what, advice));
    }

    fn stop_for_unheard(&mut self, failure: &str) {
        *self.error = Some(format!(
            "in a timer or migration at index {}, {failure}; correct the application, then restart this node",
            self.entry.index
        ));
    }
}

/// Names a step, and says `what` has happened to it.
#[cold]
fn describe<S: Typed>(encoded: &[u8], place: Place, what: &str) -> String {
    // The step has consumed the command, so it is decoded again for its name.
    let variant = catch(|| S::PrivateAdapter::variant_of(&codec::decode(encoded).ok()?));
    let variant = variant.ok().flatten().map(|name| format!(" `{name}`")).unwrap_or_default();
    let noun = if place.position.is_some() { "timer" } else { "command" };
    format!("the {noun}{variant} at index {} {what}", place.index)
}

fn undecodable(kind: Kind, index: Index, error: &dyn Display) -> String {
    let noun = if kind == Kind::Timer { "scheduled command" } else { "command" };
    format!(
        "cannot decode the {noun} at index {index}: {error}; upgrade this node to a release of the application that \
         understands the command, then restart it. A renamed variant or field needs `#[serde(rename)]`"
    )
}

/// Runs code of the application that cannot affect the state, so that its panic need only be logged.
fn survive(what: &str, code: impl FnOnce()) {
    if let Err(panic) = catch(code) {
        error!("{what} {panic}");
    }
}

/// The command has been applied, so a panic in the reply's serde code costs only the reply.
fn write_reply<S: Typed>(reply: &S::Reply, out: &mut Vec<u8>) {
    let start = out.len();
    if let Err(panic) = catch(|| codec::write_reply(reply, out)) {
        out.truncate(start);
        error!("encoding a reply {panic}");

        // Replicas cache the reply, so it must not depend on the build.
        codec::write_failure("its serde code has panicked", out);
    }
}
