//! Leadership transfer: the target has the whole log, and the reported outcome is correct.

use quorate_core::{NodeId, Term};

use super::Ghost;
use crate::check::violation::{Verdict, ensure};

impl Ghost {
    /// Checks a `TimeoutNow` message.
    pub(super) fn on_timeout_now(&mut self, slot: usize, to: NodeId, term: Term) -> Verdict {
        let (n, peer) = (slot + 1, to.0 as usize - 1);
        self.requests.told.insert(slot, term.0);
        let (_, membership) = self.nodes[slot].live.membership();
        // A removed leader only speeds up an election that would happen anyway.
        if !membership.is_voter(NodeId(n as u64)) {
            return Ok(());
        }
        let last = self.nodes[slot].live.last();
        let has = self.nodes[peer].durable.chain(last, &self.committed);
        let moved_on = self.nodes[peer].durable_state.term > term;
        ensure!(
            moved_on || has.is_some() && has == self.nodes[slot].live.chain(last, &self.committed),
            "transfer",
            "node {n} transfers leadership to node {to}, which lacks part of its log up to {last}"
        );
        Ok(())
    }

    /// Checks a transfer that the leader of `term` reports as complete.
    pub(super) fn check_transferred(&self, token: u64, to: NodeId, term: u64) -> Verdict {
        let leads = self.leaders.range(term + 1..).any(|(_, slot)| *slot + 1 == to.0 as usize);
        ensure!(leads, "T1", "transfer {token} is reported complete, but node {to} led no term after {term}");
        Ok(())
    }

    /// Checks a transfer reported as refused: it must not have sent `TimeoutNow`.
    pub(super) fn check_not_transferred(
        &self,
        token: u64,
        slot: usize,
        term: u64,
        told_before: bool,
    ) -> Verdict {
        let told = self.requests.told.get(&slot) == Some(&term);
        ensure!(
            told_before || !told,
            "T1",
            "transfer {token} is reported as refused, but TimeoutNow was sent"
        );
        Ok(())
    }
}
