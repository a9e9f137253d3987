//! Applies log entries to a typed state, whether that is in memory or on disk.

use std::mem;

use bytes::Bytes;
use quorate_core::{Entry, Index, LogId};

use super::{
    adapter::{Settings, Switch, Target},
    context::Context,
    repeat::Repeater,
    replicate::Typed,
    run::Run,
    sinks::{ErasedSinks, Sinks},
    watcher::Watcher,
};
use crate::{
    codec::{
        batch,
        envelope::{DEPOSED, Envelope},
    },
    env::Floor,
    timers::Timing,
};

/// The bytes that are reserved for each reply.
const REPLY_CAPACITY: usize = 32;

/// What sees the steps of an entry, and what executes them twice.
type Helpers<'a, 'b, S> = (Option<&'a mut dyn Watcher<S>>, Option<&'b mut dyn Repeater<S>>);

/// Everything that a state machine keeps besides the application's own state.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(unreachable_pub, reason = "`Replicate` needs it, but does not export it")]
pub struct Executor {
    pub(crate) timing: Timing,
    pub(crate) version: u32,
    pub(crate) floor: Floor,
    has_legacy_timers: bool,
    hashes_outcomes: bool,
    /// Why the replica must stop.
    pub(crate) error: Option<String>,
    sinks: ErasedSinks,
}

impl Executor {
    pub(crate) const NEW: Self = Self {
        timing: Timing::NEW,
        version: 1,
        floor: Floor::ZERO,
        has_legacy_timers: false,
        hashes_outcomes: false,
        error: None,
        sinks: ErasedSinks::EMPTY,
    };

    pub(crate) fn connect<S: Typed>(&mut self, sinks: Sinks<S>) {
        self.sinks = ErasedSinks::new(sinks);
    }

    pub(crate) const fn configure(&mut self, settings: Settings) {
        self.version = settings.version;
        self.floor = settings.floor;
        self.has_legacy_timers = settings.has_legacy_timers;
        self.hashes_outcomes = settings.hashes_outcomes;
    }

    /// Applies an entry. Its reply is complete only if `is_heard`.
    pub(crate) fn execute<S: Typed>(
        &mut self,
        state: &mut Target<S>,
        entry: &Entry,
        is_heard: bool,
    ) -> Bytes {
        self.execute_watched::<S>(state, entry, is_heard, None)
    }

    pub(crate) fn execute_watched<S: Typed>(
        &mut self,
        state: &mut Target<S>,
        entry: &Entry,
        is_heard: bool,
        watcher: Option<&mut dyn Watcher<S>>,
    ) -> Bytes {
        self.execute_with::<S>(state, entry, is_heard, watcher, None)
    }

    pub(crate) fn execute_with<S: Typed>(
        &mut self,
        state: &mut Target<S>,
        entry: &Entry,
        is_heard: bool,
        watcher: Option<&mut dyn Watcher<S>>,
        repeater: Option<&mut dyn Repeater<S>>,
    ) -> Bytes {
        let (envelope, contents) = Envelope::open(&entry.payload);

        // A fenced command is only applied in the term of the leader that proposed it (decision 43).
        let is_fenced_off = envelope.is_some_and(|envelope| !envelope.admits(entry.id.term));
        if is_fenced_off {
            return Bytes::from_static(DEPOSED);
        }

        let is_tick = envelope.is_some() && contents.is_empty();
        self.run::<S, _>(state, entry.id, entry.id.index, envelope, (watcher, repeater), |run| {
            // Only an entry with an envelope advances the clock.
            if envelope.is_some() {
                run.fire_timers();
            }

            run.set_running(None);
            if is_tick { Bytes::new() } else { run_commands(run, contents, is_heard) }
        })
    }

    pub(crate) fn migrate<S: Typed>(
        &mut self,
        state: &mut Target<S>,
        switch: Switch,
        watcher: Option<&mut dyn Watcher<S>>,
    ) {
        let Switch { entry, envelope, versions, applied_at, fires_timers } = switch;
        self.run::<S, _>(state, entry, applied_at, envelope, (watcher, None), |run| {
            if fires_timers && envelope.is_some() {
                run.fire_timers();
            }
            for version in versions {
                run.migrate(version);
            }
        });
    }

    pub(crate) fn reset_clock<S: Typed>(&mut self, entry: LogId, envelope: Envelope) {
        self.timing.reset_clock(entry, envelope);
        if let Some(sinks) = self.sinks.get::<S>() {
            sinks.monitor.stopwatch.follow(&self.timing, false);
        }
    }

    /// Takes the clock and the timers of a snapshot or a checkpoint, and tells the node.
    pub(crate) fn restore<S: Typed>(&mut self, timing: Timing) {
        self.timing = timing;
        self.error = None;
        if let Some(sinks) = self.sinks.get::<S>() {
            sinks.monitor.stopwatch.follow(&self.timing, false);
        }
    }

    pub(crate) fn sinks<S: Typed>(&self) -> Option<&Sinks<S>> {
        self.sinks.get()
    }

    /// Advances the clock, and calls `steps`.
    fn run<S: Typed, T>(
        &mut self,
        state: &mut Target<S>,
        entry: LogId,
        applied_at: Index,
        envelope: Option<Envelope>,
        (watcher, repeater): Helpers<'_, '_, S>,
        steps: impl FnOnce(&mut Run<'_, S>) -> T,
    ) -> T {
        // The context owns the clock and the timers while the steps run.
        let timing = mem::replace(&mut self.timing, Timing::NEW);
        let seed = envelope.map_or(0, |envelope| envelope.seed);
        let mut cx = Context::new(timing, entry, seed, self.version, self.floor);
        cx.key = envelope.and_then(|envelope| envelope.key);
        cx.has_legacy_timers = self.has_legacy_timers;
        let _in_step = self.floor.enter();

        let sinks = self.sinks.get::<S>();
        let monitor =
            sinks.map(|sinks| &*sinks.monitor).filter(|monitor| monitor.confirm.failures.are_allowed.get());
        let error = &mut self.error;
        let watcher = watcher.map(|watcher| watcher as &mut dyn Watcher<S>);
        let mut run = Run {
            entry,
            applied_at,
            steps: 0,
            has_removed_keys: false,
            state,
            cx,
            error,
            sinks,
            monitor,
            watcher,
            repeater: repeater.map(|repeater| repeater as &mut dyn Repeater<S>),
            outcome: self.hashes_outcomes.then_some(0),
        };

        if let Some(envelope) = envelope {
            run.cx.timing.advance(entry, envelope);
        }
        let result = steps(&mut run);

        self.version = run.cx.version;
        self.timing = run.cx.timing;
        if let Some(sinks) = sinks {
            let is_idle_tick = run.steps == 0;
            sinks.monitor.confirm.failures.set_outcome(run.outcome.unwrap_or(0));
            sinks.monitor.confirm.failures.set_running(None);
            sinks.monitor.stopwatch.follow(&self.timing, is_idle_tick);
        }

        result
    }
}

/// Applies a command or a batch.
fn run_commands<S: Typed>(run: &mut Run<'_, S>, contents: &[u8], is_heard: bool) -> Bytes {
    let Some(commands) = batch::split(contents) else {
        let mut reply = Vec::with_capacity(REPLY_CAPACITY);
        run.command(contents, is_heard.then_some(&mut reply));
        return reply.into();
    };

    let mut replies = batch::Builder::with_capacity(REPLY_CAPACITY * commands.len());
    for command in commands {
        replies.push(|out| run.command(command, is_heard.then_some(out)));
    }

    // The proposers get an error for a reply that is too large to send.
    replies.finish().unwrap_or_default()
}
