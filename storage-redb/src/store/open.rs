//! Creating and opening a store, and checking the database against its watermark.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use quorate_core::{GroupId, Membership, Store as _};
use redb::{Database, ReadableDatabase, ReadableTable, StorageBackend};

use crate::{
    Damage, Directory, Error, Fact, Identity, Lost, Options, RedbStore,
    database::{
        handle::OwnedDb,
        record::{
            Base, COMMIT_KEY, GROUPS, Kind, LOG, METADATA_KEY, Metadata, Removed, State, base_key,
            decode_commit, kind_of, state_key,
        },
        recovery::{bad_group, bad_record, end_of_log},
    },
    error::from_redb,
    file::{
        directory::FsDirectory,
        header::{
            IdentityPage, Owner, Slot, Watermark, read_identity, read_watermark, write_identity,
            write_watermark,
        },
        medium::{self, FILE, OffsetBackend, UNFINISHED},
    },
    journal::{self, Journal},
    poison::Poison,
    snapshots::{Catalog, Name, SPARE, Stage},
    store::{CloseGuard, Group},
};

/// How many commits the database can legitimately be ahead of its watermark.
///
/// A crash while syncing commit *n* can leave that commit on disk without the watermark of *n* − 1, which
/// shares the sync. Only the watermark of *n* − 2 is certain. If *n* was in the journal, the next open
/// flushes it as commit *n* + 1, and can crash again before writing a watermark.
const MAX_LEAD: u64 = 3;

pub(crate) fn create_in(
    options: Options,
    dir: &Path,
    identity: Identity,
    groups: &[(GroupId, Membership)],
) -> Result<RedbStore, Error> {
    create_seeded(options, &create_directory(dir)?, identity, groups, |_| Ok(()))
        .map_err(|error| with_dir(error, dir))
}

/// Returns the directory, creating it if needed.
pub(crate) fn create_directory(dir: &Path) -> Result<Arc<dyn Directory>, Error> {
    let directory = FsDirectory::new(dir);
    directory.make().map_err(|source| Error::Io { doing: "creating the store's directory", source })?;
    Ok(Arc::new(directory))
}

pub(crate) fn create_on(
    options: Options,
    directory: &Arc<dyn Directory>,
    identity: Identity,
    groups: &[(GroupId, Membership)],
) -> Result<RedbStore, Error> {
    create_seeded(options, directory, identity, groups, |_| Ok(()))
}

/// Creates a store under a temporary name, lets `seed` populate it, and renames it into place.
pub(crate) fn create_seeded(
    options: Options,
    directory: &Arc<dyn Directory>,
    identity: Identity,
    groups: &[(GroupId, Membership)],
    seed: impl FnOnce(&mut RedbStore) -> Result<(), Error>,
) -> Result<RedbStore, Error> {
    let io = |source| Error::Io { doing: "creating the store", source };
    let mut named = BTreeSet::new();
    if let Some((group, _)) = groups.iter().find(|(group, _)| !named.insert(*group)) {
        return Err(Error::GroupExists(*group));
    }
    if let Some(already) = existing_store(&**directory)? {
        return Err(already);
    }
    let lock = directory.lock().map_err(io)?.ok_or(Error::InUse)?;
    // Another bootstrap may have finished between the check and the lock.
    if let Some(already) = existing_store(&**directory)? {
        return Err(already);
    }
    clear(&**directory)?;
    let medium: Arc<dyn StorageBackend> = Arc::from(directory.create(UNFINISHED).map_err(io)?);
    let journal = options.journal_bytes.checked_next_multiple_of(4096).unwrap_or(0);
    let owner = Owner { journal, ..Owner::new(identity) };
    medium.set_len(owner.database_offset()).map_err(io)?;
    // Make the file's name durable before any snapshot exists. Snapshots without it would look like the
    // remains of a deleted store.
    directory.sync().map_err(io)?;
    let name = directory.describe(FILE);
    let db = open_database(options, Arc::clone(&medium), owner, &name)?;
    let poison = Poison::default();
    let catalog = Catalog::load(
        Arc::clone(directory),
        poison.clone(),
        owner,
        options.keep_snapshots,
        std::iter::empty(),
        &BTreeSet::new(),
    )?;
    let founded = groups.iter().filter(|(_, membership)| membership.is_voter(identity.node));
    let origin = founded.map(|(group, _)| (*group, 0)).min();
    let mut store = RedbStore {
        db: OwnedDb::new(db),
        medium,
        file: name.into(),
        identity,
        two_phase: options.two_phase,
        journal: Journal::new(if options.two_phase { 0 } else { owner.journal }, owner.identity.node),
        commit: 0,
        slot: Slot::FIRST,
        settled: true,
        groups: BTreeMap::new(),
        bases: BTreeMap::new(),
        removed: BTreeSet::new(),
        hints: BTreeMap::new(),
        metadata: Metadata { origin, bytes: Vec::new() },
        poison,
        lock: CloseGuard::new(&catalog, lock),
        catalog,
    };
    // Commit 1 also creates the tables.
    store.add_groups(groups)?;
    seed(&mut store)?;
    store.settle()?;
    write_identity(&*store.medium, owner).map_err(io)?;
    store.medium.sync_data().map_err(io)?;
    // The rename completes the bootstrap.
    let io = |source| Error::Io { doing: "renaming the new store into place", source };
    directory.rename(UNFINISHED, FILE).map_err(io)?;
    directory.sync().map_err(io)?;
    Ok(store)
}

