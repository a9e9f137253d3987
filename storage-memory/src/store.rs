//! An in-memory [`Store`].

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use super::snapshots::{Catalog, MemorySnapshots};
use quorate_core::{
    Few, GroupId, HardState, Incarnation, Index, Load, Loaded, LogId, LogReader, Membership, Rebase,
    Recovered, Run, Snapshot, Store, TermStart, Write, WriteSeq,
};

/// An in-memory [`Store`] whose clones share their contents. A node started from another clone recovers what
/// the previous node wrote, as after a restart.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Debug, Default)]
struct Inner {
    groups: BTreeMap<GroupId, Group>,
    /// Removed groups, which can never be created again.
    removed: BTreeSet<GroupId>,
    metadata: Vec<u8>,
    /// Commit hints that wait for the next commit.
    hints: Vec<(GroupId, Index)>,
    commits: u64,
    settled: u64,
    writes: u64,
    commit_time: Duration,
    failure: Option<String>,
}

#[derive(Debug)]
struct Group {
    incarnation: Incarnation,
    /// The next expected write, or `None` until the group is recovered.
    next: Option<WriteSeq>,
    hard_state: HardState,
    hint: Index,
    /// The log's base, and the membership at it.
    base: Snapshot,
    /// Consecutive entries, starting right after the base.
    log: Vec<Run>,
    snapshots: Catalog,
}

/// An error from a [`MemoryStore`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MemoryStoreError {
    /// The group does not exist.
    #[error("there is no group {0} in this store: add it first")]
    NoGroup(GroupId),
    /// The group already exists.
    #[error("group {0} already exists in this store")]
    Exists(GroupId),
    /// The group was removed, and can't be created again.
    #[error("group {0} was removed from this store and can't be added again")]
    Removed(GroupId),
    /// The write belongs to an earlier incarnation of the group.
    #[error("a write from {found} arrived after {current} opened group {group}")]
    Superseded {
        /// The group.
        group: GroupId,
        /// The write's incarnation.
        found: Incarnation,
        /// The current incarnation.
        current: Incarnation,
    },
    /// The write is out of sequence.
    #[error("received write {found}, expected {}", .expected.map_or_else(|| "none".to_owned(), |seq| seq.to_string()))]
    Order {
        /// The next expected write, or `None` until the group is recovered.
        expected: Option<WriteSeq>,
        /// The write received.
        found: WriteSeq,
    },
    /// The write lowers the term, or changes the vote within a term.
    #[error("term {} with the vote {:?} can't follow term {} with the vote {:?}", .found.term, .found.vote, .current.term, .current.vote)]
    HardState {
        /// The stored hard state.
        current: HardState,
        /// The hard state in the write.
        found: HardState,
    },
    /// The entries don't follow the end of the log.
    #[error("entries from {first} can't follow {last}")]
    Gap {
        /// The first entry in the write.
        first: LogId,
        /// The last entry of the log.
        last: LogId,
    },
    /// The write truncates entries that are already compacted.
    #[error("a log that begins after {base} can't be truncated from index {from}")]
    BelowBase {
        /// The log's base.
        base: LogId,
        /// The requested truncation index.
        from: Index,
    },
    /// The new base is not after the current one, or is not an entry of the log.
    #[error("a log that begins after {base} and ends with index {last} can't be rebased to {found}")]
    Base {
        /// The log's base.
        base: LogId,
        /// The last index of the log.
        last: Index,
        /// The requested base.
        found: LogId,
    },
    /// No snapshot covers the entries up to the requested base.
    #[error("the log can't be rebased to {0}: no snapshot covers the earlier entries")]
    NoSnapshot(LogId),
    /// The snapshot is obsolete, because the store has one that is at least as new.
    #[error("the snapshot at {found} is obsolete: the store already has one at {newest}")]
    Newer {
        /// The newest snapshot.
        newest: LogId,
        /// The snapshot to be staged.
        found: LogId,
    },
    /// Another snapshot is already being staged.
    #[error("another snapshot of this group is being staged")]
    Busy,
    /// The received bytes differ from the announced snapshot.
    #[error(
        "the received snapshot differs in length or content from the one announced: {found} bytes of \
         {expected}"
    )]
    OtherBytes {
        /// The announced length.
        expected: u64,
        /// The received length.
        found: u64,
    },
    /// [`MemoryStore::fail`] was called.
    #[error("{0}")]
    Failed(String),
}

