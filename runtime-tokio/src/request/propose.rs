//! Routes a proposal to the leader: into the local inbox, or over the transport.
//!
//! A proposal is retried only if it is certain that it will not be applied, or if it has a [ticket](super::tickets).

use std::{pin::Pin, sync::atomic::Ordering::Relaxed, time::Duration};

use bytes::Bytes;
use quorate_core::{Index, NodeId, Term};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};
use tracing::{Instrument as _, warn};

use super::{
    Shared,
    admission::Arrival,
    inbox::Reachability,
    pending::{ProposalOutcome, Responder},
    permit::Permit,
    retry::Attempts,
    tickets::{SKIPPED, Tickets},
};
use crate::{
    telemetry::{metrics::Failure, trace::Request},
    transport::{
        ForwardError,
        forward::{self, DecodeError, Ticket},
    },
    types::{
        error::{ProposeError, Refusal},
        reply::AnyReply,
        status::count,
    },
};

/// The fewest bytes that a waiting command is charged. A small command costs more in overhead than in payload.
const MIN_COMMAND_WEIGHT: usize = 512;

/// Whether to repeat an attempt that had no effect.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    UntilTimeout,
    Never,
}

/// Where a proposal for the local core comes from.
pub(super) enum Origin {
    /// A caller on this node has proposed it.
    Caller(Arrival),
    /// A peer has forwarded it. Holds the sender and the ticket, if the request has a ticket.
    Peer(Option<Box<(NodeId, Ticket)>>),
}

impl Shared {
    /// Implements [`Node::propose`](crate::Node::propose).
    pub(crate) async fn propose(&self, command: &Bytes, retry: Retry) -> Result<AnyReply, ProposeError> {
        let begun = Instant::now();
        let request = Request::propose(self.id(), self.group, command.len());
        let result = self.route(&request, command, retry).instrument(request.span.clone()).await;

        match &result {
            Ok(_) => {
                self.meter.replied(begun.elapsed());
                request.ended("done");
            }
            Err(error) => {
                let failure = Failure::from(error);
                self.meter.failed(failure);
                request.ended(failure.name());
            }
        }
        result
    }

    /// Proposes at the presumed leader, and tries again for as long as each attempt certainly had no effect.
    async fn route(
        &self,
        request: &Request,
        command: &Bytes,
        retry: Retry,
    ) -> Result<AnyReply, ProposeError> {
        // A command that can never fit is rejected here, whichever node leads.
        self.inbox.limits().size_of(command).map_err(|refusal| self.propose_error(refusal))?;

        let leader = self.leadership.get().leader;
        let admitted = self.admission.admit(leader).map_err(|waited| {
            count(&self.counters.overloaded, 1);
            let what = format!("overloaded: the oldest proposal has been waiting for {waited:?}");
            ProposeError::Overloaded { what }
        })?;

        let mut attempts = Attempts::new(self.request_timeout);
        let mut hint = None;
        let mut permit = None;
        loop {
            let leader = hint.take().or_else(|| self.leadership.get().leader);
            let remote = leader.filter(|leader| *leader != self.id());

            // The inbox bounds local proposals. The permit bounds those that are forwarded or wait for a
            // leader.
            let needs_permit = remote.is_some() || leader.is_none();
            if needs_permit && permit.is_none() {
                permit = Some(self.reserve(command.len())?);
            }

            let result = match remote {
                Some(leader) => {
                    match self.forward(request, leader, command, retry, attempts.deadline).await {
                        Ok(Forwarded::Reply(reply)) => {
                            return (self.decode_reply)(reply).map_err(|why| ProposeError::Reply { why });
                        }
                        Ok(Forwarded::Applied(index, reply)) => Ok((index, reply)),
                        Err(failed) => Err(failed),
                    }
                }
                // This node is the presumed leader, or knows of none.
                None => {
                    match self.propose_locally(request, command.clone(), Origin::Caller(admitted.arrival)) {
                        Ok(outcome) => {
                            self.until_answered(outcome, attempts.deadline).await.map_err(Failed::Refused)
                        }
                        Err(refusal) => Err(Failed::Refused(refusal)),
                    }
                }
            };

            // Only a failure that rules out that the command is applied leads to another attempt.
            let last_failure = match result {
                Ok((index, reply)) => {
                    self.acknowledged.record_local(index);
                    return Ok(reply);
                }
                Err(Failed::Refused(Refusal::NotLeader(suggested))) => {
                    let asked = remote.unwrap_or(self.id());
                    hint = suggested.filter(|suggested| *suggested != asked);
                    format!("node {asked} is not the leader")
                }
                // The target is not the leader yet, so it is no useful hint.
                Err(Failed::Refused(Refusal::Transferring(to))) => {
                    format!("leadership is being transferred to node {to}")
                }
                Err(Failed::NotDelivered(why)) => why,
                Err(Failed::Refused(refusal)) => return Err(self.propose_error(refusal)),
            };

            if retry == Retry::Never {
                return Err(ProposeError::NoLeader { waited: Duration::ZERO, last: last_failure });
            }
            let has_time = attempts.backoff(hint.is_some(), &self.leader_changed).await;
            if !has_time {
                return Err(ProposeError::NoLeader { waited: self.request_timeout, last: last_failure });
            }
        }
    }

