//! The snapshot catalog: which snapshots exist, and which may be deleted.

mod quarantine;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard},
};

use quorate_core::{GroupId, Index, LogId, Snapshot, SnapshotInfo, Term};

use super::{Name, RedbSnapshotReader, Stage, in_store};
use crate::{
    ArchiveReader, Damage, Directory, Error, Identity,
    archive::{Body, Prefix, check_name},
    error::io_damage,
    file::header::Owner,
    poison::Poison,
};

/// The catalog, shared by the store, its snapshot handles and their writers.
#[derive(Debug)]
pub(crate) struct Catalog {
    pub(crate) directory: Arc<dyn Directory>,
    pub(crate) poison: Poison,
    pub(crate) identity: Identity,
    /// See [`RedbStore::former_clusters`](crate::RedbStore::former_clusters).
    pub(crate) formerly: Vec<u128>,
    /// The number of snapshots to retain per group.
    keep: usize,
    groups: Mutex<BTreeMap<GroupId, Group>>,
    /// Whether the store is open. Directory operations hold the read lock, so that none runs after the store
    /// is closed and another process may own the directory.
    open: RwLock<bool>,
}

#[derive(Debug, Default)]
struct Group {
    /// Ordered by index, then term.
    published: BTreeMap<(Index, Term), Published>,
    /// The snapshot being taken locally.
    taking: Option<LogId>,
    receiving: bool,
    /// Transfers that may have a file: the one in progress and any interrupted ones.
    transfers: BTreeSet<LogId>,
    base: LogId,
    /// Damaged snapshots whose files still have their published names.
    quarantined: BTreeSet<LogId>,
    /// The highest index of a snapshot that was usable before it was quarantined.
    compactable: Index,
    file_lock: Arc<Mutex<()>>,
}

/// A published snapshot, which may have been damaged since.
#[derive(Clone, Debug)]
pub(crate) struct Published {
    pub(crate) origin: Origin,
    /// Its description, or the reason why it is unusable.
    pub(crate) info: Result<SnapshotInfo, String>,
}

/// The source of a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Origin {
    /// Taken locally from applied state, so its entry belongs to this log.
    Taken,
    /// Received from a peer. Until it is installed, its entry may lie beyond the end of the log or conflict
    /// with it.
    Received,
}

impl Catalog {
    /// Builds the catalog from the directory, and deletes obsolete files.
    pub(crate) fn load(
        directory: Arc<dyn Directory>,
        poison: Poison,
        owner: Owner,
        keep: usize,
        bases: impl Iterator<Item = (GroupId, LogId)>,
        removed: &BTreeSet<GroupId>,
    ) -> Result<Arc<Self>, Error> {
        let mut groups: BTreeMap<GroupId, Group> =
            bases.map(|(id, base)| (id, Group { base, ..Group::default() })).collect();
        let names =
            directory.list().map_err(|source| Error::Io { doing: "looking for snapshots", source })?;
        let mut left = Vec::new();
        for name in names.iter().filter_map(|name| Name::parse(name)) {
            match (name.stage, groups.get_mut(&name.group)) {
                // Opening the store already tried to delete this file.
                (Stage::Taking, _) => {}
                // The process stopped before it had deleted all files of a removed group.
                _ if removed.contains(&name.group) => left.push(name),
                (Stage::Published, Some(group)) => {
                    let found = find(&*directory, name, owner)?;
                    group.published.insert((name.last.index, name.last.term), found);
                }
                (Stage::Receiving, Some(group)) => {
                    group.transfers.insert(name.last);
                }
                // Files of unknown groups are left alone.
                (Stage::Receiving | Stage::Published, None) => {}
            }
        }
        let quarantined = names.iter().filter(|name| name.ends_with(".damaged"));
        for name in quarantined.filter(|name| removed.iter().any(|id| **name == quarantine::file_name(*id))) {
            let _still_there = directory.remove(name);
        }
        for name in left {
            let _still_there = directory.remove(&name.text());
        }
        let keep = keep.max(1);
        let open = RwLock::new(true);
        let formerly = owner.formerly.into_iter().filter(|cluster| *cluster != 0).collect();
        let catalog = Self {
            directory,
            poison,
            identity: owner.identity,
            formerly,
            keep,
            groups: Mutex::new(groups),
            open,
        };
        let ids: Vec<GroupId> = catalog.lock().keys().copied().collect();
        ids.into_iter().for_each(|id| catalog.prune(id));
        Ok(Arc::new(catalog))
    }

