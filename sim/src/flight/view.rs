//! One node's state as its recording shows it, with the checks on its issued and durable logs.
//!
//! Several steps may lie between two polls that empty the action queue, and a recording does not say which
//! step emitted an action. Actions are therefore checked against the whole batch, leniently enough to avoid
//! false positives.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use quorate_core::{
    Action, Body, Config, HardState, Index, Input, Membership, Message, NodeId, Raft, Rebase, Recovered,
    RoleKind, Write,
};

use super::{known::Known, log::Log, requests::Requests};
use crate::check::{
    ghost::{agree, check_succession},
    violation::{Verdict, ensure},
};

/// The checker's state for one node.
#[derive(Debug)]
pub(super) struct View {
    pub(super) node: u64,
    pub(super) config: Config,
    /// The in-memory log, including writes that are not yet durable.
    pub(super) live: Log,
    /// The log known to be on disk.
    pub(super) durable: Log,
    state: HardState,
    pub(super) durable_state: HardState,
    /// Every term that has been durable, with the vote in it.
    pub(super) durable_votes: BTreeMap<u64, Option<NodeId>>,
    /// The highest durable index while each term was durable.
    pub(super) durable_in: BTreeMap<u64, u64>,
    /// Writes issued but not known to be durable.
    pub(super) writes: VecDeque<Write>,
    /// The newest durable snapshot.
    pub(super) snapshot: u64,
    pub(super) term: u64,
    pub(super) role: RoleKind,
    pub(super) commit: u64,
    /// The values when the action queue was last empty.
    settled_commit: u64,
    pub(super) settled_membership: Arc<Membership>,
    /// The last index handed to the state machine.
    pub(super) handed: u64,
    /// Unapplied batches, as last index and size in bytes.
    pub(super) applying: VecDeque<(u64, usize)>,
    /// The terms that it led.
    pub(super) led: BTreeSet<u64>,
    /// The nodes that granted their votes in the current term.
    grants: BTreeSet<u64>,
    pub(super) acked: BTreeMap<u64, u64>,
    /// The last earlier term that had acknowledgements, and those. Its last decisions may not be checked yet.
    pub(super) acked_before: (u64, BTreeMap<u64, u64>),
    pub(super) matches: BTreeMap<u64, u64>,
    /// Terms won since the action queue was last empty.
    elections: Vec<u64>,
    pub(super) decisions: Vec<Decision>,
    pub(super) stopped: bool,
    pub(super) requests: Requests,
    /// State from before a recording that starts midway.
    unseen: Unseen,
}

/// What a recording that starts midway does not show. It is assumed to be correct.
#[derive(Clone, Copy, Default, Debug)]
struct Unseen {
    /// Writes up to this sequence number were issued and may not be durable.
    writes: Option<u64>,
    /// Votes in this term may have been granted earlier.
    votes: Option<u64>,
}

/// An advance of the commit index.
#[derive(Clone, Copy, Debug)]
pub(super) struct Decision {
    pub(super) term: u64,
    pub(super) after: u64,
    pub(super) commit: u64,
    /// Whether the node led before the step. `leads` is the same after it.
    pub(super) led: bool,
    pub(super) leads: bool,
}