/// Cleans up after an interrupted bootstrap, which was never acknowledged. Snapshots without an unfinished
/// store file are the remains of a real store, so they cause an error instead.
fn clear(directory: &dyn Directory) -> Result<(), Error> {
    let io = |source| Error::Io { doing: "cleaning up an interrupted bootstrap", source };
    let names = directory.list().map_err(io)?;
    let snapshots = || names.iter().filter(|name| Name::parse(name).is_some());
    if names.iter().any(|name| name == UNFINISHED) {
        // Keep the unfinished file; the new attempt truncates it. Without it, a snapshot that reappears after
        // a power failure would look like the remains of a deleted store.
        for name in snapshots() {
            directory.remove(name).map_err(io)?;
        }
    } else if snapshots().next().is_some() {
        return Err(Error::SnapshotsAlone { dir: directory.describe("").into() });
    }
    Ok(())
}

/// Returns the error to report if the directory already holds a store.
fn existing_store(directory: &dyn Directory) -> Result<Option<Error>, Error> {
    let io = |source| Error::Io { doing: "looking for a store", source };
    let Some(medium) = directory.open(FILE).map_err(io)? else { return Ok(None) };
    let identity = match read_identity(&*medium, FILE) {
        Ok(IdentityPage::Valid(owner)) => Some(owner.identity),
        _ => None,
    };
    Ok(Some(Error::AlreadyBootstrapped { dir: directory.describe("").into(), identity }))
}

pub(crate) fn open_in(options: Options, dir: &Path, expected: Identity) -> Result<RedbStore, Error> {
    if !dir.is_dir() {
        return Err(Error::Missing { dir: dir.to_owned() });
    }
    open_on(options, Arc::new(FsDirectory::new(dir)), expected).map_err(|error| with_dir(error, dir))
}

/// Fills in the path of errors that name the directory.
pub(crate) fn with_dir(error: Error, path: &Path) -> Error {
    match error {
        Error::Missing { .. } => Error::Missing { dir: path.to_owned() },
        Error::SnapshotsAlone { .. } => Error::SnapshotsAlone { dir: path.to_owned() },
        Error::AlreadyBootstrapped { identity, .. } => {
            Error::AlreadyBootstrapped { dir: path.to_owned(), identity }
        }
        error => error,
    }
}

