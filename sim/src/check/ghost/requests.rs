//! Requests: each is resolved once and correctly (T1), and a read sees everything that was acknowledged
//! before it began (R1, R2).

use std::collections::BTreeMap;

use quorate_core::{Done, Entry, EntryKind, Few, Index, Outcome, Term, Tokens};

use super::{Ghost, Wanted, image::EntryInfo};
use crate::{
    check::violation::{Verdict, bail, ensure},
    report::stats::{Count, Counts},
};

/// The token of an entry that is not a client proposal.
pub(crate) const NO_TOKEN: u64 = u64::MAX;

/// The kind of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Proposal,
    /// A read, which must see at least this index.
    Read {
        floor: u64,
        why: Floor,
    },
    /// A membership change.
    Change,
    /// A leadership transfer, with the term in which it was accepted.
    Transfer {
        term: u64,
        /// The node had already sent `TimeoutNow` in that term.
        told: bool,
    },
}

/// The reason for a read's minimum index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Floor {
    /// A linearizable read must see the writes acknowledged before it began.
    Acknowledged,
    /// A lease read must do the same.
    Leased,
    /// The caller specified the index.
    Asked,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// Not yet accepted or rejected.
    Asked,
    /// Accepted and pending.
    Open,
    Done,
    Refused,
    Unknown,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    kind: Kind,
    slot: usize,
    life: u64,
    state: State,
    /// The index at which it was committed, or 0.
    index: u64,
}

/// Every request of the run, indexed by token.
#[derive(Debug, Default)]
pub(super) struct Requests {
    all: Vec<Request>,
    /// The highest index that any client knows to be committed.
    floor: u64,
    /// The number of unresolved requests other than reads in each node's current process.
    open: Vec<u64>,
    /// Each node's pending leadership transfer: token, process and term.
    handing: Vec<Option<(u64, u64, u64)>>,
    /// The expected membership of each change, by token.
    wanted: BTreeMap<u64, Wanted>,
    /// The last term in which each node sent `TimeoutNow`.
    pub(super) told: BTreeMap<usize, u64>,
}

impl Requests {
    pub(super) fn new(nodes: usize) -> Self {
        Self { open: vec![0; nodes], handing: vec![None; nodes], ..Self::default() }
    }
}

/// The token that a command carries in its first eight bytes.
pub(super) fn token_of(entry: &Entry) -> u64 {
    let bytes = entry.payload.first_chunk::<8>().filter(|_| entry.kind == EntryKind::Command);
    bytes.map_or(NO_TOKEN, |bytes| u64::from_le_bytes(*bytes))
}

impl Ghost {
    /// The token for the next request.
    pub(crate) fn next_token(&self) -> u64 {
        self.requests.all.len() as u64
    }

    /// Returns the minimum index for a read that begins now.
    pub(crate) const fn floor(&self) -> u64 {
        self.requests.floor
    }

    /// Registers `count` new requests.
    pub(crate) fn ask(&mut self, slot: usize, life: u64, kind: Kind, count: u64) {
        let request = Request { kind, slot, life, state: State::Asked, index: 0 };
        self.requests.all.extend((0..count).map(|_| request));
    }

    /// Records that a driver has rejected a request, whether or not its core saw it.
    pub(crate) fn on_withheld(&mut self, tokens: Tokens) {
        for token in tokens.iter() {
            self.requests.all[token.0 as usize].state = State::Refused;
        }
    }

