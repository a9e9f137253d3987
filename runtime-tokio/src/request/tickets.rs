//! Lets a forwarded proposal be sent again without being applied twice (decision 55).
//!
//! Its sender appends a *ticket* to the command, and the leader appends the command only once, and only in the term that
//! the request names. The sender looks for the ticket in the entries that it applies. If it gets to a later term without
//! finding it, the command will never be applied, and can go to the new leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
};

use bytes::{BufMut as _, Bytes, BytesMut};
use quorate_core::{Entry, EntryKind, Index, NodeId, Term};
use tokio::sync::oneshot;

use super::pending::{ProposalOutcome, Responder};
use crate::{telemetry::trace::Stages, transport::forward::Ticket, types::error::Refusal};

/// Why a node cannot tell from its log what became of a command.
pub(crate) const SKIPPED: &str = "leadership changed, and this node has caught up from a snapshot";

/// What a node does about a forwarded proposal whose leader is lost or replaced. Not a stable interface.
#[doc(hidden)]
#[derive(Clone, Copy, Default, Debug)]
pub enum Resend {
    /// It waits for the answer, and otherwise reports an unknown outcome.
    #[default]
    Never,
    /// `try_propose` reports an unknown outcome as soon as there is a new leader, because its caller can repeat the command.
    ByCaller,
    /// It sends the command again. The last field of a command must be an optional ticket: this prefix and 16 bytes.
    WithTicket(&'static [u8]),
}

/// The tickets of this node whose commands may still be applied.
pub(crate) struct Tickets {
    prefix: &'static [u8],
    issuer: u64,
    state: Mutex<Issued>,
}

#[derive(Default)]
struct Issued {
    next: u64,
    /// By ticket number. A higher number never has an earlier term.
    waiting: BTreeMap<u64, Waiter>,
}

/// A proposer that waits for its ticket to appear in the log.
struct Waiter {
    /// The only term in which the command can be appended.
    term: Term,
    proposer: Responder,
}

/// A ticket, for as long as its proposer waits.
pub(super) struct Held<'a> {
    tickets: &'a Tickets,
    pub(super) ticket: Ticket,
    /// What this node's own log shows. `NotLeader` means that the command will never be applied.
    pub(super) outcome: oneshot::Receiver<ProposalOutcome>,
}

impl Tickets {
    pub(crate) fn new(prefix: &'static [u8], issuer: u64) -> Self {
        Self { prefix, issuer, state: Mutex::default() }
    }

    /// Returns a ticket for the current `term`, and `command` with that ticket.
    pub(super) fn issue(&self, term: impl FnOnce() -> Term, command: &[u8]) -> (Held<'_>, Bytes) {
        let (sender, outcome) = oneshot::channel();
        let mut state = self.lock();
        let number = state.next;
        state.next += 1;

        // Read under the lock, which orders the terms.
        let term = term();
        let proposer = Responder::new(sender, Stages::none());
        state.waiting.insert(number, Waiter { term, proposer });
        let oldest = state.waiting.first_key_value().map_or(number, |(oldest, _)| *oldest);
        drop(state);

        let mut marked = BytesMut::with_capacity(command.len() + self.overhead());
        marked.put_slice(command);
        marked.put_slice(self.prefix);
        marked.put_u64_le(self.issuer);
        marked.put_u64_le(number);

        let ticket = Ticket { issuer: self.issuer, number, oldest, term };
        (Held { tickets: self, ticket, outcome }, marked.freeze())
    }

    /// Returns how much longer a ticket makes a command.
    pub(super) const fn overhead(&self) -> usize {
        self.prefix.len() + 16
    }

    /// Takes the next committed entries. Adds the proposers of those that have a ticket to `waiting`.
    pub(crate) fn redeem(&self, entries: impl Iterator<Item = Entry>, waiting: &mut Vec<(Index, Responder)>) {
        let mut state = self.lock();
        if state.waiting.is_empty() {
            return;
        }

        for entry in entries {
            // Terms never decrease along the log, so a ticket of an earlier term can no longer appear.
            while let Some(oldest) = state.waiting.first_entry()
                && oldest.get().term < entry.id.term
            {
                let waiter = oldest.remove();
                waiter.proposer.send(Err(Refusal::NotLeader(None)));
            }

            let Some(number) = self.number_in(&entry) else { continue };
            if let Some(waiter) = state.waiting.remove(&number) {
                waiting.push((entry.id.index, waiter.proposer));
            }
        }
    }

    /// Closes the outcomes of all tickets, because this node is not going to see each entry.
    pub(crate) fn forget(&self) {
        self.lock().waiting.clear();
    }

