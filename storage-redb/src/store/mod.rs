//! [`RedbStore`] and its commit path: make the writes durable, write the watermark, then acknowledge.

mod aside;
mod groups;
pub(crate) mod open;
mod reclaim;

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use quorate_core::{
    GroupId, HardState, Incarnation, Index, LogId, Membership, Reclaimed, Recovered, Store, Write, WriteSeq,
};
use redb::{Durability, StorageBackend, WriteTransaction};

use crate::{
    Directory, Error, Fact, Identity, Options, RedbReader, RedbSnapshots,
    database::{
        handle::OwnedDb,
        record::{
            Base, COMMIT_KEY, GROUPS, GroupKey, LOG, METADATA_KEY, Metadata, Removed, base_key,
            encode_commit, removed_key, state_key,
        },
        writer::{LogTable, Staged},
    },
    error::from_redb,
    file::header::{Owner, Slot, write_watermark},
    journal::Journal,
    poison::Poison,
    snapshots::Catalog,
};

/// The durable state of a node's groups. See the [crate documentation](crate) for its guarantees.
///
/// One writer thread owns the store; other threads use [`Store::reader`] and [`Store::snapshots`]. Dropping
/// the store closes the file, and [`RedbStore::close`] also reports errors.
#[derive(Debug)]
pub struct RedbStore {
    /// Shared by commits and readers. Only [`RedbStore::reclaim`] and closing need exclusive access.
    pub(crate) db: OwnedDb,
    pub(crate) medium: Arc<dyn StorageBackend>,
    /// The file's name in error messages.
    pub(crate) file: Arc<str>,
    pub(crate) identity: Identity,
    pub(crate) two_phase: bool,
    pub(crate) journal: Journal,
    /// The number of the newest commit.
    pub(crate) commit: u64,
    /// The slot for the next watermark.
    pub(crate) slot: Slot,
    /// Whether the newest watermark is durable.
    pub(crate) settled: bool,
    pub(crate) groups: BTreeMap<GroupId, Group>,
    pub(crate) bases: BTreeMap<GroupId, Base>,
    /// The removed groups, which must never be created again.
    pub(crate) removed: BTreeSet<GroupId>,
    /// Commit hints that wait for the next commit.
    pub(crate) hints: BTreeMap<GroupId, Index>,
    pub(crate) metadata: Metadata,
    /// Set by the first fatal error.
    pub(crate) poison: Poison,
    pub(crate) catalog: Arc<Catalog>,
    /// Declared last, so that the directory is unlocked after everything else is closed.
    pub(crate) lock: CloseGuard,
}

/// Closes the snapshot catalog and then unlocks the directory.
#[derive(Debug)]
pub(crate) struct CloseGuard {
    catalog: Arc<Catalog>,
    _lock: Box<dyn Any + Send>,
}

impl CloseGuard {
    pub(crate) fn new(catalog: &Arc<Catalog>, lock: Box<dyn Any + Send>) -> Self {
        Self { catalog: Arc::clone(catalog), _lock: lock }
    }
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.catalog.close();
    }
}

/// A group's in-memory state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Group {
    pub(crate) incarnation: Incarnation,
    pub(crate) hard_state: HardState,
    pub(crate) base: LogId,
    /// The last log entry.
    pub(crate) last: LogId,
    /// The durable commit hint.
    pub(crate) hint: Index,
    /// The next expected write; `None` until the group is recovered.
    pub(crate) next: Option<WriteSeq>,
}

/// Creating, opening and closing a store.
impl RedbStore {
    /// Bootstraps a store for `identity` in `dir`, creating the directory if needed. Each group starts with
    /// the given membership. The store is durable on return.
    ///
    /// # Errors
    /// [`Error::AlreadyBootstrapped`] if `dir` already holds a store, which is left unchanged;
    /// [`Error::GroupExists`] if a group is listed twice; or an I/O error.
    pub fn create(
        dir: impl AsRef<Path>,
        identity: Identity,
        groups: &[(GroupId, Membership)],
    ) -> Result<Self, Error> {
        Self::create_with(Options::default(), dir, identity, groups)
    }

