//! Rejected operations and their error messages.

use std::{
    fs,
    os::unix::fs::{FileExt, PermissionsExt as _},
    thread,
};

use quorate_core::{
    GroupId, HardState, Incarnation, Index, Load, LoadId, Loaded, LogId, LogReader, NodeId, Rebase, Run,
    Snapshot, Store, Term, Write, WriteSeq,
};
use quorate_storage_redb::{Error, Identity, Inspection, Misfit, Options, RedbStore};

use crate::common::{IDENTITY, at, commit_first, create_store, id, on_disk::OnDisk, publish, voters, write};

const GROUP: GroupId = GroupId(0);

fn bootstrapped() -> (tempfile::TempDir, RedbStore) {
    let dir = tempfile::tempdir().unwrap();
    let store = RedbStore::create(dir.path().join("node"), IDENTITY, &[(GROUP, voters(&[1, 2, 3]))]).unwrap();
    (dir, store)
}

/// A store holds keys, values and the secret that signs tokens.
#[test]
fn store_files_are_accessible_only_to_their_owner() {
    let (dir, store) = bootstrapped();
    publish(&store, GROUP, &Snapshot { last: LogId::ZERO, membership: voters(&[1]) });
    let mode = |path: &std::path::Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let node = dir.path().join("node");
    assert_eq!(mode(&node), 0o700);
    let files: Vec<_> = fs::read_dir(&node).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(files.len() > 1 && files.iter().all(|file| mode(file) == 0o600), "{files:?}");
}

#[test]
fn a_second_bootstrap_of_the_same_directory_is_refused() {
    let (dir, mut store) = bootstrapped();
    let node = dir.path().join("node");
    let other = Identity { cluster: 9, node: NodeId(9) };
    let incarnation = store.recover(GROUP).unwrap().incarnation;
    let mut first = write(GROUP, incarnation, 1);
    first.entries.push(Run::noop(Term(1), Index(1)));
    store.commit(&[first]).unwrap();
    for _ in 0..2 {
        // In use, and then closed.
        let error = RedbStore::create(&node, other, &[]).unwrap_err();
        assert!(
            matches!(&error, Error::AlreadyBootstrapped { identity: Some(found), .. } if *found == IDENTITY)
        );
        assert!(error.to_string().contains("already holds a store (node 3 of cluster 5eed"), "{error}");
    }
    store.close().unwrap();
    assert!(matches!(RedbStore::create(&node, other, &[]), Err(Error::AlreadyBootstrapped { .. })));
    assert_eq!(RedbStore::open(&node, IDENTITY).unwrap().recover(GROUP).unwrap().last, Index(1));
}

#[test]
fn interrupted_bootstrap_can_be_retried() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("quorate.store.new"), vec![7; 100_000]).unwrap();
    assert_eq!(RedbStore::identity_in(dir.path()).unwrap(), None);
    assert!(matches!(RedbStore::open(dir.path(), IDENTITY), Err(Error::Missing { .. })));
    drop(RedbStore::create(dir.path(), IDENTITY, &[]).unwrap());
    let names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert!(names.len() == 2 && names.iter().all(|name| name == "quorate.store" || name == "quorate.lock"));
    assert_eq!(RedbStore::open(dir.path(), IDENTITY).unwrap().groups().unwrap(), []);
}

