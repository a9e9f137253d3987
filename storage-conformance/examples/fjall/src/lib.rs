//! A durable [`Store`] on [fjall](https://docs.rs/fjall), as an example for authors of stores.
//!
//! The snapshot files and the error type are those of `quorate-storage-redb`. Unlike that store, this one cannot tell
//! a damaged end of fjall's journal from an interrupted write, and leaves it to the peers to notice what it has lost.
//!
//! | Key | Value |
//! | --- | --- |
//! | `i` | The format's version, the cluster and the node |
//! | `m` | The driver's metadata |
//! | `g`, group | Its hard state and the outline of its log, or nothing once it was removed |
//! | `l`, group, index | An entry's term and bytes |

mod group;

use std::{
    collections::{BTreeMap, BTreeSet},
    io, mem,
    path::Path,
};

use bytes::Bytes;
use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode, Readable as _};
use quorate_core::{
    Few, GroupId, Index, Load, Loaded, LogId, LogReader, Membership, NodeId, Recovered, Run, Store, Term,
    Write, WriteSeq,
};
use quorate_storage_redb::{Damage, Error, Identity, RedbSnapshots, SnapshotFiles};
use serde::{Serialize, de::DeserializeOwned};

use group::Group;

const VERSION: u32 = 1;

/// The keys to set or remove in one atomic batch.
type Changes = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Keeps the logs in `DIR/log`, and the snapshots in `DIR/snapshots`.
#[derive(Debug)]
pub struct FjallStore {
    log: FjallReader,
    files: SnapshotFiles,
    groups: BTreeMap<GroupId, Group>,
    removed: BTreeSet<GroupId>,
    metadata: Vec<u8>,
    /// Commit hints that wait for the next commit.
    hints: Vec<(GroupId, Index)>,
}

impl FjallStore {
    /// Creates a store with these groups. Call it once for each node id.
    ///
    /// # Errors
    /// If `dir` has a store, or cannot be written.
    pub fn create(dir: &Path, identity: Identity, groups: &[(GroupId, Membership)]) -> Result<Self, Error> {
        let log = FjallReader::open(dir)?;
        if log.get(b"i")?.is_some() {
            return Err(Error::AlreadyBootstrapped { dir: dir.into(), identity: None });
        }
        let groups = groups.iter().map(|(id, membership)| (group_key(*id), encode(&Group::new(membership))));
        let header = (b"i".to_vec(), encode(&(VERSION, identity.cluster, identity.node)));
        log.write(groups.chain([header]).collect())?;
        Self::load(log, dir, identity)
    }

    /// Opens the store of this node.
    ///
    /// # Errors
    /// If `dir` has no store, or another node's.
    pub fn open(dir: &Path, identity: Identity) -> Result<Self, Error> {
        Self::load(FjallReader::open(dir)?, dir, identity)
    }

    fn load(log: FjallReader, dir: &Path, identity: Identity) -> Result<Self, Error> {
        let header = log.get(b"i")?.ok_or_else(|| Error::Missing { dir: dir.into() })?;
        let (version, cluster, node): (u32, u128, NodeId) = decode(&header)?;
        if version != VERSION {
            let file = dir.display().to_string();
            return Err(Error::UnknownVersion { file, what: "the store", found: version, known: "1" });
        } else if cluster != identity.cluster {
            return Err(Error::WrongCluster { expected: identity.cluster, found: cluster });
        } else if node != identity.node {
            return Err(Error::WrongNode { expected: identity.node, found: node });
        }
        // After a crash, what was read may not have been synced.
        log.db.persist(PersistMode::SyncAll).map_err(failed)?;
        let (mut groups, mut removed) = (BTreeMap::new(), BTreeSet::new());
        for item in log.keys.prefix(b"g") {
            let (key, value) = item.into_inner().map_err(failed)?;
            let id = GroupId(number(&key[1..])?);
            if value.is_empty() {
                removed.insert(id);
            } else {
                groups.insert(id, decode::<Group>(&value)?);
            }
        }
        let bases = groups.iter().map(|(id, group)| (*id, group.state.base));
        let files = SnapshotFiles::open(dir.join("snapshots"), identity, bases, &removed)?;
        let metadata = log.get(b"m")?.unwrap_or_default();
        Ok(Self { log, files, groups, removed, metadata, hints: Vec::new() })
    }

