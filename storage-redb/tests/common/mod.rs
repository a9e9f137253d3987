//! Shared test helpers: synthetic writes, snapshots, and a disk with fault injection.

#![allow(dead_code, unreachable_pub)]

pub mod contents;
pub mod hooked;
pub mod on_disk;

use bytes::Bytes;
use quorate_core::{
    EntryKind, GroupId, HardState, Incarnation, Index, Load, LoadId, Loaded, LogId, LogReader, Membership,
    NodeId, Rebase, Run, Snapshot, SnapshotInfo, SnapshotWriter, Snapshots, Store, Term, Write,
};
use quorate_storage_redb::{Directory, Error, Identity, Options, RedbSnapshotWriter, RedbStore};

pub const IDENTITY: Identity =
    Identity { cluster: 0x5EED_0000_0000_0000_0000_0000_0000_0001, node: NodeId(3) };

/// Creates a store with one group of three voters.
pub fn create_store(options: Options, directory: impl Directory, group: GroupId) -> RedbStore {
    RedbStore::create_on(options, directory, IDENTITY, &[(group, voters(&[1, 2, 3]))]).unwrap()
}

/// An empty write; its public fields are filled in by the caller.
pub fn write(group: GroupId, incarnation: Incarnation, seq: u64) -> Write {
    Write::minted(group, incarnation, quorate_core::WriteSeq(seq))
}

/// A write that only moves the base of the log.
pub fn rebase(group: GroupId, incarnation: Incarnation, seq: u64, rebase: Rebase) -> Write {
    let mut write = write(group, incarnation, seq);
    write.rebase = Some(Box::new(rebase));
    write
}

/// Recovers `group`, and commits `run` with a hard state of its term as write 1.
pub fn commit_first(store: &mut RedbStore, group: GroupId, vote: Option<NodeId>, run: Run) -> Incarnation {
    let incarnation = store.recover(group).unwrap().incarnation;
    let mut first = write(group, incarnation, 1);
    first.hard_state = Some(HardState { term: run.term(), vote });
    first.entries.push(run);
    store.commit(&[first]).unwrap();
    incarnation
}

pub fn id(term: u64, index: u64) -> LogId {
    LogId::new(Term(term), Index(index))
}

pub fn voters(ids: &[u64]) -> Membership {
    Membership::of_voters(ids.iter().copied().map(NodeId))
}

/// A snapshot of the group that [`create_store`] creates.
pub fn at(term: u64, index: u64) -> Snapshot {
    Snapshot { last: id(term, index), membership: voters(&[1, 2, 3]) }
}

/// Publishes a snapshot, with a few bytes in it.
pub fn publish(store: &RedbStore, group: GroupId, snapshot: &Snapshot) -> SnapshotInfo {
    let mut writer = store.snapshots().take(group, snapshot).unwrap();
    writer.write(format!("the state at {}", snapshot.last).as_bytes()).unwrap();
    writer.publish().unwrap()
}

/// Begins to receive a snapshot, and syncs these bytes of it.
pub fn stage(store: &RedbStore, group: GroupId, info: &SnapshotInfo, bytes: &[u8]) -> RedbSnapshotWriter {
    let mut writer = store.snapshots().receive(group, info).unwrap();
    writer.write(bytes).unwrap();
    writer.sync().unwrap();
    writer
}

/// The whole log above `base`, read through a reader with loads of a few sizes.
pub fn read_log(
    store: &RedbStore,
    group: GroupId,
    base: Index,
    last: Index,
) -> Result<Vec<(Term, EntryKind, Bytes)>, Error> {
    let reader = store.reader();
    let mut log = Vec::new();
    let mut next = base.next();
    let mut max_bytes = 1;
    while next <= last {
        let load = Load { id: LoadId::default(), first: next, last, max_bytes };
        max_bytes = (max_bytes * 31) % 200_003;
        let Loaded::Entries(runs) = reader.load(group, &load)? else {
            panic!("{next} is said to be compacted")
        };
        for run in &runs {
            assert_eq!(run.first(), next);
            next = run.last().next();
            log.extend(run.entries().map(|entry| (entry.id.term, entry.kind, entry.payload)));
        }
    }
    Ok(log)
}
