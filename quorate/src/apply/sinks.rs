//! What connects a [`Machine`](crate::Machine) to the node that runs it. None of it is replicated.

use std::{any::Any, fmt, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use quorate_core::LogId;

use super::{monitor::Monitor, replicate::Replicate};
use crate::feed::{Gate, Publisher};

pub(crate) struct Sinks<S: Replicate> {
    pub(crate) gate: Gate<S::Event>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) observer: Option<Arc<dyn Observer<S>>>,
}

impl<S: Replicate> Sinks<S> {
    pub(crate) fn new(
        events: Publisher<S::Event>,
        monitor: Arc<Monitor>,
        observer: Option<Arc<dyn Observer<S>>>,
    ) -> Self {
        Self { gate: Gate::new(events, monitor.confirm.clone()), monitor, observer }
    }
}

impl<S: Replicate> Clone for Sinks<S> {
    /// Returns the sinks for another state machine.
    fn clone(&self) -> Self {
        Self::new(self.gate.events.clone(), self.monitor.clone(), self.observer.clone())
    }
}

/// Sees every step of one replica, for the simulator.
pub trait Observer<S: Replicate>: Send + Sync {
    /// Called before [`Observer::before`].
    fn inputs(&self, _inputs: Inputs<'_, S>) {}
    /// Called before a step. The steps of each log entry are numbered from 0.
    fn before(&self, entry: LogId, step: usize, cause: Cause<'_, S>);
    /// Called after the step, unless it has panicked.
    fn after(&self, effect: Effect<'_, S>);
}

/// Why a state changes.
#[derive(Debug)]
pub enum Cause<'a, S: Replicate> {
    /// A client has proposed this command.
    Command(&'a S::Command),
    /// A timer with this command has fired.
    Timer(&'a S::Command),
    /// The state is migrated to this version.
    Migration(u32),
}

/// What a step depends on, besides its cause.
#[expect(missing_debug_implementations, reason = "the state need not have one")]
pub struct Inputs<'a, S: Replicate> {
    /// The log entry, and the number of the step within it.
    pub position: (LogId, usize),
    /// The state before the step.
    pub state: &'a S::State,
    /// Computes its hash.
    pub hash: &'a dyn Fn() -> Option<u64>,
    /// The hash of the pending timers.
    pub timers: u64,
    /// The time since the Unix epoch.
    pub now: Duration,
    /// The state of the random number generator.
    pub random: u64,
}

/// The result of a step.
#[expect(missing_debug_implementations, reason = "the state need not have one")]
pub struct Effect<'a, S: Replicate> {
    /// The new state.
    pub state: &'a S::State,
    /// Its hash.
    pub hash: Option<u64>,
    /// The reply, unless the step was a migration.
    pub reply: Option<&'a S::Reply>,
    /// The emitted events.
    pub events: &'a [S::Event],
    /// The hash of the pending timers.
    pub timers: u64,
    /// Why the step was refused, or could not schedule a command.
    pub failure: Option<&'a str>,
}

/// Holds [`Sinks`] without naming their type, so that a machine's traits depend on its state alone. A clone is empty.
pub(crate) struct ErasedSinks(Option<AssertUnwindSafe<Box<dyn Any + Send + Sync>>>);

impl ErasedSinks {
    pub(crate) const EMPTY: Self = Self(None);

    pub(crate) fn new<S: Replicate>(sinks: Sinks<S>) -> Self {
        Self(Some(AssertUnwindSafe(Box::new(sinks))))
    }

    pub(crate) fn get<S: Replicate>(&self) -> Option<&Sinks<S>> {
        self.0.as_ref()?.0.downcast_ref()
    }
}

impl Clone for ErasedSinks {
    fn clone(&self) -> Self {
        Self::EMPTY
    }
}

impl PartialEq for ErasedSinks {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ErasedSinks {}

impl fmt::Debug for ErasedSinks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}
