//! Persist before send (D1, D2). What each message depends on is derived here, independently of the core.

use quorate_core::{Body, Message, NodeId, Term};

use super::Ghost;
use crate::check::violation::{Verdict, ensure};

impl Ghost {
    pub(super) fn check_claims(&mut self, slot: usize, to: NodeId, message: &Message) -> Verdict {
        let n = slot + 1;
        match &message.body {
            Body::PreVote { .. } | Body::PreVoteReply { .. } => Ok(()),
            Body::Vote { last, .. } => {
                self.term_is_durable(slot, message)?;
                let vote = self.nodes[slot].durable_state.vote;
                ensure!(
                    vote == Some(NodeId(n as u64)),
                    "D1",
                    "node {n} requests votes before its own vote is durable"
                );
                let log = self.durable_up_to(slot, last.index.0);
                ensure!(log, "D1", "node {n} requests votes for a log up to {last} that is not durable");
                self.note_vote(slot, message.term.0, n as u64)
            }
            Body::VoteReply { granted, .. } => {
                self.term_is_durable(slot, message)?;
                if !granted {
                    return Ok(());
                }
                let vote = self.nodes[slot].durable_state.vote;
                ensure!(vote == Some(to), "D1", "node {n} grants node {to} a vote that is not durable");
                self.note_vote(slot, message.term.0, to.0)
            }
            Body::Appended { up_to } => {
                self.term_is_durable(slot, message)?;
                let log = self.durable_up_to(slot, up_to.0);
                ensure!(log, "D2", "node {n} acknowledges {up_to}, which is not durable");
                let term = message.term;
                ensure!(
                    self.leaders.get(&term.0) == Some(&(to.0 as usize - 1)),
                    "S9",
                    "node {n} acknowledges {up_to} in term {term} to node {to}, which does not lead that term"
                );
                Ok(())
            }
            Body::Append { prev, entries, .. } => {
                // A leader sends only entries from its own log.
                let last = self.nodes[slot].live.last();
                let end = entries.last().map_or(prev.index, quorate_core::Run::last).0;
                ensure!(end <= last, "S9", "node {n} sends up to {end}, but its log ends at {last}");
                self.term_is_durable(slot, message)
            }
            Body::Conflict { .. }
            | Body::Heartbeat { .. }
            | Body::HeartbeatReply { .. }
            | Body::Commit { .. }
            | Body::ReadIndex { .. }
            | Body::ReadIndexReply { .. }
            | Body::InstallSnapshot { .. } => self.term_is_durable(slot, message),
            Body::TimeoutNow => {
                self.term_is_durable(slot, message)?;
                self.on_timeout_now(slot, to, message.term)
            }
        }
    }

    fn term_is_durable(&self, slot: usize, message: &Message) -> Verdict {
        let durable: Term = self.nodes[slot].durable_state.term;
        ensure!(
            durable == message.term,
            "D1",
            "node {} sends a message in term {}, but its durable term is {durable}: {:?}",
            slot + 1,
            message.term,
            message.body
        );
        Ok(())
    }

    /// Returns whether the node's in-memory log is durable up to `index`.
    pub(super) fn durable_up_to(&self, slot: usize, index: u64) -> bool {
        let images = &self.nodes[slot];
        let durable = images.durable.chain(index, &self.committed);
        durable.is_some() && durable == images.live.chain(index, &self.committed)
    }

    /// Records a vote seen in a message or on disk, and checks that it is the node's only vote in the term.
    pub(super) fn note_vote(&mut self, slot: usize, term: u64, candidate: u64) -> Verdict {
        let before = *self.votes.entry((slot, term)).or_insert(candidate);
        ensure!(
            before == candidate,
            "S2",
            "in term {term} node {} votes for {before} and {candidate}",
            slot + 1
        );
        Ok(())
    }
}