    /// Reserves memory for a command that may have to wait for another node.
    fn reserve(&self, bytes: usize) -> Result<Permit, ProposeError> {
        let weight = bytes.max(MIN_COMMAND_WEIGHT);
        let bound = self.inbox.limits().proposal_bytes.max(MIN_COMMAND_WEIGHT);

        let Some(permit) = Permit::take(&self.forwarding, weight, bound) else {
            count(&self.counters.overloaded, 1);
            let what = format!("overloaded: bytes waiting for the leader would exceed the limit of {bound}");
            return Err(ProposeError::Overloaded { what });
        };
        Ok(permit)
    }

    /// Proposes to the local core. This is not part of [`Shared::until_answered`], to keep that future small.
    pub(super) fn propose_locally(
        &self,
        request: &Request,
        command: Bytes,
        origin: Origin,
    ) -> Result<oneshot::Receiver<ProposalOutcome>, Refusal> {
        let (sender, outcome) = oneshot::channel();
        let mut answer = Responder::new(sender, request.replicate());
        match origin {
            Origin::Caller(arrival) => answer.arrival = Some(arrival),
            Origin::Peer(ticket) => answer.ticket = ticket,
        }

        let command = match self.stamp.get() {
            Some(stamp) => stamp(command),
            None => command,
        };
        self.inbox.propose(command, answer)?;
        Ok(outcome)
    }

    /// Waits for the outcome of a local proposal. Without an answer by `deadline`, the outcome is unknown.
    pub(super) async fn until_answered(
        &self,
        outcome: oneshot::Receiver<ProposalOutcome>,
        deadline: Instant,
    ) -> ProposalOutcome {
        let refusal = match timeout_at(deadline, outcome).await {
            Ok(Ok(Ok(applied))) => return Ok(applied),
            Ok(Ok(Err(refusal))) => refusal,
            Ok(Err(_dropped)) => Refusal::Unknown(self.why().to_string()),
            Err(_elapsed) => self.not_applied_in_time(),
        };
        Err(refusal)
    }