    /// Like [`RedbStore::create`], with options.
    ///
    /// # Errors
    /// As [`RedbStore::create`].
    pub fn create_with(
        options: Options,
        dir: impl AsRef<Path>,
        identity: Identity,
        groups: &[(GroupId, Membership)],
    ) -> Result<Self, Error> {
        open::create_in(options, dir.as_ref(), identity, groups)
    }

    /// Like [`RedbStore::create_with`], in a custom [`Directory`]. For fault-injection tests.
    ///
    /// # Errors
    /// As [`RedbStore::create`].
    pub fn create_on(
        options: Options,
        directory: impl Directory,
        identity: Identity,
        groups: &[(GroupId, Membership)],
    ) -> Result<Self, Error> {
        let directory: Arc<dyn Directory> = Arc::new(directory);
        open::create_on(options, &directory, identity, groups)
    }

    /// Opens the store in `dir`, which must belong to `expected`.
    ///
    /// After an unclean shutdown, or with [`Options::verify_on_open`], every database page is verified, so
    /// this takes as long as reading the file.
    ///
    /// # Errors
    /// [`Error::Missing`], [`Error::WrongCluster`], [`Error::WrongNode`], [`Error::UnknownVersion`] or
    /// [`Error::InUse`]; [`Error::Damaged`] or [`Error::Lost`] if acknowledged state was lost; or an I/O
    /// error.
    pub fn open(dir: impl AsRef<Path>, expected: Identity) -> Result<Self, Error> {
        Self::open_with(Options::default(), dir, expected)
    }

    /// Like [`RedbStore::open`], with options.
    ///
    /// # Errors
    /// As [`RedbStore::open`].
    pub fn open_with(options: Options, dir: impl AsRef<Path>, expected: Identity) -> Result<Self, Error> {
        open::open_in(options, dir.as_ref(), expected)
    }

    /// Like [`RedbStore::open_with`], in a custom [`Directory`]. For fault-injection tests.
    ///
    /// # Errors
    /// As [`RedbStore::open`].
    pub fn open_on(options: Options, directory: impl Directory, expected: Identity) -> Result<Self, Error> {
        open::open_on(options, Arc::new(directory), expected)
    }

    /// Returns the identity of the store in `dir`, if there is one. This only reads, so it works while the
    /// store is in use.
    ///
    /// # Errors
    /// If the file cannot be read or is not a store of a known version.
    pub fn identity_in(dir: impl AsRef<Path>) -> Result<Option<Identity>, Error> {
        Ok(open::owner_of(dir.as_ref())?.map(|owner| owner.identity))
    }

    /// Returns whether `dir` has a store that opening would upgrade, after which the release that wrote it refuses it.
    ///
    /// # Errors
    /// As [`RedbStore::identity_in`].
    pub fn needs_upgrade(dir: impl AsRef<Path>) -> Result<bool, Error> {
        Ok(open::owner_of(dir.as_ref())?.is_some_and(Owner::is_old))
    }

    /// Locks the existing directory `dir` for a node, which may have no open store while it waits for its peers.
    /// [`RedbStore::restore`] and [`RedbStore::force_single`] refuse a locked directory. The holder can create and open
    /// stores in it.
    ///
    /// # Errors
    /// [`Error::InUse`] if it is locked already, or an I/O error.
    pub fn lock_directory(dir: impl AsRef<Path>) -> Result<crate::DirectoryLock, Error> {
        crate::DirectoryLock::acquire(dir.as_ref())
    }

