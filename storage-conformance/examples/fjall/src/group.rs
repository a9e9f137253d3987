//! What the store knows of a group without reading its entries, and the checks on each write.

use quorate_core::{Incarnation, Index, LogId, Membership, Rebase, Recovered, TermStart, Write, WriteSeq};
use quorate_storage_redb::{Misfit, SnapshotFiles};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Group {
    /// Its `snapshot` and `applied` are not kept up to date.
    pub(crate) state: Recovered,
    pub(crate) hint: Index,
    /// The next expected write, or `None` until the group is recovered.
    #[serde(skip)]
    pub(crate) next: Option<WriteSeq>,
}

impl Group {
    pub(crate) fn new(membership: &Membership) -> Self {
        Self { state: Recovered::fresh(Incarnation(0), membership.clone()), hint: Index(0), next: None }
    }

    pub(crate) fn indexes(&self) -> impl Iterator<Item = Index> + use<> {
        (self.state.base.index.0 + 1..=self.state.last.0).map(Index)
    }

    /// Returns whether `id` is in the log or is its base.
    pub(crate) fn holds(&self, id: LogId) -> bool {
        (self.state.base.index..=self.state.last).contains(&id.index) && self.id_at(id.index) == id
    }

    fn id_at(&self, index: Index) -> LogId {
        let start = self.state.terms.iter().rfind(|start| start.first <= index);
        LogId::new(start.map_or(self.state.base.term, |start| start.term), index)
    }

    /// Checks and follows a write. Returns the indexes of the entries that it removes.
    pub(crate) fn write(&mut self, write: &Write, files: &SnapshotFiles) -> Result<Vec<Index>, Misfit> {
        let (current, found) = (self.state.incarnation, write.receipt().incarnation());
        let expected = self.next.replace(write.seq().next()).ok_or(Misfit::NotRecovered)?;
        if found != current {
            return Err(Misfit::Incarnation { current, found });
        } else if write.seq() != expected {
            return Err(Misfit::Order { expected });
        }
        if let Some(new) = write.hard_state {
            let current = std::mem::replace(&mut self.state.hard_state, new);
            if new.term < current.term
                || (new.term == current.term && current.vote.is_some() && new != current)
            {
                return Err(Misfit::HardState { current });
            }
        }
        let mut dropped = Vec::new();
        if let Some(rebase) = write.rebase.as_deref() {
            let is_covered = files.covers(write.receipt().group(), rebase, |id| self.holds(id));
            self.rebase(rebase, &mut dropped)?;
            if !is_covered {
                return Err(Misfit::NoSnapshot(self.state.base));
            }
        }
        if let Some(at) = write.truncate {
            if at <= self.state.base.index {
                return Err(Misfit::BelowBase { at, base: self.state.base });
            }
            self.truncate(at, &mut dropped);
        }
        for run in &write.entries {
            let (last, found) = (self.id_at(self.state.last), LogId::new(run.term(), run.first()));
            if found.index != last.index.next() || found.term < last.term {
                return Err(Misfit::Gap { last, found });
            }
            if self.state.terms.last().is_none_or(|start| start.term != found.term) {
                self.state.terms.push(TermStart { first: found.index, term: found.term });
            }
            self.state.memberships.extend(run.memberships());
            self.state.last = run.last();
        }
        Ok(dropped)
    }

    fn rebase(&mut self, rebase: &Rebase, dropped: &mut Vec<Index>) -> Result<(), Misfit> {
        let (Rebase::Compact(to) | Rebase::Install(to)) = rebase;
        let (base, is_install) = (self.state.base, matches!(rebase, Rebase::Install(_)));
        if to.last.index <= base.index || !(is_install || self.holds(to.last)) {
            return Err(Misfit::Base { base, found: to.last });
        }
        if is_install {
            self.truncate(base.index.next(), dropped);
        }
        dropped.extend(self.indexes().take_while(|index| *index <= to.last.index));
        let first = to.last.index.next();
        let start = (first <= self.state.last).then(|| TermStart { first, term: self.id_at(first).term });
        let state = &mut self.state;
        state.terms =
            start.into_iter().chain(state.terms.iter().copied().filter(|it| it.first > first)).collect();
        state.memberships.retain(|(index, _)| *index >= first);
        state.base = to.last;
        state.base_membership = to.membership.clone();
        state.last = state.last.max(to.last.index);
        Ok(())
    }

    fn truncate(&mut self, from: Index, dropped: &mut Vec<Index>) {
        dropped.extend((from.0..=self.state.last.0).map(Index));
        self.state.terms.retain(|start| start.first < from);
        self.state.memberships.retain(|(index, _)| *index < from);
        self.state.last = self.state.last.min(from.prev());
    }
}
