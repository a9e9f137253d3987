//! Stores of earlier releases are opened and brought up to this one's format; those of later ones are refused.

use std::{fs, ops::RangeInclusive, os::unix::fs::FileExt, path::Path};

use quorate_core::{
    EntryKind, GroupId, HardState, Index, Load, LoadId, Loaded, LogId, LogReader, NodeId, Rebase, Run,
    Snapshot, SnapshotReader, SnapshotWriter, Snapshots, Store, Term, TermStart,
};
use quorate_storage_redb::{Error, Inspection, Options, RedbStore};
use tempfile::TempDir;

use crate::common::{IDENTITY, commit_first, voters, write};

const FILE: &str = "quorate.store";

/// A store that a release of this version wrote. Of version 1: two groups, one of them with two terms, a vote and a membership. Of version 2:
/// the same, and a snapshot at 2, after which the log begins. Of version 4: the same, when the process had just been killed, and a third group
/// that was removed.
fn written_by(version: u32) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for file in fs::read_dir(format!("tests/fixtures/v{version}")).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), dir.path().join(file.file_name())).unwrap();
    }
    assert_eq!(format(dir.path()), version);
    dir
}

/// Makes a store without a journal one of an earlier version, which differed in its first page alone.
fn rewrite_as(version: u32, dir: &Path) {
    let mut page = b"quorate store\r\n\x1a".to_vec();
    page.extend_from_slice(&version.to_le_bytes());
    page.extend_from_slice(&IDENTITY.cluster.to_le_bytes());
    page.extend_from_slice(&IDENTITY.node.0.to_le_bytes());
    page.extend_from_slice(&[0; 8 * 16][..if version > 1 { 8 * 16 } else { 0 }]);
    page.extend_from_slice(&crc32c::crc32c(&page).to_le_bytes());
    fs::OpenOptions::new().write(true).open(dir.join(FILE)).unwrap().write_all_at(&page, 0).unwrap();
    assert_eq!(format(dir), version);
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
fn upgrades_a_version_1_store() {
    let dir = written_by(1);
    assert_eq!(RedbStore::identity_in(dir.path()).unwrap(), Some(IDENTITY));
    assert_eq!(Inspection::of(dir.path()).unwrap().format, 1, "looking changes nothing");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "nor does it leave anything");
    for life in 2..4 {
        let mut store = RedbStore::open(dir.path(), IDENTITY).unwrap();
        assert_eq!(store.groups().unwrap(), [GroupId(0), GroupId(7)]);
        let found = store.recover(GroupId(0)).unwrap();
        assert_eq!(found.incarnation.0, life);
        assert_eq!(found.hard_state, HardState { term: Term(4), vote: Some(NodeId(2)) });
        let starts =
            [(1, 3), (4, 4)].map(|(first, term)| TermStart { first: Index(first), term: Term(term) });
        assert_eq!(found.terms, starts);
        assert_eq!((found.base, found.last, found.snapshot), (LogId::ZERO, Index(5), None));
        assert_eq!(found.memberships, [(Index(4), voters(&[1, 3]))]);
        assert_eq!(commands(&store, 1..=5), [b"one".as_slice(), b"two", b"", b"five"]);
        assert_eq!(format(dir.path()), 5);
        store.close().unwrap();
    }
}

#[test]
fn upgrades_a_version_2_store_and_remembers_removed_groups() {
    let dir = written_by(2);
    let inspection = Inspection::of(dir.path()).unwrap();
    assert!(inspection.is_sound() && inspection.removed.is_empty(), "{inspection:?}");
    assert_eq!((inspection.format, format(dir.path())), (2, 2), "looking changes nothing");
    let mut store = RedbStore::open(dir.path(), IDENTITY).unwrap();
    assert_eq!(format(dir.path()), 5, "before anything is written that version 2 does not know");
    assert_eq!(store.groups().unwrap(), [GroupId(0), GroupId(7)]);
    let found = store.recover(GroupId(0)).unwrap();
    assert_eq!(found.hard_state, HardState { term: Term(4), vote: Some(NodeId(2)) });
    let at = LogId::new(Term(3), Index(2));
    assert_eq!((found.base, found.last), (at, Index(5)));
    assert_eq!(found.snapshot, Some(Snapshot { last: at, membership: voters(&[1, 2, 3]) }));
    store.remove(GroupId(0)).unwrap();
    store.close().unwrap();
    let inspection = Inspection::of(dir.path()).unwrap();
    assert!(inspection.is_sound(), "{inspection:?}");
    assert_eq!((inspection.format, inspection.removed), (5, vec![GroupId(0)]));
    let mut store = RedbStore::open(dir.path(), IDENTITY).unwrap();
    let error = store.create(GroupId(0), &voters(&[1])).unwrap_err();
    assert!(matches!(error, Error::GroupRemoved(GroupId(0))), "{error}");
    assert_eq!(store.groups().unwrap(), [GroupId(7)]);
}

#[test]
fn failed_open_does_not_upgrade_a_version_1_store() {
    let dir = written_by(1);
    let other = quorate_storage_redb::Identity { node: NodeId(9), ..IDENTITY };
    assert!(matches!(RedbStore::open(dir.path(), other), Err(Error::WrongNode { .. })));
    assert_eq!(format(dir.path()), 1);
}

/// Version 1 never wrote such a store, but its format can express one: a compacted log with no usable snapshot.
#[test]
fn rejects_a_version_1_store_with_a_compacted_log() {
    let dir = tempfile::tempdir().unwrap();
    let (group, options) = (GroupId(0), Options::default().journal_bytes(0));
    let mut store = RedbStore::create_with(options, dir.path(), IDENTITY, &[(group, voters(&[1]))]).unwrap();
    let incarnation = store.recover(group).unwrap().incarnation;
    let at = Snapshot { last: LogId::new(Term(1), Index(9)), membership: voters(&[1]) };
    store.snapshots().take(group, &at).unwrap().publish().unwrap();
    let mut install = write(group, incarnation, 1);
    install.hard_state = Some(HardState { term: Term(1), vote: None });
    install.rebase = Some(Box::new(Rebase::Install(at)));
    store.commit(&[install]).unwrap();
    store.close().unwrap();
    rewrite_as(1, dir.path());
    let error = RedbStore::open(dir.path(), IDENTITY).unwrap_err().to_string();
    assert!(error.contains("begins after 9@T1, but there is no snapshot"), "{error}");
    assert_eq!(format(dir.path()), 1);
}

#[test]
fn upgrades_a_version_3_store_without_a_journal() {
    let dir = tempfile::tempdir().unwrap();
    let (group, options) = (GroupId(0), Options::default().journal_bytes(0));
    let mut store = RedbStore::create_with(options, dir.path(), IDENTITY, &[(group, voters(&[1]))]).unwrap();
    let entries = Run::commands(Term(2), Index(1), &[b"one"]).unwrap();
    commit_first(&mut store, group, None, entries);
    store.close().unwrap();
    rewrite_as(3, dir.path());
    for _life in 0..2 {
        let mut store = RedbStore::open(dir.path(), IDENTITY).unwrap();
        assert_eq!(format(dir.path()), 5);
        assert_eq!(store.recover(group).unwrap().last, Index(1));
        assert_eq!(commands(&store, 1..=1), [b"one"]);
        store.close().unwrap();
    }
}

/// **If this fails, an upgraded node loses its data**: a change of format needs a new version.
#[test]
fn replays_the_journal_of_a_killed_version_4_store() {
    let dir = written_by(4);
    let mut store = RedbStore::open(dir.path(), IDENTITY).unwrap();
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