    /// Moves the files of the store in `dir`, which may be damaged, to the directory `to`, so that a new store can
    /// be created in `dir`. Returns whether there were any. After a crash, call it again to move the rest.
    ///
    /// # Errors
    /// [`Error::InUse`] if the store is open, or an I/O error, also if `to` already has a file of the same name.
    pub fn set_aside(dir: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<bool, Error> {
        aside::set_aside(dir.as_ref(), to.as_ref())
    }

    /// Returns the store's identity.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns the last few clusters that [`RedbStore::force_single`] has taken the store out of, newest first.
    #[must_use]
    pub fn former_clusters(&self) -> &[u128] {
        &self.catalog.formerly
    }

    /// Returns the removed groups in ascending order. They cannot be created again.
    pub fn removed(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.removed.iter().copied()
    }

    /// Waits for loads in progress and closes the file. Commits are durable whatever the result; a clean
    /// close only spares the next open a repair.
    ///
    /// # Errors
    /// If the file could not be closed cleanly.
    pub fn close(mut self) -> Result<(), Error> {
        // Flush the journal, so that the next open has none to replay. A poisoned store leaves that to the
        // next open. redb still closes cleanly then, unless the error was its own, which does not affect
        // committed data.
        let drained = if self.poison.check().is_ok() { self.flush_journal() } else { Ok(()) };
        let Self { db, file, lock, .. } = self;
        let result = db
            .take()
            .map_or(Ok(()), |db| db.close().map_err(|error| from_redb(&file, "closing the store", error)));
        drop(lock);
        drained.and(result)
    }
}

impl Store for RedbStore {
    type Error = Error;
    type Reader = RedbReader;
    type Snapshots = RedbSnapshots;

    fn groups(&self) -> Result<Vec<GroupId>, Error> {
        Ok(self.groups.keys().copied().collect())
    }

    /// Costs one `fdatasync`, like any commit.
    fn create(&mut self, group: GroupId, membership: &Membership) -> Result<(), Error> {
        self.create_many(&[(group, membership.clone())])
    }

    /// Creates all the groups, or none, in one transaction.
    fn create_many(&mut self, groups: &[(GroupId, Membership)]) -> Result<(), Error> {
        self.poison.check()?;
        if groups.is_empty() { Ok(()) } else { self.add_groups(groups) }
    }

    /// Costs one `fdatasync`. The group's snapshot files are deleted afterwards, or at the next open if that
    /// fails.
    fn remove(&mut self, group: GroupId) -> Result<(), Error> {
        self.poison.check()?;
        self.remove_group(group)
    }

    fn recover(&mut self, group: GroupId) -> Result<Recovered, Error> {
        let mut recovered = self.recover_many(&[group])?;
        recovered.pop().ok_or(Error::UnknownGroup(group))
    }

    /// Reads all the logs, then writes all the incarnations in one transaction.
    fn recover_many(&mut self, groups: &[GroupId]) -> Result<Vec<Recovered>, Error> {
        self.poison.check()?;
        self.recover_groups(groups, false)
    }

    fn recover_for_repair(&mut self, group: GroupId) -> Result<Recovered, Error> {
        self.poison.check()?;
        self.recover_groups(&[group], true)?.pop().ok_or(Error::UnknownGroup(group))
    }

    /// A refused commit is rolled back and leaves nothing on disk.
    fn refused(error: &Error) -> Option<GroupId> {
        match error {
            Error::BadWrite { group, .. } | Error::UnknownGroup(group) | Error::GroupRemoved(group) => {
                Some(*group)
            }
            _ => None,
        }
    }

    fn commit(&mut self, writes: &[Write]) -> Result<(), Error> {
        self.poison.check()?;
        if writes.is_empty() {
            return Ok(());
        }
        self.poison_on_error(|store| {
            if store.try_journal(writes)? {
                return Ok(());
            }
            store.transact(|staged, log| writes.iter().try_for_each(|write| staged.write(log, write)))
        })
    }

    /// Syncs the newest watermark now instead of with the next commit, and persists pending commit hints.
    /// This costs at most one `fdatasync`. It bounds the time in which a power failure could leave damage to
    /// the newest commit undetected.
    fn settle(&mut self) -> Result<(), Error> {
        self.poison.check()?;
        if !self.hints.is_empty() {
            // This commit's sync covers the last watermark. Its own watermark guards only hints.
            self.poison_on_error(|store| {
                if store.try_journal(&[])? { Ok(()) } else { store.transact(|_, _| Ok(())) }
            })?;
            self.settled = true;
        }
        if self.settled {
            return Ok(());
        }
        self.poison_on_error(|store| {
            let io = |source| Error::Io { doing: "syncing the watermark of a commit", source };
            store.medium.sync_data().map_err(io)?;
            store.settled = true;
            Ok(())
        })
    }