    /// Reports an unknown outcome for all tickets.
    pub(crate) fn abandon(&self, why: &str) {
        let mut state = self.lock();
        for waiter in std::mem::take(&mut state.waiting).into_values() {
            waiter.proposer.send(Err(Refusal::Unknown(why.into())));
        }
    }

    /// Returns the number of the ticket at the end of `entry`, if this node has issued it.
    fn number_in(&self, entry: &Entry) -> Option<u64> {
        let (rest, number) = entry.payload.split_last_chunk()?;
        let is_ours = entry.kind == EntryKind::Command && rest.ends_with(&self.issuer.to_le_bytes());
        is_ours.then(|| u64::from_le_bytes(*number))
    }

    fn lock(&self) -> MutexGuard<'_, Issued> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.tickets.lock().waiting.remove(&self.ticket.number);
    }
}

/// The tickets that a leader has appended in its term.
#[derive(Default)]
pub(crate) struct Appended {
    term: Term,
    issuers: BTreeMap<(NodeId, u64), Window>,
}

/// The appended tickets of one issuer.
#[derive(Default)]
struct Window {
    /// Earlier tickets are forgotten, and refused.
    oldest: u64,
    numbers: BTreeSet<u64>,
}

impl Appended {
    /// Records that the command with this ticket is about to be appended in `term`.
    ///
    /// # Errors
    /// If the ticket is for another term, or its command may have been appended already.
    pub(crate) fn admit(&mut self, from: NodeId, ticket: Ticket, term: Term) -> Result<(), Refusal> {
        // The sender proposes the command again once it has applied an entry of a later term than the ticket's.
        if ticket.term != term {
            return Err(Refusal::NotLeader(None));
        }

        if self.term != term {
            *self = Self { term, issuers: BTreeMap::new() };
        }

        // Forget the tickets for which the sender no longer waits.
        let window = self.issuers.entry((from, ticket.issuer)).or_default();
        window.oldest = window.oldest.max(ticket.oldest);
        while window.numbers.first().is_some_and(|first| *first < window.oldest) {
            window.numbers.pop_first();
        }

        let duplicate = || Refusal::Unknown("the leader has this command already".into());

        // A forgotten ticket may be a delayed copy of one that was appended.
        let is_forgotten = ticket.number < window.oldest;
        if is_forgotten {
            return Err(duplicate());
        }

        let is_new = window.numbers.insert(ticket.number);
        if is_new { Ok(()) } else { Err(duplicate()) }
    }

    /// Takes back [`Appended::admit`], because the core has refused the command.
    pub(crate) fn withdraw(&mut self, from: NodeId, ticket: Ticket) {
        if let Some(window) = self.issuers.get_mut(&(from, ticket.issuer)) {
            window.numbers.remove(&ticket.number);
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::Run;

    use super::*;

    fn redeem(tickets: &Tickets, term: u64, payload: &[u8]) -> Vec<Index> {
        let mut waiting = Vec::new();
        tickets.redeem(Run::commands(Term(term), Index(7), &[payload]).unwrap().entries(), &mut waiting);
        waiting.into_iter().map(|(index, _)| index).collect()
    }

    #[test]
    fn a_ticket_is_found_in_its_term_or_is_void_after_it() {
        let tickets = Tickets::new(b"!", 42);
        let (_found, first) = tickets.issue(|| Term(3), b"same");
        let (mut lost, _) = tickets.issue(|| Term(3), b"same");
        let (_, foreign) = Tickets::new(b"!", 43).issue(|| Term(3), b"same");

        assert_eq!(redeem(&tickets, 3, &foreign), []);
        assert_eq!(redeem(&tickets, 3, &first), [Index(7)]);
        assert!(lost.outcome.try_recv().is_err());

        assert_eq!(redeem(&tickets, 4, b"later"), []);
        assert!(matches!(lost.outcome.try_recv(), Ok(Err(Refusal::NotLeader(None)))));
    }

    #[test]
    fn a_leader_appends_a_ticket_once_and_only_in_its_term() {
        let ticket = |number, oldest| Ticket { issuer: 42, number, oldest, term: Term(3) };
        let mut appended = Appended::default();
        let mut admit = |ticket, term| appended.admit(NodeId(2), ticket, Term(term)).is_ok();

        assert!(!admit(ticket(0, 0), 4));
        assert!(admit(ticket(1, 0), 3) && admit(ticket(0, 0), 3));
        assert!(!admit(ticket(1, 0), 3));

        // A copy that was delayed is refused even after it is forgotten.
        assert!(admit(ticket(2, 2), 3));
        assert!(!admit(ticket(1, 0), 3));
    }
}