    /// Returns a copy of a group, so that a refused commit changes nothing.
    fn group(&self, id: GroupId) -> Result<Group, Error> {
        let missing =
            if self.removed.contains(&id) { Error::GroupRemoved(id) } else { Error::UnknownGroup(id) };
        self.groups.get(&id).cloned().ok_or(missing)
    }

    /// Durably writes `groups` and `changes`, with the pending hints.
    fn save(&mut self, mut groups: BTreeMap<GroupId, Group>, mut changes: Changes) -> Result<(), Error> {
        for (id, hint) in mem::take(&mut self.hints) {
            if let Some(stored) = self.groups.get(&id) {
                let group = groups.entry(id).or_insert_with(|| stored.clone());
                group.hint = group.hint.max(hint);
            }
        }
        changes.extend(groups.iter().map(|(id, group)| (group_key(*id), encode(group))));
        self.files.guard(|| self.log.write(changes))?;
        for (id, group) in groups {
            let base = group.state.base;
            match self.groups.insert(id, group) {
                None => self.files.created(id),
                Some(before) if before.state.base != base => self.files.rebased(id, base),
                Some(_) => {}
            }
        }
        Ok(())
    }

    fn start(&mut self, id: GroupId, for_repair: bool) -> Result<Recovered, Error> {
        let mut group = self.group(id)?;
        let snapshot = self.files.newest(id, for_repair, |entry| group.holds(entry))?;
        if snapshot.is_none() && group.state.base != LogId::ZERO && !for_repair {
            return Err(damaged(format!("no snapshot covers the log of group {id}")));
        }
        group.state.incarnation.0 += 1;
        group.next = Some(WriteSeq(1));
        let applied = snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.last.index);
        let recovered = Recovered { snapshot, applied, ..group.state.clone() };
        self.save([(id, group)].into(), Changes::new()).map(|()| recovered)
    }
}

impl Store for FjallStore {
    type Error = Error;
    type Reader = FjallReader;
    type Snapshots = RedbSnapshots;

    fn groups(&self) -> Result<Vec<GroupId>, Error> {
        Ok(self.groups.keys().copied().collect())
    }

    fn create(&mut self, id: GroupId, membership: &Membership) -> Result<(), Error> {
        match self.group(id) {
            Err(Error::UnknownGroup(_)) => self.save([(id, Group::new(membership))].into(), Changes::new()),
            found => found.and(Err(Error::GroupExists(id))),
        }
    }

    fn remove(&mut self, id: GroupId) -> Result<(), Error> {
        let mut changes: Changes =
            self.group(id)?.indexes().map(|index| (entry_key(id, index), None)).collect();
        changes.insert(group_key(id), Some(Vec::new()));
        self.files.guard(|| self.log.write(changes))?;
        self.groups.remove(&id);
        self.removed.insert(id);
        self.files.removed(id);
        Ok(())
    }

    fn recover(&mut self, id: GroupId) -> Result<Recovered, Error> {
        self.start(id, false)
    }

    fn recover_for_repair(&mut self, id: GroupId) -> Result<Recovered, Error> {
        self.start(id, true)
    }

    fn commit(&mut self, writes: &[Write]) -> Result<(), Error> {
        let (mut groups, mut changes) = (BTreeMap::new(), Changes::new());
        for write in writes {
            let id = write.receipt().group();
            let mut group = groups.remove(&id).map_or_else(|| self.group(id), Ok)?;
            let dropped = group.write(write, &self.files);
            let dropped = dropped.map_err(|why| Error::BadWrite { group: id, seq: write.seq(), why })?;
            changes.extend(dropped.into_iter().map(|index| (entry_key(id, index), None)));
            for run in &write.entries {
                let mut rest = Some(run.clone());
                while let Some(run) = rest {
                    let value = [&run.term().0.to_be_bytes()[..], run.within(0).block()].concat();
                    changes.insert(entry_key(id, run.first()), Some(value));
                    rest = run.starting_at(run.first().next());
                }
            }
            groups.insert(id, group);
        }
        self.save(groups, changes)
    }

    fn refused(error: &Error) -> Option<GroupId> {
        match error {
            Error::BadWrite { group, .. } | Error::UnknownGroup(group) | Error::GroupRemoved(group) => {
                Some(*group)
            }
            _ => None,
        }
    }