impl View {
    /// Creates the view of a node that starts from its store.
    pub(super) fn start(
        config: &Config,
        recovered: &Recovered,
        raft: &Raft,
        known: &mut Known,
    ) -> Result<Self, crate::check::violation::Broken> {
        let (node, state, log) = (config.id.0, recovered.hard_state, Log::of(recovered));
        if let Some(vote) = state.vote {
            known.note_vote(node, state.term.0, vote.0)?;
        }
        let commit = raft.commit().0;
        known.note_commit(node, &log, 0, commit)?;
        Ok(Self {
            node,
            config: config.clone(),
            durable: log.clone(),
            state,
            durable_state: state,
            durable_votes: [(state.term.0, state.vote)].into(),
            durable_in: [(state.term.0, log.last())].into(),
            writes: VecDeque::new(),
            snapshot: recovered.snapshot.as_ref().map_or(0, |snapshot| snapshot.last.index.0),
            term: state.term.0,
            role: raft.role(),
            commit,
            settled_commit: commit,
            settled_membership: Arc::clone(log.membership().1),
            handed: raft.handed().0,
            applying: VecDeque::new(),
            led: BTreeSet::new(),
            grants: BTreeSet::new(),
            acked: BTreeMap::new(),
            acked_before: (0, BTreeMap::new()),
            matches: BTreeMap::new(),
            elections: Vec::new(),
            decisions: Vec::new(),
            stopped: false,
            requests: Requests::new(known.contents, 0),
            unseen: Unseen::default(),
            live: log,
        })
    }

    /// Creates the view for a recording that starts midway. Pending writes are assumed to be durable.
    pub(super) fn midway(raft: &Raft, known: &mut Known) -> Result<Self, crate::check::violation::Broken> {
        let mut view = Self::start(raft.config(), &raft.as_recovered(), raft, known)?;
        let (status, (issued, durable)) = (raft.status(), raft.writes());
        view.requests = Requests::new(known.contents, status.pending);
        view.stopped = status.stopped;
        view.unseen.writes = (durable < issued).then_some(issued.0);
        view.unseen.votes = Some(view.term);
        if view.role == RoleKind::Leader {
            view.led.insert(view.term);
            view.acked = raft.progress().map(|peer| (peer.id.0, peer.match_index.0)).collect();
            view.matches.clone_from(&view.acked);
            known.note_leader(view.node, view.term, &view.live)?;
        }
        Ok(view)
    }

    /// Checks that nothing went backwards across a gap within an incarnation (S7).
    pub(super) fn check_gap(&self, later: &Self) -> Verdict {
        let forth = later.term >= self.term && later.commit >= self.commit && later.handed >= self.handed;
        ensure!(
            forth,
            "S7",
            "node {} had term {}, commit {} and apply index {} before a gap, but term {}, commit {} and \
             apply index {} after it",
            self.node,
            self.term,
            self.commit,
            self.handed,
            later.term,
            later.commit,
            later.handed
        );
        Ok(())
    }

    /// Checks what the next incarnation recovers (D3). `complete` is set if this one was recorded to its end.
    pub(super) fn check_next_life(&self, recovered: &Recovered, complete: bool) -> Verdict {
        if self.unseen.writes.is_some() {
            // The durable state is unknown.
            return Ok(());
        }
        let (n, found, state) = (self.node, Log::of(recovered), recovered.hard_state);
        let (mut log, mut issued) = (self.durable.clone(), self.durable_state);
        let mut between = found == log && state == issued;
        for write in &self.writes {
            log.change(write)?;
            issued = write.hard_state.unwrap_or(issued);
            between |= found == log && state == issued;
        }
        ensure!(
            between || !complete,
            "D3",
            "node {n} recovered {state:?} and a log up to {}, which is not between its durable state ({:?}, \
             {}) and its issued state",
            recovered.last,
            self.durable_state,
            self.durable.last()
        );
        let kept = state.term > self.durable_state.term
            || state.term == self.durable_state.term
                && (self.durable_state.vote.is_none() || state.vote == self.durable_state.vote);
        ensure!(kept, "D3", "node {n} recovered {state:?}, though {:?} was durable", self.durable_state);
        // The commit index may already cover entries that replace durable ones.
        let replaced_from = self.writes.iter().filter_map(|write| match write.rebase.as_deref() {
            Some(Rebase::Install(snapshot)) => Some(snapshot.last.index),
            _ => write.truncate,
        });
        let untruncated = replaced_from.map(|from| from.0.saturating_sub(1));
        let safe = untruncated.fold(self.commit.min(self.durable.last()), u64::min);
        ensure!(
            found.agrees(&self.durable, safe),
            "D3",
            "node {n} recovered a log up to {} that lacks durable, committed entries up to {safe}",
            found.last()
        );
        Ok(())
    }

