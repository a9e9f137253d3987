//! Requests in one node's recording: each is resolved once and correctly (T1), and a read sees what this node
//! acknowledged before the read began (R1).

use std::collections::BTreeMap;

use quorate_core::{
    Apply, Done, EntryKind, Index, Input, NodeId, Outcome, Raft, ReadKind, Run, Term, Token, Tokens,
};

use super::{
    known::{Contents, Known},
    log::Log,
};
use crate::check::{
    ghost::Wanted,
    violation::{Verdict, bail, ensure},
};

/// The kind of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Kind {
    /// A proposal, with its content hash.
    Proposal(u64),
    /// A read, with its minimum index.
    Read(u64),
    Change(Wanted),
    /// A leadership transfer, with its term.
    Transfer(u64),
}

/// The requests of one node.
#[derive(Default, Debug)]
pub(super) struct Requests {
    /// Accepted and unresolved requests, by token.
    open: BTreeMap<u64, Kind>,
    /// The highest index that any caller of this node knows to be committed.
    pub(super) floor: u64,
    /// The last term in which each node was seen to lead.
    leaders: BTreeMap<u64, u64>,
    contents: Contents,
    /// The number of unknown requests that were pending when the recording started midway.
    earlier: u64,
}

/// The requests in an input that the core has not yet accepted or rejected.
pub(super) struct Asked(Vec<(u64, Kind)>);

impl Requests {
    pub(super) fn new(contents: Contents, earlier: u64) -> Self {
        Self { contents, earlier, ..Self::default() }
    }

    /// Extracts the requests from an input.
    pub(super) fn ask(&self, input: &Input, raft: &Raft) -> Asked {
        Asked(match input {
            Input::Propose(proposal) => {
                let contents = contents(self.contents, &proposal.batch);
                proposal
                    .tokens()
                    .iter()
                    .map(|token| token.0)
                    .zip(contents.into_iter().map(Kind::Proposal))
                    .collect()
            }
            Input::Read { token, kind: ReadKind::AtLeast(Index(index)) } => {
                vec![(token.0, Kind::Read(*index))]
            }
            Input::Read { token, .. } => vec![(token.0, Kind::Read(self.floor))],
            Input::ChangeMembership { token, change } => {
                vec![(token.0, Kind::Change(Wanted::of(raft.membership(), change)))]
            }
            Input::TransferLeadership { token, .. } => vec![(token.0, Kind::Transfer(raft.term().0))],
            _ => Vec::new(),
        })
    }

    /// Records that the core accepted the requests.
    pub(super) fn take(&mut self, node: u64, Asked(requests): Asked, raft: &Raft) -> Verdict {
        for (token, kind) in requests {
            if let Kind::Change(wanted) = &kind {
                wanted.check_taken(node as usize, raft.membership())?;
            }
            let before = self.open.insert(token, kind);
            ensure!(
                before.is_none(),
                "contract",
                "rule 14: node {node} uses {token} for two pending requests. Give each its own"
            );
        }
        if let Some(NodeId(leader)) = raft.leader() {
            self.leaders.insert(leader, raft.term().0);
        }
        Ok(())
    }

    /// Returns how many of the `pending` requests are not reads, counting as many unknown ones as possible.
    pub(super) fn open(&self, pending: u64) -> u64 {
        let seen = self.open.values().filter(|kind| !matches!(kind, Kind::Read(_))).count() as u64;
        seen + self.earlier.min(pending.saturating_sub(seen))
    }

    /// Counts an unseen request as one from before the recording, if any of those remain.
    fn is_earlier(&mut self, seen: bool) -> bool {
        let earlier = !seen && self.earlier > 0;
        self.earlier -= u64::from(earlier);
        earlier
    }

    /// Checks that no request is pending.
    pub(super) fn all_resolved(&self, node: u64) -> Verdict {
        let first = self.open.first_key_value();
        ensure!(first.is_none(), "T1", "request {first:?} at node {node} was never resolved");
        Ok(())
    }

    /// Checks the proposals that complete with `apply`.
    pub(super) fn on_done(&mut self, node: u64, apply: &Apply, log: &Log, known: &Known) -> Verdict {
        let last = apply.last().0;
        for Done { first, tokens } in &apply.done {
            for (index, token) in (first.0..).zip(tokens.iter()) {
                ensure!(index <= last, "T1", "{token:?} completes at {index}, which was not applied");
                let asked = self.open.remove(&token.0);
                if self.is_earlier(asked.is_some()) {
                    self.floor = self.floor.max(index);
                    continue;
                }
                let Some(Kind::Proposal(content)) = asked else {
                    bail!("T1", "node {node} completes {token:?}, which is not a pending proposal");
                };
                let there = log.term_at(index).and_then(|term| known.content(index, term));
                ensure!(
                    there.is_none_or(|there| there == content),
                    "T1",
                    "{token:?} completes at {index}, but that entry holds another command"
                );
                self.floor = self.floor.max(index);
            }
        }
        Ok(())
    }

    /// Checks the outcome that a node reports for requests.
    pub(super) fn on_resolve(
        &mut self,
        node: u64,
        tokens: Tokens,
        outcome: Outcome,
        raft: &Raft,
        handed: u64,
        log: &Log,
    ) -> Verdict {
        for Token(token) in tokens.iter() {
            let kind = self.open.remove(&token);
            if self.is_earlier(kind.is_some()) {
                continue;
            }
            match (outcome, &kind) {
                (Outcome::Read { index: Index(index) }, Some(Kind::Read(floor))) => {
                    ensure!(
                        index >= *floor,
                        "R1",
                        "a read at node {node} sees up to {index}, but {floor} was requested or acknowledged \
                         before it began"
                    );
                    ensure!(
                        index <= handed,
                        "R1",
                        "a read at node {node} is served at {index}, but entries were emitted for applying \
                         only up to {handed}"
                    );
                    self.floor = self.floor.max(index);
                }
                (Outcome::Changed { index }, Some(Kind::Change(wanted))) => {
                    ensure!(
                        index <= raft.commit(),
                        "T1",
                        "change {token} is reported complete at {index}, which is not committed"
                    );
                    let (since, membership) = log.membership_at(index.0);
                    wanted.check_changed(token, index.0, since, membership)?;
                }
                (Outcome::Transferred { to }, Some(Kind::Transfer(term))) => {
                    let leads = raft.leader() == Some(to) && raft.term() > Term(*term)
                        || self.leaders.get(&to.0).is_some_and(|last| last > term);
                    ensure!(
                        leads,
                        "T1",
                        "transfer {token} is reported complete, but node {to} was not seen to lead"
                    );
                }
                (Outcome::Refused { .. }, Some(Kind::Read(_) | Kind::Transfer(_)))
                | (Outcome::Unknown, Some(_)) => {}
                (_, kind) => {
                    bail!("T1", "request {token} at node {node}, {kind:?}, ends as {outcome:?}");
                }
            }
        }
        Ok(())
    }
}

/// Returns the content hash of each command in a batch.
fn contents(contents: Contents, batch: &quorate_core::Batch) -> Vec<u64> {
    let run = Run::parse(Term(1), Index(1), batch.clone().into());
    run.map(|run| run.iter().map(|entry| contents.of(EntryKind::Command, entry.payload)).collect())
        .unwrap_or_default()
}