pub(crate) fn open_on(
    options: Options,
    directory: Arc<dyn Directory>,
    expected: Identity,
) -> Result<RedbStore, Error> {
    let name = directory.describe(FILE);
    let io = |source| Error::Io { doing: "opening the store's file", source };
    let missing = || Error::Missing { dir: directory.describe("").into() };
    let medium: Arc<dyn StorageBackend> = Arc::from(directory.open(FILE).map_err(io)?.ok_or_else(missing)?);
    let owner = owner_in(&*medium, &name)?;
    // Check before locking, so that no lock file is created in another node's directory.
    check_identity(expected, owner.identity)?;
    let lock = directory.lock().map_err(io)?.ok_or(Error::InUse)?;
    // `force_single` may have changed the identity between the check and the lock.
    let owner = owner_in(&*medium, &name)?;
    check_identity(expected, owner.identity)?;
    // A killed process may have renamed the store or a snapshot without syncing the directory.
    directory.sync().map_err(|source| Error::Io { doing: "syncing the store's directory", source })?;
    make_room(&*directory, owner)?;
    let poison = Poison::default();
    let checked = check(options, &medium, owner, &name)?;
    if owner.is_old() {
        upgrade(&*medium, owner)?;
    }
    let Checked { db, groups, bases, removed, metadata, commit, slot, settled } = checked;
    let catalog = Catalog::load(
        directory,
        poison.clone(),
        owner,
        options.keep_snapshots,
        groups.iter().map(|(id, group)| (*id, group.base)),
        &removed,
    )?;
    Ok(RedbStore {
        db: OwnedDb::new(db),
        medium,
        file: name.into(),
        identity: expected,
        two_phase: options.two_phase,
        journal: Journal::new(if options.two_phase { 0 } else { owner.journal }, owner.identity.node),
        commit,
        slot,
        settled,
        groups,
        bases,
        removed,
        hints: BTreeMap::new(),
        metadata,
        poison,
        lock: CloseGuard::new(&catalog, lock),
        catalog,
    })
}

/// Deletes incomplete snapshots, because opening needs space for the journal flush and a new
/// incarnation. Resumable transfers are deleted only if the disk is nearly full.
pub(crate) fn make_room(directory: &dyn Directory, owner: Owner) -> Result<(), Error> {
    let names = directory.list().map_err(|source| Error::Io { doing: "looking for snapshots", source })?;
    let needed = SPARE.saturating_add(owner.journal.into());
    for name in names.iter().filter_map(|name| Name::parse(name)) {
        let goes = match name.stage {
            Stage::Taking => true,
            Stage::Receiving => directory.free().is_some_and(|free| free < needed),
            Stage::Published => false,
        };
        if goes {
            let _still_there = directory.remove(&name.text());
        }
    }
    Ok(())
}

/// A database that is verified to contain every acknowledged commit.
pub(crate) struct Checked {
    pub(crate) db: Database,
    pub(crate) groups: BTreeMap<GroupId, Group>,
    pub(crate) bases: BTreeMap<GroupId, Base>,
    /// The removed groups.
    pub(crate) removed: BTreeSet<GroupId>,
    pub(crate) commit: u64,
    metadata: Metadata,
    slot: Slot,
    settled: bool,
}

/// Opens the database, replays the journal, and checks the result against the watermark.
pub(crate) fn check(
    options: Options,
    medium: &Arc<dyn StorageBackend>,
    owner: Owner,
    name: &str,
) -> Result<Checked, Error> {
    let io = |source| Error::Io { doing: "reading the store's watermark", source };
    // redb would silently create a new database in an empty file.
    if medium.len().map_err(io)? <= owner.database_offset() {
        return Err(damaged(name, "the database is missing"));
    }
    let db = open_database(options, Arc::clone(medium), owner, name)?;
    let Found { mut groups, bases, removed, metadata, mut commit, mut newest } = read_groups(&db, name)?;
    let added = journal::replay(&**medium, owner.journal, name, &mut groups, &mut commit)?;
    let mut settled = false;
    let Some((watermark, mut slot)) = read_watermark(&**medium).map_err(io)? else {
        return Err(damaged(name, "both copies of the watermark are corrupt"));
    };
    check_watermark(name, &watermark, commit, &groups, &removed)?;
    if !added.is_empty() {
        commit = commit.saturating_add(1);
        journal::flush_replayed(&db, name, commit, &groups, &added)?;
        newest = added.into_keys().collect();
    }
    if watermark.commit < commit {
        // Advance the watermark to what was found, so that losing it later is detected.
        let fact = |id: &GroupId| groups.get(id).map_or(Fact::removed(*id), |group| group.fact(*id));
        let facts: Vec<Fact> = newest.iter().map(fact).collect();
        let io = |source| Error::Io { doing: "writing the store's watermark", source };
        write_watermark(&**medium, slot, commit, facts.into_iter()).map_err(io)?;
        medium.sync_data().map_err(io)?;
        slot = slot.other();
        settled = true;
    }
    Ok(Checked { db, groups, bases, removed, metadata, commit, slot, settled })
}

