//! Validates writes and stages their changes for one database transaction.

use std::collections::{BTreeMap, BTreeSet, VecDeque, btree_map::Entry};

use bytes::Bytes;
use quorate_core::{GroupId, HardState, Incarnation, Index, LogId, Rebase, Run, Snapshot, Write};
use redb::{ReadableTable, Table};

use crate::{
    Error, Misfit,
    database::{
        record::{
            Base, LogKey, Metadata, RUN_HEADER, RunHeader, State, check_run, decode_run, encode_run,
            index_of, log_key,
        },
        recovery::bad_entry,
    },
    error::from_redb,
    snapshots::{Catalog, Origin},
    store::Group,
};

/// The `log` table, open for writing.
pub(crate) type LogTable<'txn> = Table<'txn, &'static LogKey, &'static [u8]>;

/// The maximum bytes of entries in one value, unless it holds a single entry. With its header and key, the
/// value then just fits in a 64 KiB redb page. This bounds how much recovery, a load or a truncation handles
/// at once.
const MAX_BLOCK: usize = (64 << 10) - RUN_HEADER - VALUE_OVERHEAD;
/// An upper bound on redb's overhead per value.
const VALUE_OVERHEAD: usize = 128;

/// The changes of one transaction. They take effect only once it is durable.
pub(crate) struct Staged<'a> {
    current: &'a BTreeMap<GroupId, Group>,
    /// The groups that were removed earlier.
    removed: &'a BTreeSet<GroupId>,
    file: &'a str,
    /// The number of this commit.
    pub(crate) number: u64,
    catalog: &'a Catalog,
    pub(crate) changed: BTreeMap<GroupId, Changed<'a>>,
    pub(crate) bases: BTreeMap<GroupId, Base>,
    /// The groups that this transaction removes, with their last incarnations.
    pub(crate) gone: BTreeMap<GroupId, Incarnation>,
    /// New metadata, if it changes.
    pub(crate) metadata: Option<Metadata>,
}

/// A group's state after the transaction.
pub(crate) struct Changed<'a> {
    file: &'a str,
    number: u64,
    id: GroupId,
    pub(crate) group: Group,
    /// Whether the state record must be written. Appending entries alone does not require it.
    pub(crate) state_changed: bool,
    appended: bool,
    /// Entries buffered so that more of the same term can share their value.
    pending: Option<Pending>,
}

/// Consecutive runs of one term.
#[derive(Default)]
struct Pending {
    runs: VecDeque<Run>,
    bytes: usize,
}

impl<'a> Staged<'a> {
    pub(crate) fn new(
        current: &'a BTreeMap<GroupId, Group>,
        removed: &'a BTreeSet<GroupId>,
        file: &'a str,
        number: u64,
        catalog: &'a Catalog,
    ) -> Self {
        Self {
            current,
            removed,
            file,
            number,
            catalog,
            changed: BTreeMap::new(),
            bases: BTreeMap::new(),
            gone: BTreeMap::new(),
            metadata: None,
        }
    }

    /// Adds a new group.
    pub(crate) fn add(&mut self, group: GroupId, fresh: Group) {
        self.changed.insert(group, Changed::new(self.file, self.number, group, fresh));
    }

    /// Removes a group and its whole log.
    pub(crate) fn remove(&mut self, log: &mut LogTable<'_>, group: GroupId) -> Result<(), Error> {
        let incarnation = self.group(group)?.group.incarnation;
        if let Some(changed) = self.changed.remove(&group) {
            changed.remove(log, Index(0), Index(u64::MAX), "removing a group")?;
        }
        self.gone.insert(group, incarnation);
        Ok(())
    }

