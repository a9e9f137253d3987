//! Checks that the log explains every reply: each must equal a reference replica's at that index.
//!
//! The order in real time is checked elsewhere, by `R1` and by [`search`](super::search()).

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use quorate_core::{Entry, EntryKind, Membership};

use super::machine::{Machines, Replica};

/// A reply that is inconsistent with the committed log.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Anomaly {
    /// A command's reply differs from the reference's.
    #[error("the command at {index} is answered with {found:?}, expected {expected:?}")]
    Reply {
        /// The index at which the command was applied.
        index: u64,
        /// The actual reply.
        found: Bytes,
        /// The reference's reply.
        expected: Bytes,
    },
    /// A query's reply differs from the reference's.
    #[error("the query {query:?} at {index} is answered with {found:?}, expected {expected:?}")]
    Read {
        /// The index at which the query was served.
        index: u64,
        /// The query.
        query: Bytes,
        /// The actual reply.
        found: Bytes,
        /// The reference's reply.
        expected: Bytes,
    },
    /// An operation was answered, but its index is not in the log or holds another entry.
    #[error(
        "an operation is answered{}",
        .index.map_or(", but never took effect".to_owned(), |at| format!(" at {at}, but the log does not hold it there"))
    )]
    Lost {
        /// The reported index, if any.
        index: Option<u64>,
    },
    /// An entry was committed out of order.
    #[error("entry {found} is committed, expected entry {expected}")]
    Gap {
        /// The expected index.
        expected: u64,
        /// The actual index.
        found: u64,
    },
}

/// Checks replies against the log as it grows. The caller reports each committed entry and each reply.
///
/// The window bounds its memory: it keeps that many entries and at most that many deferred queries. A reply
/// about an older entry is not checked.
#[derive(Debug)]
pub(crate) struct Witness {
    window: usize,
    /// The reference replica at the last committed entry.
    head: Box<dyn Replica>,
    at: u64,
    /// A replica at the start of the window, which checks deferred queries as it advances.
    tail: Box<dyn Replica>,
    /// The entries between `tail` and `head`, with their replies.
    between: VecDeque<(Entry, Bytes)>,
    /// Deferred queries and their replies, by index.
    queries: BTreeMap<u64, Vec<(Bytes, Bytes)>>,
    waiting: usize,
}

impl Witness {
    /// Creates a witness for an empty log, with a window of `window` entries.
    #[must_use]
    pub(crate) fn new(machines: &Machines, window: usize) -> Self {
        Self {
            window: window.max(1),
            head: machines(),
            at: 0,
            tail: machines(),
            between: VecDeque::new(),
            queries: BTreeMap::new(),
            waiting: 0,
        }
    }

    /// Makes an empty log begin after the index `origin`.
    pub(crate) const fn begin_after(&mut self, origin: u64) {
        self.at = origin;
    }

    /// Returns the reference replica at the last committed entry.
    #[must_use]
    pub(crate) fn reference(&self) -> &dyn Replica {
        &*self.head
    }

    /// Returns the reference's reply to the last entry, which is empty unless that was a command.
    pub(crate) fn last_reply(&self) -> Bytes {
        self.between.back().map(|(_, reply)| reply.clone()).unwrap_or_default()
    }

    /// Reports the next committed entry, of any kind.
    ///
    /// # Errors
    /// Fails if the entry is out of order, or if a deferred query turns out to have a wrong reply.
    pub(crate) fn commit(&mut self, entry: &Entry) -> Result<(), Anomaly> {
        let found = entry.id.index.0;
        if found != self.at + 1 {
            return Err(Anomaly::Gap { expected: self.at + 1, found });
        }
        let reply = apply(&mut *self.head, entry);
        self.at = found;
        self.between.push_back((entry.clone(), reply));
        while self.between.len() > self.window {
            self.advance()?;
        }
        Ok(())
    }

    /// Returns the digest of the reference replica.
    #[must_use]
    pub(crate) fn digest(&self) -> u64 {
        self.head.digest()
    }

    /// Checks the reply that any replica produced for the entry at `index`, whether or not a client received
    /// it.
    ///
    /// # Errors
    /// Fails if it differs from the reference's reply.
    pub(crate) fn check_reply(&mut self, index: u64, reply: &Bytes) -> Result<(), Anomaly> {
        let Some(behind) = self.at.checked_sub(index).filter(|_| index > 0) else {
            return Err(Anomaly::Lost { index: Some(index) });
        };
        let place = (self.between.len() as u64).checked_sub(behind + 1);
        let Some((_, expected)) = place.and_then(|place| self.between.get(place as usize)) else {
            return Ok(());
        };
        if reply != expected {
            let (found, expected) = (reply.clone(), expected.clone());
            return Err(Anomaly::Reply { index, found, expected });
        }
        Ok(())
    }

    /// Checks a possibly stale reply to a query served at `index`. The check may be deferred if `index` is
    /// not the last committed one.
    ///
    /// # Errors
    /// Fails if this reply or a deferred one differs from the reference's.
    pub(crate) fn check_read(&mut self, index: u64, query: &Bytes, reply: &Bytes) -> Result<(), Anomaly> {
        if index > self.at {
            return Err(Anomaly::Lost { index: Some(index) });
        }
        if index == self.at {
            return same(&*self.head, index, query, reply);
        }
        let tail = self.at - self.between.len() as u64;
        if index < tail {
            return Ok(());
        }
        if index == tail {
            return same(&*self.tail, index, query, reply);
        }
        self.queries.entry(index).or_default().push((query.clone(), reply.clone()));
        self.waiting += 1;
        while self.waiting > self.window {
            self.advance()?;
        }
        Ok(())
    }

    /// Checks all deferred queries at the end of a run.
    ///
    /// # Errors
    /// If a query was answered wrongly.
    pub(crate) fn finish(&mut self) -> Result<(), Anomaly> {
        while self.waiting > 0 {
            self.advance()?;
        }
        Ok(())
    }

    /// Advances the tail by one entry, and checks the queries deferred to that index.
    fn advance(&mut self) -> Result<(), Anomaly> {
        let Some((entry, _)) = self.between.pop_front() else {
            self.waiting = 0;
            return Ok(());
        };
        apply(&mut *self.tail, &entry);
        let index = entry.id.index.0;
        let queries = self.queries.remove(&index).unwrap_or_default();
        self.waiting -= queries.len();
        queries.iter().try_for_each(|(query, reply)| same(&*self.tail, index, query, reply))
    }
}

fn apply(replica: &mut dyn Replica, entry: &Entry) -> Bytes {
    // Dispatch by entry kind, as a driver does.
    match entry.kind {
        EntryKind::Command => return replica.apply(entry),
        EntryKind::Membership => {
            if let Ok(membership) = Membership::decode(&entry.payload) {
                replica.membership(entry.id, &membership);
            }
        }
        EntryKind::Noop => {}
    }
    Bytes::new()
}

fn same(replica: &dyn Replica, index: u64, query: &Bytes, found: &Bytes) -> Result<(), Anomaly> {
    let expected = replica.read(query);
    if *found != expected {
        return Err(Anomaly::Read { index, query: query.clone(), found: found.clone(), expected });
    }
    Ok(())
}
