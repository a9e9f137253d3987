//! [`Step`]: one command, timer or migration of a replay.

use std::{fmt, time::SystemTime};

use bytes::Bytes;
use quorate_core::Entry;

use crate::{
    apply::{Adapter as _, Finished, Input, Parts, Replicate, Switch, Typed, Watcher},
    codec,
    problem::{Panic, catch},
    replica::Runner,
};

/// One change of the state. A retry that the cluster has recognized is not a step.
#[non_exhaustive]
pub struct Step<'a, S: Replicate> {
    /// The index of its log entry. Commands that were proposed at the same time may share one.
    pub index: u64,
    /// Its position among the steps of that entry, from 0.
    pub position: u32,
    /// In an archive, when the entry was committed. Otherwise the service's [time](crate::service::Context::now), or `None`
    /// for an [`App`](crate::App).
    pub time: Option<SystemTime>,
    /// What was applied.
    pub cause: Cause<'a, S>,
    /// The reply, unless it is a migration or had no effect.
    pub reply: Option<&'a S::Reply>,
    /// The events that it has emitted.
    pub events: &'a [S::Event],
    /// The state after it.
    pub state: &'a S::State,
    /// Why it had no effect, or could not schedule a command. A step that [failed](crate::App#panics) in the cluster is not
    /// run again, even if this release could apply it.
    pub failure: Option<&'a str>,

    pub(super) hash: &'a dyn Fn() -> Option<u64>,
    pub(super) timers: u64,
}

/// What a [`Step`] has applied.
#[non_exhaustive]
pub enum Cause<'a, S: Replicate> {
    /// A client's command.
    Command(&'a S::Command),
    /// The command of a timer.
    Timer(&'a S::Command),
    /// The migration to this version.
    Migration(u32),
    /// A command that has failed in the cluster, and that this release cannot decode.
    Unknown,
}

impl<S: Replicate<Command: fmt::Debug>> fmt::Debug for Cause<'_, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Command(command) => f.debug_tuple("Command").field(command).finish(),
            Self::Timer(command) => f.debug_tuple("Timer").field(command).finish(),
            Self::Migration(version) => f.debug_tuple("Migration").field(version).finish(),
            Self::Unknown => f.write_str("Unknown"),
        }
    }
}

/// Leaves out the state, which may be large.
impl<S: Replicate<Command: fmt::Debug, Reply: fmt::Debug, Event: fmt::Debug>> fmt::Debug for Step<'_, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Step")
            .field("index", &self.index)
            .field("position", &self.position)
            .field("time", &self.time.map(|time| humantime::format_rfc3339_micros(time).to_string()))
            .field("cause", &self.cause)
            .field("reply", &self.reply)
            .field("events", &self.events)
            .field("failure", &self.failure)
            .finish_non_exhaustive()
    }
}

/// Runs the entries of a replay, and shows their steps to the caller.
pub(super) trait Viewer<M>: Runner<M> {
    /// Announces the time that the source has for the next entry.
    fn set_time(&mut self, time: Option<SystemTime>);

    /// Returns whether the replay should stop after the current entry.
    fn has_seen_enough(&self) -> bool;
}

/// Passes each step to a function, until that returns `true`.
pub(super) struct Steps<'a, S: Replicate> {
    visit: &'a mut dyn FnMut(&Step<'_, S>) -> bool,
    time: Option<SystemTime>,
    /// The step that has begun. Its command is a copy, because `apply` consumes the original.
    current: Option<(codec::Step, Decoded<S::Command>)>,
    is_done: bool,
    pub(super) count: u64,
    /// A panic of the function is the caller's own, and must not count as a step's.
    pub(super) panic: Option<Panic>,
}

enum Decoded<C> {
    Command(C),
    Timer(C),
    Migration(u32),
    Unknown,
}

impl<'a, S: Replicate> Steps<'a, S> {
    pub(super) fn new(visit: &'a mut dyn FnMut(&Step<'_, S>) -> bool) -> Self {
        Self { visit, time: None, current: None, is_done: false, count: 0, panic: None }
    }
}

impl<S: Typed> Watcher<S> for Steps<'_, S> {
    fn begin(&mut self, step: codec::Step, input: Input<'_>) {
        if self.is_done {
            return;
        }

        let decode = |encoded| catch(|| codec::decode(encoded).ok()).ok().flatten();
        let decoded = match input {
            Input::Command(encoded) => decode(encoded).map_or(Decoded::Unknown, Decoded::Command),
            Input::Timer(encoded) => decode(encoded).map_or(Decoded::Unknown, Decoded::Timer),
            Input::Migration(version) => Decoded::Migration(version),
        };
        self.current = Some((step, decoded));
    }

    fn end(&mut self, finished: Finished<'_, S>) {
        let Some((codec::Step { index, position }, decoded)) = self.current.take() else { return };
        let Finished { state, hash, reply, events, failure, now, timers } = finished;

        let cause = match &decoded {
            Decoded::Command(command) => Cause::Command(command),
            Decoded::Timer(command) => Cause::Timer(command),
            Decoded::Migration(version) => Cause::Migration(*version),
            Decoded::Unknown => Cause::Unknown,
        };
        let service_time = || (!now.is_zero()).then(|| SystemTime::UNIX_EPOCH + now);
        let time = self.time.or_else(service_time);
        let step = Step { index, position, time, cause, reply, events, state, failure, hash, timers };

        self.count += 1;
        match catch(|| (self.visit)(&step)) {
            Ok(is_done) => self.is_done = is_done,
            Err(panic) => {
                self.panic = Some(panic);
                self.is_done = true;
            }
        }
    }
}

impl<S: Typed> Runner<S::Machine> for Steps<'_, S> {
    fn apply(&mut self, machine: &mut S::Machine, entry: &Entry) -> Bytes {
        let Some(Parts { executor, target }) = S::PrivateAdapter::parts_mut(machine) else {
            return Bytes::new();
        };
        executor.execute_watched::<S>(target, entry, true, Some(self))
    }

    fn switch_version(&mut self, machine: &mut S::Machine, switch: Switch) {
        if let Some(Parts { executor, target }) = S::PrivateAdapter::parts_mut(machine) {
            executor.migrate::<S>(target, switch, Some(self));
        }
    }
}

impl<S: Typed> Viewer<S::Machine> for Steps<'_, S> {
    fn set_time(&mut self, time: Option<SystemTime>) {
        self.time = time;
    }

    fn has_seen_enough(&self) -> bool {
        self.is_done
    }
}
