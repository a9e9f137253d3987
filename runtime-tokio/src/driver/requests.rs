//! Submits proposals and reads to the core, and gives each request its outcome.

use std::{sync::atomic::Ordering::Relaxed, vec::Drain};

use quorate_core::{
    Batch, Input, LogId, Outcome, Proposal, ReadKind, RoleKind, Token, Tokens, driver::internal::Core,
};
use tracing::info;

use super::{
    Driver, FIRST_REQUEST_TOKEN,
    batching::{Pipeline, batch_len},
    leadership::Stopping,
    reads::ReadBatch,
};
use crate::{
    request::{hold::Hold, inbox::PendingProposal},
    types::{
        error::{Refusal, StopReason, Stopped},
        status::count,
    },
};

impl Driver {
    /// Proposes the drained commands in batches. Each batch has consecutive tokens, one block and one write.
    pub(super) fn propose(&mut self, mut proposals: Drain<'_, PendingProposal>) {
        if !proposals.as_slice().is_empty() {
            self.batching.proposed(proposals.as_slice().len());
        }
        while !proposals.as_slice().is_empty() {
            let n = batch_len(proposals.as_slice(), self.batch_bytes);
            let commands = proposals.as_slice().get(..n).unwrap_or_default();
            let proposal = Proposal::new(self.proposals.next(), Batch::from(commands));
            let answers = proposals.by_ref().take(n).map(|proposed| proposed.answer);
            let before = self.raft.last().index;
            match self.raft.step(self.now, Input::Propose(proposal)) {
                Ok(()) => {
                    let (term, proposed_at) = (self.raft.term(), self.now);
                    self.proposals.extend(answers.zip(1..).map(|(mut answer, offset)| {
                        answer.proposed_at = proposed_at;
                        answer.entry = LogId::new(term, before.plus(offset));
                        answer.stages.appended(term, answer.entry.index);
                        answer
                    }));
                    self.shared.meter.proposed(n);
                    count(&self.shared.counters.proposals, n);
                    count(&self.shared.counters.batches, 1);
                    // Dispatch the write now, so that it counts against the limits for the next batch.
                    self.run_actions();
                }
                Err(rejected) => {
                    for answer in answers {
                        answer
                            .ticket
                            .as_deref()
                            .inspect(|(from, ticket)| self.appended.withdraw(*from, *ticket));
                        answer.send(Err(rejected.into()));
                    }
                }
            }
        }
    }

    /// Refuses the proposals whose tickets are used up, or are for another term.
    pub(super) fn check_tickets(&mut self, proposals: &mut Vec<PendingProposal>) {
        if proposals.iter().all(|proposed| proposed.answer.ticket.is_none()) {
            return;
        }

        for proposed in std::mem::replace(proposals, Vec::with_capacity(proposals.len())) {
            let ticket = proposed.answer.ticket.as_deref();
            match ticket
                .map_or(Ok(()), |(from, ticket)| self.appended.admit(*from, *ticket, self.raft.term()))
            {
                Ok(()) => proposals.push(proposed),
                Err(refusal) => proposed.answer.send(Err(refusal)),
            }
        }
    }

    /// Submits all drained reads of one kind under a single token.
    pub(super) fn read(&mut self, kind: ReadKind, reads: &mut ReadBatch) {
        // Skip reads whose callers have gone.
        reads.retain(|read| !read.is_closed());
        if reads.is_empty() {
            return;
        }
        let token = self.next_token();
        match self.raft.step(self.now, Input::Read { token, kind }) {
            Ok(()) => {
                self.shared.meter.reads_requested(reads.len());
                count(&self.shared.counters.reads, reads.len());
                count(&self.shared.counters.read_batches, 1);
                if kind == ReadKind::Linearizable {
                    self.batching.read(reads.len());
                }
                self.reads.insert(token, kind, std::mem::take(reads));
            }
            Err(rejected) => reads.drain(..).for_each(|read| read.refuse(rejected.into())),
        }
    }

    /// Drops the reads whose callers have gone. Reads that wait for an unreachable index would otherwise fill
    /// the limits of the core and the inbox.
    pub(super) fn cancel_reads(&mut self) {
        self.shared.inbox.drop_cancelled_reads();
        for token in self.reads.drop_cancelled() {
            // The token's outcome removes its entry, whether or not the cancellation caused that outcome.
            self.step(Input::CancelRead { token });
        }
    }

    pub(super) fn resolve(&mut self, tokens: Tokens, outcome: Outcome) {
        if tokens.first.0 >= FIRST_REQUEST_TOKEN {
            for token in tokens.iter() {
                let Some(reads) = self.reads.remove(token) else {
                    self.resolve_admin(token, outcome);
                    continue;
                };
                let leader = match outcome {
                    Outcome::Read { .. } => {
                        self.run_reads(reads.into_iter());
                        continue;
                    }
                    Outcome::Refused { leader } => leader,
                    Outcome::Unknown | Outcome::Changed { .. } | Outcome::Transferred { .. } => None,
                };
                reads.into_iter().for_each(|read| read.refuse(Refusal::NotLeader(leader)));
            }
            return;
        }
        let storage = matches!(&self.stopping, Some(Stopping { why: StopReason::Storage(_), .. }));
        self.proposals.take(tokens, |_, answer| {
            if outcome == Outcome::Unknown && self.stopping.is_none() && answer.entry.index > self.submitted {
                return self.undecided.add(answer);
            }
            let refusal = match outcome {
                Outcome::Refused { leader } => Refusal::NotLeader(leader),
                Outcome::Unknown if storage => Refusal::Unknown("the leader's store failed".into()),
                Outcome::Unknown => {
                    Refusal::Unknown("leadership was lost after the entry was appended".into())
                }
                // A proposal never ends this way, but "unknown" would be safe if it did.
                Outcome::Read { .. } | Outcome::Changed { .. } | Outcome::Transferred { .. } => {
                    Refusal::Unknown("unexpected outcome from the core".into())
                }
            };
            answer.send(Err(refusal));
        });
    }

    fn resolve_admin(&mut self, token: Token, outcome: Outcome) {
        let (node, group) = (self.shared.id(), self.shared.group);
        if let Outcome::Transferred { to } = outcome {
            info!(%node, %group, %to, "leadership transferred");
        }
        self.admin.resolve(token, outcome, node);
    }

    pub(super) const fn next_token(&mut self) -> Token {
        self.last_token.0 += 1;
        self.last_token
    }

    /// Decides which requests stay in the inbox for a larger batch. A stopping node holds none.
    pub(super) fn hold(&self) -> Hold {
        if self.stopping.is_some() {
            return Hold::default();
        }
        self.batching.hold(Pipeline {
            is_leader: self.raft.role() == RoleKind::Leader,
            appending: self.raft.durable() < self.raft.last().index,
            committing: !self.proposals.is_empty(),
            reading: self.reads.has_read_index_request(),
        })
    }

    /// Fails every pending request.
    pub(super) fn resolve_all(&mut self, why: &StopReason) {
        let stopped = Stopped { why: why.clone() };
        for answer in self.proposals.take_all() {
            answer.send(Err(Refusal::Unknown(stopped.to_string())));
        }
        self.undecided.abandon(&stopped.to_string());
        self.shared.tickets.get().inspect(|tickets| tickets.abandon(&stopped.to_string()));
        self.admin.abandon(&stopped.to_string());
        for read in self.reads.take_all() {
            read.refuse(Refusal::Stopped(stopped.clone()));
        }
        self.snapshots.stop(&stopped);
        self.queues.quit.store(true, Relaxed);
    }
}
