//! The ghost state's image of a log: a hash chain over the entries, and the membership at each index.

use std::sync::Arc;

use quorate_core::{EntryKind, LogId, Membership, Rebase, Run, Write};

use super::requests;
use crate::{
    check::violation::{Verdict, ensure},
    report::digest::Digest,
    rng::mix,
};

/// What the checks need to identify an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct EntryInfo {
    pub(crate) term: u64,
    /// A hash of this entry and all earlier ones. It also stands for the state after applying them.
    pub(crate) chain: u64,
    /// The token of the proposal, or [`requests::NO_TOKEN`].
    pub(crate) token: u64,
}

/// The placeholder at index 0.
const NOTHING: EntryInfo = EntryInfo { term: 0, chain: 0, token: requests::NO_TOKEN };

/// A node's in-memory log, its durable log, or the cluster's committed log.
#[derive(Clone, Debug)]
pub(super) struct Image {
    base: u64,
    /// Starts with the entry at `base`, which the real log has compacted.
    entries: Vec<EntryInfo>,
    /// Each membership with its index. The first is the one in effect at `base`.
    memberships: Vec<(u64, Arc<Membership>)>,
}

impl Image {
    /// Creates an empty log with an initial membership.
    pub(super) fn new(membership: Arc<Membership>) -> Self {
        Self { base: 0, entries: vec![NOTHING], memberships: vec![(0, membership)] }
    }

    /// Moves the base of an empty log to `origin`.
    pub(super) fn begin_after(&mut self, origin: LogId) {
        self.base = origin.index.0;
        self.entries = vec![EntryInfo { term: origin.term.0, ..NOTHING }];
    }

    pub(super) const fn base(&self) -> u64 {
        self.base
    }

    pub(super) const fn last(&self) -> u64 {
        self.base + self.entries.len() as u64 - 1
    }

    /// Returns the entry at `index`, if it lies between the base and the last entry, inclusive.
    pub(super) fn get(&self, index: u64) -> Option<EntryInfo> {
        self.entries.get(index.checked_sub(self.base)? as usize).copied()
    }

    /// Returns the hash chain at `index`. Indexes below the base are looked up in `committed`.
    pub(super) fn chain(&self, index: u64, committed: &Self) -> Option<u64> {
        let info = if index < self.base { committed.get(index) } else { self.get(index) };
        // Every log has the empty prefix, even if the committed log begins later.
        info.or((index == 0).then_some(NOTHING)).map(|info| info.chain)
    }

    /// Returns the latest membership and its index.
    pub(super) fn membership(&self) -> (u64, &Arc<Membership>) {
        self.membership_at(u64::MAX)
    }

    /// Returns the membership in effect at `index`, and the index of its entry.
    pub(super) fn membership_at(&self, index: u64) -> (u64, &Arc<Membership>) {
        let at = self.memberships.partition_point(|(since, _)| *since <= index).max(1) - 1;
        let (since, membership) = &self.memberships[at];
        (*since, membership)
    }

    /// The memberships whose entries lie after `index`.
    pub(super) fn memberships_after(&self, index: u64) -> &[(u64, Arc<Membership>)] {
        &self.memberships[self.memberships.partition_point(|(since, _)| *since <= index)..]
    }

    /// Applies a write. An installed snapshot is looked up in `committed`.
    pub(super) fn change(&mut self, write: &Write, committed: &Self) -> Verdict {
        match write.rebase.as_deref() {
            Some(Rebase::Compact(snapshot)) => self.compact(snapshot.last.index.0)?,
            Some(Rebase::Install(snapshot)) => self.install(snapshot.last.index.0, committed)?,
            None => {}
        }
        if let Some(from) = write.truncate {
            ensure!(from.0 > self.base, "S9", "a write truncates at {from}, which is inside the snapshot");
            self.entries.truncate((from.0 - self.base) as usize);
            let kept = self.memberships.partition_point(|(since, _)| *since < from.0);
            self.memberships.truncate(kept);
        }
        for run in &write.entries {
            ensure!(run.first().0 == self.last() + 1, "S9", "a write leaves a gap before {}", run.first());
            self.extend(run);
        }
        Ok(())
    }

    fn compact(&mut self, base: u64) -> Verdict {
        ensure!(
            (self.base..=self.last()).contains(&base),
            "P3",
            "a log of {} to {} is compacted up to {base}",
            self.base,
            self.last()
        );
        let kept = self.memberships.partition_point(|(since, _)| *since <= base).max(1) - 1;
        self.memberships.drain(..kept);
        self.entries.drain(..(base - self.base) as usize);
        self.base = base;
        Ok(())
    }

    fn install(&mut self, base: u64, committed: &Self) -> Verdict {
        let info = committed.get(base);
        ensure!(info.is_some(), "P1", "a snapshot at {base} is installed, but that is not committed");
        self.entries.clear();
        self.entries.extend(info);
        let (since, membership) = committed.membership_at(base);
        self.memberships = vec![(since, Arc::clone(membership))];
        self.base = base;
        Ok(())
    }

    /// Adds one entry of another log.
    pub(super) fn push(&mut self, info: EntryInfo, membership: Option<Arc<Membership>>) {
        self.entries.push(info);
        let index = self.last();
        self.memberships.extend(membership.map(|membership| (index, membership)));
    }

    fn extend(&mut self, run: &Run) {
        let mut chain = self.entries.last().map_or(0, |info| info.chain);
        for entry in run.entries() {
            chain = link(chain, entry.id.term.0, entry.kind as u64, &entry.payload);
            self.entries.push(EntryInfo { term: entry.id.term.0, chain, token: requests::token_of(&entry) });
            if entry.kind == EntryKind::Membership
                && let Ok(membership) = Membership::decode(&entry.payload)
            {
                self.memberships.push((entry.id.index.0, Arc::new(membership)));
            }
        }
    }
}

/// Extends a hash chain with more entries.
pub(super) fn chain_after<'a>(before: u64, runs: impl Iterator<Item = &'a Run>) -> u64 {
    runs.flat_map(Run::entries)
        .fold(before, |chain, entry| link(chain, entry.id.term.0, entry.kind as u64, &entry.payload))
}

fn link(before: u64, term: u64, kind: u64, payload: &[u8]) -> u64 {
    mix(before.rotate_left(17) ^ mix(term << 2 | kind) ^ Digest::of(payload))
}