    /// Forwards a command to the leader and returns the reply. Later local reads include the command.
    ///
    /// Boxed to keep the future of a proposal small, and to compile this in no other crate.
    fn forward<'a>(
        &'a self,
        request: &'a Request,
        leader: NodeId,
        command: &'a Bytes,
        retry: Retry,
        deadline: Instant,
    ) -> Pin<Box<dyn Future<Output = Result<Forwarded, Failed>> + Send + 'a>> {
        Box::pin(async move {
            let term = self.leadership.get().term;
            let has_room = |tickets: &&Tickets| self.inbox.limits().fits(command.len() + tickets.overhead());
            if let Some(tickets) = self.tickets.get().filter(has_room) {
                return self.forward_with_ticket(tickets, request, leader, command, deadline).await;
            }

            // A caller that can repeat the command need not wait for a leader that was replaced (decision 55).
            let caller_resends = retry == Retry::Never && self.callers_resend.load(Relaxed);
            tokio::select! {
                biased;
                reply = self.exchange(request, leader, None, command, deadline) => {
                    self.record_index(leader, reply?).map(Forwarded::Reply)
                }
                () = self.until_replaced(term), if caller_resends => {
                    Err(Refusal::Unknown(format!("node {leader} was replaced before it responded")).into())
                }
            }
        })
    }

    /// Sends the command until the leader answers, or this node's log shows what has become of it.
    async fn forward_with_ticket(
        &self,
        tickets: &Tickets,
        request: &Request,
        leader: NodeId,
        command: &[u8],
        deadline: Instant,
    ) -> Result<Forwarded, Failed> {
        let (mut held, command) = tickets.issue(|| self.leadership.get().term, command);
        let ticket = held.ticket;

        let sending = async {
            let send = || self.exchange(request, leader, Some(ticket), &command, deadline);

            let why = match send().await {
                Err(Failed::Refused(Refusal::Unknown(why))) => why,
                result => return result,
            };

            // The first copy may still be appended, so no later refusal is final.
            let mut attempts = Attempts::until(deadline);
            while attempts.backoff(false, &self.leader_changed).await {
                // A leader appends a ticket only in the term that it names.
                let is_same_term = self.leadership.get().term == ticket.term;
                if is_same_term && let Ok(reply) = send().await {
                    return Ok(reply);
                }
            }
            Err(Refusal::Unknown(why).into())
        };

        let own_log = async {
            if let Ok(outcome) = (&mut held.outcome).await {
                return outcome;
            }

            // This node has skipped entries with a snapshot, but the leader can still answer.
            self.until_replaced(ticket.term).await;
            Err(Refusal::Unknown(SKIPPED.into()))
        };

        tokio::select! {
            biased;
            reply = sending => self.record_index(leader, reply?).map(Forwarded::Reply),
            outcome = own_log => {
                let (index, reply) = outcome?;
                Ok(Forwarded::Applied(index, reply))
            }
        }
    }

    /// Removes the index from the leader's reply, and has later local reads wait for it.
    fn record_index(&self, leader: NodeId, mut reply: Bytes) -> Result<Bytes, Failed> {
        let index = forward::take_index(&mut reply).map_err(|error| self.unreadable(leader, &error))?;
        self.acknowledged.record_forwarded(index);
        Ok(reply)
    }

    /// Completes once this node knows the leader of a term after `term`.
    async fn until_replaced(&self, term: Term) {
        loop {
            // Created before the check, so that no wakeup is missed.
            let changed = self.leader_changed.notified();
            let current = self.leadership.get();
            if current.term > term && current.leader.is_some() {
                return;
            }
            changed.await;
        }
    }

    /// Sends one request to the leader, and waits for the response.
    async fn exchange(
        &self,
        request: &Request,
        leader: NodeId,
        ticket: Option<Ticket>,
        command: &[u8],
        deadline: Instant,
    ) -> Result<Bytes, Failed> {
        if let Some(stopped) = self.inbox.closed() {
            return Err(Refusal::Stopped(stopped).into());
        }
        let Some(transport) = &self.host.transport else {
            return Err(Failed::NotDelivered(format!("no transport to reach node {leader}")));
        };

        let (span, trace) = request.forward(leader);
        let request = forward::encode_request(ticket, command, trace);
        let bytes = request.len();
        let bound = transport.longest_request();
        if bytes > bound {
            return Err(Refusal::TooBig { bytes: bytes as u64, bound: bound as u64 }.into());
        }

        count(&self.counters.forwarded, 1);
        self.meter.forwarded();

        let sent = Instant::now();
        let answer = transport.forward(self.group, leader, request).instrument(span);
        let answer = match timeout_at(deadline, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(error @ ForwardError::NotDelivered { .. })) => {
                // In a quiescent group, nothing else would notice that the leader is gone.
                self.inbox.set_reachability(leader, Reachability::Unreachable);
                return Err(Failed::NotDelivered(error.to_string()));
            }
            // The leader is reachable but overloaded, so do not retry.
            Ok(Err(error @ ForwardError::Busy { .. })) => {
                return Err(Refusal::Overloaded(format!("overloaded: {error}")).into());
            }
            // The leader may have appended the command, so a plain retry could apply it twice.
            Ok(Err(error @ ForwardError::Unknown { .. })) => {
                return Err(Refusal::Unknown(error.to_string()).into());
            }
            Err(_elapsed) => {
                let why = format!("node {leader} did not respond within {:?}", self.request_timeout);
                return Err(Refusal::Unknown(why).into());
            }
        };

        match forward::decode_answer(answer) {
            Ok(Ok(reply)) => {
                self.host.scheduler.pacer.observe(sent.elapsed());
                Ok(reply)
            }
            Ok(Err(refusal)) => Err(refusal.into()),
            Err(error) => Err(self.unreadable(leader, &error).into()),
        }
    }

    /// Logs a response that cannot be decoded. It leaves the outcome unknown.
    fn unreadable(&self, leader: NodeId, error: &DecodeError) -> Refusal {
        warn!(node = %self.id(), group = %self.group, %leader, %error, "unreadable response to a forwarded proposal");
        Refusal::Unknown(format!("the response from node {leader} can't be read: {error}"))
    }

    fn not_applied_in_time(&self) -> Refusal {
        Refusal::Unknown(format!(
            "node {} did not apply the proposal within {:?}",
            self.id(),
            self.request_timeout
        ))
    }

    fn propose_error(&self, refusal: Refusal) -> ProposeError {
        match refusal {
            // Unreachable in practice, because `route` retries these.
            Refusal::NotLeader(_) | Refusal::Transferring(_) => {
                ProposeError::NoLeader { waited: self.request_timeout, last: "not the leader".into() }
            }
            Refusal::Overloaded(what) => {
                count(&self.counters.overloaded, 1);
                ProposeError::Overloaded { what }
            }
            Refusal::TooBig { bytes, bound } => ProposeError::TooBig { bytes, bound },
            Refusal::Other(why) => ProposeError::Refused { why },
            Refusal::Stopped(stopped) => ProposeError::Stopped(stopped),
            Refusal::Unknown(why) => ProposeError::Unknown { why },
        }
    }
}

/// The success of a forwarded proposal.
enum Forwarded {
    /// The leader's encoded reply.
    Reply(Bytes),
    /// This node has applied the command before the leader's reply came.
    Applied(Index, AnyReply),
}

/// Why one attempt to propose failed.
enum Failed {
    /// The target rejected the command, or its outcome is unknown.
    Refused(Refusal),
    /// The target was unreachable.
    NotDelivered(String),
}

impl From<Refusal> for Failed {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}