    /// Returns a group's staged state.
    pub(crate) fn group(&mut self, group: GroupId) -> Result<&mut Changed<'a>, Error> {
        match self.changed.entry(group) {
            Entry::Occupied(entry) => Ok(entry.into_mut()),
            Entry::Vacant(entry) => {
                let Some(current) = self.current.get(&group).copied() else {
                    let removed = self.removed.contains(&group);
                    return Err(if removed {
                        Error::GroupRemoved(group)
                    } else {
                        Error::UnknownGroup(group)
                    });
                };
                Ok(entry.insert(Changed::new(self.file, self.number, group, current)))
            }
        }
    }

    /// Stages one write: rebase, truncation, entries and hard state, in that order. The core only issues
    /// consistent writes, but they are checked again, because other nodes will rely on what is stored.
    pub(crate) fn write(&mut self, log: &mut LogTable<'_>, write: &Write) -> Result<(), Error> {
        let group = write.receipt().group();
        let catalog = self.catalog;
        let changed = self.group(group)?;
        let misfit = |why| Error::BadWrite { group, seq: write.seq(), why };
        changed.admit(write).map_err(misfit)?;
        if let Some(rebase) = &write.rebase {
            changed.flush(log)?;
            let Snapshot { last: id, membership } = match &**rebase {
                Rebase::Compact(new) => {
                    let base = changed.group.base;
                    if !changed.holds(log, new.last)? {
                        return Err(misfit(Misfit::Base { base, found: new.last }));
                    }
                    if !changed.is_replaced(log, catalog, new.last)? {
                        return Err(misfit(Misfit::NoSnapshot(new.last)));
                    }
                    changed.compact(log, new.last)?;
                    new
                }
                Rebase::Install(snapshot) => {
                    if !catalog.holds(group, snapshot.last) {
                        return Err(misfit(Misfit::NoSnapshot(snapshot.last)));
                    }
                    changed.install(log, snapshot.last)?;
                    snapshot
                }
            };
            self.bases.insert(group, Base { id: *id, membership: membership.clone() });
        }
        let changed = self.group(group)?;
        if let Some(at) = write.truncate {
            changed.flush(log)?;
            changed.truncate(log, at)?;
        }
        for run in &write.entries {
            changed.follows(run).map_err(misfit)?;
            changed.append(log, run)?;
        }
        if let Some(hard_state) = write.hard_state {
            changed.group.hard_state = hard_state;
            changed.state_changed = true;
        }
        Ok(())
    }

    /// Validates an append-only write and updates the staged state, without touching the database.
    pub(crate) fn check(&mut self, write: &Write) -> Result<(), Error> {
        let group = write.receipt().group();
        let changed = self.group(group)?;
        let misfit = |why| Error::BadWrite { group, seq: write.seq(), why };
        changed.admit(write).map_err(misfit)?;
        for run in &write.entries {
            changed.follows(run).map_err(misfit)?;
            changed.group.last = run.last_id();
        }
        changed.group.hard_state = write.hard_state.unwrap_or(changed.group.hard_state);
        Ok(())
    }

    /// Adds the pending commit hints.
    pub(crate) fn hints(&mut self, hints: &BTreeMap<GroupId, Index>) -> Result<(), Error> {
        for (group, hint) in hints {
            let changed = self.group(*group)?;
            (changed.group.hint, changed.state_changed) = (*hint, true);
        }
        Ok(())
    }

    /// Writes all buffered entries to the table.
    pub(crate) fn flush_all(&mut self, log: &mut LogTable<'_>) -> Result<(), Error> {
        self.changed.values_mut().try_for_each(|changed| changed.flush(log))
    }
}

impl<'a> Changed<'a> {
    pub(crate) fn new(file: &'a str, number: u64, id: GroupId, group: Group) -> Self {
        Self { file, number, id, group, state_changed: false, appended: false, pending: None }
    }

    /// Returns the state record to write, unless only entries were appended. One or the other must carry the
    /// commit number, or the commit would appear lost at the next open.
    pub(crate) fn state(&self) -> Option<State> {
        let Group { incarnation, hard_state, last, hint, .. } = self.group;
        (self.state_changed || !self.appended).then_some(State {
            commit: self.number,
            incarnation,
            hard_state,
            last,
            hint,
        })
    }