impl MemoryStore {
    /// Creates a store that holds a new group 0 with this membership.
    #[must_use]
    pub fn new(membership: Membership) -> Self {
        Self::default().with_group(GroupId(0), membership)
    }

    /// Adds a new group with this membership. Does nothing if the group exists or was removed.
    #[must_use]
    pub fn with_group(self, group: GroupId, membership: Membership) -> Self {
        {
            let mut inner = self.lock();
            if !inner.removed.contains(&group) {
                inner.groups.entry(group).or_insert_with(|| Group::new(membership));
            }
        }
        self
    }

    /// Returns the number of commits.
    #[must_use]
    pub fn commits(&self) -> u64 {
        self.lock().commits
    }

    /// Returns the number of idle syncs, which the driver requests when no write follows a commit for a
    /// while.
    #[must_use]
    pub fn settled(&self) -> u64 {
        self.lock().settled
    }

    /// Returns the total number of writes in all commits.
    #[must_use]
    pub fn writes(&self) -> u64 {
        self.lock().writes
    }

    /// Returns the uncompacted log of `group`.
    #[must_use]
    pub fn log(&self, group: GroupId) -> Vec<Run> {
        self.lock().groups.get(&group).map_or_else(Vec::new, |group| group.log.clone())
    }

    /// Makes each later commit take this long, to simulate a disk.
    pub fn set_commit_time(&self, time: Duration) {
        self.lock().commit_time = time;
    }

    /// Makes every later commit and load fail with this message.
    pub fn fail(&self, why: &str) {
        self.lock().failure = Some(why.to_owned());
    }

    /// Undoes [`MemoryStore::fail`].
    pub fn repair(&self) {
        self.lock().failure = None;
    }

    /// Runs a closure on a group's snapshot catalog.
    pub(super) fn catalog<T>(
        &self,
        id: GroupId,
        act: impl FnOnce(&mut Catalog) -> Result<T, MemoryStoreError>,
    ) -> Result<T, MemoryStoreError> {
        let mut inner = self.lock();
        inner.check()?;
        act(&mut inner.group(id)?.snapshots)
    }

