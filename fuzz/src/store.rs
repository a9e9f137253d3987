//! The store.

use std::sync::LazyLock;

use quorate_core::{Config, Instant, NodeId, Raft};
use quorate_storage_conformance::{self as conformance, Closures, Disk};
use quorate_storage_redb::{Error, Options, RedbStore};
use redb::{Database, ReadableTable, StorageBackend, TableDefinition};

use crate::choices::Random;

#[path = "../../storage-redb/tests/common/mod.rs"]
mod common;

use common::{
    IDENTITY,
    contents::{Files, contents as read},
    on_disk::{OnDisk, Redb},
};

const STORE: &str = "quorate.store";
/// The number of bytes before redb's part of the file.
const FRONT: u64 = (16 << 10) + JOURNAL as u64;
const JOURNAL: u32 = 8 << 10;

const LOG: TableDefinition<'_, &[u8; 16], &[u8]> = TableDefinition::new("log");
const GROUPS: TableDefinition<'_, &[u8; 9], &[u8]> = TableDefinition::new("groups");

fn options() -> Options {
    Options::default().journal_bytes(JOURNAL).cache_bytes(1 << 20)
}

/// Checks that the store matches a model under arbitrary operations, and that acknowledged data survives any
/// crash.
///
/// # Panics
/// If the check fails.
pub fn store(bytes: &[u8]) {
    let _report = conformance::chosen_crash_points(&Redb(options()), bytes, 12);
}

/// Corrupts a store's files as the input directs. The store must reject them with a message, or open and
/// return a state from which a core can start.
///
/// # Panics
/// If the check fails.
pub fn contents(bytes: &[u8]) {
    static STORES: LazyLock<Vec<Files>> = LazyLock::new(|| (0..4).map(a_store).collect());
    let random = &mut Random(bytes);
    let mut files = STORES[random.below(STORES.len() as u64) as usize].clone();
    // Do this while the database is intact: a damaged one is for the store to examine, not redb.
    for _ in 0..random.below(4) {
        rewrite(random, &mut files);
    }
    while !random.is_spent() {
        damage(random, &mut files);
    }
    for _life in 0..2 {
        match read(options(), OnDisk(files.disk())) {
            Ok(found) => {
                for (group, it) in found {
                    let config = Config { group, ..Config::new(NodeId(3)) };
                    let _started = Raft::new(config, it.recovered, Instant::default());
                }
            }
            Err(why) => assert!(!matches!(why, Error::Stopped { .. }) && !why.to_string().is_empty()),
        }
    }
}

/// Returns the files left by a few commits and snapshots. In half of the cases the process is killed.
fn a_store(seed: u64) -> Files {
    let disk = Disk::new();
    let open =
        |disk: &Disk| RedbStore::open_on(options(), OnDisk(disk.clone()), IDENTITY).expect("it is whole");
    let create = |groups: &[_]| {
        let store = RedbStore::create_on(options(), OnDisk(disk.clone()), IDENTITY, groups);
        (disk.clone(), store.expect("there was none"))
    };
    let mut killed = Files::default();
    conformance::work(&Closures::new(create, open), seed, 8, |_| killed = Files::of_disk(&disk));
    if seed.is_multiple_of(2) { killed } else { Files::of_disk(&disk) }
}

fn damage(random: &mut Random<'_>, files: &mut Files) {
    let nth = random.below(files.0.len() as u64) as usize;
    let Some((name, file)) = files.0.iter_mut().nth(nth) else { return };
    let at = random.below(file.len() as u64) as usize;
    match random.below(8) {
        0 => file.truncate(at),
        1 => file.resize(file.len() + random.below(1 << 14) as usize, 0),
        2 => {
            let name = name.clone();
            files.0.remove(&name);
        }
        _ => {
            for byte in file.iter_mut().skip(at).take(1 + random.below(8) as usize) {
                *byte = random.below(256) as u8;
            }
        }
    }
}

/// Modifies a database record while keeping its checksum valid.
fn rewrite(random: &mut Random<'_>, files: &mut Files) {
    let disk = files.disk();
    let Ok(Some(file)) = quorate_storage_redb::Directory::open(&OnDisk(disk.clone()), STORE) else { return };
    let Ok(db) = Database::builder().create_with_backend(Behind(file)) else { return };
    if rewrite_in(random, &db).is_ok() {
        drop(db);
        *files = Files::of_disk(&disk);
    }
}

fn rewrite_in(random: &mut Random<'_>, db: &Database) -> Result<(), redb::Error> {
    let of_log = random.below(2) == 0;
    let nth = random.below(32) as usize;
    let mut edit = |value: &mut Vec<u8>| {
        for _ in 0..=random.below(4) {
            let at = random.below(value.len().min(256) as u64) as usize;
            if let Some(byte) = value.get_mut(at) {
                *byte = random.below(256) as u8;
            }
        }
    };
    let txn = db.begin_write()?;
    {
        let (mut log, mut groups) = (txn.open_table(LOG)?, txn.open_table(GROUPS)?);
        if of_log {
            let found =
                log.iter()?.nth(nth).transpose()?.map(|(key, value)| (*key.value(), value.value().to_vec()));
            if let Some((key, mut value)) = found {
                edit(&mut value);
                sign_run(&key, &mut value);
                log.insert(&key, &value[..])?;
            }
        } else {
            let found = groups
                .iter()?
                .nth(nth)
                .transpose()?
                .map(|(key, value)| (*key.value(), value.value().to_vec()));
            if let Some((key, mut value)) = found {
                edit(&mut value);
                sign(&key, &mut value);
                groups.insert(&key, &value[..])?;
            }
        }
    }
    Ok(txn.commit()?)
}

/// A run's checksum is at the end of its header.
fn sign_run(key: &[u8], value: &mut [u8]) {
    if let Some((head, block)) = value.split_at_mut_checked(44) {
        let (fields, sum) = head.split_at_mut(40);
        let crc = [&fields[..], block]
            .iter()
            .fold(crc32c::crc32c(key), |crc, part| crc32c::crc32c_append(crc, part));
        sum.copy_from_slice(&crc.to_le_bytes());
    }
}

/// Any other record's checksum is at its end.
fn sign(key: &[u8], value: &mut [u8]) {
    if let Some((body, sum)) = value.split_last_chunk_mut::<4>() {
        *sum = crc32c::crc32c_append(crc32c::crc32c(key), body).to_le_bytes();
    }
}

/// redb's part of the file.
#[derive(Debug)]
struct Behind(Box<dyn StorageBackend>);

impl StorageBackend for Behind {
    fn len(&self) -> std::io::Result<u64> {
        Ok(self.0.len()?.saturating_sub(FRONT))
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> std::io::Result<()> {
        self.0.read(offset + FRONT, out)
    }
    fn set_len(&self, len: u64) -> std::io::Result<()> {
        self.0.set_len(len + FRONT)
    }
    fn sync_data(&self) -> std::io::Result<()> {
        self.0.sync_data()
    }
    fn write(&self, offset: u64, data: &[u8]) -> std::io::Result<()> {
        self.0.write(offset + FRONT, data)
    }
}