    /// Records an input that the core accepted.
    pub(super) fn on_taken(&mut self, input: &InputSummary, raft: &Raft) {
        if raft.term().0 != self.term {
            self.grants.clear();
            if !self.acked.is_empty() {
                self.acked_before = (self.term, std::mem::take(&mut self.acked));
            }
            self.matches.clear();
        }
        match *input {
            InputSummary::Granted { by, term } if term == raft.term().0 => {
                self.grants.insert(by);
            }
            InputSummary::Acked { by, term, up_to } if term == raft.term().0 => {
                let most = self.acked.entry(by).or_insert(0);
                *most = up_to.max(*most);
            }
            InputSummary::Applied(up_to) => {
                while self.applying.front().is_some_and(|(last, _)| *last <= up_to) {
                    self.applying.pop_front();
                }
            }
            InputSummary::Snapshot(index) => self.snapshot = self.snapshot.max(index),
            InputSummary::Failed => self.stopped = true,
            InputSummary::Granted { .. }
            | InputSummary::Acked { .. }
            | InputSummary::Persisted(_)
            | InputSummary::Else => {}
        }
    }

    /// Checks the node's state after a step.
    pub(super) fn after_step(&mut self, raft: &Raft) -> Verdict {
        let (n, term, role, commit) = (self.node, raft.term().0, raft.role(), raft.commit().0);
        ensure!(term >= self.term, "S7", "the term of node {n} goes back from {} to {term}", self.term);
        ensure!(
            commit >= self.commit,
            "S7",
            "the commit index of node {n} goes back from {} to {commit}",
            self.commit
        );
        let (led, leads) = (self.role == RoleKind::Leader && self.term == term, role == RoleKind::Leader);
        if leads && !led {
            self.check_elected(raft)?;
            self.led.insert(term);
            self.elections.push(term);
        }
        if commit > self.commit {
            self.decisions.push(Decision { term, after: self.commit, commit, led, leads });
        }
        (self.term, self.role, self.commit) = (term, role, commit);
        Ok(())
    }

    fn check_elected(&self, raft: &Raft) -> Verdict {
        let (n, term, state) = (self.node, raft.term().0, raft.hard_state());
        ensure!(
            state.vote == Some(NodeId(n)),
            "S9",
            "node {n} leads term {term}, but did not vote for itself"
        );
        ensure!(self.durable_state == state, "D1", "node {n} leads term {term}, but its vote is not durable");
        let voted = |slot: usize| slot as u64 + 1 == n || self.grants.contains(&(slot as u64 + 1));
        ensure!(
            self.unseen.votes == Some(term) || agree(raft.membership(), voted),
            "S1",
            "node {n} leads term {term} by its own vote and those of {:?}, which is not a quorum of {:?}",
            self.grants,
            raft.membership()
        );
        Ok(())
    }

    /// Checks and records an issued write.
    pub(super) fn on_write(&mut self, write: &Write, raft: &Raft, known: &mut Known) -> Verdict {
        let n = self.node;
        if let Some(state) = write.hard_state {
            let before = self.state;
            ensure!(
                state.term >= before.term,
                "S7",
                "the term that node {n} writes goes back from {} to {}",
                before.term,
                state.term
            );
            let changed = state.term == before.term && before.vote.is_some() && state.vote != before.vote;
            ensure!(!changed, "S2", "node {n} writes another vote in one term: {before:?}, then {state:?}");
            self.state = state;
        }
        let term = self.state.term.0;
        if let Some(rebase) = write.rebase.as_deref() {
            self.check_rebase(rebase, known)?;
        }
        if let Some(from) = write.truncate {
            let leads = self.led.contains(&term);
            ensure!(!leads, "S3", "node {n} truncates its log at {from} in term {term}, which it leads");
            let committed = self.settled_commit;
            ensure!(from.0 > committed, "S6", "node {n} truncates {from}, which it knows to be committed");
        }
        self.live.change(write)?;
        let Some(first) = write.entries.first().map(|run| run.first().0) else { return Ok(()) };
        let mut before = self.live.term_at(first - 1);
        for run in &write.entries {
            ensure!(
                run.term().0 <= term,
                "S9",
                "node {n} appends an entry of term {} in term {term}",
                run.term()
            );
            known.note_run(n, before, run)?;
            before = Some(run.term().0);
        }
        self.check_memberships(first, term, raft)
    }

