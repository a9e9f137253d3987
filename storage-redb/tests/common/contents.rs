//! In-memory files, and the complete contents of a store in them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use bytes::Bytes;
use quorate_core::{EntryKind, GroupId, Recovered, SnapshotReader, Snapshots, Store, Term};
use quorate_storage_conformance::Disk;
use quorate_storage_redb::{Directory, Error, Options, RedbStore};

use super::{IDENTITY, read_log};

/// What tears: a sector is written whole or not at all.
pub const SECTOR: usize = 512;

/// A directory, by name.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Files(pub BTreeMap<String, Vec<u8>>);

impl Files {
    /// All files of a directory.
    pub fn of_dir(dir: &Path) -> Self {
        let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
        Self(
            entries
                .map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap()))
                .collect(),
        )
    }

    /// All files of a disk.
    pub fn of_disk(disk: &Disk) -> Self {
        let read = |name: String| {
            let file = disk.open(&name).unwrap();
            let mut bytes = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
            file.read_at(0, &mut bytes).unwrap();
            (name, bytes)
        };
        Self(disk.list().unwrap().into_iter().map(read).collect())
    }

    /// A disk that holds them, durably.
    pub fn disk(&self) -> Disk {
        let disk = Disk::new();
        for (name, bytes) in &self.0 {
            let file = disk.create(name).unwrap();
            file.write_at(0, bytes).unwrap();
            file.sync().unwrap();
        }
        disk.sync().unwrap();
        disk
    }

    /// The sectors in which this differs from what was before.
    pub fn changed_since(&self, before: &Self) -> BTreeSet<(String, usize)> {
        let mut changed = BTreeSet::new();
        for (name, bytes) in &self.0 {
            let old = before.0.get(name).map_or(&[][..], Vec::as_slice);
            for (n, sector) in bytes.chunks(SECTOR).enumerate() {
                let start = n * SECTOR;
                if old.get(start..start + sector.len()) != Some(sector) {
                    changed.insert((name.clone(), n));
                }
            }
        }
        changed
    }
}

/// All that a group has, but for the number of its life, which each look changes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupContents {
    pub recovered: Recovered,
    pub log: Vec<(Term, EntryKind, Bytes)>,
    pub snapshots: Vec<Vec<u8>>,
}

/// All that a store has.
pub type Contents = BTreeMap<GroupId, GroupContents>;

/// Opens what is on a disk and reads all of it.
pub fn contents(options: Options, directory: impl Directory) -> Result<Contents, Error> {
    let mut store = RedbStore::open_on(options, directory, IDENTITY)?;
    let groups = store.groups()?;
    groups.into_iter().map(|group| Ok((group, group_contents(&mut store, group)?))).collect()
}

fn group_contents(store: &mut RedbStore, group: GroupId) -> Result<GroupContents, Error> {
    let recovered = store.recover(group)?;
    let log = read_log(store, group, recovered.base.index, recovered.last)?;
    let mut snapshots = Vec::new();
    for info in store.snapshots().list(group)? {
        let mut reader = store.snapshots().open(group, info.snapshot.last)?.unwrap();
        let mut bytes = vec![0; usize::try_from(info.bytes).unwrap()];
        reader.read_at(0, &mut bytes)?;
        snapshots.push(bytes);
    }
    Ok(GroupContents { recovered, log, snapshots })
}
