//! The [`StateMachine`] that runs a [`Service`].

use std::{mem, ops::RangeInclusive};

use bytes::Bytes;
use quorate_core::{Entry, Frozen, LogId, Source, StateError, StateMachine};

use super::{
    CodecError, batch,
    codec::Formats,
    outlet::{Outlet, Socket},
    run::Run,
    snapshot::{self, FrozenApp, SnapshotOptions},
};
use crate::service::{
    Context, Gap, Service, Timeline,
    envelope::{DEPOSED, Envelope},
};

/// The bytes that are reserved for each reply.
const REPLY_CAPACITY: usize = 32;

/// Decoding a larger command takes too long to do inline.
const BRIEF_BYTES: usize = 1024;

/// **Advanced.** Runs an [`App`](crate::App) as a [`StateMachine`], for use with the lower-level crates.
///
/// Create its commands with [`encode`](crate::encode) and read its replies with [`decode`](crate::decode).
///
/// If it cannot decode a command, it stops: it ignores all later commands, provides no snapshot or hash, and
/// returns the reason from [`apply_error`](StateMachine::apply_error) and [`flush`](StateMachine::flush). Its
/// replies are then empty, which `decode` rejects.
///
/// Versions, time and events need a [`Node`](crate::Node). Without one it never migrates, the clock of a [`Service`]
/// stands still, and its timers do not fire.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Machine<A> {
    app: A,
    timeline: Timeline,
    pub(crate) version: u32,
    /// Why the replica must stop.
    error: Option<String>,
    pub(crate) snapshots: SnapshotOptions,
    socket: Socket,
}

impl<A> Machine<A> {
    /// Creates a state machine with `app` as its initial state.
    pub const fn new(app: A) -> Self {
        Self {
            app,
            timeline: Timeline::NEW,
            version: 1,
            error: None,
            snapshots: SnapshotOptions::STANDALONE,
            socket: Socket::EMPTY,
        }
    }

    /// Returns the current state.
    pub const fn app(&self) -> &A {
        &self.app
    }
}

impl<S: Service> Machine<S> {
    pub(crate) fn connected_to(self, outlet: Outlet<S>) -> Self {
        Self { socket: Socket::new(outlet), ..self }
    }

    /// Migrates to each of `versions`, in the log entry `entry`.
    pub(crate) fn migrate(
        &mut self,
        entry: LogId,
        envelope: Option<Envelope>,
        versions: RangeInclusive<u32>,
    ) {
        self.run(entry, envelope, |run| versions.for_each(|version| run.migrate(version)));
    }

    /// Returns bytes from which [`StateMachine::restore`] recreates the initial state.
    pub(crate) fn export(&self) -> Result<Bytes, CodecError> {
        snapshot::read_back(&self.app, Formats::All).map(|(bytes, _)| bytes)
    }

    /// Applies an entry. Its reply is complete only if `is_heard`.
    fn execute(&mut self, entry: &Entry, is_heard: bool) -> Bytes {
        let (envelope, contents) = Envelope::open(&entry.payload);
        if envelope.is_some_and(|envelope| !envelope.admits(entry.id.term)) {
            return Bytes::from_static(DEPOSED);
        }
        let is_tick = envelope.is_some() && contents.is_empty();
        self.run(entry.id, envelope, |run| {
            if is_tick { Bytes::new() } else { run_commands(run, contents, is_heard) }
        })
    }

    /// Advances the clock, fires the timers that are due, and calls `steps`.
    fn run<T>(
        &mut self,
        entry: LogId,
        envelope: Option<Envelope>,
        steps: impl FnOnce(&mut Run<'_, S>) -> T,
    ) -> T {
        let timeline = mem::replace(&mut self.timeline, Timeline::NEW);
        let seed = envelope.map_or(0, |envelope| envelope.seed);
        let cx = Context::new(timeline, entry, seed, self.version);
        let outlet = self.socket.outlet();
        let mut run = Run { entry, steps: 0, state: &mut self.app, cx, error: &mut self.error, outlet };
        if let Some(envelope) = envelope {
            run.cx.timeline.advance(entry, envelope);
            run.fire_timers();
        }
        let result = steps(&mut run);
        self.version = run.cx.version;
        self.timeline = run.cx.timeline;
        if let Some(outlet) = outlet {
            outlet.monitor.stopwatch.follow(&self.timeline, run.steps == 0);
        }
        result
    }
}

/// Applies a command or a batch.
fn run_commands<S: Service>(run: &mut Run<'_, S>, contents: &[u8], is_heard: bool) -> Bytes {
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

impl<S: Service> StateMachine for Machine<S> {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.execute(entry, true)
    }

    fn apply_unheard(&mut self, entry: &Entry) {
        self.execute(entry, false);
    }

    fn apply_error(&self) -> Option<StateError> {
        self.error.as_deref().map(StateError::from)
    }

    fn is_brief(&self, command: &Entry) -> bool {
        let (envelope, contents) = Envelope::open(&command.payload);
        let fires_timers = || envelope.is_some_and(|envelope| self.timeline.would_fire(command.id, envelope));
        contents.len() <= BRIEF_BYTES && self.app.is_brief() && !fires_timers()
    }

    fn flush(&mut self) -> Result<(), StateError> {
        self.apply_error().map_or(Ok(()), Err)
    }

    fn state_hash(&self) -> Option<u64> {
        if self.error.is_some() {
            return None;
        }
        Some(self.app.state_hash()? ^ self.timeline.hash())
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        if self.error.is_some() {
            return None;
        }
        Some(Box::new(FrozenApp {
            app: self.app.clone(),
            timeline: self.timeline.clone(),
            options: self.snapshots,
        }))
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        (self.app, self.timeline) = snapshot::restore(state, self.snapshots)?;
        if let Some(outlet) = self.socket.outlet::<S>() {
            outlet.monitor.stopwatch.follow(&self.timeline, false);
            let _no_subscribers = outlet.events.send(Err(Gap::Snapshot));
        }
        Ok(())
    }
}
