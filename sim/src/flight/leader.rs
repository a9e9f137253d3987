//! Checks commit decisions and leader state (S6 to S9, M5) against the acknowledgements in the recording.

use std::collections::BTreeMap;

use quorate_core::{Membership, Raft};

use super::{
    known::Known,
    view::{Decision, View},
};
use crate::check::{
    ghost::{agree, reached},
    violation::{Verdict, ensure},
};

impl View {
    /// A commit index has advanced.
    pub(super) fn check_decision(&self, decision: Decision, known: &mut Known) -> Verdict {
        let Decision { term, after, commit, led, leads } = decision;
        let n = self.node;
        let of = self.live.term_at(commit);
        ensure!(
            of.is_some() || commit < self.live.base(),
            "S9",
            "node {n} commits {commit}, which its log does not have"
        );
        // The vote that elects a leader can carry a commit index, which the leader learned rather than
        // decided.
        let decided = (led || leads && of == Some(term)) && of.is_some();
        if decided {
            ensure!(of == Some(term), "S8", "node {n} commits {commit} of term {of:?} in term {term}");
            // A joint membership is left in the step that commits it, so the previous membership also counts.
            let (now, before) = (self.live.membership().1, &self.settled_membership);
            let between = self.live.memberships_after(after).iter().map(|(_, membership)| membership);
            let quorum =
                between.chain([now, before]).any(|membership| self.is_acked(term, membership, commit));
            ensure!(
                quorum,
                "S8",
                "node {n} commits {commit}, acknowledged by {:?} (and durable here: {}), which is not a \
                 quorum of {now:?}",
                self.acked_in(term),
                self.durable_up_to(commit)
            );
            let memberships = self.live.memberships_after(after);
            for (at, (index, membership)) in memberships.iter().enumerate() {
                // An earlier leader committed this one before it appended the next. A restarted node has
                // forgotten that.
                let next = memberships.get(at + 1);
                let replaced = next.is_some_and(|(next, _)| self.live.term_at(*next) != Some(term));
                ensure!(
                    *index > commit || replaced || self.is_acked(term, membership, *index),
                    "S8",
                    "node {n} commits {membership:?} at {index}, acknowledged by {:?}, which is not a quorum \
                     of it",
                    self.acked_in(term)
                );
            }
        }
        known.note_commit(n, &self.live, after, commit)?;
        if decided {
            known.note_decided(term, commit)?;
        }
        Ok(())
    }

    fn acked_in(&self, term: u64) -> &BTreeMap<u64, u64> {
        if term == self.acked_before.0 { &self.acked_before.1 } else { &self.acked }
    }

    fn is_acked(&self, term: u64, membership: &Membership, index: u64) -> bool {
        agree(membership, |slot| match slot as u64 + 1 {
            id if id == self.node => self.durable_up_to(index),
            id => self.acked_in(term).get(&id).is_some_and(|up_to| *up_to >= index),
        })
    }

    /// Checks a leader's progress and commit index once its action queue is empty.
    pub(super) fn check_leader(&mut self, raft: &Raft) -> Verdict {
        let (n, term) = (self.node, raft.term());
        let mut matches = std::mem::take(&mut self.matches);
        matches.retain(|id, _| raft.progress().any(|peer| peer.id.0 == *id));
        for peer in raft.progress() {
            let (id, matched) = (peer.id.0, peer.match_index.0);
            ensure!(peer.next_index.0 > matched, "S7", "node {n}: next is not above match for node {id}");
            let before = matches.insert(id, matched).unwrap_or(0);
            ensure!(
                matched >= before,
                "S7",
                "node {n}: match of node {id} goes back from {before} to {matched}"
            );
            let acked = self.acked.get(&id).copied().unwrap_or(0);
            ensure!(
                matched <= acked,
                "S7",
                "node {n} records that node {id} matches up to {matched}, but that node acknowledged only up \
                 to {acked}"
            );
        }
        self.matches = matches;
        // A leader must advance its commit index as soon as it can.
        let (matches, live) = (&self.matches, &self.live);
        let match_of = |slot: usize| match slot as u64 + 1 {
            id if id == n => raft.durable().0,
            id => matches.get(&id).copied().unwrap_or(0),
        };
        let (since, membership) = live.membership();
        let may = reached(membership, match_of);
        ensure!(
            may <= raft.commit().0 || live.term_at(may) != Some(term.0),
            "S9",
            "node {n} has {may} on a quorum, but commits only {}",
            raft.commit()
        );
        // A leader must step down once its removal is committed.
        let settled = live.term_at(raft.commit().0) == Some(term.0);
        ensure!(
            membership.is_voter(raft.id()) || !settled || since > raft.commit().0,
            "M5",
            "node {n} still leads although {membership:?} is committed"
        );
        Ok(())
    }
}
