//! Ghost state: a global history that exists only for checking, and is compared with the nodes after every
//! step.
//!
//! Each node's log is tracked twice: as issued (every write that the core emitted) and as durable (every
//! write that the disk completed). Each entry carries a hash chain over the log up to it, so comparing two
//! prefixes is one comparison. The committed log grows as leaders commit, and everything that a node commits,
//! applies or acknowledges is compared with it. Memberships are also read from the logs.
//!
//! The checks do not reuse the core's logic: `claims.rs` derives what a message depends on, and
//! `membership.rs` computes quorums.

mod check_quorum;
mod claims;
mod commit;
mod election;
mod image;
mod lease;
mod membership;
mod reads;
mod requests;
mod snapshot;
mod transfer;

use std::{collections::BTreeMap, sync::Arc};

use quorate_core::{Action, Body, HardState, LogId, Membership, Raft, RoleKind, Write};

use crate::{
    check::violation::{Verdict, ensure},
    report::stats::{Count, Counts},
};

use image::Image;
pub(crate) use membership::{Wanted, agree, check_succession, reached};
pub(crate) use reads::Exchange;
pub(crate) use requests::{Floor, Kind};

/// The ghost state of one node.
#[derive(Debug)]
struct Images {
    /// The in-memory log, including writes that are not yet durable.
    live: Image,
    /// The log on disk.
    durable: Image,
    durable_state: HardState,
    /// The newest snapshot on its disk.
    snapshot: u64,
    /// The values after the current process's previous step.
    term: u64,
    role: RoleKind,
    commit: u64,
    applied: u64,
    /// The membership in effect.
    membership: Arc<Membership>,
    /// Each peer's match index, while the node leads.
    matches: Vec<(u64, u64)>,
    stopped: bool,
}

/// The global history of a run.
#[derive(Debug)]
pub(crate) struct Ghost {
    nodes: Vec<Images>,
    /// The leader of each term.
    leaders: BTreeMap<u64, usize>,
    /// Each node's vote in each term, across restarts.
    votes: BTreeMap<(usize, u64), u64>,
    /// The hash chain seen at each index after the origin, for each term. Log Matching allows only one.
    known: Vec<Vec<(u64, u64)>>,
    /// The committed log.
    committed: Image,
    /// The highest index committed in each term.
    committed_in: BTreeMap<u64, u64>,
    requests: requests::Requests,
    heard: Vec<check_quorum::Heard>,
    reads: Vec<reads::Reads>,
    leases: Vec<lease::Lease>,
}

impl Ghost {
    /// Creates the ghost state for up to `nodes` nodes and an initial membership.
    pub(crate) fn new(nodes: usize, membership: Membership) -> Self {
        let membership = Arc::new(membership);
        let images = || Images {
            live: Image::new(Arc::clone(&membership)),
            durable: Image::new(Arc::clone(&membership)),
            durable_state: HardState::default(),
            snapshot: 0,
            term: 0,
            role: RoleKind::Follower,
            commit: 0,
            applied: 0,
            membership: Arc::clone(&membership),
            matches: Vec::new(),
            stopped: false,
        };
        Self {
            nodes: (0..nodes).map(|_| images()).collect(),
            leaders: BTreeMap::new(),
            votes: BTreeMap::new(),
            known: Vec::new(),
            committed: Image::new(Arc::clone(&membership)),
            committed_in: BTreeMap::new(),
            requests: requests::Requests::new(nodes),
            heard: vec![check_quorum::Heard::default(); nodes],
            reads: vec![reads::Reads::new(nodes); nodes],
            leases: vec![lease::Lease::new(nodes); nodes],
        }
    }

    /// Makes the committed log begin after the entry `origin`, which has no effect on any state.
    pub(crate) fn begin_after(mut self, origin: LogId) -> Self {
        self.committed.begin_after(origin);
        self
    }

    /// Records that a provisioned node's disk holds a snapshot at the origin.
    pub(crate) fn provision_origin(&mut self, slot: usize, origin: LogId) {
        let images = &mut self.nodes[slot];
        images.durable.begin_after(origin);
        images.durable_state.term = origin.term;
    }

    /// Sets a node's initial membership, which does not include the node if it joins later.
    pub(crate) fn provision(&mut self, slot: usize, membership: Membership) {
        self.nodes[slot].durable = Image::new(Arc::new(membership));
    }