    /// See [`RedbStore::reclaim`].
    fn reclaim(&mut self) -> Result<Option<Reclaimed>, Error> {
        Self::reclaim(self).map(Some)
    }

    fn set_commit_hint(&mut self, group: GroupId, index: Index) {
        if self.groups.get(&group).is_some_and(|found| found.hint < index && index <= found.last.index) {
            let pending = self.hints.entry(group).or_default();
            *pending = index.max(*pending);
        }
    }

    fn commit_hint(&self, group: GroupId) -> Index {
        self.groups.get(&group).map_or(Index(0), |found| found.hint)
    }

    fn metadata(&self) -> Option<Vec<u8>> {
        Some(self.metadata.bytes.clone())
    }

    fn set_metadata(&mut self, metadata: &[u8]) -> Result<(), Error> {
        self.commit_with_metadata(&[], metadata)
    }

    fn commit_with_metadata(&mut self, writes: &[Write], metadata: &[u8]) -> Result<(), Error> {
        self.poison.check()?;
        let metadata = Metadata { origin: self.metadata.origin, bytes: metadata.to_vec() };
        self.poison_on_error(|store| {
            store.transact(|staged, log| {
                staged.metadata = Some(metadata);
                writes.iter().try_for_each(|write| staged.write(log, write))
            })
        })
    }

    fn origin(&self) -> Option<(GroupId, u64)> {
        self.metadata.origin
    }

    fn reader(&self) -> RedbReader {
        RedbReader::new(&self.db, &self.file, self.journal.tail())
    }

    fn snapshots(&self) -> RedbSnapshots {
        RedbSnapshots::new(Arc::clone(&self.catalog))
    }
}

impl RedbStore {
    /// Runs `commit`, and poisons the store if it fails, because the disk's contents are then unknown. A
    /// refused write does not poison the store.
    pub(crate) fn poison_on_error<T>(
        &mut self,
        commit: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let poison = self.poison.clone();
        commit(self).inspect_err(|error| {
            if Self::refused(error).is_none() {
                poison.set(error);
            }
        })
    }