    fn settle(&mut self) -> Result<(), Error> {
        self.commit(&[])
    }

    fn set_commit_hint(&mut self, id: GroupId, index: Index) {
        self.hints.push((id, index));
    }

    fn commit_hint(&self, id: GroupId) -> Index {
        self.groups.get(&id).map_or(Index(0), |group| group.hint)
    }

    fn metadata(&self) -> Option<Vec<u8>> {
        Some(self.metadata.clone())
    }

    fn set_metadata(&mut self, metadata: &[u8]) -> Result<(), Error> {
        self.save(BTreeMap::new(), [(b"m".to_vec(), Some(metadata.to_vec()))].into())?;
        self.metadata = metadata.to_vec();
        Ok(())
    }

    fn reader(&self) -> FjallReader {
        self.log.clone()
    }

    fn snapshots(&self) -> RedbSnapshots {
        self.files.snapshots()
    }
}

/// Reads the logs. The database stays open for as long as a reader exists.
#[derive(Clone)]
pub struct FjallReader {
    db: Database,
    keys: Keyspace,
}

impl FjallReader {
    fn open(dir: &Path) -> Result<Self, Error> {
        let db = Database::builder(dir.join("log")).open().map_err(failed)?;
        Ok(Self { keys: db.keyspace("raft", KeyspaceCreateOptions::default).map_err(failed)?, db })
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.keys.get(key).map_err(failed)?.map(|value| value.to_vec()))
    }

    fn write(&self, changes: Changes) -> Result<(), Error> {
        let mut batch = self.db.batch().durability(Some(PersistMode::SyncData));
        for (key, value) in changes {
            match value {
                Some(value) => batch.insert(&self.keys, key, value),
                None => batch.remove(&self.keys, key),
            }
        }
        batch.commit().map_err(failed)
    }
}

impl LogReader for FjallReader {
    type Error = Error;

    fn load(&self, id: GroupId, load: &Load) -> Result<Loaded, Error> {
        let snapshot = self.db.snapshot();
        let group =
            snapshot.get(&self.keys, group_key(id)).map_err(failed)?.filter(|value| !value.is_empty());
        if load.first <= decode::<Group>(&group.ok_or(Error::UnknownGroup(id))?)?.state.base.index {
            return Ok(Loaded::Compacted);
        }
        let (mut runs, mut bytes) = (Few::new(), 0);
        for item in snapshot.range(&self.keys, entry_key(id, load.first)..=entry_key(id, load.last)) {
            let (key, value) = item.into_inner().map_err(failed)?;
            let (term, index) = (Term(number(&value)?), Index(number(&key[9..])?));
            let run = Run::parse(term, index, Bytes::copy_from_slice(&value[8..])).map_err(damaged)?;
            bytes += run.bytes();
            if bytes > load.max_bytes && !runs.is_empty() {
                break;
            }
            runs.push(run);
        }
        Ok(Loaded::Entries(runs))
    }
}

impl std::fmt::Debug for FjallReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FjallReader").finish_non_exhaustive()
    }
}

fn group_key(id: GroupId) -> Vec<u8> {
    [&b"g"[..], &id.0.to_be_bytes()].concat()
}

fn entry_key(id: GroupId, index: Index) -> Vec<u8> {
    [&b"l"[..], &id.0.to_be_bytes(), &index.0.to_be_bytes()].concat()
}

/// Reads the number at the start of `bytes`.
fn number(bytes: &[u8]) -> Result<u64, Error> {
    bytes
        .first_chunk()
        .map(|number| u64::from_be_bytes(*number))
        .ok_or_else(|| damaged("a record is too short"))
}

fn encode(value: &impl Serialize) -> Option<Vec<u8>> {
    Some(postcard::to_stdvec(value).expect("these types always serialize"))
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    postcard::from_bytes(bytes).map_err(damaged)
}

fn damaged(what: impl std::fmt::Display) -> Error {
    Box::new(Damage { file: "the store".into(), group: None, index: None, what: what.to_string() }).into()
}

fn failed(error: fjall::Error) -> Error {
    Error::Io { doing: "using the log's database", source: io::Error::other(error) }
}