/// Upgrades the file to the current version.
fn upgrade(medium: &dyn StorageBackend, owner: Owner) -> Result<(), Error> {
    let io = |source| Error::Io { doing: "upgrading the store's file", source };
    write_identity(medium, owner).map_err(io)?;
    medium.sync_data().map_err(io)
}

pub(crate) fn owner_of(dir: &Path) -> Result<Option<Owner>, Error> {
    let io = |source| Error::Io { doing: "looking for a store", source };
    if !dir.join(FILE).try_exists().map_err(io)? {
        return Ok(None);
    }
    let name = dir.join(FILE).display().to_string();
    owner_in(&medium::open_read_only(dir)?, &name).map(Some)
}

/// Reads the file's identity. A store is renamed into place only after that is written, so a missing identity
/// means damage.
pub(crate) fn owner_in(medium: &dyn StorageBackend, name: &str) -> Result<Owner, Error> {
    match read_identity(medium, name)? {
        IdentityPage::Valid(owner) => Ok(owner),
        IdentityPage::Blank => Err(damaged(name, "it has no identity")),
        IdentityPage::Damaged(what) => Err(damaged(name, what)),
    }
}

fn check_identity(expected: Identity, found: Identity) -> Result<(), Error> {
    if expected.cluster != found.cluster {
        return Err(Error::WrongCluster { expected: expected.cluster, found: found.cluster });
    }
    if expected.node != found.node {
        return Err(Error::WrongNode { expected: expected.node, found: found.node });
    }
    Ok(())
}

fn open_database(
    options: Options,
    medium: Arc<dyn StorageBackend>,
    owner: Owner,
    name: &str,
) -> Result<Database, Error> {
    Database::builder()
        .set_cache_size(options.cache_bytes)
        .set_check_integrity_on_open(options.verify_on_open)
        .create_with_backend(OffsetBackend::new(medium, owner.database_offset()))
        .map_err(|error| from_redb(name, "opening the database", error))
}

/// The database's contents, without the log entries.
struct Found {
    groups: BTreeMap<GroupId, Group>,
    bases: BTreeMap<GroupId, Base>,
    removed: BTreeSet<GroupId>,
    metadata: Metadata,
    /// The number of the newest commit.
    commit: u64,
    /// The groups that the newest commit changed.
    newest: Vec<GroupId>,
}

fn read_groups(db: &Database, name: &str) -> Result<Found, Error> {
    let failed = |error: redb::Error| from_redb(name, "reading the groups", error);
    let txn = db.begin_read().map_err(|error| failed(error.into()))?;
    let table = txn.open_table(GROUPS).map_err(|error| failed(error.into()))?;
    let log = txn.open_table(LOG).map_err(|error| failed(error.into()))?;
    let mut found = Found {
        groups: BTreeMap::new(),
        bases: BTreeMap::new(),
        removed: BTreeSet::new(),
        metadata: Metadata::default(),
        commit: 0,
        newest: Vec::new(),
    };
    let mut commits = Vec::new();
    if let Some(value) = table.get(&COMMIT_KEY).map_err(|error| failed(error.into()))? {
        found.commit = decode_commit(value.value()).map_err(|bad| bad_record(name, bad))?;
    }
    if let Some(value) = table.get(&METADATA_KEY).map_err(|error| failed(error.into()))? {
        found.metadata = Metadata::decode(value.value()).map_err(|bad| bad_record(name, bad))?;
    }
    for entry in table.iter().map_err(|error| failed(error.into()))? {
        let (key, value) = entry.map_err(|error| failed(error.into()))?;
        let id = match kind_of(key.value()) {
            Kind::State(id) => id,
            Kind::Removed(id) => {
                let removed = Removed::decode(id, value.value()).map_err(|bad| bad_group(name, id, bad))?;
                if table.get(&state_key(id)).map_err(|error| failed(error.into()))?.is_some() {
                    return Err(bad_group(name, id, "it has both a tombstone and a state".into()));
                }
                commits.push((id, removed.commit));
                found.removed.insert(id);
                continue;
            }
            // A base is read below, together with its group's state.
            Kind::Other => continue,
        };
        let state = State::decode(id, value.value()).map_err(|bad| bad_group(name, id, bad))?;
        let base = table.get(&base_key(id)).map_err(|error| failed(error.into()))?;
        let base =
            base.ok_or_else(|| bad_group(name, id, "the record of its log's base is missing".into()))?;
        let base = Base::decode(id, base.value()).map_err(|bad| bad_group(name, id, bad))?;
        let (commit, last) = end_of_log(&log, name, id, base.id, &state)?;
        commits.push((id, commit));
        let State { incarnation, hard_state, hint, .. } = state;
        found.groups.insert(id, Group { incarnation, hard_state, base: base.id, last, hint, next: None });
        found.bases.insert(id, base);
    }
    found.commit = commits.iter().map(|(_, commit)| *commit).fold(found.commit, u64::max);
    found.newest =
        commits.into_iter().filter(|(_, commit)| *commit == found.commit).map(|(id, _)| id).collect();
    Ok(found)
}

