//! The [`StateMachine`] that runs a [`Service`].

mod adapter;
mod fallback;
mod second;
mod snapshot;

use bytes::Bytes;
use quorate_core::{Entry, Frozen, Source, StateError, StateMachine};
use tokio::time::Instant;

use crate::{
    app::Service,
    apply::{Executor, Sinks},
    codec::envelope::Envelope,
    confirm::{Failures, Repeat},
    problem::catch,
};
use fallback::Fallback;
use second::{Repeating, Second};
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
    fallback: Fallback<A>,
    second: Second<A>,
    repeats: Repeat,
}

impl<A> Machine<A> {
    /// Creates a state machine with `app` as its initial state.
    pub const fn new(app: A) -> Self {
        Self {
            app,
            executor: Executor::NEW,
            snapshots: SnapshotOptions::STANDALONE,
            fallback: Fallback::NONE,
            second: Second::NONE,
            repeats: Repeat::None,
        }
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

    /// Drops the copies of the state, which is about to change outside a step.
    fn forget_copies(&mut self) {
        self.fallback = Fallback::NONE;
        self.second.forget();
    }

    fn run_steps(&mut self, entry: &Entry, is_heard: bool) -> Bytes {
        let Some(sinks) = self.executor.sinks::<S>().filter(|_| self.repeats != Repeat::None) else {
            self.second.forget();
            return self.executor.execute::<S>(&mut self.app, entry, is_heard);
        };

        let monitor = sinks.monitor.clone();
        let mut repeating = Repeating { second: &mut self.second, repeats: self.repeats, monitor };
        self.executor.execute_with::<S>(&mut self.app, entry, is_heard, None, Some(&mut repeating))
    }

    fn execute(&mut self, entry: &Entry, is_heard: bool) -> Bytes {
        // If a step of this entry has failed before, the state is saved first. Otherwise each further panic in the
        // entry would need a rebuild of its own.
        let failures = self.executor.sinks::<S>().map(|sinks| &sinks.monitor.confirm.failures);
        let needs_fallback = !self.fallback.is_active()
            && failures.is_some_and(|failures| failures.has_failed_at(entry.id.index.0));
        if needs_fallback {
            self.fallback = Fallback::after_failure(&self.app, &self.executor);
        }

        let began = if self.fallback.is_active() { Some(Instant::now()) } else { None };
        let reply = self.run_steps(entry, is_heard);

        if let Some(sinks) = self.executor.sinks::<S>()
            && sinks.monitor.confirm.failures.has_new()
        {
            let monitor = sinks.monitor.clone();
            return self.recover(&monitor.confirm.failures, entry, reply);
        }

        if let Some(began) = began {
            self.fallback.record(entry, began, &self.app, &self.executor);
        }
        reply
    }

    /// Applies `entry` again without the steps that have panicked. Without a fallback, the state stays broken.
    #[cold]
    fn recover(&mut self, failures: &Failures, entry: &Entry, mut reply: Bytes) -> Bytes {
        while failures.is_state_broken.get() {
            if self.executor.error.is_some() {
                return reply;
            }
            let is_restored = self.fallback.restore(&mut self.app, &mut self.executor);
            if !is_restored {
                return reply;
            }

            failures.is_state_broken.set(false);
            reply = self.run_steps(entry, true);
        }

        // A corrected release that merely skips a step needs no fallback.
        if self.fallback.is_active() || failures.has_new_on_this_build() {
            // The old clone is dropped first, so that memory need not hold both.
            self.fallback = Fallback::NONE;
            self.fallback = Fallback::after_failure(&self.app, &self.executor);
        }
        reply
    }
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
        self.executor.error.as_deref().map(StateError::from)
    }

    fn is_brief(&self, command: &Entry) -> bool {
        let (envelope, contents) = Envelope::open(&command.payload);

        // An entry may have to renew an active fallback, which clones the whole state.
        if contents.len() > BRIEF_BYTES || self.fallback.is_active() || self.second.is_slow(self.repeats) {
            return false;
        }

        let is_app_brief = catch(|| self.app.is_brief()).unwrap_or(false);
        if !is_app_brief {
            return false;
        }

        let fires_timers =
            envelope.is_some_and(|envelope| self.executor.timing.would_fire(command.id, envelope));
        !fires_timers
    }

    fn flush(&mut self) -> Result<(), StateError> {
        match self.apply_error() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    fn state_hash(&self) -> Option<u64> {
        if self.executor.error.is_some() {
            return None;
        }
        Some(self.app.state_hash()? ^ self.executor.timing.hash())
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        if self.executor.error.is_some() {
            return None;
        }
        Some(Box::new(FrozenApp {
            app: self.app.clone(),
            timing: self.executor.timing.clone(),
            options: self.snapshots,
        }))
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        self.forget_copies();
        let is_accepted =
            self.executor.sinks::<S>().is_some_and(|sinks| sinks.monitor.confirm.is_accepting());
        let (app, timing) = snapshot::restore(state, self.snapshots.enforce_hash && !is_accepted)?;
        self.app = app;
        self.executor.restore::<S>(timing);
        Ok(())
    }
}
