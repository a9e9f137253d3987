//! A model of a node's durable state: hard state, log, snapshots and optionally the applied state.

use std::collections::VecDeque;

use quorate_core::{
    Few, HardState, Incarnation, Index, Load, Loaded, LogId, Membership, Rebase, Recovered, Run, Snapshot,
    TermStart, Write,
    driver::{History, Position},
};

use crate::{
    check::violation::{Verdict, bail},
    workload::State,
};

/// A snapshot's metadata and contents.
#[derive(Clone, Debug)]
pub(crate) struct StoredSnapshot {
    pub(crate) of: Snapshot,
    pub(crate) state: u64,
    /// The state machine's own snapshot.
    pub(crate) body: State,
}

/// Snapshots kept per disk, enough for the one the core knows and a newer one it has not been told of.
const KEPT: usize = 3;

/// Acknowledged data failed its checksum.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Damaged;

/// A sync failed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SyncFailed;

/// Number of writes that a faulty disk can roll back.
const PAST: usize = 64;

#[derive(Clone, Debug)]
pub(crate) struct Disk {
    pub(crate) hard_state: HardState,
    base: LogId,
    base_membership: Membership,
    log: Vec<Run>,
    /// Snapshots taken or installed here, oldest first.
    snapshots: Vec<StoredSnapshot>,
    /// Snapshots received but not yet installed.
    staged: Vec<StoredSnapshot>,
    incarnation: u64,
    /// The index up to which the applied state is durable.
    pub(crate) applied: u64,
    /// What a driver stores besides the log.
    pub(crate) commit_hint: Index,
    history: Option<History>,
    /// Every position that the history has had.
    positions: Vec<Position>,
    rotten: bool,
    /// The next sync fails.
    fails: bool,
    /// A sync has failed since the process started, so later successes cannot be trusted.
    failed: bool,
    /// Undo records for the latest writes, if the disk may lose acknowledged data.
    past: Option<VecDeque<Past>>,
}

#[derive(Clone, Debug)]
struct Past {
    hard_state: HardState,
    /// The previous log base and snapshots, if the write moved the base.
    before: Option<(LogId, Membership, Vec<StoredSnapshot>)>,
    /// The number of runs that the write left unchanged. `rest` holds those that followed.
    same: usize,
    rest: Vec<Run>,
}

impl Disk {
    /// Creates the empty disk of a new node.
    pub(crate) const fn new(membership: Membership) -> Self {
        Self {
            hard_state: HardState { term: quorate_core::Term(0), vote: None },
            base: LogId::ZERO,
            base_membership: membership,
            log: Vec::new(),
            snapshots: Vec::new(),
            staged: Vec::new(),
            incarnation: 0,
            applied: 0,
            commit_hint: Index(0),
            history: None,
            positions: Vec::new(),
            rotten: false,
            fails: false,
            failed: false,
            past: None,
        }
    }

    /// Gives an empty disk a snapshot at `last` that holds the initial state `body`.
    pub(crate) fn seed(&mut self, last: LogId, body: State) {
        let of = Snapshot { last, membership: self.base_membership.clone() };
        self.hard_state.term = last.term;
        self.base = last;
        self.snapshots.push(StoredSnapshot { of, state: 0, body });
    }

    /// Allows the disk to lose acknowledged writes.
    pub(crate) fn may_forget(&mut self) {
        self.past = Some(VecDeque::new());
    }

    /// Commits writes in one transaction.
    ///
    /// # Errors
    /// Fails if the sync fails, which leaves durability unknown. There is no retry, because a later sync can
    /// succeed without persisting what the failed one lost.
    pub(crate) fn commit(&mut self, writes: &[Write]) -> Result<Verdict, SyncFailed> {
        if self.fails {
            return Err(SyncFailed);
        }
        Ok(writes.iter().try_for_each(|write| self.apply(write)))
    }

