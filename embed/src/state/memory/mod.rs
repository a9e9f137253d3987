//! The [`StateMachine`] that runs a [`Service`].

mod adapter;
mod snapshot;

use bytes::Bytes;
use quorate_core::{Entry, Frozen, Source, StateError, StateMachine};

use super::{executor::Executor, service::Service, sinks::Sinks};
use crate::format::envelope::Envelope;
use snapshot::{FrozenApp, SnapshotOptions};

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
    pub(crate) executor: Executor,
    pub(crate) snapshots: SnapshotOptions,
}

impl<A> Machine<A> {
    /// Creates a state machine with `app` as its initial state.
    pub const fn new(app: A) -> Self {
        Self { app, executor: Executor::NEW, snapshots: SnapshotOptions::STANDALONE }
    }

    /// Returns the current state.
    pub const fn app(&self) -> &A {
        &self.app
    }
}

impl<S: Service> Machine<S> {
    pub(crate) fn connected_to(mut self, sinks: Sinks<S>) -> Self {
        self.executor.connect(sinks);
        self
    }
}

impl<S: Service> StateMachine for Machine<S> {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.executor.execute::<S>(&mut self.app, entry, true)
    }

    fn apply_unheard(&mut self, entry: &Entry) {
        self.executor.execute::<S>(&mut self.app, entry, false);
    }

    fn apply_error(&self) -> Option<StateError> {
        self.executor.error.as_deref().map(StateError::from)
    }

    fn is_brief(&self, command: &Entry) -> bool {
        let (envelope, contents) = Envelope::open(&command.payload);
        let fires_timers =
            || envelope.is_some_and(|envelope| self.executor.timeline.would_fire(command.id, envelope));
        contents.len() <= BRIEF_BYTES && self.app.is_brief() && !fires_timers()
    }

    fn flush(&mut self) -> Result<(), StateError> {
        self.apply_error().map_or(Ok(()), Err)
    }

    fn state_hash(&self) -> Option<u64> {
        if self.executor.error.is_some() {
            return None;
        }
        Some(self.app.state_hash()? ^ self.executor.timeline.hash())
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        if self.executor.error.is_some() {
            return None;
        }
        Some(Box::new(FrozenApp {
            app: self.app.clone(),
            timeline: self.executor.timeline.clone(),
            options: self.snapshots,
        }))
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        let (app, timeline) = snapshot::restore(state, self.snapshots)?;
        self.app = app;
        self.executor.restore::<S>(timeline);
        Ok(())
    }
}
