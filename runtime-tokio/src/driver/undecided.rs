//! The proposals that this node had appended when it lost leadership. The committed log shows their outcome.

use std::collections::VecDeque;

use quorate_core::{Entry, Index};

use crate::{request::pending::Responder, types::error::Refusal};

/// In log order, and so also in the order of their terms.
#[derive(Default)]
pub(super) struct Undecided(VecDeque<Responder>);

impl Undecided {
    pub(super) fn add(&mut self, proposer: Responder) {
        // Drop proposers that have gone. A node that is cut off would otherwise keep them all.
        while self.0.front().is_some_and(Responder::is_closed) {
            self.0.pop_front();
        }

        let key = |it: &Responder| (it.entry.term, it.entry.index);
        let position = self.0.partition_point(|other| key(other) < key(&proposer));
        self.0.insert(position, proposer);
    }

    /// Takes the next committed entries. Adds the proposers of those entries to `waiting`, and tells those whose entries
    /// can no longer be committed to try again.
    pub(super) fn decide(
        &mut self,
        entries: impl Iterator<Item = Entry>,
        waiting: &mut Vec<(Index, Responder)>,
    ) {
        if self.0.is_empty() {
            return;
        }

        for entry in entries {
            // The terms in a log never decrease, so a proposal of an earlier term can no longer be committed.
            while self.0.front().is_some_and(|first| first.entry.term < entry.id.term)
                && let Some(proposer) = self.0.pop_front()
            {
                proposer.send(Err(Refusal::NotLeader(None)));
            }

            // An entry with the same index and term is the same entry (§5.3).
            let is_committed = self.0.front().is_some_and(|first| first.entry == entry.id);
            if is_committed && let Some(proposer) = self.0.pop_front() {
                waiting.push((entry.id.index, proposer));
            }
        }
    }

    /// Reports an unknown outcome to all proposers, because this node is not going to see each entry.
    pub(super) fn abandon(&mut self, why: &str) {
        for proposer in self.0.drain(..) {
            proposer.send(Err(Refusal::Unknown(why.into())));
        }
    }
}
