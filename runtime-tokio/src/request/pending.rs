//! Requests in flight, each with the channel back to its caller.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use quorate_core::{Index, Instant, LogId, MembershipChange, NodeId, Outcome, Snapshot};
use tokio::sync::oneshot;

use super::{admission::Arrival, permit::Permit};
use crate::{
    telemetry::trace::Stages,
    transport::forward::Ticket,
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
    /// The entry that the core has appended for it.
    pub(crate) entry: LogId,
    /// The sender and the ticket of a forwarded proposal that has one.
    pub(crate) ticket: Option<Box<(NodeId, Ticket)>>,
}

impl Responder {
    pub(crate) const fn new(sender: oneshot::Sender<ProposalOutcome>, stages: Stages) -> Self {
        Self {
            in_flight: None,
            sender,
            stages,
            arrival: None,
            proposed_at: Instant(0),
            entry: LogId::ZERO,
            ticket: None,
        }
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
        drop(self.stages);
        drop(self.in_flight);
        let _gone = self.sender.send(outcome);
    }
}

/// A queued read with its result type erased.
pub(crate) trait PendingRead: Send {
    /// Runs the read. `at` is the state machine's position in the log.
    fn run(self: Box<Self>, machine: &AnyMachine, at: &Snapshot);
    /// Returns the read to its caller without running it.
    fn refuse(self: Box<Self>, refusal: Refusal);
    /// Returns whether the caller has gone.
    fn is_closed(&self) -> bool;
    /// Returns whether the caller allows the read to run on the driver task.
    fn is_inline(&self) -> bool;
}

/// The result of one attempt to read.
pub(crate) enum ReadOutcome<F, R> {
    Done(R),
    /// The closure did not run, and is returned for a retry.
    Refused(F, Refusal),
    Panicked(String),
}

/// A [`PendingRead`] that runs a closure.
pub(crate) struct ClosureRead<F, R> {
    pub(crate) read: F,
    pub(crate) answer: oneshot::Sender<ReadOutcome<F, R>>,
    /// `None` for internal reads, which do not count against `max_pending`.
    pub(crate) permit: Option<Permit>,
    /// See [`Node::glance`](crate::Node::glance).
    pub(crate) inline: bool,
}

impl<F, R> PendingRead for ClosureRead<F, R>
where
    F: FnOnce(&AnyMachine, &Snapshot) -> R + Send,
    R: Send,
{
    fn run(self: Box<Self>, machine: &AnyMachine, at: &Snapshot) {
        let Self { read, answer, permit, .. } = *self;
        if answer.is_closed() {
            return;
        }

        // A read has only a shared reference, so a panic cannot corrupt the state.
        let outcome = match catch_unwind(AssertUnwindSafe(|| read(machine, at))) {
            Ok(result) => ReadOutcome::Done(result),
            Err(panic) => ReadOutcome::Panicked(panic_message(&*panic)),
        };

        // Release first, so that the caller finds room for its next read.
        drop(permit);
        let _gone = answer.send(outcome);
    }

    fn refuse(self: Box<Self>, refusal: Refusal) {
        let Self { read, answer, permit, .. } = *self;
        drop(permit);
        let _gone = answer.send(ReadOutcome::Refused(read, refusal));
    }

    fn is_closed(&self) -> bool {
        self.answer.is_closed()
    }

    fn is_inline(&self) -> bool {
        self.inline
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