    /// Checks a write's incarnation, sequence number, base and hard state, then advances the expected
    /// sequence number. Nothing changes on an error.
    fn admit(&mut self, write: &Write) -> Result<(), Misfit> {
        let Group { incarnation, hard_state, base, next, .. } = self.group;
        let expected = next.ok_or(Misfit::NotRecovered)?;
        let found = write.receipt().incarnation();
        if found != incarnation {
            return Err(Misfit::Incarnation { current: incarnation, found });
        }
        if write.seq() != expected {
            return Err(Misfit::Order { expected });
        }
        let base = match write.rebase.as_deref() {
            None => base,
            Some(Rebase::Compact(new) | Rebase::Install(new)) if new.last.index > base.index => new.last,
            Some(Rebase::Compact(new) | Rebase::Install(new)) => {
                return Err(Misfit::Base { base, found: new.last });
            }
        };
        if let Some(at) = write.truncate.filter(|at| *at <= base.index) {
            return Err(Misfit::BelowBase { at, base });
        }
        if write.hard_state.is_some_and(|new| regresses(hard_state, new)) {
            return Err(Misfit::HardState { current: hard_state });
        }
        self.group.next = Some(expected.next());
        Ok(())
    }

    /// Checks that `run` directly follows the end of the log.
    fn follows(&self, run: &Run) -> Result<(), Misfit> {
        let (last, found) = (self.group.last, LogId::new(run.term(), run.first()));
        let fits = found.index == last.index.next() && found.term >= last.term;
        if fits { Ok(()) } else { Err(Misfit::Gap { last, found }) }
    }

    pub(crate) fn append(&mut self, log: &mut LogTable<'_>, run: &Run) -> Result<(), Error> {
        let mut rest = Some(run.clone());
        while let Some(run) = rest {
            let piece = run.within(MAX_BLOCK);
            rest = run.starting_at(piece.last().next());
            self.append_piece(log, &piece)?;
        }
        Ok(())
    }

    fn append_piece(&mut self, log: &mut LogTable<'_>, piece: &Run) -> Result<(), Error> {
        let joins = self.pending.as_ref().is_some_and(|pending| pending.takes(piece));
        if !joins {
            self.flush(log)?;
        }
        let pending = self.pending.get_or_insert_default();
        pending.bytes = pending.bytes.saturating_add(piece.bytes());
        pending.runs.push_back(piece.clone());
        self.group.last = piece.last_id();
        Ok(())
    }

    pub(crate) fn flush(&mut self, log: &mut LogTable<'_>) -> Result<(), Error> {
        let Some(mut pending) = self.pending.take() else {
            return Ok(());
        };
        self.appended = true;
        while let Some(runs) = pending.take_fitting() {
            self.put(log, &runs)?;
        }
        Ok(())
    }

    /// Removes the entries from `at` on. A value that straddles `at` is rewritten with its earlier entries.
    fn truncate(&mut self, log: &mut LogTable<'_>, at: Index) -> Result<(), Error> {
        if at > self.group.last.index {
            return Ok(());
        }
        self.state_changed = true;
        let before = newest_before(log, self.file, self.id, at, "truncating the log")?;
        self.remove(log, at, Index(u64::MAX), "truncating the log")?;
        self.group.last = match before {
            None => self.group.base,
            Some((header, None)) => header.last_id(),
            Some((_, Some(run))) => {
                let head = run.ending_before(at).unwrap_or(run);
                self.put(log, std::slice::from_ref(&head))?;
                head.last_id()
            }
        };
        Ok(())
    }

    /// Returns whether a published snapshot covers the entries up to `base`. A received snapshot counts only
    /// if its entry is in this log.
    fn is_replaced(&self, log: &LogTable<'_>, catalog: &Catalog, base: LogId) -> Result<bool, Error> {
        for (id, found) in catalog.newest_first(self.id) {
            if id.index < base.index {
                break;
            }
            let ours = found.origin == Origin::Taken || id == self.group.base || self.holds(log, id)?;
            if found.info.is_ok() && ours {
                return Ok(true);
            }
        }
        Ok(catalog.was_compactable(self.id, base.index))
    }

