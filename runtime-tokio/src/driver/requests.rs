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
            let len = batch_len(proposals.as_slice(), self.batch_bytes);
            let commands = proposals.as_slice().get(..len).unwrap_or_default();
            let proposal = Proposal::new(self.proposals.next(), Batch::from(commands));
            let answers = proposals.by_ref().take(len).map(|proposed| proposed.answer);
            let prev_index = self.raft.last().index;

            match self.raft.step(self.now, Input::Propose(proposal)) {
                Ok(()) => {
                    let term = self.raft.term();
                    let proposed_at = self.now;
                    self.proposals.extend(answers.zip(1..).map(|(mut answer, offset)| {
                        answer.proposed_at = proposed_at;
                        answer.entry = LogId::new(term, prev_index.plus(offset));
                        answer.stages.appended(term, answer.entry.index);
                        answer
                    }));

                    self.shared.meter.proposed(len);
                    count(&self.shared.counters.proposals, len);
                    count(&self.shared.counters.batches, 1);

                    // Dispatch the write now, so that it counts against the limits for the next batch.
                    self.run_actions();
                }
                Err(rejected) => {
                    for answer in answers {
                        // Nothing was appended, so the ticket is not used up.
                        if let Some((from, ticket)) = answer.ticket.as_deref() {
                            self.appended.withdraw(*from, *ticket);
                        }
                        answer.send(Err(rejected.into()));
                    }
                }
            }
        }
    }

    /// Refuses the proposals whose tickets are used up, or are for another term (decision 55).
    pub(super) fn check_tickets(&mut self, proposals: &mut Vec<PendingProposal>) {
        if proposals.iter().all(|proposed| proposed.answer.ticket.is_none()) {
            return;
        }

        let unchecked = std::mem::replace(proposals, Vec::with_capacity(proposals.len()));
        for proposed in unchecked {
            let admitted = match proposed.answer.ticket.as_deref() {
                Some((from, ticket)) => self.appended.admit(*from, *ticket, self.raft.term()),
                None => Ok(()),
            };
            match admitted {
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
            Err(rejected) => {
                for read in reads.drain(..) {
                    read.refuse(rejected.into());
                }
            }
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

    /// Gives the requests with these tokens their outcome. A committed proposal is answered by the apply worker
    /// instead.
    pub(super) fn resolve(&mut self, tokens: Tokens, outcome: Outcome) {
        if tokens.first.0 < FIRST_REQUEST_TOKEN {
            self.resolve_proposals(tokens, outcome);
            return;
        }

        for token in tokens.iter() {
            match self.reads.remove(token) {
                Some(reads) => self.resolve_reads(reads, outcome),
                None => self.resolve_admin(token, outcome),
            }
        }
    }

    fn resolve_proposals(&mut self, tokens: Tokens, outcome: Outcome) {
        let has_store_failed = matches!(&self.stopping, Some(Stopping { why: StopReason::Storage(_), .. }));

        self.proposals.take(tokens, |_, answer| {
            // The entry may still commit under another leader. A node that keeps running learns that from the
            // entries that it has yet to apply.
            let can_learn_outcome = self.stopping.is_none() && answer.entry.index > self.submitted;
            if outcome == Outcome::Unknown && can_learn_outcome {
                self.undecided.add(answer);
                return;
            }

            let refusal = match outcome {
                Outcome::Refused { leader } => Refusal::NotLeader(leader),
                Outcome::Unknown if has_store_failed => Refusal::Unknown("the leader's store failed".into()),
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

    fn resolve_reads(&mut self, reads: ReadBatch, outcome: Outcome) {
        let leader = match outcome {
            Outcome::Read { .. } => {
                self.run_reads(reads.into_iter());
                return;
            }
            Outcome::Refused { leader } => leader,
            Outcome::Unknown | Outcome::Changed { .. } | Outcome::Transferred { .. } => None,
        };

        for read in reads {
            read.refuse(Refusal::NotLeader(leader));
        }
    }

    fn resolve_admin(&mut self, token: Token, outcome: Outcome) {
        let node = self.shared.id();
        let group = self.shared.group;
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

        // A proposal or an admin request may still take effect, so its outcome is unknown.
        for answer in self.proposals.take_all() {
            answer.send(Err(Refusal::Unknown(stopped.to_string())));
        }
        self.undecided.abandon(&stopped.to_string());
        if let Some(tickets) = self.shared.tickets.get() {
            tickets.abandon(&stopped.to_string());
        }
        self.admin.abandon(&stopped.to_string());

        for read in self.reads.take_all() {
            read.refuse(Refusal::Stopped(stopped.clone()));
        }

        self.snapshots.stop(&stopped);
        self.queues.quit.store(true, Relaxed);
    }
}
