//! What connects a [`Machine`](crate::Machine) to the node that runs it. None of it is replicated.

use std::{
    any::Any,
    collections::VecDeque,
    fmt,
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quorate_core::{Index, LogId};

use super::{monitor::Monitor, replicate::Replicate};
use crate::{
    codec::Step,
    feed::{Gap, Publisher},
};

pub(crate) struct Sinks<S: Replicate> {
    pub(crate) events: Publisher<S::Event>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) observer: Option<Arc<dyn Observer<S>>>,
    outbox: Mutex<Outbox<S::Event>>,
}

struct Outbox<E> {
    /// The last step with events. Those of a replay have been published before.
    last: Step,
    /// The events of the steps that may not be shown yet.
    held: VecDeque<(Step, E)>,
}

impl<S: Replicate> Sinks<S> {
    pub(crate) fn new(
        events: Publisher<S::Event>,
        monitor: Arc<Monitor>,
        observer: Option<Arc<dyn Observer<S>>>,
    ) -> Self {
        Self {
            events,
            monitor,
            observer,
            outbox: Mutex::new(Outbox { last: Step::default(), held: VecDeque::new() }),
        }
    }

    /// Sends the events of `step` to the subscribers, once the step is known to stand.
    pub(crate) fn publish(&self, step: Step, events: impl Iterator<Item = S::Event>) {
        let mut outbox = self.outbox();
        let is_replayed = step <= outbox.last;
        if is_replayed || self.monitor.is_withdrawn.get() {
            return;
        }
        outbox.last = step;

        if self.monitor.failures.are_undecided.get() || self.monitor.holds_results.get() {
            outbox.held.extend(events.map(|event| (step, event)));
        } else {
            for event in events {
                self.send(step, event);
            }
        }
    }

    /// Sends the held events, up to the first step that may not be shown.
    pub(crate) fn release(&self, may_show: &dyn Fn(Step) -> bool) {
        let mut outbox = self.outbox();
        let decided = outbox.held.partition_point(|(step, _)| may_show(*step));
        for (step, event) in outbox.held.drain(..decided) {
            // A rebuild skips a step that had succeeded here, if its verdict has arrived meanwhile.
            if !self.monitor.failures.is_skipped(step) {
                self.send(step, event);
            }
        }
    }

    pub(crate) fn report_gap(&self) {
        self.outbox().held.clear();
        let _no_subscribers = self.events.send(Err(Gap::Snapshot));
    }

    fn send(&self, step: Step, event: S::Event) {
        let _no_subscribers = self.events.send(Ok((Index(step.index), event)));
    }

    fn outbox(&self) -> MutexGuard<'_, Outbox<S::Event>> {
        self.outbox.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S: Replicate> Clone for Sinks<S> {
    /// Returns the sinks for another state machine.
    fn clone(&self) -> Self {
        Self::new(self.events.clone(), self.monitor.clone(), self.observer.clone())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{app::Service, apply::Context, confirm::Verdict};

    #[derive(Clone, serde::Serialize, serde::Deserialize)]
    struct Bell;

    impl Service for Bell {
        type Command = ();
        type Reply = ();
        type Event = ();

        fn apply(&mut self, (): (), _: &mut Context<Self>) {}
    }

    #[test]
    fn the_held_events_of_a_step_that_has_failed_are_dropped() {
        let (events, mut subscriber) = tokio::sync::broadcast::channel(8);
        let sinks = Sinks::<Bell>::new(events, Arc::default(), None);
        let steps = [1, 2].map(|index| Step { index, position: 0 });

        sinks.monitor.holds_results.set(true);
        for step in steps {
            sinks.publish(step, [()].into_iter());
        }
        sinks
            .monitor
            .failures
            .skip(Verdict { failed: vec![steps[0]], ..Verdict::default() }.failures(), true);
        sinks.release(&|_| true);

        assert!(matches!(subscriber.try_recv(), Ok(Ok((Index(2), ())))));
        assert!(subscriber.is_empty());
    }
}
