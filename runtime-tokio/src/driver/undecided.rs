//! The proposals that this node had appended when it lost leadership. The committed log tells what became of them.

use std::collections::VecDeque;

use quorate_core::{Entry, Index};

use crate::{request::pending::Responder, types::error::Refusal};

/// In log order, and so also in the order of their terms.
#[derive(Default)]
pub(super) struct Undecided(VecDeque<Responder>);

impl Undecided {
    pub(super) fn add(&mut self, proposer: Responder) {
        // A node that is cut off would otherwise keep them all.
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
            // The terms in a log never decrease.
            while self.0.front().is_some_and(|first| first.entry.term < entry.id.term)
                && let Some(proposer) = self.0.pop_front()
            {
                proposer.send(Err(Refusal::NotLeader(None)));
            }
            if self.0.front().is_some_and(|first| first.entry == entry.id) {
                waiting.extend(self.0.pop_front().map(|proposer| (entry.id.index, proposer)));
            }
        }
    }

    /// Gives up, because this node is not going to see each entry.
    pub(super) fn abandon(&mut self, why: &str) {
        self.0.drain(..).for_each(|proposer| proposer.send(Err(Refusal::Unknown(why.into()))));
    }
}