    /// Publishes a snapshot, and removes those that it replaces.
    pub(super) fn publish(
        &self,
        id: GroupId,
        publish: impl FnOnce(&mut Catalog),
    ) -> Result<(), MemoryStoreError> {
        let mut inner = self.lock();
        inner.check()?;
        let group = inner.group(id)?;
        publish(&mut group.snapshots);
        group.prune();
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Store for MemoryStore {
    type Error = MemoryStoreError;
    type Reader = MemoryStoreReader;
    type Snapshots = MemorySnapshots;

    fn groups(&self) -> Result<Vec<GroupId>, MemoryStoreError> {
        let inner = self.lock();
        inner.check()?;
        Ok(inner.groups.keys().copied().collect())
    }

    fn create(&mut self, id: GroupId, membership: &Membership) -> Result<(), MemoryStoreError> {
        let mut inner = self.lock();
        inner.check()?;
        if inner.removed.contains(&id) {
            return Err(MemoryStoreError::Removed(id));
        }
        match inner.groups.entry(id) {
            Entry::Occupied(_) => Err(MemoryStoreError::Exists(id)),
            Entry::Vacant(entry) => {
                entry.insert(Group::new(membership.clone()));
                Ok(())
            }
        }
    }

    fn remove(&mut self, id: GroupId) -> Result<(), MemoryStoreError> {
        let mut inner = self.lock();
        inner.check()?;
        inner.group(id)?;
        inner.groups.remove(&id);
        inner.removed.insert(id);
        Ok(())
    }

    fn recover(&mut self, id: GroupId) -> Result<Recovered, MemoryStoreError> {
        let mut inner = self.lock();
        inner.check()?;
        // A crash loses pending hints, like the writes that they waited for.
        inner.hints.retain(|(group, _)| *group != id);
        let group = inner.group(id)?;
        let snapshot = group.snapshots.newest(|last| group.holds(last)).cloned();
        if snapshot.is_none() && group.base.last != LogId::ZERO {
            return Err(MemoryStoreError::NoSnapshot(group.base.last));
        }
        group.incarnation.0 += 1;
        group.next = Some(WriteSeq(1));
        let mut terms: Vec<TermStart> = Vec::new();
        for run in &group.log {
            if terms.last().is_none_or(|last| last.term != run.term()) {
                terms.push(TermStart { first: run.first(), term: run.term() });
            }
        }
        Ok(Recovered {
            incarnation: group.incarnation,
            hard_state: group.hard_state,
            base: group.base.last,
            base_membership: group.base.membership.clone(),
            applied: snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.last.index),
            snapshot,
            terms,
            last: group.last().index,
            memberships: group.log.iter().flat_map(Run::memberships).collect(),
        })
    }

    fn commit(&mut self, writes: &[Write]) -> Result<(), MemoryStoreError> {
        // Sleep outside the lock, so that readers do not wait for the simulated disk.
        let commit_time = self.lock().commit_time;
        if !commit_time.is_zero() {
            thread::sleep(commit_time);
        }
        let mut inner = self.lock();
        inner.check()?;
        // A stale write must leave no trace of itself or of the rest of its commit: see `refused`.
        for write in writes {
            inner.group(write.receipt().group())?.check_incarnation(write)?;
        }
        for write in writes {
            inner.group(write.receipt().group())?.write(write)?;
        }
        inner.store_hints();
        inner.commits += 1;
        inner.writes += writes.len() as u64;
        Ok(())
    }

    /// Names a group only for stale writes: those of a missing group or an earlier incarnation.
    fn refused(error: &MemoryStoreError) -> Option<GroupId> {
        match error {
            MemoryStoreError::NoGroup(group)
            | MemoryStoreError::Removed(group)
            | MemoryStoreError::Superseded { group, .. } => Some(*group),
            _ => None,
        }
    }

    fn settle(&mut self) -> Result<(), MemoryStoreError> {
        let mut inner = self.lock();
        inner.check()?;
        inner.store_hints();
        inner.settled += 1;
        Ok(())
    }

    fn set_commit_hint(&mut self, group: GroupId, index: Index) {
        self.lock().hints.push((group, index));
    }

    fn commit_hint(&self, group: GroupId) -> Index {
        self.lock().groups.get(&group).map_or(Index(0), |group| group.hint)
    }

    fn metadata(&self) -> Option<Vec<u8>> {
        Some(self.lock().metadata.clone())
    }

    fn set_metadata(&mut self, metadata: &[u8]) -> Result<(), MemoryStoreError> {
        let mut inner = self.lock();
        inner.check()?;
        inner.metadata = metadata.to_vec();
        Ok(())
    }

    fn reader(&self) -> MemoryStoreReader {
        MemoryStoreReader(self.clone())
    }

    fn snapshots(&self) -> MemorySnapshots {
        MemorySnapshots(self.clone())
    }
}

/// Reads a [`MemoryStore`]'s log.
#[derive(Clone, Debug)]
pub struct MemoryStoreReader(MemoryStore);

impl LogReader for MemoryStoreReader {
    type Error = MemoryStoreError;

    fn load(&self, id: GroupId, load: &Load) -> Result<Loaded, MemoryStoreError> {
        let mut inner = self.0.lock();
        inner.check()?;
        Ok(inner.group(id)?.load(load))
    }
}

impl Inner {
    fn store_hints(&mut self) {
        for (id, hint) in self.hints.drain(..) {
            if let Some(group) = self.groups.get_mut(&id) {
                group.hint = group.hint.max(hint);
            }
        }
    }

    fn check(&self) -> Result<(), MemoryStoreError> {
        self.failure.clone().map_or(Ok(()), |why| Err(MemoryStoreError::Failed(why)))
    }