/// Checks that the database is at least as new as the watermark. It may be newer, if a crash came between a
/// commit and its watermark or lost the unsynced watermark.
fn check_watermark(
    name: &str,
    watermark: &Watermark,
    commit: u64,
    groups: &BTreeMap<GroupId, Group>,
    removed: &BTreeSet<GroupId>,
) -> Result<(), Error> {
    let holds = |fact: &Fact| match groups.get(&fact.group) {
        Some(group) => group.fact(fact.group) == *fact,
        None => fact.removed && removed.contains(&fact.group),
    };
    if commit < watermark.commit || (commit == watermark.commit && !watermark.facts.iter().all(holds)) {
        return Err(Box::new(Lost {
            file: name.to_owned(),
            acknowledged: watermark.commit,
            found: commit,
            facts: watermark.facts.clone(),
        })
        .into());
    }
    if commit > watermark.commit.saturating_add(MAX_LEAD) {
        let what =
            format!("its watermark is at commit {}, but the database is at {commit}", watermark.commit);
        return Err(damaged(name, what));
    }
    Ok(())
}

fn damaged(name: &str, what: impl Into<String>) -> Error {
    Box::new(Damage { file: name.to_owned(), group: None, index: None, what: what.into() }).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::{HardState, Incarnation, Index, LogId, Term};

    fn group(index: u64, incarnation: u64) -> Group {
        Group {
            incarnation: Incarnation(incarnation),
            hard_state: HardState { term: Term(1), vote: None },
            base: LogId::ZERO,
            last: LogId::new(Term(1), Index(index)),
            hint: Index(0),
            next: None,
        }
    }

    #[test]
    fn detects_a_database_behind_its_watermark() {
        let groups = BTreeMap::from([(GroupId(1), group(5, 2)), (GroupId(2), group(7, 1))]);
        let facts = |one: Group, two: Group| vec![one.fact(GroupId(1)), two.fact(GroupId(2))];
        let removed = BTreeSet::from([GroupId(4)]);
        let check = |commit, facts| {
            check_watermark("file", &Watermark { commit: 9, facts }, commit, &groups, &removed)
        };
        check(9, facts(group(5, 2), group(7, 1))).unwrap();
        check(9, Vec::new()).unwrap();
        check(9, vec![Fact::removed(GroupId(4))]).unwrap();
        // A later commit may have changed the groups, so only the commit number is compared.
        check(10, facts(group(4, 2), group(7, 1))).unwrap();
        check(11, Vec::new()).unwrap();
        check(12, Vec::new()).unwrap();
        assert!(matches!(check(13, Vec::new()), Err(Error::Damaged(_))));
        for (commit, facts) in [
            (8, Vec::new()),
            (9, facts(group(6, 2), group(7, 1))),
            (9, facts(group(5, 2), group(8, 1))),
            (9, facts(group(5, 3), group(7, 1))),
            (9, vec![group(1, 1).fact(GroupId(3))]),
            (9, vec![group(1, 1).fact(GroupId(4))]),
            (9, vec![Fact::removed(GroupId(1))]),
            (9, vec![Fact::removed(GroupId(3))]),
        ] {
            assert!(matches!(check(commit, facts), Err(Error::Lost(_))));
        }
    }
}
