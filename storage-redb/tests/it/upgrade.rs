//! Stores of earlier releases are opened and brought up to this one's format; those of later ones are refused.

use std::{fs, ops::RangeInclusive, path::Path};

use quorate_core::{
    EntryKind, GroupId, HardState, Index, Load, LoadId, Loaded, LogId, LogReader, NodeId, Run, Snapshot,
    SnapshotReader, Snapshots, Store, Term,
};
use quorate_storage_redb::{Error, RedbStore};
use tempfile::TempDir;

use crate::common::{IDENTITY, voters};

const FILE: &str = "quorate.store";

/// A store of this version, whose process had just been killed. It has two groups, one of them with two terms, a vote, a membership and a
/// snapshot at 2, and a third group that was removed.
fn written_by(version: u32) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for file in fs::read_dir(format!("tests/fixtures/v{version}")).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), dir.path().join(file.file_name())).unwrap();
    }
    assert_eq!(format(dir.path()), version);
    dir
}

fn format(dir: &Path) -> u32 {
    let file = fs::read(dir.join(FILE)).unwrap();
    u32::from_le_bytes(file[16..20].try_into().unwrap())
}

/// Those of group 0 at these indexes.
fn commands(store: &RedbStore, indexes: RangeInclusive<u64>) -> Vec<Vec<u8>> {
    let (first, last) = (Index(*indexes.start()), Index(*indexes.end()));
    let load = Load { id: LoadId::default(), first, last, max_bytes: 1000 };
    let Ok(Loaded::Entries(runs)) = store.reader().load(GroupId(0), &load) else { panic!("it is there") };
    let entries = runs.iter().flat_map(Run::entries).filter(|entry| entry.kind == EntryKind::Command);
    entries.map(|entry| entry.payload.to_vec()).collect()
}

#[test]
fn replays_the_journal_of_a_killed_version_4_store() {
    let dir = written_by(4);
    let mut store = RedbStore::open(dir.path(), IDENTITY).unwrap();
    assert_eq!(format(dir.path()), 6, "earlier releases must refuse it before anything is appended");
    assert_eq!(store.groups().unwrap(), [GroupId(0), GroupId(7)]);
    let found = store.recover(GroupId(0)).unwrap();
    assert_eq!(found.hard_state, HardState { term: Term(4), vote: Some(NodeId(2)) });
    let at = Snapshot { last: LogId::new(Term(3), Index(2)), membership: voters(&[1, 2, 3]) };
    assert_eq!((found.base, found.last), (at.last, Index(5)));
    let mut state = [0; 10];
    let read = store.snapshots().open(GroupId(0), at.last).unwrap().unwrap().read_at(0, &mut state).unwrap();
    assert_eq!((found.snapshot, &state[..read]), (Some(at), b"the state".as_slice()));
    assert_eq!(found.memberships, [(Index(4), voters(&[1, 3]))]);
    assert_eq!(commands(&store, 3..=5), [b"".as_slice(), b"five"]);
    let error = store.create(GroupId(9), &voters(&[1])).unwrap_err();
    assert!(matches!(error, Error::GroupRemoved(GroupId(9))), "{error}");
}