#[test]
fn concurrent_bootstraps_create_one_store() {
    let dir = tempfile::tempdir().unwrap();
    let results: Vec<_> = thread::scope(|scope| {
        let create = |node| {
            let path = dir.path();
            let identity = Identity { cluster: 1, node: NodeId(node) };
            scope.spawn(move || RedbStore::create(path, identity, &[]).map(|store| store.identity()))
        };
        let threads: Vec<_> = (1..5).map(create).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let made: Vec<Identity> = results.iter().filter_map(|result| result.as_ref().ok().copied()).collect();
    assert_eq!(made.len(), 1, "{results:?}");
    assert!(
        results
            .iter()
            .all(|result| matches!(result, Ok(_) | Err(Error::InUse | Error::AlreadyBootstrapped { .. })))
    );
    drop(RedbStore::open(dir.path(), made[0]).unwrap());
}

#[test]
fn a_store_of_another_cluster_or_node_is_refused_and_left_alone() {
    let (dir, store) = bootstrapped();
    let node = dir.path().join("node");
    store.close().unwrap();
    let before = fs::read(node.join("quorate.store")).unwrap();
    let error = RedbStore::open(&node, Identity { cluster: 1, ..IDENTITY }).unwrap_err();
    assert!(matches!(error, Error::WrongCluster { expected: 1, found } if found == IDENTITY.cluster));
    assert!(error.to_string().contains("cluster 0000000000000001. Check"), "{error}");
    let error = RedbStore::open(&node, Identity { node: NodeId(4), ..IDENTITY }).unwrap_err();
    assert!(matches!(error, Error::WrongNode { expected: NodeId(4), found: NodeId(3) }), "{error}");
    assert_eq!(fs::read(node.join("quorate.store")).unwrap(), before);
    assert_eq!(RedbStore::identity_in(&node).unwrap(), Some(IDENTITY));
}

#[test]
fn unknown_version_error_lists_the_supported_versions() {
    let (dir, store) = bootstrapped();
    let node = dir.path().join("node");
    store.close().unwrap();
    let file = fs::OpenOptions::new().write(true).open(node.join("quorate.store")).unwrap();
    file.write_all_at(&7_u32.to_le_bytes(), 16).unwrap();
    for error in [RedbStore::open(&node, IDENTITY).unwrap_err(), RedbStore::identity_in(&node).unwrap_err()] {
        assert!(matches!(error, Error::UnknownVersion { found: 7, .. }));
        let file = node.join("quorate.store");
        let expected = format!(
            "unknown version 7 of the store's file ({}); this release knows 4 to 6. Run the release that wrote it, or a newer one",
            file.display()
        );
        assert_eq!(error.to_string(), expected);
    }
}

#[test]
fn rejects_a_missing_or_invalid_store_file() {
    let dir = tempfile::tempdir().unwrap();
    assert!(matches!(RedbStore::open(dir.path(), IDENTITY), Err(Error::Missing { .. })));
    assert!(matches!(RedbStore::open(dir.path().join("nowhere"), IDENTITY), Err(Error::Missing { .. })));
    assert_eq!(RedbStore::identity_in(dir.path()).unwrap(), None);
    let path = dir.path().join("quorate.store");
    // A file has its name once it is whole: what is not there of it was lost.
    for content in [&b""[..], b"short", &[0; 50_000], &[0x42; 50_000]] {
        fs::write(&path, content).unwrap();
        for error in [
            RedbStore::open(dir.path(), IDENTITY).unwrap_err(),
            RedbStore::identity_in(dir.path()).unwrap_err(),
            Inspection::of(dir.path()).unwrap_err(),
        ] {
            assert!(
                matches!(error, Error::Damaged(_)) && error.to_string().contains("join under a new id"),
                "{error}"
            );
        }
    }
    // Nor does anything of that make room for a bootstrap.
    assert!(matches!(RedbStore::create(dir.path(), IDENTITY, &[]), Err(Error::AlreadyBootstrapped { .. })));
}

#[test]
fn a_store_is_not_created_while_another_process_creates_one() {
    let dir = tempfile::tempdir().unwrap();
    let lock = fs::File::create(dir.path().join("quorate.lock")).unwrap();
    lock.lock().unwrap();
    assert!(matches!(RedbStore::create(dir.path(), IDENTITY, &[]), Err(Error::InUse)));
}

#[test]
fn open_store_cannot_be_opened_again() {
    let (dir, store) = bootstrapped();
    let node = dir.path().join("node");
    let error = RedbStore::open(&node, IDENTITY).unwrap_err();
    assert!(matches!(error, Error::InUse), "{error}");
    assert_eq!(RedbStore::identity_in(&node).unwrap(), Some(IDENTITY));
    // A reader does not keep it open.
    let reader = store.reader();
    drop(store);
    let reopened = RedbStore::open(&node, IDENTITY).unwrap();
    assert!(matches!(RedbStore::open(&node, IDENTITY), Err(Error::InUse)));
    let load = Load { id: LoadId::default(), first: Index(1), last: Index(1), max_bytes: 1 };
    assert!(matches!(reader.load(GROUP, &load), Err(Error::Closed)));
    drop(reopened);
}

#[test]
fn rejects_unknown_and_duplicate_groups() {
    let (_dir, mut store) = bootstrapped();
    assert!(matches!(store.recover(GroupId(5)), Err(Error::UnknownGroup(GroupId(5)))));
    assert!(matches!(store.create(GROUP, &voters(&[1])), Err(Error::GroupExists(GROUP))));
    // Neither has done any harm.
    store.create(GroupId(5), &voters(&[1])).unwrap();
    assert_eq!(store.recover(GroupId(5)).unwrap().base_membership, voters(&[1]));
    let twice = [(GROUP, voters(&[1])), (GroupId(1), voters(&[1])), (GROUP, voters(&[1]))];
    let error = RedbStore::create_on(Options::default(), OnDisk::new(), IDENTITY, &twice).unwrap_err();
    assert!(matches!(error, Error::GroupExists(GROUP)), "{error}");
}

/// A store with entries 1 to 3 of term 2 and a vote for node 1 in it, in incarnation 1, whose next write is 2.
fn with_log() -> (RedbStore, Incarnation) {
    let mut store = create_store(Options::default(), OnDisk::new(), GROUP);
    let entries = Run::commands(Term(2), Index(1), &[b"a", b"b", b"c"]).unwrap();
    let incarnation = commit_first(&mut store, GROUP, Some(NodeId(1)), entries);
    publish(&store, GROUP, &at(2, 2));
    (store, incarnation)
}

#[test]
fn invalid_writes_are_rejected_and_the_store_continues() {
    let (_, current) = with_log();
    let earlier = Incarnation(current.0 - 1);
    let next = || write(GROUP, current, 2);
    let append = |mut made: Write, term, first| {
        made.entries.push(Run::noop(Term(term), Index(first)));
        made
    };
    let truncate = |mut made: Write, from| {
        made.truncate = Some(Index(from));
        made
    };
    let rebase = |kind: fn(Snapshot) -> Rebase, term, index| {
        let mut made = next();
        made.rebase = Some(Box::new(kind(at(term, index))));
        made
    };
    let vote = |term, vote| {
        let mut made = next();
        made.hard_state = Some(HardState { term: Term(term), vote });
        made
    };
    let promised = HardState { term: Term(2), vote: Some(NodeId(1)) };
    let cases = [
        (write(GROUP, current, 3), Misfit::Order { expected: WriteSeq(2) }),
        (write(GROUP, current, 1), Misfit::Order { expected: WriteSeq(2) }),
        (write(GROUP, earlier, 2), Misfit::Incarnation { current, found: earlier }),
        (append(next(), 2, 5), Misfit::Gap { last: id(2, 3), found: id(2, 5) }),
        (append(next(), 2, 3), Misfit::Gap { last: id(2, 3), found: id(2, 3) }),
        (append(truncate(next(), 3), 1, 3), Misfit::Gap { last: id(2, 2), found: id(1, 3) }),
        (truncate(next(), 0), Misfit::BelowBase { at: Index(0), base: LogId::ZERO }),
        // One term only, or one index only, is another entry; and it can't begin where it has begun.
        (rebase(Rebase::Compact, 1, 2), Misfit::Base { base: LogId::ZERO, found: id(1, 2) }),
        (rebase(Rebase::Compact, 2, 4), Misfit::Base { base: LogId::ZERO, found: id(2, 4) }),
        (rebase(Rebase::Compact, 0, 0), Misfit::Base { base: LogId::ZERO, found: id(0, 0) }),
        (rebase(Rebase::Install, 2, 0), Misfit::Base { base: LogId::ZERO, found: id(2, 0) }),
        // Nothing replaces what would be gone: there is a snapshot at entry 2 only, and none that could be installed.
        (rebase(Rebase::Compact, 2, 3), Misfit::NoSnapshot(id(2, 3))),
        (rebase(Rebase::Install, 2, 3), Misfit::NoSnapshot(id(2, 3))),
        (rebase(Rebase::Install, 1, 2), Misfit::NoSnapshot(id(1, 2))),
        (truncate(rebase(Rebase::Compact, 2, 2), 2), Misfit::BelowBase { at: Index(2), base: id(2, 2) }),
        (vote(1, None), Misfit::HardState { current: promised }),
        (vote(2, Some(NodeId(2))), Misfit::HardState { current: promised }),
    ];
    for (misfit, expected) in cases {
        let (mut store, incarnation) = with_log();
        let error = store.commit(&[misfit]).unwrap_err();
        assert!(
            matches!(error, Error::BadWrite { why, .. } if why == expected),
            "{error}; expected {expected}"
        );
        // It is undone, and the store goes on.
        assert_eq!(RedbStore::refused(&error), Some(GROUP));
        store.commit(&[write(GROUP, incarnation, 2)]).unwrap();
    }
    let mut store = create_store(Options::default(), OnDisk::new(), GROUP);
    let error = store.commit(&[write(GROUP, Incarnation(0), 1)]).unwrap_err();
    assert!(matches!(error, Error::BadWrite { why: Misfit::NotRecovered, .. }), "{error}");
}

#[test]
fn rejected_write_rolls_back_its_whole_commit() {
    let dir = tempfile::tempdir().unwrap();
    let groups = [(GROUP, voters(&[1]))];
    let mut store = RedbStore::create(dir.path(), IDENTITY, &groups).unwrap();
    let incarnation = store.recover(GROUP).unwrap().incarnation;
    let mut good = write(GROUP, incarnation, 1);
    good.entries.push(Run::noop(Term(1), Index(1)));
    assert!(store.commit(&[good, write(GROUP, incarnation, 7)]).is_err());
    drop(store);
    assert_eq!(RedbStore::open(dir.path(), IDENTITY).unwrap().recover(GROUP).unwrap().last, Index(0));
}

#[test]
fn concurrent_reader_sees_only_whole_commits() {
    let (_dir, mut store) = bootstrapped();
    let incarnation = store.recover(GROUP).unwrap().incarnation;
    let reader = store.reader();
    let load = |first: u64, last: u64, max_bytes| {
        let load = Load { id: LoadId::default(), first: Index(first), last: Index(last), max_bytes };
        match reader.load(GROUP, &load).unwrap() {
            Loaded::Entries(runs) => runs.iter().map(|run| (run.first().0, run.last().0)).collect::<Vec<_>>(),
            Loaded::Compacted => panic!("nothing is compacted"),
        }
    };
    let mut append = |seq: u64, truncate: Option<u64>, first: u64, count: usize| {
        let mut next = write(GROUP, incarnation, seq);
        next.truncate = truncate.map(Index);
        next.entries.push(Run::commands(Term(seq), Index(first), &vec![[7; 95]; count]).unwrap());
        store.commit(&[next]).unwrap();
    };
    append(1, None, 1, 10);
    append(2, None, 11, 10);
    assert_eq!(load(1, 20, 1 << 20), [(1, 10), (11, 20)]);
    assert_eq!(load(4, 13, 1 << 20), [(4, 10), (11, 13)]);
    assert_eq!(load(4, 13, 250), [(4, 5)]);
    assert_eq!(load(4, 13, 0), [(4, 4)]);
    assert_eq!(load(20, 20, 1), [(20, 20)]);
    // Asked for before a truncation, read after it: not there any more.
    append(3, Some(8), 8, 1);
    assert_eq!(load(9, 20, 1 << 20), []);
    assert_eq!(load(6, 20, 1 << 20), [(6, 7), (8, 8)]);
    let zero = Load { id: LoadId::default(), first: Index(0), last: Index(3), max_bytes: 9 };
    assert_eq!(reader.load(GROUP, &zero).unwrap(), Loaded::Compacted);
    assert!(matches!(reader.load(GroupId(8), &zero), Err(Error::UnknownGroup(_))));

    let beside = reader.clone();
    thread::scope(|scope| {
        let reads = scope.spawn(move || {
            let (mut seen, mut loads) = (0, 0);
            while seen < 208 {
                let all =
                    Load { id: LoadId::default(), first: Index(1), last: Index(1000), max_bytes: 1 << 20 };
                let Loaded::Entries(runs) = beside.load(GROUP, &all).unwrap() else { panic!("compacted") };
                let last = runs.last().unwrap().last().0;
                assert!(last >= seen && (last == 8 || last % 2 == 0), "all of a commit or nothing: {last}");
                seen = last;
                loads += 1;
            }
            loads
        });
        for n in 0..100 {
            append(4 + n, None, 9 + 2 * n, 2);
        }
        assert!(reads.join().unwrap() > 1);
    });
}
