//! [`Gate`]: lets a step's events out once, and only when the step is known to stand.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use quorate_core::Index;

use super::events::{Gap, Publisher};
use crate::{codec::Step, confirm};

pub(crate) struct Gate<E> {
    pub(crate) events: Publisher<E>,
    confirm: Arc<confirm::Shared>,
    queue: Mutex<Queue<E>>,
}

struct Queue<E> {
    /// The last step with events. Those of a replay have been published before.
    last: Step,
    /// The events of the steps that may not be shown yet.
    held: VecDeque<(Step, E)>,
}

impl<E> Gate<E> {
    pub(crate) fn new(events: Publisher<E>, confirm: Arc<confirm::Shared>) -> Self {
        Self { events, confirm, queue: Mutex::new(Queue { last: Step::default(), held: VecDeque::new() }) }
    }

    /// Sends the events of `step` to the subscribers, once the step is known to stand.
    pub(crate) fn publish(&self, step: Step, events: impl Iterator<Item = E>) {
        let mut queue = self.queue();
        let is_replayed = step <= queue.last;
        if is_replayed || self.confirm.is_withdrawn() {
            return;
        }
        queue.last = step;

        if self.confirm.failures.are_undecided.get() || self.confirm.holds_results() {
            queue.held.extend(events.map(|event| (step, event)));
        } else {
            for event in events {
                self.send(step, event);
            }
        }
    }

    /// Sends the held events, up to the first step that may not be shown.
    pub(crate) fn release(&self, may_show: &dyn Fn(Step) -> bool) {
        let mut queue = self.queue();
        let decided = queue.held.partition_point(|(step, _)| may_show(*step));
        for (step, event) in queue.held.drain(..decided) {
            // A rebuild skips a step that had succeeded here, if its verdict has arrived meanwhile.
            if !self.confirm.failures.is_skipped(step) {
                self.send(step, event);
            }
        }
    }

    pub(crate) fn report_gap(&self) {
        self.queue().held.clear();
        let _no_subscribers = self.events.send(Err(Gap::Snapshot));
    }

    fn send(&self, step: Step, event: E) {
        let _no_subscribers = self.events.send(Ok((Index(step.index), event)));
    }

    fn queue(&self) -> MutexGuard<'_, Queue<E>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::confirm::Verdict;

    #[test]
    fn the_held_events_of_a_step_that_has_failed_are_dropped() {
        let (events, mut subscriber) = tokio::sync::broadcast::channel(8);
        let gate = Gate::new(events, Arc::default());
        let steps = [1, 2].map(|index| Step { index, position: 0 });

        gate.confirm.hold_results();
        for step in steps {
            gate.publish(step, [()].into_iter());
        }
        gate.confirm.failures.skip(Verdict { failed: vec![steps[0]], ..Verdict::default() }.failures(), true);
        gate.release(&|_| true);

        assert!(matches!(subscriber.try_recv(), Ok(Ok((Index(2), ())))));
        assert!(subscriber.is_empty());
    }
}