    /// Returns whether the log contains this entry.
    fn holds(&self, log: &LogTable<'_>, id: LogId) -> Result<bool, Error> {
        let found = newest_before(log, self.file, self.id, id.index.next(), "looking for an entry")?;
        Ok(found.is_some_and(|(header, _)| header.holds(id)))
    }

    /// Removes the entries up to and including `base`. A value that straddles it is rewritten with its later
    /// entries.
    fn compact(&mut self, log: &mut LogTable<'_>, base: LogId) -> Result<(), Error> {
        const DOING: &str = "compacting the log";
        let holds = newest_before(log, self.file, self.id, base.index.next(), DOING)?;
        let tail = holds.and_then(|(_, tail)| tail);
        self.remove(log, Index(0), base.index, DOING)?;
        if let Some(tail) = tail.and_then(|run| run.starting_at(base.index.next())) {
            self.put(log, &[tail])?;
        }
        self.group.base = base;
        self.state_changed = true;
        Ok(())
    }

    /// Removes all entries, leaving an empty log after `base`.
    fn install(&mut self, log: &mut LogTable<'_>, base: LogId) -> Result<(), Error> {
        self.remove(log, Index(0), Index(u64::MAX), "installing a snapshot")?;
        self.group.base = base;
        self.group.last = base;
        self.state_changed = true;
        Ok(())
    }

    /// Removes the values whose first index is in `first..=last`.
    fn remove(
        &self,
        log: &mut LogTable<'_>,
        first: Index,
        last: Index,
        doing: &'static str,
    ) -> Result<(), Error> {
        let (first, last) = (log_key(self.id, first), log_key(self.id, last));
        log.retain_in::<&LogKey, _>(&first..=&last, |_, _| false)
            .map_err(|error| from_redb(self.file, doing, error))
    }

    /// Writes consecutive runs of one term as one value.
    fn put(&self, log: &mut LogTable<'_>, runs: &[Run]) -> Result<(), Error> {
        let Some(first) = runs.first() else { return Ok(()) };
        let count: u64 = runs.iter().map(Run::count).sum();
        let header = RunHeader {
            commit: self.number,
            term: first.term(),
            first: first.first(),
            count: u32::try_from(count).unwrap_or(u32::MAX),
            has_membership: runs.iter().any(Run::has_membership),
        };
        let blocks: Vec<Bytes> = runs.iter().map(|run| run.block().clone()).collect();
        let bytes: usize = runs.iter().map(Run::bytes).sum();
        let mut value = log
            .insert_reserve(&log_key(self.id, header.first), RUN_HEADER.saturating_add(bytes))
            .map_err(|error| from_redb(self.file, "appending to the log", error))?;
        encode_run(self.id, header, &blocks, value.as_mut());
        Ok(())
    }
}

impl Pending {
    fn takes(&self, piece: &Run) -> bool {
        let same_term = self.runs.back().is_some_and(|run| run.term() == piece.term());
        same_term && self.bytes.saturating_add(piece.bytes()) <= MAX_BLOCK
    }

    /// Takes the entries for the next value; `None` if none remain.
    fn take_fitting(&mut self) -> Option<Vec<Run>> {
        let mut room = fitting(self.bytes);
        let mut taken = Vec::new();
        while let Some(run) = self.runs.pop_front() {
            // `within` returns at least one entry, however large.
            let part = run.within(room);
            if part.bytes() > room && !taken.is_empty() {
                self.runs.push_front(run);
                break;
            }
            if let Some(rest) = run.starting_at(part.last().next()) {
                self.runs.push_front(rest);
                room = 0;
            }
            self.bytes = self.bytes.saturating_sub(part.bytes());
            room = room.saturating_sub(part.bytes());
            taken.push(part);
            if room == 0 {
                break;
            }
        }
        (!taken.is_empty()).then_some(taken)
    }
}