    fn group(&mut self, id: GroupId) -> Result<&mut Group, MemoryStoreError> {
        let Self { groups, removed, .. } = self;
        groups.get_mut(&id).ok_or_else(|| {
            if removed.contains(&id) { MemoryStoreError::Removed(id) } else { MemoryStoreError::NoGroup(id) }
        })
    }
}

impl Group {
    fn new(membership: Membership) -> Self {
        Self {
            incarnation: Incarnation(0),
            next: None,
            hint: Index(0),
            hard_state: HardState::default(),
            base: Snapshot { last: LogId::ZERO, membership },
            log: Vec::new(),
            snapshots: Catalog::default(),
        }
    }

    /// Returns the last entry of the log.
    fn last(&self) -> LogId {
        self.log.last().map_or(self.base.last, Run::last_id)
    }

    /// Returns whether `id` is in the log or is its base.
    fn holds(&self, id: LogId) -> bool {
        self.id_at(id.index) == Some(id)
    }

    /// Returns the id at `index`, if that is in the log or is its base.
    fn id_at(&self, index: Index) -> Option<LogId> {
        if index == self.base.last.index {
            return Some(self.base.last);
        }
        let at = self.log.partition_point(|run| run.last() < index);
        self.log.get(at).filter(|run| run.first() <= index).map(|run| LogId::new(run.term(), index))
    }

    /// Removes obsolete snapshots.
    fn prune(&mut self) {
        let mut snapshots = std::mem::take(&mut self.snapshots);
        snapshots.prune(self.last(), |last| self.holds(last));
        self.snapshots = snapshots;
    }

    fn write(&mut self, write: &Write) -> Result<(), MemoryStoreError> {
        self.check(write)?;
        self.next = Some(write.seq().next());
        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
        }
        match write.rebase.as_deref() {
            Some(Rebase::Compact(base)) => {
                let from = base.last.index.next();
                self.log = self.log.iter().filter_map(|run| run.starting_at(from)).collect();
                self.base = base.clone();
            }
            Some(Rebase::Install(snapshot)) => {
                self.log.clear();
                self.base = snapshot.clone();
            }
            None => {}
        }
        if let Some(from) = write.truncate {
            self.truncate(from);
        }
        self.log.extend(write.entries.iter().cloned());
        if write.rebase.is_some() {
            self.prune();
        }
        Ok(())
    }

    /// Checks that the write belongs to the group's current incarnation.
    fn check_incarnation(&self, write: &Write) -> Result<(), MemoryStoreError> {
        let (found, current) = (write.receipt().incarnation(), self.incarnation);
        if found == current {
            return Ok(());
        }
        Err(MemoryStoreError::Superseded { group: write.receipt().group(), found, current })
    }

    /// Validates the whole write before anything is changed.
    fn check(&self, write: &Write) -> Result<(), MemoryStoreError> {
        if self.next != Some(write.seq()) {
            return Err(MemoryStoreError::Order { expected: self.next, found: write.seq() });
        }
        if let Some(found) = write.hard_state {
            let current = self.hard_state;
            let voted = found.term == current.term && current.vote.is_some() && found.vote != current.vote;
            if found.term < current.term || voted {
                return Err(MemoryStoreError::HardState { current, found });
            }
        }
        let (mut base, mut last) = (self.base.last, self.last());
        match write.rebase.as_deref() {
            Some(Rebase::Compact(to)) => {
                self.check_compaction(to.last)?;
                base = to.last;
            }
            Some(Rebase::Install(snapshot)) => {
                let found = snapshot.last;
                if found.index <= base.index {
                    return Err(MemoryStoreError::Base { base, last: last.index, found });
                }
                if !self.snapshots.holds(found) {
                    return Err(MemoryStoreError::NoSnapshot(found));
                }
                (base, last) = (found, found);
            }
            None => {}
        }
        if let Some(from) = write.truncate {
            if from <= base.index {
                return Err(MemoryStoreError::BelowBase { base, from });
            }
            if from <= last.index {
                last = self.id_at(from.prev()).unwrap_or(base);
            }
        }
        for run in &write.entries {
            let first = LogId::new(run.term(), run.first());
            if first.index != last.index.next() || first.term < last.term {
                return Err(MemoryStoreError::Gap { first, last });
            }
            last = run.last_id();
        }
        Ok(())
    }