    /// Records that the node accepted or rejected a request.
    ///
    /// # Errors
    /// Fails if the node accepted a request meant for another term, or one during a leadership transfer.
    pub(crate) fn on_taken(
        &mut self,
        tokens: Tokens,
        taken: bool,
        wanted: Option<Term>,
        term: Term,
        counts: &mut Counts,
    ) -> Verdict {
        let kind = self.requests.all.get(tokens.first.0 as usize).map(|request| request.kind);
        counts.bump(match kind {
            _ if !taken => Count::Refused,
            Some(Kind::Change) => Count::Changes,
            Some(Kind::Transfer { .. }) => Count::Transfers,
            Some(Kind::Proposal | Kind::Read { .. }) | None => Count::Proposals,
        });
        for token in tokens.iter() {
            let request = &mut self.requests.all[token.0 as usize];
            if let Kind::Transfer { .. } = request.kind {
                let told = self.requests.told.get(&request.slot) == Some(&term.0);
                request.kind = Kind::Transfer { term: term.0, told };
            }
            request.state = if taken { State::Open } else { State::Refused };
            let Request { kind, slot, life, .. } = *request;
            if !taken || matches!(kind, Kind::Read { .. }) {
                continue;
            }
            self.requests.open[slot] += 1;
            ensure!(
                wanted.is_none_or(|wanted| wanted == term),
                "T1",
                "node {} accepts proposal {token:?} for term {wanted:?} in term {term}",
                slot + 1
            );
            let handing =
                self.requests.handing[slot].filter(|handing| (handing.1, handing.2) == (life, term.0));
            if let Kind::Transfer { .. } = kind {
                self.requests.handing[slot] = Some((token.0, life, term.0));
            } else {
                ensure!(
                    handing.is_none(),
                    "transfer",
                    "node {} accepts request {token:?} during the leadership transfer {handing:?}",
                    slot + 1
                );
            }
        }
        Ok(())
    }

    /// Returns the node's oldest pending `AtLeast` read among the last 2,000 requests.
    pub(crate) fn oldest_read_at_least(&self, slot: usize, life: u64) -> Option<u64> {
        let waits = |request: &Request| {
            matches!(request.kind, Kind::Read { why: Floor::Asked, .. })
                && request.state == State::Open
                && (request.slot, request.life) == (slot, life)
        };
        let all = &self.requests.all;
        let first = all.len().saturating_sub(2000);
        let at = all[first..].iter().position(waits)?;
        Some((first + at) as u64)
    }

    /// Returns the tokens that a process has accepted and not resolved.
    pub(crate) fn open_tokens(&self, slot: usize, life: u64) -> Vec<u64> {
        let open =
            |request: &Request| request.state == State::Open && (request.slot, request.life) == (slot, life);
        (0..).zip(&self.requests.all).filter(|(_, request)| open(request)).map(|(token, _)| token).collect()
    }

    /// Returns the number of a node's unresolved requests other than reads.
    pub(crate) fn open_requests(&self, slot: usize) -> u64 {
        self.requests.open[slot]
    }

    /// Records the membership that a change should produce.
    pub(crate) fn want(&mut self, token: u64, wanted: Wanted) {
        self.requests.wanted.insert(token, wanted);
    }

    /// Forgets the pending requests of a node's previous process.
    pub(super) fn forget_open(&mut self, slot: usize) {
        self.requests.open[slot] = 0;
    }

    /// Records that entry `index` is committed.
    pub(super) fn on_committed(&mut self, index: u64, info: EntryInfo) -> Verdict {
        if info.token == NO_TOKEN {
            return Ok(());
        }
        let Some(request) = self.requests.all.get_mut(info.token as usize) else {
            bail!("S6", "entry {index} carries an unknown proposal");
        };
        ensure!(
            request.index == 0,
            "T1",
            "proposal {} is committed at {} and at {index}",
            info.token,
            request.index
        );
        ensure!(
            request.state != State::Refused,
            "T1",
            "proposal {} was refused, and is committed",
            info.token
        );
        request.index = index;
        Ok(())
    }

    /// Checks the proposals that complete when the entries up to `last` are applied.
    pub(super) fn on_done(
        &mut self,
        slot: usize,
        life: u64,
        done: &Few<Done>,
        last: u64,
        counts: &mut Counts,
    ) -> Verdict {
        for Done { first, tokens } in done {
            for (offset, token) in tokens.iter().enumerate() {
                let index = first.0 + offset as u64;
                ensure!(index <= last, "T1", "{token:?} completes at {index}, which was not applied");
                let carried = self.committed.get(index).map_or(NO_TOKEN, |info| info.token);
                ensure!(
                    carried == token.0,
                    "T1",
                    "{token:?} completes at {index}, but that entry carries token {carried}"
                );
                self.close(slot, life, token.0, State::Done)?;
                counts.bump(Count::Acknowledged);
                self.requests.floor = self.requests.floor.max(index);
            }
        }
        Ok(())
    }