/// Returns how many of `bytes` to put in one value.
///
/// redb rounds a value that exceeds a 4 KiB page up to the next power of two, and writes that whole page. So
/// take everything if it fills more than three quarters of such a page, and otherwise fill the next smaller
/// size. See `docs/decisions/0010-store-layout.md`.
fn fitting(bytes: usize) -> usize {
    let around = RUN_HEADER + VALUE_OVERHEAD;
    let needed = bytes.saturating_add(around);
    let page = needed.next_power_of_two();
    if page <= 4096 || needed > page / 4 * 3 { bytes } else { page / 2 - around }
}

/// Returns whether `new` lowers the term of `old` or changes its vote within the term.
pub(crate) fn regresses(old: HardState, new: HardState) -> bool {
    new.term < old.term || (new.term == old.term && old.vote.is_some() && new.vote != old.vote)
}

/// Returns the header of the last value that starts before `at`, and its entries if it also contains `at`.
fn newest_before(
    log: &LogTable<'_>,
    file: &str,
    group: GroupId,
    at: Index,
    doing: &'static str,
) -> Result<Option<(RunHeader, Option<Run>)>, Error> {
    let failed = |error: redb::StorageError| from_redb(file, doing, error);
    let (start, end) = (log_key(group, Index(0)), log_key(group, at));
    let Some(found) = log.range::<&LogKey>(&start..&end).map_err(failed)?.next_back() else {
        return Ok(None);
    };
    let (key, value) = found.map_err(failed)?;
    let first = index_of(key.value());
    let bad = |error| bad_entry(file, group, first, error);
    let (header, _) = check_run(group, first, value.value()).map_err(bad)?;
    let run = (header.last_id().index >= at).then(|| decode_run(group, first, value.value())).transpose();
    Ok(Some((header, run.map_err(bad)?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::Term;

    fn pending(sizes: &[&[usize]]) -> Pending {
        let mut pending = Pending::default();
        let mut first = Index(1);
        for sizes in sizes {
            let commands: Vec<Vec<u8>> = sizes.iter().map(|size| vec![7; *size]).collect();
            let run = Run::commands(Term(1), first, &commands).unwrap();
            first = run.last().next();
            pending.bytes += run.bytes();
            pending.runs.push_back(run);
        }
        pending
    }

    /// Returns the size of each value.
    fn values(mut pending: Pending) -> Vec<usize> {
        let (all, mut next) = (pending.bytes, Index(1));
        let mut values = Vec::new();
        while let Some(runs) = pending.take_fitting() {
            for run in &runs {
                assert_eq!(run.first(), next, "without a gap");
                next = run.last().next();
            }
            values.push(runs.iter().map(Run::bytes).sum());
        }
        assert_eq!((values.iter().sum::<usize>(), pending.bytes), (all, 0));
        values
    }

    #[test]
    fn values_fill_their_pages() {
        // Each entry has a 5-byte header.
        assert_eq!(values(pending(&[&[256]])), [261]);
        assert_eq!(values(pending(&[&[256], &[256, 256]])), [783]);
        // 35,500 bytes would take a 64 KiB page, so they fill a 32 KiB page and a small one.
        assert_eq!(values(pending(&[&[350; 100]])), [91 * 355, 9 * 355]);
        assert_eq!(values(pending(&[&[350; 50], &[350; 50]])), [91 * 355, 9 * 355]);
        // This fills more than three quarters of a page.
        assert_eq!(values(pending(&[&[350; 150]])), [150 * 355]);
        // The remainder is split again.
        assert_eq!(values(pending(&[&[100; 415]])), [310 * 105, 76 * 105, 29 * 105]);
        // A large entry is never split. One that does not fit after others gets its own value.
        assert_eq!(values(pending(&[&[200_000]])), [200_005]);
        assert_eq!(values(pending(&[&[10], &[33_000]])), [15, 33_005]);
    }
}
