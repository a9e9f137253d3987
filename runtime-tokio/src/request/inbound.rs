//! Accepts what the host delivers to a group: messages, forwarded requests, streams and store results.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use bytes::Bytes;
use quorate_core::{Body, Input, Message, NodeId, driver::internal::Report as Fitness};
use tokio::{sync::oneshot, time::Instant};
use tracing::{Instrument as _, debug, warn};

use super::{Shared, inbox::Reachability, propose::Origin};
use crate::{
    divergence::{Report, accepted},
    host::GroupHandle,
    snapshot::{self, AnyReader, ServeContext},
    telemetry::{
        metrics::{GroupSample, QueueSample},
        trace::{Request, TraceContext},
    },
    transport::{
        BoxFuture, BoxStream, ForwardError,
        forward::{self, DecodeError, Kind, Ticket},
    },
    types::{
        error::{Refusal, StopReason},
        status::{Counters, count},
    },
};

impl GroupHandle for Shared {
    fn receive(&self, from: NodeId, message: Message) {
        if matches!(message.body, Body::InstallSnapshot { .. }) {
            // The core may see InstallSnapshot only after the bytes are staged, so a valid one arrives on the
            // snapshot's stream.
            count(&self.counters.messages_refused, 1);
            self.meter.message_refused();
            warn!(node = %self.id(), group = %self.group, %from, "a snapshot message arrived outside a snapshot transfer");
            return;
        }

        let is_queued = self.inbox.receive(from, message);
        if !is_queued {
            self.message_dropped();
        }
    }

    fn unreachable(&self, peer: NodeId) {
        self.inbox.set_reachability(peer, Reachability::Unreachable);
    }

    fn ended(&self, peer: NodeId) {
        self.inbox.set_reachability(peer, Reachability::Ended);
    }

    fn silent(&self, peer: NodeId) {
        self.inbox.set_reachability(peer, Reachability::Silent);
    }

    fn reachable(&self, peer: NodeId) {
        self.inbox.set_reachability(peer, Reachability::Reachable);
    }

    fn forwarded(self: Arc<Self>, from: NodeId, request: Bytes) -> BoxFuture<Result<Bytes, ForwardError>> {
        Box::pin(async move {
            if Report::is_report(&request) {
                let response = match self.detector.get() {
                    Some(detector) => detector.take(from, &request),
                    // A node with comparison disabled accepts and ignores reports.
                    None => accepted(),
                };
                return Ok(response);
            }

            if let Some(report) = request.strip_prefix(&Kind::Fitness.head()).and_then(Fitness::from_bytes) {
                self.inbox.report(from, report);
                return Ok(Bytes::new());
            }

            if request == Kind::Ping.head()[..] {
                return Ok(Bytes::new());
            }

            if let Some(question) = request.strip_prefix(&Kind::Question.head()) {
                return Ok(self.answerer.get().map_or_else(Bytes::new, |answer| answer(question)));
            }

            // Every other request is a proposal.
            let ForwardedProposal { ticket, command, trace } = match ForwardedProposal::decode(request) {
                Ok(proposal) => proposal,
                Err(error) => {
                    warn!(node = %self.id(), group = %self.group, %from, %error, "forwarded request refused");
                    let refusal =
                        Refusal::Other(format!("node {} can't read the request: {error}", self.id()));
                    return Ok(forward::encode_answer(Err(refusal)));
                }
            };

            let deadline = Instant::now() + self.request_timeout;
            let request = Request::serve(self.id(), self.group, from, command.len(), trace);
            let span = request.span.clone();
            let origin = Origin::Peer(ticket.map(|ticket| Box::new((from, ticket))));

            // A proposal is never forwarded twice. The sender gets a leader hint and retries there.
            let answer = async {
                let outcome = self.propose_locally(&request, command, origin)?;
                self.until_answered(outcome, deadline).await
            };
            match answer.instrument(span).await {
                Ok((index, reply)) => Ok(forward::encode_applied(index, &Bytes::from(reply))),
                Err(refusal) => Ok(forward::encode_answer(Err(refusal))),
            }
        })
    }

    fn opened(self: Arc<Self>, from: NodeId, stream: BoxStream) {
        let Some((queues, connector)) = self.host.queues().zip(self.connector()) else {
            debug!(node = %self.id(), group = %self.group, %from, "stream dropped: the host is closed");
            return;
        };

        let context = ServeContext {
            scheduler: self.host.scheduler.clone(),
            meter: self.meter.clone(),
            id: self.id(),
            group: self.group,
            store: self.monitored(queues.snapshots),
            recipient: self.clone(),
            connector,
        };

        let node = self.clone();
        drop(self.host.runtime.spawn(async move {
            tokio::select! {
                biased;
                _stopped = node.until_stopped() => {}
                () = snapshot::serve(&context, from, stream) => {}
            }
        }));
    }

    fn input(&self, input: Input) {
        self.inbox.input(input);
    }

    fn installed(&self, snapshot: Box<dyn AnyReader>) {
        self.inbox.installed(snapshot);
    }

    fn fail(&self, why: StopReason) {
        self.inbox.stop(why);
    }

    fn shutdown(self: Arc<Self>) -> BoxFuture<()> {
        Box::pin(async move { self.stop_and_wait().await })
    }

    fn counters(&self) -> &Counters {
        &self.counters
    }

    fn version(&self) -> u64 {
        self.version.load(Relaxed)
    }

    fn sample(self: Arc<Self>) -> BoxFuture<Option<GroupSample>> {
        Box::pin(async move {
            let (request, answer) = oneshot::channel();
            // Skip this sample if the group is stopping or overloaded.
            self.inbox.request_status(request).ok()?;
            let status = answer.await.ok()?;

            let depth = self.inbox.depth();
            let queues = QueueSample {
                proposals: depth.proposals as u64,
                proposal_bytes: depth.proposal_bytes as u64,
                reads: self.reads.load(Relaxed) as u64,
                messages: depth.messages as u64,
                message_bytes: depth.message_bytes as u64,
                apply: status.apply as u64,
            };
            Some(GroupSample::new(&status.raft, queues))
        })
    }
}

/// A proposal that a peer has forwarded to this node.
struct ForwardedProposal {
    ticket: Option<Ticket>,
    command: Bytes,
    trace: Option<TraceContext>,
}

impl ForwardedProposal {
    fn decode(mut request: Bytes) -> Result<Self, DecodeError> {
        let ticket = forward::take_ticket(&mut request)?;
        let (command, trace) = forward::decode_request(request)?;
        Ok(Self { ticket, command, trace })
    }
}