    /// Returns a guard that keeps the store from closing.
    pub(crate) fn open(&self) -> Result<RwLockReadGuard<'_, bool>, Error> {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        if *open { Ok(open) } else { Err(Error::Closed) }
    }

    /// Returns the lock that serializes a group's publications and quarantines. A replacement can have the name of
    /// a damaged file, and must not be marked or moved in its place. Acquire it before [`Self::open`].
    pub(super) fn file_lock(&self, id: GroupId) -> Arc<Mutex<()>> {
        self.lock().get(&id).map(|group| Arc::clone(&group.file_lock)).unwrap_or_default()
    }

    /// Waits for directory operations in progress, and rejects further ones.
    pub(crate) fn close(&self) {
        *self.open.write().unwrap_or_else(PoisonError::into_inner) = false;
    }

    pub(crate) fn add_group(&self, id: GroupId) {
        self.lock().entry(id).or_default();
    }

    /// Forgets a removed group and deletes its files. Any that remain are deleted at the next open.
    pub(crate) fn remove_group(&self, id: GroupId) {
        let Some(group) = self.lock().remove(&id) else { return };
        let name = |last, stage| Name { group: id, last, stage };
        let published = group.published.keys().map(|(index, term)| LogId::new(*term, *index));
        let _usually_absent = self.directory.remove(&quarantine::file_name(id));
        let all = (published.chain(group.quarantined).map(|last| name(last, Stage::Published)))
            .chain(group.transfers.iter().map(|last| name(*last, Stage::Receiving)))
            .chain(group.taking.map(|last| name(last, Stage::Taking)));
        for name in all {
            let _still_there = self.directory.remove(&name.text());
        }
    }

    /// Fails if the group has been removed.
    pub(crate) fn check_group_exists(&self, id: GroupId) -> Result<(), Error> {
        if self.lock().contains_key(&id) { Ok(()) } else { Err(Error::GroupRemoved(id)) }
    }

    /// Returns the transfers other than that of `last` that may have left a file.
    pub(crate) fn other_transfers(&self, id: GroupId, last: LogId) -> Vec<LogId> {
        let groups = self.lock();
        let transfers = groups.get(&id).into_iter().flat_map(|group| &group.transfers);
        transfers.filter(|other| **other != last).copied().collect()
    }

    /// Forgets a transfer whose file was deleted.
    pub(crate) fn forget_transfer(&self, id: GroupId, last: LogId) {
        if let Some(group) = self.lock().get_mut(&id) {
            group.transfers.remove(&last);
        }
    }

    pub(crate) fn list(&self, id: GroupId) -> Result<Vec<SnapshotInfo>, Error> {
        let groups = self.lock();
        let group = groups.get(&id).ok_or(Error::UnknownGroup(id))?;
        let found = group.published.iter().map(|((index, term), found)| match &found.info {
            Ok(info) => Ok(info.clone()),
            Err(what) => Err(self.damaged(id, LogId::new(*term, *index), what.clone())),
        });
        found.collect()
    }

    /// Returns a group's published snapshots, newest first.
    pub(crate) fn newest_first(&self, id: GroupId) -> Vec<(LogId, Published)> {
        let groups = self.lock();
        let published = groups.get(&id).into_iter().flat_map(|group| group.published.iter().rev());
        published.map(|((index, term), found)| (LogId::new(*term, *index), found.clone())).collect()
    }

    /// Returns the newest snapshot of an entry that `is_in_log`. With `repair`, damaged ones are skipped.
    pub(crate) fn newest(
        &self,
        id: GroupId,
        repair: bool,
        is_in_log: impl Fn(LogId) -> bool,
    ) -> Result<Option<Snapshot>, Error> {
        let mut published =
            self.newest_first(id).into_iter().filter(|(_, found)| !repair || found.info.is_ok());
        let Some((last, found)) = published.find(|(last, _)| is_in_log(*last)) else { return Ok(None) };
        // Do not fall back from a damaged snapshot: the previous one may be too old for the log, and the disk
        // is faulty.
        found.info.map(|info| Some(info.snapshot)).map_err(|_| self.damage(id, last))
    }

    /// Returns whether a usable snapshot exists at exactly this entry.
    pub(crate) fn holds(&self, id: GroupId, last: LogId) -> bool {
        let groups = self.lock();
        let found = groups.get(&id).and_then(|group| group.published.get(&(last.index, last.term)));
        found.is_some_and(|found| found.info.is_ok())
    }

    pub(crate) fn reader(&self, id: GroupId, last: LogId) -> Result<Option<RedbSnapshotReader>, Error> {
        {
            let groups = self.lock();
            let group = groups.get(&id).ok_or(Error::UnknownGroup(id))?;
            match group.published.get(&(last.index, last.term)).map(|found| &found.info) {
                None => return Ok(None),
                Some(Ok(_)) => {}
                Some(Err(_)) => {
                    drop(groups);
                    return Err(self.damage(id, last));
                }
            }
        }
        let name = Name { group: id, last, stage: Stage::Published }.text();
        let file = self.directory.describe(&name);
        let io = |source| io_damage(&file, "opening a snapshot", source);
        let Some(backend) = self.directory.open(&name).map_err(io)? else {
            // The file was deleted after the lookup, either because a newer snapshot replaced it or by
            // another program.
            let gone = self
                .lock()
                .get(&id)
                .is_some_and(|group| !group.published.contains_key(&(last.index, last.term)));
            if gone {
                return Ok(None);
            }
            let what = "the snapshot file is missing".to_owned();
            return Err(Box::new(Damage { file, group: Some(id), index: Some(last.index), what }).into());
        };
        let archive =
            ArchiveReader::on(backend, file.clone()).map_err(|error| in_store(error, &file, id, last))?;
        check_name(&archive, id, last).map_err(|error| in_store(error, &file, id, last))?;
        Ok(Some(RedbSnapshotReader { archive, file, group: id }))
    }

    /// Returns the error that explains why a snapshot is unusable.
    pub(crate) fn damage(&self, id: GroupId, last: LogId) -> Error {
        let groups = self.lock();
        let found = groups.get(&id).and_then(|group| group.published.get(&(last.index, last.term)));
        let what = found.and_then(|found| found.info.as_ref().err()).cloned();
        self.damaged(id, last, what.unwrap_or_else(|| "the snapshot is missing".to_owned()))
    }

    fn damaged(&self, id: GroupId, last: LogId, what: String) -> Error {
        let file = self.directory.describe(&Name { group: id, last, stage: Stage::Published }.text());
        Box::new(Damage { file, group: Some(id), index: Some(last.index), what }).into()
    }

    /// Checks that every usable snapshot would still be recognized after the store moves to another cluster.
    pub(crate) fn check_move(&self, id: GroupId, moved: Owner) -> Result<(), Error> {
        for (last, found) in self.newest_first(id) {
            if found.info.is_err() {
                continue;
            }
            if let Some(RedbSnapshotReader { archive, file, .. }) = self.reader(id, last)?
                && foreign(&archive, moved).is_some()
            {
                let what = "its cluster id would be forgotten. Start the node and let it take a new snapshot";
                return Err(Error::BadSnapshot { file, offset: None, what });
            }
        }
        Ok(())
    }

    /// Starts staging a snapshot, unless it is obsolete. A group can take one and receive one at a time.
    pub(crate) fn begin(&self, id: GroupId, last: LogId, origin: Origin) -> Result<(), Error> {
        let mut groups = self.lock();
        let group = groups.get_mut(&id).ok_or(Error::UnknownGroup(id))?;
        // An existing snapshot may be received again: the sender may have missed the confirmation, and its
        // bytes may differ.
        let useless = |newest: &Index| match origin {
            Origin::Taken => *newest >= last.index,
            Origin::Received => *newest > last.index,
        };
        if let Some(newest) = group.newest().filter(useless) {
            return Err(Error::SnapshotNotNewer { group: id, newest, found: last.index });
        }
        let busy = match origin {
            Origin::Taken => group.taking.is_some(),
            Origin::Received => group.receiving,
        };
        if busy {
            return Err(Error::SnapshotBusy(id));
        }
        let mut obsolete = BTreeSet::new();
        match origin {
            Origin::Taken => {
                group.taking = Some(last);
                // Transfers up to this index are obsolete, and the new snapshot may need their space.
                obsolete = group.take_obsolete(last.index.next());
            }
            Origin::Received => {
                group.receiving = true;
                group.transfers.insert(last);
            }
        }
        drop(groups);
        self.remove_transfers(id, obsolete);
        Ok(())
    }

    /// Ends staging, successful or not. Returns whether the group still exists.
    pub(crate) fn end(&self, id: GroupId, origin: Origin) -> bool {
        let mut groups = self.lock();
        let Some(group) = groups.get_mut(&id) else { return false };
        match origin {
            Origin::Taken => group.taking = None,
            Origin::Received => group.receiving = false,
        }
        true
    }

    /// Registers a snapshot that was durably renamed into place.
    ///
    /// # Errors
    /// If its group was removed meanwhile.
    pub(crate) fn publish(&self, id: GroupId, info: SnapshotInfo, origin: Origin) -> Result<(), Error> {
        let last = info.snapshot.last;
        let here = self.lock().get_mut(&id).map(|group| {
            group.published.insert((last.index, last.term), Published { origin, info: Ok(info) });
            group.quarantined.remove(&last);
            if origin == Origin::Received {
                group.transfers.remove(&last);
            }
        });
        here.ok_or(Error::GroupRemoved(id))?;
        self.prune(id);
        Ok(())
    }

    /// Records the log's new base, and prunes.
    pub(crate) fn rebase(&self, id: GroupId, base: LogId) {
        if let Some(group) = self.lock().get_mut(&id) {
            group.base = base;
        }
        self.prune(id);
    }

    /// Deletes superseded snapshots and obsolete transfers. If deletion fails, a snapshot is retried at the
    /// next prune, and a transfer at the next open.
    pub(super) fn prune(&self, id: GroupId) {
        let (mut replaced, mut obsolete) = (Vec::new(), BTreeSet::new());
        if let Some(group) = self.lock().get_mut(&id) {
            let gone = group.replaced(self.keep).into_iter();
            replaced.extend(gone.filter_map(|at| group.published.remove_entry(&at)));
            obsolete = group.newest().map_or_else(BTreeSet::new, |newest| group.take_obsolete(newest));
        }
        // Delete outside the lock: a large file takes a while, and a commit may need the catalog.
        self.remove_transfers(id, obsolete);
        for ((index, term), found) in replaced {
            let name = Name { group: id, last: LogId::new(term, index), stage: Stage::Published };
            if self.directory.remove(&name.text()).is_err()
                && let Some(group) = self.lock().get_mut(&id)
            {
                group.published.insert((index, term), found);
            }
        }
    }

    /// Deletes the files of these transfers. Any that remain are deleted at the next open.
    fn remove_transfers(&self, id: GroupId, transfers: BTreeSet<LogId>) {
        for last in transfers {
            let name = Name { group: id, last, stage: Stage::Receiving };
            let _still_there = self.directory.remove(&name.text());
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<GroupId, Group>> {
        self.groups.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Group {
    /// Returns the index of the newest usable snapshot. Damaged ones do not count, so that they can be
    /// replaced.
    fn newest(&self) -> Option<Index> {
        let mut usable = self.published.iter().rev().filter(|(_, found)| found.info.is_ok());
        usable.next().map(|((index, _), _)| *index)
    }

    /// Takes the interrupted transfers of snapshots before `index`, which will never be resumed.
    fn take_obsolete(&mut self, index: Index) -> BTreeSet<LogId> {
        if self.receiving {
            return BTreeSet::new();
        }
        let all = std::mem::take(&mut self.transfers).into_iter();
        let (obsolete, left) = all.partition(|last| last.index < index);
        self.transfers = left;
        obsolete
    }

    /// Returns the snapshots that may be deleted.
    ///
    /// The log depends on a snapshot of one of its own entries, at or after its base. A snapshot is known to
    /// belong to the log if it was taken locally or lies at or below the base. A received one beyond the base
    /// may not be installed yet.
    fn replaced(&self, keep: usize) -> Vec<(Index, Term)> {
        let sure = |(at, found): &(&(Index, Term), &Published)| {
            found.info.is_ok() && (found.origin == Origin::Taken || at.0 <= self.base.index)
        };
        let mut kept = self.published.iter().rev().filter(sure).map(|(at, _)| *at);
        let Some(newest) = kept.next() else { return Vec::new() };
        if newest.0 < self.base.index {
            // The log depends on one of the snapshots that are not known to belong to it.
            let is_covered = self.newest().is_some_and(|index| index >= self.base.index);
            let older = std::iter::once(newest).chain(kept);
            return if is_covered { older.collect() } else { Vec::new() };
        }

        // Neither this node nor a peer could catch up from a snapshot that the log no longer reaches.
        let reached = kept.take_while(|at| at.0 >= self.base.index);
        let oldest = reached.take(keep.saturating_sub(1)).last().unwrap_or(newest);
        // Later snapshots may be about to be installed. An earlier damaged one is useless, and would make
        // `list` fail.
        let useless = |(at, found): &(&(Index, Term), &Published)| {
            **at < oldest || (**at < newest && found.info.is_err())
        };
        self.published.iter().filter(useless).map(|(at, _)| *at).collect()
    }
}

/// Opens a published snapshot and checks its header and trailer.
fn find(directory: &dyn Directory, name: Name, owner: Owner) -> Result<Published, Error> {
    let file = directory.describe(&name.text());
    let io = |source| io_damage(&file, "opening a snapshot", source);
    let bad = |what: String| Published { origin: Origin::Taken, info: Err(what) };
    let opened = directory.open(&name.text()).map_err(io);
    let archive = match opened.and_then(|it| it.map(|it| ArchiveReader::on(it, file)).transpose()) {
        Ok(Some(archive)) => archive,
        Ok(None) => return Ok(bad("the snapshot file is missing".to_owned())),
        Err(Error::BadSnapshot { what, .. }) => {
            return Ok(bad(format!("the snapshot is corrupt: {what}")));
        }
        // One bad sector must not keep all other groups from starting.
        Err(error) => return quarantine::damage_of(error).map(bad),
    };
    if let Err(Error::BadSnapshot { what, .. }) = check_name(&archive, name.group, name.last) {
        return Ok(bad(what.to_owned()));
    }
    if let Some(what) = foreign(&archive, owner) {
        return Ok(bad(what));
    }
    let origin = if archive.announced().is_some() { Origin::Received } else { Origin::Taken };
    Ok(Published { origin, info: Ok(quorate_core::SnapshotReader::info(&archive).clone()) })
}

/// Describes the problem if the snapshot belongs to another cluster.
pub(crate) fn foreign(archive: &ArchiveReader, owner: Owner) -> Option<String> {
    let cluster = archive.header().identity.cluster;
    let own = cluster == owner.identity.cluster || owner.formerly.contains(&cluster);
    (!own).then(|| format!("it is a snapshot of cluster {cluster:016x}, not of this one"))
}

/// Opens the partial file of an interrupted transfer of exactly this snapshot, if there is one.
pub(crate) fn resumable(
    directory: &dyn Directory,
    name: &str,
    prefix: &Prefix,
) -> Result<Option<Body>, Error> {
    let file = directory.describe(name);
    let io = |source| io_damage(&file, "opening a snapshot", source);
    let Some(backend) = directory.open(name).map_err(io)? else { return Ok(None) };
    match Body::open(backend, file) {
        Ok(body) if body.prefix == *prefix => Ok(Some(body)),
        Ok(_) | Err(Error::BadSnapshot { .. } | Error::UnknownVersion { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::{Membership, NodeId};

    fn group(base: u64, found: &[(u64, Origin)]) -> Group {
        let published = found.iter().map(|(index, origin)| {
            let last = LogId::new(Term(1), Index(*index));
            let snapshot = Snapshot { last, membership: Membership::of_voters([NodeId(1)]) };
            let info = Ok(SnapshotInfo { snapshot, bytes: 0, checksum: 0 });
            ((last.index, last.term), Published { origin: *origin, info })
        });
        Group { base: LogId::new(Term(1), Index(base)), published: published.collect(), ..Group::default() }
    }

    fn goes(base: u64, found: &[(u64, Origin)], keep: usize) -> Vec<u64> {
        group(base, found).replaced(keep).into_iter().map(|(index, _)| index.0).collect()
    }

    #[test]
    fn retains_snapshots_that_the_log_depends_on() {
        use Origin::{Received, Taken};
        assert_eq!(goes(0, &[], 2), []);
        assert_eq!(goes(5, &[(5, Received)], 1), []);
        assert_eq!(goes(5, &[(3, Taken), (5, Received), (8, Taken)], 1), [3, 5]);
        assert_eq!(goes(5, &[(3, Taken), (5, Received), (8, Taken)], 2), [3]);
        // A snapshot that was received but not installed supersedes no other.
        assert_eq!(goes(5, &[(5, Taken), (9, Received)], 1), []);
        assert_eq!(goes(5, &[(5, Taken), (8, Received), (9, Received)], 1), []);
        // Only received snapshots cover the base, so one of them must belong to the log.
        assert_eq!(goes(7, &[(5, Taken), (8, Received), (9, Received)], 1), [5]);
        assert_eq!(goes(7, &[(5, Taken)], 1), []);
        // A leader that fetches its snapshots keeps some entries before each.
        assert_eq!(goes(7, &[(3, Received), (5, Received), (8, Received)], 2), [5, 3]);
        assert_eq!(goes(8, &[(5, Taken), (8, Taken)], 2), [5]);
        assert_eq!(goes(8, &[(5, Taken), (8, Received), (9, Received)], 1), [5]);
    }

    #[test]
    fn deletes_damaged_snapshots_once_superseded() {
        let gone = |base, damaged: &[u64]| {
            let mut group = group(base, &[2, 3, 5, 9].map(|index| (index, Origin::Taken)));
            for ((index, _), found) in &mut group.published {
                if damaged.contains(&index.0) {
                    found.info = Err("damaged".to_owned());
                }
            }
            group.replaced(2).into_iter().map(|(index, _)| index.0).collect::<Vec<_>>()
        };
        assert_eq!(gone(5, &[3]), [2, 3]);
        assert_eq!(gone(5, &[5]), [2, 3, 5]);
        assert_eq!(gone(5, &[2, 3, 5]), [2, 3, 5]);
        // The damaged newest snapshot stays, to be reported. The log may need the earlier ones.
        assert_eq!(gone(5, &[9]), [2, 3]);
        assert_eq!(gone(7, &[9]), []);
    }
}