    /// Commits one durable database transaction, which also flushes the journal, and then writes the
    /// watermark.
    ///
    /// In this order, the watermark never claims more than the database holds. Both precede the
    /// acknowledgement, so that never claims more than the watermark. A crash between the two leaves the
    /// database ahead by one unacknowledged commit.
    pub(crate) fn transact(
        &mut self,
        change: impl FnOnce(&mut Staged<'_>, &mut LogTable<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let failed = |error: redb::Error| from_redb(&self.file, "committing", error);
        let number = self.commit.saturating_add(1);
        let db = self.db.shared().read();
        let mut txn = db.db()?.begin_write().map_err(|error| failed(error.into()))?;
        txn.set_durability(Durability::Immediate).map_err(|error| failed(error.into()))?;
        txn.set_two_phase_commit(self.two_phase);
        let mut staged = Staged::new(&self.groups, &self.removed, &self.file, number, &self.catalog);
        // The first commit stores the origin.
        staged.metadata = (number == 1).then(|| self.metadata.clone());
        staged.hints(&self.hints)?;
        let take_over = |staged: &mut Staged<'_>, log: &mut LogTable<'_>| {
            let tail = self.journal.tail().read();
            tail.iter().try_for_each(|(group, added)| added.write_to(staged.group(*group)?, log))?;
            drop(tail);
            change(staged, log)
        };
        let filled =
            self.fill_log(&txn, &mut staged, take_over).and_then(|()| self.fill_groups(&txn, &staged));
        if let Err(error) = filled {
            // Roll back. If that fails too, its error takes precedence, because the store has then failed.
            txn.abort().map_err(|error| failed(error.into()))?;
            return Err(error);
        }
        let mut tail = self.journal.tail().write();
        txn.commit().map_err(|error| failed(error.into()))?;
        tail.clear();
        drop((tail, db));
        if let Some(metadata) = staged.metadata {
            self.metadata = metadata;
        }
        let (bases, gone) = (staged.bases, staged.gone);
        let changed: Vec<_> =
            staged.changed.into_iter().map(|(group, changed)| (group, changed.group)).collect();
        self.journal.reset();
        self.acknowledge(number, changed, &gone)?;
        for (group, base) in bases {
            self.catalog.rebase(group, base.id);
            self.bases.insert(group, base);
        }
        for (group, _) in gone {
            self.groups.remove(&group);
            self.bases.remove(&group);
            self.removed.insert(group);
        }
        Ok(())
    }

    /// Records a durable commit in the watermark, so that its loss can be detected. This must precede
    /// acknowledging the commit to the caller.
    pub(crate) fn acknowledge(
        &mut self,
        number: u64,
        changed: Vec<(GroupId, Group)>,
        gone: &BTreeMap<GroupId, Incarnation>,
    ) -> Result<(), Error> {
        let facts: Vec<Fact> = gone
            .keys()
            .map(|id| Fact::removed(*id))
            .chain(changed.iter().map(|(id, group)| group.fact(*id)))
            .collect();
        write_watermark(&*self.medium, self.slot, number, facts.into_iter())
            .map_err(|source| Error::Io { doing: "writing the watermark of a commit", source })?;
        self.slot = self.slot.other();
        self.settled = false;
        self.commit = number;
        self.groups.extend(changed);
        self.hints.clear();
        Ok(())
    }

    /// Writes the transaction's changes to the `log` table.
    fn fill_log(
        &self,
        txn: &WriteTransaction,
        staged: &mut Staged<'_>,
        change: impl FnOnce(&mut Staged<'_>, &mut LogTable<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let failed = |error: redb::Error| from_redb(&self.file, "committing", error);
        let mut log = txn.open_table(LOG).map_err(|error| failed(error.into()))?;
        change(staged, &mut log)?;
        staged.flush_all(&mut log)
    }

    /// Writes the transaction's changes to the `groups` table.
    fn fill_groups(&self, txn: &WriteTransaction, staged: &Staged<'_>) -> Result<(), Error> {
        let failed = |error: redb::Error| from_redb(&self.file, "committing", error);
        if let Some(metadata) = &staged.metadata {
            let mut table = txn.open_table(GROUPS).map_err(|error| failed(error.into()))?;
            table.insert(&METADATA_KEY, &metadata.encode()[..]).map_err(|error| failed(error.into()))?;
        }
        let states: Vec<_> =
            staged.changed.iter().filter_map(|(id, changed)| Some((*id, changed.state()?))).collect();
        let nothing = staged.changed.is_empty() && staged.gone.is_empty();
        if states.is_empty() && staged.bases.is_empty() && staged.gone.is_empty() && !nothing {
            // Only entries were appended, and they carry the commit number themselves.
            return Ok(());
        }
        let mut groups = txn.open_table(GROUPS).map_err(|error| failed(error.into()))?;
        for (group, incarnation) in &staged.gone {
            for key in [state_key(*group), base_key(*group)] {
                groups.remove(&key).map_err(|error| failed(error.into()))?;
            }
            let removed = Removed { commit: staged.number, incarnation: *incarnation };
            groups
                .insert(&removed_key(*group), &removed.encode(*group)[..])
                .map_err(|error| failed(error.into()))?;
        }
        let mut put = |key: GroupKey, value: &[u8]| {
            groups.insert(&key, value).map(drop).map_err(|error| failed(error.into()))
        };
        for (group, state) in states {
            put(state_key(group), &state.encode(group))?;
        }
        for (group, base) in &staged.bases {
            put(base_key(*group), &base.encode(*group))?;
        }
        if nothing {
            put(COMMIT_KEY, &encode_commit(staged.number))?;
        }
        Ok(())
    }
}

impl Group {
    /// Returns the group's summary for the watermark.
    pub(crate) fn fact(&self, group: GroupId) -> Fact {
        let Self { incarnation, hard_state, last, .. } = *self;
        Fact { group, incarnation, hard_state, last, removed: false }
    }
}