    /// Checks the membership entries written from index `first` onwards (M1, M2, M4).
    fn check_memberships(&self, first: u64, term: u64, raft: &Raft) -> Verdict {
        let (n, commit) = (self.node, raft.commit().0);
        for (index, membership) in self.live.memberships_after(first - 1) {
            let (before, old) = self.live.membership_at(index - 1);
            let own = self.led.contains(&term) && self.live.term_at(*index) == Some(term);
            // A node that joined later was provisioned with a newer membership than the one in entry 1.
            if *index > 1 || own {
                check_succession(n as usize, *index, old, membership)?;
            }
            // Entry 1 repeats the initial membership.
            if !own || *index == 1 {
                continue;
            }
            ensure!(
                before <= commit,
                "M1",
                "node {n} appends a membership at {index} while the one at {before} is not committed"
            );
            let settled = self.live.term_at(commit) == Some(term) || commit < self.live.base();
            ensure!(
                settled,
                "M4",
                "node {n} appends a membership at {index} before it has committed anything in term {term}"
            );
        }
        Ok(())
    }

    /// Checks a compaction or snapshot installation (P1 to P3).
    fn check_rebase(&self, rebase: &Rebase, known: &Known) -> Verdict {
        let n = self.node;
        let (Rebase::Compact(snapshot) | Rebase::Install(snapshot)) = rebase;
        let (last, index) = (snapshot.last, snapshot.last.index.0);
        let committed = known.committed_term(index).is_none_or(|term| term == last.term.0);
        ensure!(
            committed,
            "P1",
            "node {n} starts its log after {last}, which is not the committed entry at that index"
        );
        match rebase {
            Rebase::Compact(_) => {
                ensure!(
                    index <= self.handed,
                    "P3",
                    "node {n} compacts up to {index}, which it hasn't applied"
                );
                ensure!(
                    index <= self.snapshot,
                    "P3",
                    "node {n} compacts up to {index}, but its newest durable snapshot is at {}",
                    self.snapshot
                );
                let (since, there) = self.live.membership_at(index);
                let same = index < self.live.base() || snapshot.membership == **there;
                ensure!(
                    same,
                    "P1",
                    "node {n} compacts up to {last} with a membership that differs from the one at {since}"
                );
            }
            Rebase::Install(_) => {
                let leads = self.led.contains(&self.state.term.0);
                ensure!(!leads, "S3", "node {n} replaces its log up to {last} in the term that it leads");
                ensure!(
                    index > self.settled_commit,
                    "P2",
                    "node {n} installs {last} although its commit index is {}",
                    self.settled_commit
                );
                let matches = self.live.term_at(index) == Some(last.term.0);
                ensure!(
                    !matches,
                    "P2",
                    "node {n} installs {last} and discards a log that contains that entry"
                );
            }
        }
        Ok(())
    }