    /// Checks the state that a starting node recovered from its disk.
    pub(crate) fn on_start(&mut self, slot: usize, raft: &Raft) -> Verdict {
        self.forget_open(slot);
        self.reads[slot].restart();
        self.heard[slot] = check_quorum::Heard::default();
        let images = &mut self.nodes[slot];
        images.live.clone_from(&images.durable);
        images.role = raft.role();
        images.term = raft.term().0;
        images.commit = raft.commit().0;
        images.applied = raft.handed().0;
        images.matches.clear();
        images.stopped = false;
        images.membership = Arc::clone(images.live.membership().1);
        let (n, last, state) = (slot + 1, images.live.last(), images.durable_state);
        ensure!(raft.last().index.0 == last, "D3", "node {n} recovered {} of {last} entries", raft.last());
        ensure!(raft.hard_state() == state, "D3", "node {n} recovered {:?}", raft.hard_state());
        ensure!(*raft.membership() == *images.membership, "M3", "node {n} recovered {:?}", raft.membership());
        self.check_prefix(slot, raft.commit().0)
    }

    /// Checks an action other than a write.
    pub(crate) fn on_action(
        &mut self,
        slot: usize,
        life: u64,
        raft: &Raft,
        action: &Action,
        counts: &mut Counts,
    ) -> Verdict {
        // After a storage failure, a node may only resolve requests and emit events.
        let silent = matches!(action, Action::Resolve { .. } | Action::Event(_));
        ensure!(
            silent || !self.nodes[slot].stopped,
            "D4",
            "node {} acts after its disk failed: {action:?}",
            slot + 1
        );
        match action {
            Action::Send { to, message } => {
                match message.body {
                    Body::Conflict { .. } => counts.bump(Count::Conflicts),
                    Body::TimeoutNow => counts.bump(Count::TimeoutNows),
                    _ => {}
                }
                self.check_claims(slot, *to, message)
            }
            Action::Apply(apply) => self.on_apply(slot, life, apply, counts),
            Action::Resolve { tokens, outcome } => {
                let follower = raft.role() != RoleKind::Leader;
                self.on_resolve(slot, life, *tokens, *outcome, follower, counts)
            }
            Action::Load(_) => {
                counts.bump(Count::Loads);
                Ok(())
            }
            Action::Restore(snapshot) => self.on_restore(slot, snapshot),
            Action::SendSnapshot(send) => {
                counts.bump(Count::SnapshotsSent);
                self.on_send_snapshot(slot, send)
            }
            Action::Write(_) | Action::Event(_) => Ok(()),
        }
    }

    /// A node has issued a write. `is_change` is set if the input requested a membership change.
    pub(crate) fn on_write(
        &mut self,
        slot: usize,
        raft: &Raft,
        write: &Write,
        is_change: bool,
        counts: &mut Counts,
    ) -> Verdict {
        let n = slot + 1;
        let leads = self.nodes[slot].role == RoleKind::Leader && raft.role() == RoleKind::Leader;
        let leads_on = leads && raft.term().0 == self.nodes[slot].term;
        if let Some(rebase) = write.rebase.as_deref() {
            self.check_rebase(slot, rebase, leads_on, counts)?;
        }
        if let Some(from) = write.truncate {
            counts.bump(Count::Truncations);
            ensure!(!leads_on, "S3", "node {n} truncates its log at {from} in the term that it leads");
            let committed = self.nodes[slot].commit;
            ensure!(from.0 > committed, "S6", "node {n} truncates {from}, which it knows to be committed");
        }
        let images = &mut self.nodes[slot];
        let before = images.live.last();
        images.live.change(write, &self.committed)?;
        let Some(first) = write.entries.first().map(|run| run.first().0) else { return Ok(()) };
        ensure!(first <= before + 1, "S9", "node {n} writes {first} after {before}");
        self.check_matching(slot, first, raft.term().0)?;
        self.check_memberships(slot, first, raft, leads_on && is_change, counts)
    }

    /// Checks Log Matching against every log that has ever existed (S4).
    fn check_matching(&mut self, slot: usize, first: u64, term: u64) -> Verdict {
        let n = slot + 1;
        let live = &self.nodes[slot].live;
        let mut before = live.get(first - 1).map_or(0, |info| info.term);
        for index in first..=live.last() {
            let Some(info) = live.get(index) else { break };
            ensure!(info.term <= term, "S9", "node {n} appends an entry of a later term");
            ensure!(before <= info.term, "S9", "in the log of node {n} terms decrease at {index}");
            before = info.term;
            ensure!(index > self.committed.base(), "S6", "node {n} appends {index}, which precedes the log");
            let at = (index - self.committed.base()) as usize;
            if self.known.len() <= at {
                self.known.resize_with(at + 1, Vec::new);
            }
            match self.known[at].iter().find(|(term, _)| *term == info.term) {
                None => self.known[at].push((info.term, info.chain)),
                Some((term, chain)) => ensure!(
                    *chain == info.chain,
                    "S4",
                    "node {n} has an entry {index} of term {term} whose contents or predecessors differ from \
                     another node's"
                ),
            }
        }
        Ok(())
    }