    /// Applies one write atomically.
    pub(crate) fn apply(&mut self, write: &Write) -> Verdict {
        self.remember(write);
        self.hard_state = write.hard_state.unwrap_or(self.hard_state);
        match write.rebase.as_deref() {
            Some(Rebase::Compact(snapshot)) => {
                self.remove_up_to(snapshot.last.index);
                self.begin_after(snapshot);
            }
            Some(Rebase::Install(snapshot)) => {
                let Some(at) = self.staged.iter().position(|stored| stored.of == *snapshot) else {
                    bail!("P3", "the snapshot at {} is installed without being staged", snapshot.last);
                };
                let stored = self.staged.remove(at);
                self.add_snapshot(stored);
                self.log.clear();
                self.begin_after(snapshot);
            }
            None => {}
        }
        if let Some(from) = write.truncate {
            let kept = self.log.partition_point(|run| run.last() < from);
            let cut = self.log.get(kept).and_then(|run| run.ending_before(from));
            self.log.truncate(kept);
            self.log.extend(cut);
        }
        self.log.extend(write.entries.iter().cloned());
        Ok(())
    }

    /// Saves an undo record for `write`, if the disk may lose it.
    fn remember(&mut self, write: &Write) {
        let Some(past) = &mut self.past else { return };
        let rebases = write.rebase.is_some();
        let before = rebases.then(|| (self.base, self.base_membership.clone(), self.snapshots.clone()));
        let kept = |from| self.log.partition_point(|run| run.last() < from);
        let same = if rebases { 0 } else { write.truncate.map_or(self.log.len(), kept) };
        past.truncate(PAST - 1);
        past.push_front(Past { hard_state: self.hard_state, before, same, rest: self.log[same..].to_vec() });
    }

    fn remove_up_to(&mut self, base: Index) {
        let gone = self.log.partition_point(|run| run.last() <= base);
        self.log.drain(..gone);
        if let Some(first) = self.log.first_mut()
            && let Some(rest) = first.starting_at(base.next())
        {
            *first = rest;
        }
    }

    fn begin_after(&mut self, snapshot: &Snapshot) {
        self.base = snapshot.last;
        self.base_membership = snapshot.membership.clone();
    }

    fn last(&self) -> LogId {
        self.log.last().map_or(self.base, Run::last_id)
    }