    /// Marks the writes up to `seq` as durable, and calls `each` for each of them.
    pub(super) fn on_persisted(
        &mut self,
        seq: u64,
        known: &mut Known,
        mut each: impl FnMut(&Write) -> Verdict,
    ) -> Verdict {
        while self.writes.front().is_some_and(|write| write.seq().0 <= seq)
            && let Some(write) = self.writes.pop_front()
        {
            let n = self.node;
            if let Some(state) = write.hard_state {
                let before = self.durable_state.term;
                ensure!(
                    state.term >= before,
                    "S7",
                    "the durable term of node {n} goes back from {before} to {}",
                    state.term
                );
                self.durable_state = state;
                self.durable_votes.insert(state.term.0, state.vote);
                if let Some(vote) = state.vote {
                    known.note_vote(n, state.term.0, vote.0)?;
                }
            }
            if let Some(Rebase::Install(snapshot)) = write.rebase.as_deref() {
                self.snapshot = self.snapshot.max(snapshot.last.index.0);
            }
            self.durable.change(&write)?;
            let most = self.durable_in.entry(self.durable_state.term.0).or_insert(0);
            *most = self.durable.last().max(*most);
            each(&write)?;
        }
        self.unseen.writes = self.unseen.writes.filter(|issued| *issued > seq);
        Ok(())
    }

    /// Runs the checks that need an empty action queue, when all writes have been seen.
    pub(super) fn settle(&mut self, raft: &Raft, known: &mut Known) -> Verdict {
        let (n, last, commit) = (self.node, self.live.last(), raft.commit().0);
        ensure!(raft.last().index.0 == last, "S9", "node {n} has {} but wrote up to {last}", raft.last());
        ensure!(commit <= last, "S9", "node {n} commits {commit}, but its log ends at {last}");
        let (since, membership) = self.live.membership();
        ensure!(
            raft.membership() == &**membership,
            "M3",
            "node {n} uses {:?}, but its log holds {membership:?} since {since}",
            raft.membership()
        );
        for term in std::mem::take(&mut self.elections) {
            known.note_leader(n, term, &self.live)?;
            let (since, membership) = self.live.membership();
            // A node being removed may have to lead to commit its own removal, without counting its own vote
            // (dissertation 4.2.2).
            let (_, before) = self.live.membership_at(since.max(1) - 1);
            let voter = membership.is_voter(NodeId(n)) || before.is_voter(NodeId(n));
            ensure!(voter, "M5", "node {n} leads term {term}, but is not a voter in {membership:?}");
        }
        for decision in std::mem::take(&mut self.decisions) {
            self.check_decision(decision, known)?;
        }
        if raft.role() == RoleKind::Leader {
            self.check_leader(raft)?;
        }
        self.settled_commit = commit;
        self.settled_membership = Arc::clone(self.live.membership().1);
        Ok(())
    }

    /// Returns whether the node's in-memory log is durable up to `index`.
    pub(super) fn durable_up_to(&self, index: u64) -> bool {
        self.durable.agrees(&self.live, index)
    }
}

/// What the checks need to know about an input after the core has consumed it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum InputSummary {
    Granted {
        by: u64,
        term: u64,
    },
    Acked {
        by: u64,
        term: u64,
        up_to: u64,
    },
    Persisted(u64),
    Applied(u64),
    /// A durable snapshot.
    Snapshot(u64),
    Failed,
    Else,
}

impl InputSummary {
    pub(super) fn of(input: &Input) -> Self {
        match input {
            Input::Receive { from, message: Message { term, body } } => match body {
                Body::VoteReply { granted: true, .. } => Self::Granted { by: from.0, term: term.0 },
                Body::Appended { up_to } => Self::Acked { by: from.0, term: term.0, up_to: up_to.0 },
                _ => Self::Else,
            },
            Input::Persisted(receipt) => Self::Persisted(receipt.seq().0),
            Input::Applied { up_to: Index(up_to) } => Self::Applied(*up_to),
            Input::Compact { snapshot, .. } => Self::Snapshot(snapshot.0),
            Input::StorageFailed => Self::Failed,
            _ => Self::Else,
        }
    }
}

/// Returns whether an action is allowed after a storage failure (D4).
pub(super) const fn is_silent(action: &Action) -> bool {
    matches!(action, Action::Resolve { .. } | Action::Event(_))
}