    /// Records a durable write. `snapshot` is the index of the disk's newest snapshot.
    pub(crate) fn on_durable(&mut self, slot: usize, write: &Write, snapshot: u64) -> Verdict {
        let images = &mut self.nodes[slot];
        if let Some(state) = write.hard_state {
            ensure!(
                state.term >= images.durable_state.term,
                "S7",
                "the durable term of node {} goes back from {} to {}",
                slot + 1,
                images.durable_state.term,
                state.term
            );
            images.durable_state = state;
            if let Some(vote) = state.vote {
                self.note_vote(slot, state.term.0, vote.0)?;
            }
        }
        let images = &mut self.nodes[slot];
        images.durable.change(write, &self.committed)?;
        self.on_durable_snapshot(slot, snapshot)
    }

    /// Checks a node's state after a step.
    pub(crate) fn after_step(
        &mut self,
        slot: usize,
        raft: &Raft,
        wrote: bool,
        counts: &mut Counts,
    ) -> Verdict {
        let n = slot + 1;
        let (term, role, commit) = (raft.term().0, raft.role(), raft.commit().0);
        let images = &self.nodes[slot];
        ensure!(term >= images.term, "S7", "the term of node {n} goes back from {} to {term}", images.term);
        ensure!(
            commit >= images.commit,
            "S7",
            "the commit index of node {n} goes back from {} to {commit}",
            images.commit
        );
        let last = images.live.last();
        ensure!(raft.last().index.0 == last, "S9", "node {n} has {} but wrote up to {last}", raft.last());
        ensure!(commit <= last, "S9", "node {n} commits {commit}, but its log ends at {last}");
        if wrote {
            let (since, membership) = images.live.membership();
            ensure!(
                *raft.membership() == **membership,
                "M3",
                "node {n} uses {:?}, but its log holds {membership:?} since {since}",
                raft.membership()
            );
        }
        let elected = role == RoleKind::Leader && (images.role != role || images.term != term);
        if images.role != role || images.term != term {
            match role {
                RoleKind::PreCandidate => counts.bump(Count::PreCandidacies),
                RoleKind::Candidate => counts.bump(Count::Candidacies),
                RoleKind::Follower | RoleKind::Leader => {}
            }
        }
        if elected {
            counts.bump(Count::Elections);
            self.on_elected(slot, raft, counts)?;
        }
        if commit > self.nodes[slot].commit {
            self.on_commit(slot, raft, counts)?;
        }
        if role == RoleKind::Leader {
            self.check_leader(slot, raft)?;
        }
        let images = &mut self.nodes[slot];
        (images.term, images.role, images.commit) = (term, role, commit);
        if wrote {
            images.membership = Arc::clone(images.live.membership().1);
        }
        Ok(())
    }

    /// Records that the node has been told of a storage failure.
    pub(crate) fn on_disk_failed(&mut self, slot: usize) {
        self.nodes[slot].stopped = true;
    }

    // ---- queries ----

    /// Returns the cluster's commit index.
    pub(crate) const fn committed(&self) -> u64 {
        self.committed.last()
    }

    /// The latest membership that is committed.
    pub(crate) fn membership(&self) -> &Membership {
        self.committed.membership().1
    }

    /// Returns every membership that could take effect after the faults end: the latest committed one, and
    /// any later one in any log.
    pub(crate) fn possible_memberships(&self) -> Vec<Arc<Membership>> {
        let (since, latest) = self.committed.membership();
        let mut all = vec![Arc::clone(latest)];
        for image in self.nodes.iter().flat_map(|images| [&images.live, &images.durable]) {
            for (_, membership) in image.memberships_after(since) {
                if !all.contains(membership) {
                    all.push(Arc::clone(membership));
                }
            }
        }
        all
    }

    /// Returns the committed log's hash chain at `index`.
    pub(crate) fn state_at(&self, index: u64) -> Option<u64> {
        self.committed.get(index).map(|info| info.chain)
    }
}