    /// The new base must be in the log, with a snapshot at or after it.
    fn check_compaction(&self, found: LogId) -> Result<(), MemoryStoreError> {
        let base = self.base.last;
        if found.index <= base.index || !self.holds(found) {
            return Err(MemoryStoreError::Base { base, last: self.last().index, found });
        }
        let replaced = self.snapshots.newest(|last| self.holds(last));
        if replaced.is_none_or(|snapshot| snapshot.last.index < found.index) {
            return Err(MemoryStoreError::NoSnapshot(found));
        }
        Ok(())
    }

    fn truncate(&mut self, from: Index) {
        while let Some(run) = self.log.pop_if(|run| run.last() >= from) {
            if let Some(head) = run.ending_before(from) {
                self.log.push(head);
                return;
            }
        }
    }

    fn load(&self, load: &Load) -> Loaded {
        if load.first <= self.base.last.index {
            return Loaded::Compacted;
        }
        let mut entries = Few::new();
        let mut left = load.max_bytes;
        let from = self.log.partition_point(|run| run.last() < load.first);
        for run in self.log.iter().skip(from).take_while(|run| run.first() <= load.last) {
            let wanted = run.starting_at(load.first).and_then(|run| run.ending_before(load.last.next()));
            let Some(wanted) = wanted else { break };
            let part = wanted.within(left);
            if part.bytes() > left && !entries.is_empty() {
                break;
            }
            left = left.saturating_sub(part.bytes());
            let whole = part.last() == wanted.last();
            entries.push(part);
            if !whole {
                break;
            }
        }
        Loaded::Entries(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::{LoadId, NodeId, Term};

    fn group(runs: &[(u64, u64, usize)]) -> Group {
        let run = |&(term, first, count): &(u64, u64, usize)| {
            Run::commands(Term(term), Index(first), &vec![b"12345"; count]).unwrap()
        };
        Group { log: runs.iter().map(run).collect(), ..Group::new(Membership::of_voters([NodeId(1)])) }
    }

    fn load(group: &Group, first: u64, last: u64, max_bytes: usize) -> Vec<(u64, u64)> {
        let load = Load { id: LoadId::default(), first: Index(first), last: Index(last), max_bytes };
        match group.load(&load) {
            Loaded::Entries(runs) => runs.iter().map(|run| (run.first().0, run.last().0)).collect(),
            Loaded::Compacted => Vec::new(),
        }
    }

    #[test]
    fn loads_respect_range_and_byte_limit_but_return_one_entry() {
        let group = group(&[(1, 1, 4), (1, 5, 4), (2, 9, 4)]);
        assert_eq!(load(&group, 1, 12, 1000), [(1, 4), (5, 8), (9, 12)]);
        assert_eq!(load(&group, 3, 9, 1000), [(3, 4), (5, 8), (9, 9)]);
        assert_eq!(load(&group, 6, 6, 1000), [(6, 6)]);
        assert_eq!(load(&group, 1, 12, 0), [(1, 1)]);
        assert_eq!(load(&group, 2, 12, 65), [(2, 4), (5, 7)], "ten bytes an entry");
        assert_eq!(load(&group, 1, 12, 40), [(1, 4)]);
    }

    #[test]
    fn issues_a_new_incarnation_each_time_and_fails_when_told_to() {
        let mut store = MemoryStore::new(Membership::of_voters([NodeId(1)]));
        assert_eq!(store.recover(GroupId(0)).unwrap().incarnation, Incarnation(1));
        assert_eq!(store.clone().recover(GroupId(0)).unwrap().incarnation, Incarnation(2));
        assert_eq!(store.recover(GroupId(9)), Err(MemoryStoreError::NoGroup(GroupId(9))));
        store.fail("on fire");
        assert_eq!(store.recover(GroupId(0)), Err(MemoryStoreError::Failed("on fire".into())));
        store.repair();
        assert!(store.recover(GroupId(0)).is_ok());
    }
}