    /// Checks the outcome that a node reports for requests.
    pub(super) fn on_resolve(
        &mut self,
        slot: usize,
        life: u64,
        tokens: Tokens,
        outcome: Outcome,
        at_follower: bool,
        counts: &mut Counts,
    ) -> Verdict {
        for token in tokens.iter() {
            let kind = self.requests.all.get(token.0 as usize).map(|request| request.kind);
            match (outcome, kind) {
                (Outcome::Read { index: Index(index) }, Some(Kind::Read { floor, why })) => {
                    self.check_read(slot, index, floor, why)?;
                    self.requests.floor = self.requests.floor.max(index);
                    self.close(slot, life, token.0, State::Done)?;
                    counts.bump(match why {
                        Floor::Acknowledged => Count::Reads,
                        Floor::Leased => Count::LeaseReads,
                        Floor::Asked => Count::ReadsAtLeast,
                    });
                    if at_follower {
                        counts.bump(Count::ReadsAtFollowers);
                    }
                }
                (Outcome::Refused { .. }, Some(Kind::Read { .. })) => {
                    self.close(slot, life, token.0, State::Refused)?;
                }
                (Outcome::Changed { index }, Some(Kind::Change)) => {
                    if let Some(wanted) = self.requests.wanted.get(&token.0) {
                        self.check_changed(token.0, index.0, wanted)?;
                    }
                    self.close(slot, life, token.0, State::Done)?;
                    counts.bump(Count::Changed);
                }
                (Outcome::Transferred { to }, Some(Kind::Transfer { term, .. })) => {
                    self.check_transferred(token.0, to, term)?;
                    self.close(slot, life, token.0, State::Done)?;
                    counts.bump(Count::Transferred);
                }
                (Outcome::Refused { .. }, Some(Kind::Transfer { term, told })) => {
                    self.check_not_transferred(token.0, slot, term, told)?;
                    self.close(slot, life, token.0, State::Refused)?;
                    counts.bump(Count::TransfersAborted);
                }
                (Outcome::Unknown, Some(_)) => {
                    self.close(slot, life, token.0, State::Unknown)?;
                    counts.bump(Count::Unknown);
                }
                (_, kind) => bail!("T1", "{token:?}, {kind:?}, ends as {outcome:?}"),
            }
        }
        Ok(())
    }

    fn check_read(&self, slot: usize, index: u64, floor: u64, why: Floor) -> Verdict {
        let n = slot + 1;
        match why {
            Floor::Acknowledged => ensure!(
                index >= floor,
                "R1",
                "a read at node {n} sees up to {index}, but {floor} was acknowledged before it began"
            ),
            Floor::Leased => ensure!(
                index >= floor,
                "R2",
                "a lease read at node {n} sees up to {index}, but {floor} was acknowledged before it began"
            ),
            Floor::Asked => ensure!(
                index >= floor,
                "R1",
                "node {n} was asked to read at {floor} or later, but reads at {index}"
            ),
        }
        let applied = self.nodes[slot].applied;
        ensure!(
            index <= applied,
            "R1",
            "a read at node {n} is served at {index}, but entries were emitted for applying only up to \
             {applied}"
        );
        Ok(())
    }

    fn close(&mut self, slot: usize, life: u64, token: u64, state: State) -> Verdict {
        let request = &mut self.requests.all[token as usize];
        ensure!(
            request.state == State::Open,
            "T1",
            "request {token} was {:?}, and ends as {state:?}",
            request.state
        );
        ensure!(
            (request.slot, request.life) == (slot, life),
            "T1",
            "request {token} was made to node {} in process {}, but is resolved elsewhere",
            request.slot + 1,
            request.life
        );
        request.state = state;
        if self.requests.handing[slot].is_some_and(|(handing, ..)| handing == token) {
            self.requests.handing[slot] = None;
        }
        let request = &self.requests.all[token as usize];
        if !matches!(request.kind, Kind::Read { .. }) {
            self.requests.open[slot] -= 1;
        }
        Ok(())
    }

    /// Checks that no request is pending. `life` returns the current process of each node to check.
    pub(crate) fn all_resolved(&self, life: impl Fn(usize) -> Option<u64>) -> Verdict {
        for (token, request) in self.requests.all.iter().enumerate() {
            let waits = request.state == State::Open && life(request.slot) == Some(request.life);
            ensure!(!waits, "T1", "request {token} at node {} was never resolved", request.slot + 1);
        }
        Ok(())
    }
}
