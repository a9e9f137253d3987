//! The minimal implementation of quorate's inputs and actions: replication under a fixed leader, with
//! reliable, ordered messages from the expected senders. It has no terms, votes, memberships, rejections,
//! limits, retransmissions or reads. What remains is the cost of the core's contract itself, which
//! [`Nodes`](super::quorate::Nodes) also pays.

use std::{
    collections::VecDeque,
    mem::{forget, take},
};

use bytes::Bytes;
use quorate_core::{
    Action, Apply, Body, Done, Few, GroupId, Incarnation, Index, Input, Instant, LogId, Message, NodeId,
    Rejected, Run, Term, Token, Tokens, Write, WriteSeq,
};

use super::quorate::Core;

const TERM: Term = Term(1);

/// Runs of entries that are kept for who lags.
const KEPT_RUNS: usize = 16;

/// A node. The first leads.
#[derive(Debug)]
pub struct Least {
    id: NodeId,
    /// Of the leader: how much the others have.
    others: Vec<(NodeId, Index)>,
    log: VecDeque<Run>,
    /// Not committed yet, or not durable here.
    unapplied: Few<Run>,
    /// Proposed here, and not committed yet.
    proposed: Few<Done>,
    last: Index,
    durable: Index,
    commit: Index,
    applied: Index,
    writes: WriteSeq,
    /// In slots, so that none is moved more than it must be.
    actions: [Option<Action>; SLOTS],
    put: usize,
    taken: usize,
}

/// More than there ever are at a time, of nine nodes.
const SLOTS: usize = 16;

impl Least {
    pub(super) fn new(id: NodeId, nodes: usize) -> Self {
        let leads = id == NodeId(1);
        Self {
            id,
            others: (2..=nodes as u64).filter(|_| leads).map(|id| (NodeId(id), Index(0))).collect(),
            log: VecDeque::with_capacity(KEPT_RUNS),
            unapplied: Few::new(),
            proposed: Few::new(),
            last: Index(0),
            durable: Index(0),
            commit: Index(0),
            applied: Index(0),
            writes: WriteSeq(0),
            actions: [const { None }; SLOTS],
            put: 0,
            taken: 0,
        }
    }

    #[inline(always)]
    fn act(&mut self, action: Action) {
        // The slot is empty, so there is nothing to drop.
        forget(self.actions[self.put % SLOTS].replace(action));
        self.put += 1;
    }

    #[inline(always)]
    fn send(&mut self, to: NodeId, body: Body) {
        self.act(Action::Send { to, message: Message { term: TERM, body } });
    }

    #[inline(always)]
    fn append(&mut self, run: Run) {
        self.last = run.last();
        if self.log.len() >= KEPT_RUNS {
            self.log.pop_front();
        }
        self.log.push_back(run.clone());
        self.unapplied.push(run.clone());
        self.writes = self.writes.next();
        let mut write = Write::minted(GroupId(0), Incarnation(1), self.writes);
        write.entries = Few::one(run);
        self.act(Action::Write(write));
    }

    /// The leader has an acknowledgement: what a majority has is committed.
    #[inline(always)]
    fn advance(&mut self, index: Index) {
        let have = 1 + self.others.iter().filter(|(_, has)| *has >= index).count();
        if index > self.commit && 2 * have > self.others.len() + 1 {
            self.commit = index;
            for at in 0..self.others.len() {
                self.send(self.others[at].0, Body::Commit { commit: index });
            }
            self.apply();
        }
    }

    #[inline(always)]
    fn apply(&mut self) {
        let (entries, done) = (take(&mut self.unapplied), take(&mut self.proposed));
        self.act(Action::Apply(Apply { entries, done }));
    }
}

impl Core for Least {
    #[inline(always)]
    fn propose(&mut self, _: Instant, first_token: Token, commands: &[Bytes]) -> Result<(), Rejected> {
        let prev = self.last;
        let first = prev.next();
        let run = Run::commands(TERM, first, commands).ok_or(Rejected::Empty)?;
        let tokens = Tokens { first: first_token, count: run.count() };
        self.proposed.push(Done { first, tokens });
        for at in 0..self.others.len() {
            let entries = Few::one(run.clone());
            let body = Body::Append { prev: LogId::new(TERM, prev), commit: self.commit, entries };
            self.send(self.others[at].0, body);
        }
        self.append(run);
        Ok(())
    }

    #[inline(always)]
    fn step(&mut self, _: Instant, input: Input) -> Result<(), Rejected> {
        match input {
            Input::Receive { from, message } => match message.body {
                Body::Append { mut entries, .. } => {
                    if let Some(run) = take(&mut entries).into_iter().next() {
                        self.append(run);
                    }
                }
                Body::Appended { up_to } => {
                    if let Some((_, has)) = self.others.iter_mut().find(|(id, _)| *id == from) {
                        *has = up_to;
                    }
                    self.advance(up_to);
                }
                Body::Commit { commit } => {
                    self.commit = commit;
                    self.apply();
                }
                _ => {}
            },
            Input::Persisted(_) => {
                self.durable = self.last;
                if self.id != NodeId(1) {
                    self.send(NodeId(1), Body::Appended { up_to: self.last });
                } else if self.others.is_empty() {
                    self.advance(self.last);
                }
            }
            Input::Applied { up_to } => self.applied = up_to,
            _ => {}
        }
        Ok(())
    }

    #[inline(always)]
    fn poll(&mut self) -> Option<Action> {
        if self.taken == self.put {
            return None;
        }
        let at = self.taken % SLOTS;
        self.taken += 1;
        self.actions[at].take()
    }
}
