//! Submits reads to the driver, and retries them across leader changes.

use std::sync::atomic::Ordering::Relaxed;

use quorate_core::{Index, Snapshot};
use tokio::{
    sync::oneshot,
    time::{self, Instant, timeout_at},
};

use super::{
    Shared,
    inbox::Inbox,
    pending::{ClosureRead, ReadOutcome},
    permit::Permit,
    retry::Attempts,
};
use crate::types::{
    consistency::Consistency,
    error::{ReadError, Refusal},
    machine::AnyMachine,
};

impl Shared {
    /// Implements [`Node::read_with`](crate::Node::read_with), or [`Node::glance`](crate::Node::glance) if
    /// `inline` is set. `read` also receives the state machine's position in the log. Whatever the consistency,
    /// it waits until `floor` is applied.
    pub(crate) async fn read<F, R>(
        &self,
        mut read: F,
        consistency: Consistency,
        floor: Option<Index>,
        inline: bool,
    ) -> Result<R, ReadError>
    where
        F: FnOnce(&AnyMachine, &Snapshot) -> R + Send + 'static,
        R: Send + 'static,
    {
        let is_stale = consistency == Consistency::Stale;
        let consistency = match floor {
            Some(floor) => with_floor(consistency, floor),
            None => consistency,
        };

        let mut attempts = Attempts::new(self.request_timeout);
        let begun = Instant::now();
        let no_leader =
            |last: &str| ReadError::NoLeader { waited: self.request_timeout, last: last.to_owned() };

        loop {
            let bound = self.inbox.limits().pending;
            let Some(permit) = Permit::take(&self.reads, 1, bound) else {
                self.overloaded();
                let what = format!("overloaded: pending reads would exceed the limit of {bound}");
                return Err(ReadError::Overloaded { what });
            };

            let may_wait_for_index = consistency != Consistency::Stale;
            // Declared before the channel, so that it is dropped after it: the driver must find the channel
            // closed when it hears of the cancellation.
            let mut cancel = CancelOnDrop(may_wait_for_index.then_some(&self.inbox));
            let (answer, outcome) = oneshot::channel();
            let pending = Box::new(ClosureRead { read, answer, permit: Some(permit), inline });
            self.inbox.read(pending, consistency);

            let outcome = timeout_at(attempts.deadline, outcome).await;
            if outcome.is_ok() {
                cancel.disarm();
            }

            let refusal = match outcome {
                Ok(Ok(ReadOutcome::Done(result))) => {
                    self.meter.read_completed(begun.elapsed());
                    return Ok(result);
                }
                Ok(Ok(ReadOutcome::Panicked(message))) => return Err(ReadError::Panicked { message }),
                Ok(Ok(ReadOutcome::Refused(returned, refusal))) => {
                    read = returned;
                    refusal
                }
                Ok(Err(_dropped)) => return Err(ReadError::Stopped(self.why())),
                Err(_elapsed) if is_stale => {
                    return Err(ReadError::Behind { waited: self.request_timeout });
                }
                Err(_elapsed) => return Err(no_leader("no quorum, or the state machine is lagging")),
            };

            match refusal {
                // A read has no effects, so it is always safe to retry.
                Refusal::NotLeader(_) | Refusal::Transferring(_) | Refusal::Unknown(_) => {}
                Refusal::Overloaded(what) => {
                    self.overloaded();
                    return Err(ReadError::Overloaded { what });
                }
                Refusal::Stopped(stopped) => return Err(ReadError::Stopped(stopped)),
                Refusal::TooBig { .. } => return Err(ReadError::Refused { why: "too big".into() }),
                Refusal::Other(why) => return Err(ReadError::Refused { why }),
            }

            let has_time = attempts.backoff(false, &self.leader_changed).await;
            if !has_time {
                return Err(no_leader("no leader is known"));
            }
        }
    }

    /// Returns the index of the last write that this node has acknowledged, unless it is known to be applied.
    pub(crate) fn unapplied_write(&self) -> Option<Index> {
        let index = self.acknowledged.last_forwarded();
        (index.0 > self.applied.load(Relaxed)).then_some(index)
    }

    /// Runs a stale read for the node itself. It does not count against `max_pending`, and waits for `factor`
    /// times the request timeout.
    pub(crate) async fn read_internal<F, R>(&self, factor: u32, read: F) -> Result<R, ReadError>
    where
        F: FnOnce(&AnyMachine, &Snapshot) -> R + Send + 'static,
        R: Send + 'static,
    {
        let (answer, outcome) = oneshot::channel();
        let pending = Box::new(ClosureRead { read, answer, permit: None, inline: false });
        self.inbox.read(pending, Consistency::Stale);

        let waited = self.request_timeout.saturating_mul(factor);
        match time::timeout(waited, outcome).await {
            Ok(Ok(ReadOutcome::Done(result))) => Ok(result),
            Ok(Ok(ReadOutcome::Panicked(message))) => Err(ReadError::Panicked { message }),
            Ok(Ok(ReadOutcome::Refused(..)) | Err(_)) => Err(ReadError::Stopped(self.why())),
            Err(_elapsed) => Err(ReadError::Behind { waited }),
        }
    }
}

/// Returns the weakest consistency that also includes the committed entry at `floor`.
fn with_floor(consistency: Consistency, floor: Index) -> Consistency {
    match consistency {
        Consistency::Stale => Consistency::AtLeast(floor),
        Consistency::AtLeast(index) => Consistency::AtLeast(index.max(floor)),
        Consistency::Linearizable | Consistency::Lease => consistency,
    }
}

/// Tells the driver when a caller abandons a read, because the index that the read waits for may never
/// arrive.
struct CancelOnDrop<'a>(Option<&'a Inbox>);

impl CancelOnDrop<'_> {
    const fn disarm(&mut self) {
        self.0 = None;
    }
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(inbox) = self.0 {
            inbox.cancel_read();
        }
    }
}
