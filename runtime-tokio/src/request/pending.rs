//! Requests in flight, each with the channel back to its caller.

use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex, PoisonError},
};

use quorate_core::{Index, Instant, LogId, MembershipChange, NodeId, Outcome, Snapshot};
use tokio::sync::oneshot;

use super::{admission::Arrival, permit::Permit};
use crate::{
    telemetry::trace::Stages,
    types::{
        error::{ControlError, Refusal, SnapshotError, panic_message},
        machine::AnyMachine,
        reply::AnyReply,
    },
};

/// The index and the reply of an applied proposal, or why there are none.
pub(crate) type ProposalOutcome = Result<(Index, AnyReply), Refusal>;

/// The channel for a proposal's outcome, with its timing and trace spans.
pub(crate) struct Responder {
    /// Counts against `max_pending` until dropped. Declared before `sender`, so that a caller who sees the
    /// channel close finds room for a retry.
    in_flight: Option<Arc<()>>,
    sender: oneshot::Sender<ProposalOutcome>,
    pub(crate) stages: Stages,
    /// When the proposal was admitted, if its caller is local.
    pub(crate) arrival: Option<Arrival>,
    /// When the core accepted the proposal.
    pub(crate) proposed_at: Instant,
}

impl Responder {
    pub(crate) const fn new(sender: oneshot::Sender<ProposalOutcome>, stages: Stages) -> Self {
        Self { in_flight: None, sender, stages, arrival: None, proposed_at: Instant(0) }
    }

    /// Starts counting the proposal as in flight.
    pub(crate) fn track(&mut self, token: Arc<()>) {
        self.in_flight = Some(token);
    }

    /// Returns whether the caller has gone.
    pub(crate) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Sends the outcome, if the caller is still waiting.
    pub(crate) fn send(self, outcome: ProposalOutcome) {
        // Close the span and free the slot before the caller can see the outcome.
        drop((self.stages, self.in_flight));
        let _gone = self.sender.send(outcome);
    }
}

/// A read of the state machine, which keeps its result. The caller gets it back, whether it has run or not.
///
/// Only [`Closure`] is compiled for each type of read. The mutex is never locked: it keeps the future of a read `Sync`.
pub(crate) struct Query(Mutex<Box<dyn AnyClosure>>);

impl Query {
    pub(crate) fn new<F, R>(read: F) -> Self
    where
        F: FnOnce(&AnyMachine, &Snapshot) -> R + Send + 'static,
        R: Send + 'static,
    {
        Self(Mutex::new(Box::new(Closure { read: Some(read), result: None })))
    }

    /// Returns the result of a query that has run. `R` is the type that its closure returns.
    pub(crate) fn into_result<R: 'static>(mut self) -> R {
        let result = self.closure().result().downcast_mut::<Option<R>>().and_then(Option::take);
        result.expect("the caller gets its own query back, after it has run")
    }

    fn closure(&mut self) -> &mut dyn AnyClosure {
        &mut **self.0.get_mut().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A closure and then its result, in one allocation.
struct Closure<F, R> {
    read: Option<F>,
    result: Option<R>,
}

/// [`Closure`], object-safe.
trait AnyClosure: Send {
    fn run(&mut self, machine: &AnyMachine, at: &Snapshot);
    fn result(&mut self) -> &mut dyn Any;
}

impl<F, R> AnyClosure for Closure<F, R>
where
    F: FnOnce(&AnyMachine, &Snapshot) -> R + Send,
    R: Send + 'static,
{
    fn run(&mut self, machine: &AnyMachine, at: &Snapshot) {
        if let Some(read) = self.read.take() {
            self.result = Some(read(machine, at));
        }
    }

    fn result(&mut self) -> &mut dyn Any {
        &mut self.result
    }
}

/// The result of one attempt to read.
pub(crate) enum ReadOutcome {
    Done(Query),
    /// The query did not run, and is returned for a retry.
    Refused(Query, Refusal),
    Panicked(String),
}

/// A queued read.
pub(crate) struct PendingRead {
    pub(crate) query: Query,
    pub(crate) answer: oneshot::Sender<ReadOutcome>,
    /// `None` for internal reads, which do not count against `max_pending`.
    pub(crate) permit: Option<Permit>,
    /// Whether it may run on the driver task. See [`Node::glance`](crate::Node::glance).
    pub(crate) inline: bool,
}

impl PendingRead {
    /// Runs the read. `at` is the state machine's position in the log.
    pub(crate) fn run(self, machine: &AnyMachine, at: &Snapshot) {
        let Self { mut query, answer, permit, .. } = self;
        if answer.is_closed() {
            return;
        }

        // A read has only a shared reference, so a panic cannot corrupt the state.
        let outcome = match catch_unwind(AssertUnwindSafe(|| query.closure().run(machine, at))) {
            Ok(()) => ReadOutcome::Done(query),
            Err(panic) => ReadOutcome::Panicked(panic_message(&*panic)),
        };

        // Release first, so that the caller finds room for its next read.
        drop(permit);
        let _gone = answer.send(outcome);
    }

    /// Returns the read to its caller without running it.
    pub(crate) fn refuse(self, refusal: Refusal) {
        let Self { query, answer, permit, .. } = self;
        drop(permit);
        let _gone = answer.send(ReadOutcome::Refused(query, refusal));
    }

    /// Returns whether the caller has gone.
    pub(crate) fn is_closed(&self) -> bool {
        self.answer.is_closed()
    }
}

/// An operation on the cluster rather than on the state machine.
#[derive(Clone, Debug)]
pub(crate) enum AdminOp {
    Transfer(Option<NodeId>),
    Change(MembershipChange),
    Campaign,
}

/// The result of an [`AdminOp`]. A campaign has no outcome.
pub(crate) type AdminResult = Result<Option<Outcome>, ControlError>;

/// An [`AdminOp`] and the channel for its result.
pub(crate) struct AdminRequest {
    pub(crate) op: AdminOp,
    pub(crate) answer: oneshot::Sender<AdminResult>,
}

/// The channel for the result of a snapshot request.
pub(crate) type SnapshotResponder = oneshot::Sender<Result<LogId, SnapshotError>>;
