//! Elections: a term has one leader (S1), which has every committed entry (S5), voted for itself (S9) and is
//! a voter (M5).

use quorate_core::{NodeId, Raft};

use super::{Ghost, membership::agree};
use crate::{
    check::violation::{Verdict, ensure},
    report::stats::{Count, Counts},
};

impl Ghost {
    pub(super) fn on_elected(&mut self, slot: usize, raft: &Raft, counts: &mut Counts) -> Verdict {
        let (n, term) = (slot + 1, raft.term().0);
        let first = *self.leaders.entry(term).or_insert(slot);
        ensure!(first == slot, "S1", "nodes {} and {n} both lead term {term}", first + 1);
        let state = self.nodes[slot].durable_state;
        ensure!(
            raft.hard_state().vote == Some(NodeId(n as u64)),
            "S9",
            "node {n} leads term {term}, but did not vote for itself"
        );
        ensure!(state == raft.hard_state(), "D1", "node {n} leads term {term}, but its vote is not durable");
        let live = &self.nodes[slot].live;
        let (since, membership) = live.membership();
        // A node being removed may have to lead to commit its own removal, without counting its own vote
        // (dissertation 4.2.2).
        let (_, before) = live.membership_at(since.max(1) - 1);
        let needed = since > self.nodes[slot].commit && before.is_voter(NodeId(n as u64));
        ensure!(
            membership.is_voter(NodeId(n as u64)) || needed,
            "M5",
            "node {n} leads term {term}, but is not a voter in {membership:?}"
        );
        // A quorum must have voted for it durably.
        let voted = |voter: usize| self.votes.get(&(voter, term)) == Some(&(n as u64));
        ensure!(
            agree(membership, voted),
            "S1",
            "node {n} leads term {term} by the votes of {:?}, which is not a quorum of {membership:?}",
            (0..self.nodes.len()).filter(|voter| voted(*voter)).map(|voter| voter + 1).collect::<Vec<_>>()
        );
        // Leader Completeness. Only earlier terms count, because later terms may have committed more by the
        // time this election completes.
        let earlier = self.committed_in.range(..term).map(|(_, index)| *index).max().unwrap_or(0);
        ensure!(
            self.nodes[slot].live.chain(earlier, &self.committed)
                == self.committed.chain(earlier, &self.committed),
            "S5",
            "node {n} leads term {term} without entry {earlier}, which was committed before"
        );
        self.nodes[slot].matches.clear();
        if self.leaders.len() > 1 {
            counts.bump(Count::LeaderChanges);
        }
        Ok(())
    }
}