    fn term_at(&self, index: Index) -> Option<quorate_core::Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        let run = self.log.get(self.log.partition_point(|run| run.last() < index))?;
        (run.first() <= index).then_some(run.term())
    }

    // ---- a driver's history ----

    pub(crate) fn history(&self) -> History {
        self.history.clone().unwrap_or_default()
    }

    pub(crate) fn set_history(&mut self, history: History) {
        self.positions.extend(history.position());
        self.history = Some(history);
    }

    /// Returns whether the history on this disk was ever at `position`.
    pub(crate) fn has_had(&self, position: Position) -> bool {
        self.positions.contains(&position)
    }

    // ---- snapshots ----

    /// The index of the newest snapshot; 0 without one.
    pub(crate) fn newest(&self) -> u64 {
        self.snapshots.last().map_or(0, |stored| stored.of.last.index.0)
    }

    /// Returns the snapshot whose last entry is `last`.
    pub(crate) fn snapshot_at(&self, last: LogId) -> Option<&StoredSnapshot> {
        self.snapshots.iter().find(|stored| stored.of.last == last)
    }

    /// Returns the newest snapshot.
    pub(crate) fn newest_snapshot(&self) -> Option<&StoredSnapshot> {
        self.snapshots.last()
    }

    /// Returns the contents of the snapshot at `index`.
    pub(crate) fn newest_body(&self, index: u64) -> Option<State> {
        let stored = self.snapshots.iter().rev().find(|stored| stored.of.last.index.0 == index)?;
        Some(stored.body.clone())
    }

    /// Stores the state at `index` as a snapshot, unless a newer one exists.
    pub(crate) fn take_snapshot(&mut self, index: Index, state: u64, body: State) {
        if index.0 <= self.newest() || index <= self.base.index {
            return;
        }
        let Some(term) = self.term_at(index) else { return };
        let memberships = self.log.iter().take_while(|run| run.first() <= index).flat_map(Run::memberships);
        let membership = memberships.filter(|(at, _)| *at <= index).last().map(|(_, membership)| membership);
        let membership = membership.unwrap_or_else(|| self.base_membership.clone());
        self.add_snapshot(StoredSnapshot {
            of: Snapshot { last: LogId::new(term, index), membership },
            state,
            body,
        });
    }

    fn add_snapshot(&mut self, stored: StoredSnapshot) {
        if stored.of.last.index.0 > self.newest() {
            self.snapshots.push(stored);
        }
        let many = self.snapshots.len().saturating_sub(KEPT);
        self.snapshots.drain(..many);
    }

    /// Stages a fully received snapshot, which may be a duplicate.
    pub(crate) fn stage(&mut self, stored: StoredSnapshot) {
        self.staged.push(stored);
    }

    /// Discards one staged copy of a snapshot.
    pub(crate) fn unstage(&mut self, last: LogId) {
        if let Some(at) = self.staged.iter().position(|stored| stored.of.last == last) {
            self.staged.swap_remove(at);
        }
    }

    // ---- faults ----

    /// Makes the next sync fail.
    pub(crate) const fn fail(&mut self) {
        (self.fails, self.failed) = (true, true);
    }

    /// Returns whether a sync has failed since the process started.
    pub(crate) const fn has_failed(&self) -> bool {
        self.failed
    }

    /// Rolls back up to `writes` acknowledged writes. Returns `false` if none was rolled back.
    pub(crate) fn forget(&mut self, writes: usize) -> bool {
        let Some(past) = &mut self.past else { return false };
        let count = writes.min(past.len());
        for Past { hard_state, before, same, rest } in past.drain(..count) {
            self.hard_state = hard_state;
            self.log.truncate(same);
            self.log.extend(rest);
            if let Some((base, membership, snapshots)) = before {
                (self.base, self.base_membership, self.snapshots) = (base, membership, snapshots);
            }
        }
        count > 0
    }

    /// Corrupts the disk permanently.
    pub(crate) const fn rot(&mut self) {
        self.rotten = true;
    }

    pub(crate) const fn is_rotten(&self) -> bool {
        self.rotten
    }

    // ---- reading ----

    /// Returns the store's current incarnation.
    pub(crate) const fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Returns whether `write` belongs to an earlier incarnation and must be rejected (contract rule 7).
    pub(crate) fn is_stale(&self, write: &Write) -> bool {
        write.receipt().incarnation() != Incarnation(self.incarnation)
    }

    /// Opens the store as a new incarnation. The state machine resumes from its own durable state if the log
    /// continues from there, and otherwise from the newest snapshot.
    ///
    /// # Errors
    /// Fails if acknowledged data is corrupt. Unlike a torn tail, it is not truncated, and the node stays
    /// down.
    pub(crate) fn recover(&mut self, durable_machine: bool) -> Result<Recovered, Damaged> {
        if self.rotten {
            return Err(Damaged);
        }
        self.incarnation += 1;
        (self.fails, self.failed) = (false, false);
        self.staged.clear();
        if !durable_machine || self.applied < self.base.index.0 {
            self.applied = self.newest();
        }
        let mut recovered = Recovered::fresh(Incarnation(self.incarnation), self.base_membership.clone());
        recovered.hard_state = self.hard_state;
        recovered.base = self.base;
        recovered.snapshot = self.snapshots.last().map(|stored| stored.of.clone());
        recovered.last = self.last().index;
        recovered.applied = Index(self.applied);
        for run in &self.log {
            if recovered.terms.last().is_none_or(|start| start.term != run.term()) {
                recovered.terms.push(TermStart { first: run.first(), term: run.term() });
            }
            recovered.memberships.extend(run.memberships());
        }
        Ok(recovered)
    }

    /// Reads entries back.
    pub(crate) fn load(&self, load: &Load) -> Loaded {
        if load.first <= self.base.index {
            return Loaded::Compacted;
        }
        let mut left = load.max_bytes;
        let mut entries = Few::new();
        let first = self.log.partition_point(|run| run.last() < load.first);
        for run in self.log.iter().skip(first).take_while(|run| run.first() <= load.last) {
            let part = run.starting_at(load.first).and_then(|part| part.ending_before(load.last.next()));
            let Some(part) = part else { break };
            if !entries.is_empty() && part.bytes() > left {
                break;
            }
            let fits = part.within(left);
            left = left.saturating_sub(fits.bytes());
            let cut = fits.count() < part.count();
            entries.push(fits);
            if cut || left == 0 {
                break;
            }
        }
        Loaded::Entries(entries)
    }
}
