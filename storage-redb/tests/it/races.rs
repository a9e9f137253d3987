//! Races: between a check and a lock, during close, and just before a power failure.

use std::{
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use quorate_core::{
    GroupId, HardState, Index, Load, LoadId, LogId, LogReader, Membership, NodeId, Rebase, Run, Snapshot,
    SnapshotInfo, SnapshotWriter, Snapshots, Store, Term,
};
use quorate_runtime_tokio::conformance::Disk;
use quorate_storage_redb::{
    ArchiveHeader, ArchiveWriter, Error, Identity, Options, RedbSnapshotWriter, RedbStore,
};

use crate::common::{
    IDENTITY,
    hooked::Hooked,
    on_disk::{OnDisk, power_failure},
    publish, rebase, voters, write,
};

const GROUP: GroupId = GroupId(0);

fn at(term: u64, index: u64) -> Snapshot {
    Snapshot { last: LogId::new(Term(term), Index(index)), membership: voters(&[1, 2, 3]) }
}

fn announced(term: u64, index: u64, bytes: &[u8]) -> SnapshotInfo {
    SnapshotInfo { snapshot: at(term, index), bytes: bytes.len() as u64, checksum: crc32c::crc32c(bytes) }
}

/// A store with one group and an entry in its log.
fn store(disk: &Disk, options: Options) -> RedbStore {
    let groups = [(GROUP, voters(&[1, 2, 3]))];
    let mut store = RedbStore::create_on(options, OnDisk(disk.clone()), IDENTITY, &groups).unwrap();
    let mut first = write(GROUP, store.recover(GROUP).unwrap().incarnation, 1);
    first.hard_state = Some(HardState { term: Term(1), vote: None });
    first.entries.push(Run::commands(Term(1), Index(1), &[vec![7; 100]]).unwrap());
    store.commit(&[first]).unwrap();
    store
}

/// Begins to receive a snapshot, and syncs these bytes of it.
fn stage(store: &RedbStore, info: &SnapshotInfo, bytes: &[u8]) -> RedbSnapshotWriter {
    let mut writer = store.snapshots().receive(GROUP, info).unwrap();
    writer.write(bytes).unwrap();
    writer.sync().unwrap();
    writer
}

/// Runs it, and fails if it takes more than half a minute.
fn in_time<T: Send + 'static>(what: &str, run: impl FnOnce() -> T + Send + 'static) -> T {
    let (done, result) = mpsc::channel();
    thread::spawn(move || done.send(run()));
    result.recv_timeout(Duration::from_secs(30)).unwrap_or_else(|_| panic!("{what} does not end"))
}

/// The store becomes another cluster's after it was looked at and before it is locked.
#[test]
fn whose_a_store_is_counts_once_it_is_locked() {
    let disk = Disk::new();
    store(&disk, Options::default()).close().unwrap();
    let other = Disk::new();
    let identity = Identity { cluster: 77, ..IDENTITY };
    RedbStore::create_on(Options::default(), OnDisk(other.clone()), identity, &[]).unwrap().close().unwrap();
    let mut page = vec![0; 4096];
    other.open("quorate.store").unwrap().read_at(0, &mut page).unwrap();
    let there = disk.clone();
    let directory = Hooked::new(OnDisk(disk), move |doing, _| {
        if doing == "lock" {
            there.open("quorate.store")?.write_at(0, &page)?;
        }
        Ok(())
    });
    let error = RedbStore::open_on(Options::default(), directory, IDENTITY).unwrap_err();
    assert!(matches!(error, Error::WrongCluster { found: 77, .. }), "{error}");
}

/// A snapshot can't be begun, and the store is closed at that moment.
#[test]
fn a_store_can_be_closed_while_a_snapshot_fails_to_begin() {
    let disk = Disk::new();
    store(&disk, Options::default()).close().unwrap();
    let held: Arc<Mutex<Option<RedbStore>>> = Arc::default();
    let (closes, closed) = mpsc::channel();
    let closer = Arc::clone(&held);
    let directory = Hooked::new(OnDisk(disk), move |doing, name| {
        if doing == "create" && name.ends_with(".taking") {
            let (closer, closes) = (Arc::clone(&closer), closes.clone());
            thread::spawn(move || {
                drop(closer.lock().unwrap().take());
                closes.send(()).unwrap();
            });
            // It has begun to wait by then.
            thread::sleep(Duration::from_millis(300));
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    });
    let store = RedbStore::open_on(Options::default(), directory, IDENTITY).unwrap();
    let snapshots = store.snapshots();
    *held.lock().unwrap() = Some(store);
    let error = in_time("taking a snapshot", move || snapshots.take(GROUP, &at(1, 1)).map(drop).unwrap_err());
    assert!(matches!(error, Error::SnapshotIo { .. }), "{error}");
    closed.recv_timeout(Duration::from_secs(30)).expect("it is closed");
}

/// The next process has the file once a store is closed, so nobody may be in the middle of reading it then.
#[test]
fn closing_waits_for_those_who_read() {
    for close in [true, false] {
        let disk = Disk::new();
        store(&disk, Options::default()).close().unwrap();
        let slow = Arc::new(AtomicBool::new(false));
        let reading = Arc::new(AtomicBool::new(false));
        let (gate, flag) = (Arc::clone(&slow), Arc::clone(&reading));
        let directory = Hooked::new(OnDisk(disk), move |doing, _| {
            if doing == "read" && gate.swap(false, Ordering::SeqCst) {
                flag.store(true, Ordering::SeqCst);
                thread::sleep(Duration::from_millis(300));
                flag.store(false, Ordering::SeqCst);
            }
            Ok(())
        });
        let options = Options::default().cache_bytes(0);
        let store = RedbStore::open_on(options, directory, IDENTITY).unwrap();
        let reader = store.reader();
        slow.store(true, Ordering::SeqCst);
        let load = Load { id: LoadId::default(), first: Index(1), last: Index(1), max_bytes: 100 };
        let other = reader.clone();
        let loading = thread::spawn(move || other.load(GROUP, &load));
        while !reading.load(Ordering::SeqCst) {
            thread::yield_now();
        }
        if close {
            store.close().unwrap();
        } else {
            drop(store);
        }
        assert!(!reading.load(Ordering::SeqCst), "it is closed while it is read");
        loading.join().unwrap().unwrap();
        assert!(matches!(reader.load(GROUP, &load), Err(Error::Closed)));
    }
}

/// What a transfer has synced is there after a power failure, under its name.
#[test]
fn a_transfer_that_was_synced_goes_on_after_a_power_failure() {
    let disk = Disk::new();
    disk.record();
    let store = store(&disk, Options::default());
    let bytes = vec![3; 300_000];
    let info = announced(1, 30, &bytes);
    let writer = stage(&store, &info, &bytes[..200_000]);
    let left = power_failure(&disk);
    drop((writer, store));
    let store = RedbStore::open_on(Options::default(), OnDisk(left), IDENTITY).unwrap();
    assert_eq!(store.snapshots().receive(GROUP, &info).unwrap().staged(), 3 * 65_536);
}

/// The directory is another's once the store is closed: a thread that still stages does nothing to it.
#[test]
fn nobody_touches_the_directory_of_a_store_that_is_closed() {
    let disk = Disk::new();
    let store = store(&disk, Options::default());
    let snapshots = store.snapshots();
    let mut taking = snapshots.take(GROUP, &at(1, 1)).unwrap();
    let bytes = vec![5; 100_000];
    let mut receiving = snapshots.receive(GROUP, &announced(1, 30, &bytes)).unwrap();
    receiving.write(&bytes).unwrap();
    store.close().unwrap();
    let before = disk.count();
    let closed = |result: Result<(), Error>| assert!(matches!(result, Err(Error::Closed)), "{result:?}");
    closed(taking.write(&[1; 200_000]));
    closed(receiving.sync());
    closed(receiving.publish().map(drop));
    closed(snapshots.list(GROUP).map(drop));
    closed(snapshots.open(GROUP, at(1, 1).last).map(drop));
    closed(snapshots.take(GROUP, &at(1, 1)).map(drop));
    drop(taking);
    assert_eq!(disk.count(), before);
}

/// What could not be read back is not published.
#[test]
fn a_snapshot_with_an_absurd_membership_is_refused_before_anything_of_it_is_written() {
    let disk = Disk::new();
    let store = store(&disk, Options::default());
    let membership = Membership::of_voters((0..200_000).map(|n| NodeId((1 << 50) + n)));
    let snapshot = Snapshot { membership, ..at(1, 1) };
    let error = store.snapshots().take(GROUP, &snapshot).map(drop).unwrap_err();
    assert!(matches!(error, Error::BadSnapshot { .. }) && error.to_string().contains("too large"), "{error}");
    let header = ArchiveHeader { identity: IDENTITY, group: GROUP, snapshot };
    assert!(ArchiveWriter::new(Vec::new(), &header).is_err());
    // Nor is anything in the way of the next one.
    publish(&store, GROUP, &at(1, 1));
}

/// Whoever was cut off before it knew that it has a snapshot is sent it again, perhaps with other bytes; and a damaged one
/// that was never installed is no reason not to take it again.
#[test]
fn a_snapshot_is_received_again() {
    let disk = Disk::new();
    let mut first = store(&disk, Options::default());
    publish(&first, GROUP, &at(1, 1));
    let receive = |store: &RedbStore, index: u64, bytes: &[u8]| {
        let mut writer = store.snapshots().receive(GROUP, &announced(1, index, bytes)).unwrap();
        writer.write(bytes).unwrap();
        writer.publish().unwrap();
        assert!(store.snapshots().list(GROUP).unwrap().contains(&announced(1, index, bytes)));
    };
    // Of an entry of which one was taken here.
    receive(&first, 1, b"of another release");
    first.recover(GROUP).unwrap();
    receive(&first, 30, b"one");
    receive(&first, 30, b"other");
    first.close().unwrap();
    let name = "0-000000000000001e-1.snapshot";
    disk.flip(name, 20, 1);
    let mut second = RedbStore::open_on(Options::default(), OnDisk(disk.clone()), IDENTITY).unwrap();
    assert_eq!(second.recover(GROUP).unwrap().snapshot, Some(at(1, 1)));
    // Nor is it in the way of one before it.
    drop(second.snapshots().receive(GROUP, &announced(1, 20, b"earlier")).unwrap());
    receive(&second, 30, b"other");
    second.recover(GROUP).unwrap();
}

fn names(disk: &Disk) -> Vec<String> {
    disk.list().unwrap().into_iter().filter(|name| !name.starts_with("quorate.")).collect()
}

/// A transfer that was cut short is of no use once there is a later snapshot, whether it was over by then or not.
#[test]
fn what_is_left_of_a_transfer_goes_when_a_later_snapshot_is_there() {
    for under_way in [false, true] {
        let disk = Disk::new();
        let store = store(&disk, Options::default());
        let bytes = vec![3; 200_000];
        let writer = stage(&store, &announced(1, 20, &bytes), &bytes[..100_000]);
        let held = Some(writer).filter(|_| under_way);
        assert_eq!(names(&disk), ["0-0000000000000014-1.receiving"]);
        publish(&store, GROUP, &at(1, 25));
        drop(held);
        assert_eq!(names(&disk), ["0-0000000000000019-1.snapshot"], "under way: {under_way}");
    }
}

/// Nor once all that it would bring has come by the log: it must not keep the next snapshot here from finding room.
#[test]
fn what_is_left_of_a_transfer_goes_when_one_is_taken_that_has_it_all() {
    let disk = Disk::new();
    let store = store(&disk, Options::default());
    let bytes = vec![3; 200_000];
    for index in [20, 30] {
        drop(stage(&store, &announced(1, index, &bytes), &bytes[..100_000]));
        let left = format!("0-{index:016x}-1.receiving");
        drop(store.snapshots().take(GROUP, &at(1, index - 1)).unwrap());
        assert_eq!(names(&disk), [left]);
        drop(store.snapshots().take(GROUP, &at(1, index)).unwrap());
        assert!(names(&disk).is_empty());
    }
}

/// The disk is full while a snapshot is received: it makes room again, and commits go on.
#[test]
fn a_transfer_that_fills_the_disk_leaves_nothing() {
    let disk = Disk::new();
    store(&disk, Options::default()).close().unwrap();
    let full = Arc::new(AtomicBool::new(false));
    let is_full = Arc::clone(&full);
    let directory = Hooked::new(OnDisk(disk.clone()), move |doing, name| {
        let refused = doing == "write" && name.ends_with(".receiving") && is_full.load(Ordering::SeqCst);
        if refused { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    });
    let mut store = RedbStore::open_on(Options::default(), directory, IDENTITY).unwrap();
    let bytes = vec![3; 300_000];
    let info = announced(1, 30, &bytes);
    let mut writer = stage(&store, &info, &bytes[..200_000]);
    full.store(true, Ordering::SeqCst);
    let error = writer.write(&bytes[200_000..]).unwrap_err();
    assert!(matches!(error, Error::SnapshotIo { .. }), "{error}");
    assert!(names(&disk).is_empty(), "{disk:?}");
    drop(writer);
    store.recover(GROUP).unwrap();
    full.store(false, Ordering::SeqCst);
    let mut writer = store.snapshots().receive(GROUP, &info).unwrap();
    assert_eq!(writer.staged(), 0);
    writer.write(&bytes).unwrap();
    writer.publish().unwrap();
}

/// The disk can't read a sector of a snapshot that nothing rests on, nor one of what is left of a transfer.
#[test]
fn a_bad_sector_in_a_snapshot_harms_nothing_else() {
    let disk = Disk::new();
    let first = store(&disk, Options::default());
    publish(&first, GROUP, &at(1, 1));
    publish(&first, GROUP, &at(1, 2));
    let bytes = vec![3; 200_000];
    let info = announced(1, 30, &bytes);
    drop(stage(&first, &info, &bytes[..100_000]));
    first.close().unwrap();
    let directory = Hooked::new(OnDisk(disk), |doing, name| {
        let bad = name == "0-0000000000000001-1.snapshot" || name.ends_with(".receiving");
        // EIO
        if doing == "read" && bad { Err(io::Error::from_raw_os_error(5)) } else { Ok(()) }
    });
    let mut second = RedbStore::open_on(Options::default(), directory, IDENTITY).unwrap();
    second.recover(GROUP).unwrap();
    let mut writer = second.snapshots().receive(GROUP, &info).unwrap();
    assert_eq!(writer.staged(), 0, "it is begun anew");
    writer.write(&bytes).unwrap();
    writer.publish().unwrap();
}

/// As with too many open files. No snapshot is given up for that, nor what has come of one.
#[test]
fn what_may_be_over_the_next_time_is_an_error() {
    let disk = Disk::new();
    let first = store(&disk, Options::default());
    publish(&first, GROUP, &at(1, 1));
    let info = announced(1, 30, &[3; 200_000]);
    drop(stage(&first, &info, &[3; 100_000]));
    first.close().unwrap();
    let but = |end: &'static str| {
        let directory = Hooked::new(OnDisk(disk.clone()), move |doing, name| {
            // EMFILE
            if doing == "open" && name.ends_with(end) {
                Err(io::Error::from_raw_os_error(24))
            } else {
                Ok(())
            }
        });
        RedbStore::open_on(Options::default(), directory, IDENTITY)
    };
    assert!(matches!(but(".snapshot"), Err(Error::SnapshotIo { .. })));
    let mut second = but(".receiving").unwrap();
    second.recover(GROUP).unwrap();
    assert!(matches!(second.snapshots().receive(GROUP, &info), Err(Error::SnapshotIo { .. })));
    second.close().unwrap();
    let mut third = but("nothing").unwrap();
    third.recover(GROUP).unwrap();
    assert!(third.snapshots().receive(GROUP, &info).unwrap().staged() > 0);
}

#[test]
fn snapshots_and_transfers_go_when_they_are_of_no_use_any_more() {
    let disk = Disk::new();
    let mut store = store(&disk, Options::default().keep_snapshots(1));
    let incarnation = store.recover(GROUP).unwrap().incarnation;
    publish(&store, GROUP, &at(1, 1));
    // The leader has gone on to a newer one.
    for index in [30, 31] {
        drop(stage(&store, &announced(1, index, b"state"), b"state"));
    }
    assert_eq!(names(&disk), ["0-0000000000000001-1.snapshot", "0-000000000000001f-1.receiving"]);
    let mut writer = store.snapshots().receive(GROUP, &announced(1, 31, b"state")).unwrap();
    writer.write(&b"state"[usize::try_from(writer.staged()).unwrap()..]).unwrap();
    writer.publish().unwrap();
    assert_eq!(names(&disk).len(), 2, "it is not installed yet");
    store.commit(&[rebase(GROUP, incarnation, 1, Rebase::Install(at(1, 31)))]).unwrap();
    assert_eq!(names(&disk), ["0-000000000000001f-1.snapshot"]);
}

/// The log rests on the one before, also after a restart.
#[test]
fn what_was_received_and_is_not_installed_replaces_nothing() {
    let disk = Disk::new();
    let options = || Options::default().keep_snapshots(1);
    let mut first = store(&disk, options());
    let incarnation = first.recover(GROUP).unwrap().incarnation;
    publish(&first, GROUP, &at(1, 1));
    first.commit(&[rebase(GROUP, incarnation, 1, Rebase::Compact(at(1, 1)))]).unwrap();
    let mut writer = first.snapshots().receive(GROUP, &announced(1, 31, b"state")).unwrap();
    writer.write(b"state").unwrap();
    writer.publish().unwrap();
    first.close().unwrap();
    let mut second = RedbStore::open_on(options(), OnDisk(disk), IDENTITY).unwrap();
    assert_eq!(second.recover(GROUP).unwrap().snapshot, Some(at(1, 1)));
    assert_eq!(second.snapshots().list(GROUP).unwrap().len(), 2);
}

/// A commit that falls together with a sync waits for all that is in it.
#[test]
fn a_snapshot_goes_to_the_disk_a_mib_at_a_time() {
    let (synced, syncs) = mpsc::channel();
    let directory = Hooked::new(OnDisk::new(), move |what, name| {
        if what == "sync_data" && name.ends_with(".taking") {
            synced.send(()).unwrap();
        }
        Ok(())
    });
    let groups = [(GroupId(0), voters(&[1]))];
    let store = RedbStore::create_on(Options::default(), directory, IDENTITY, &groups).unwrap();
    let at = Snapshot { last: LogId::new(Term(1), Index(9)), membership: voters(&[1]) };
    let mut writer = store.snapshots().take(GroupId(0), &at).unwrap();
    writer.write(&vec![7; 9 << 19]).unwrap();
    assert_eq!(syncs.try_iter().count(), 4);
}

#[test]
fn only_permanent_read_errors_quarantine_a_snapshot() {
    // EIO, EACCES, EMFILE
    for (errno, quarantined) in [(5, Some(1)), (13, Some(1)), (24, None)] {
        let disk = Disk::new();
        publish(&store(&disk, Options::default()), GROUP, &at(1, 1));
        let failing = Arc::new(AtomicBool::new(false));
        let fails = failing.clone();
        let directory = Hooked::new(OnDisk(disk), move |doing, name| {
            let fails = doing == "read" && name.ends_with(".snapshot") && fails.load(Ordering::SeqCst);
            if fails { Err(io::Error::from_raw_os_error(errno)) } else { Ok(()) }
        });
        let store = RedbStore::open_on(Options::default(), directory, IDENTITY).unwrap();
        let check = || store.snapshots().quarantine_damaged(GROUP, Some(at(1, 1).last));
        assert_eq!(check().unwrap(), []);
        failing.store(true, Ordering::SeqCst);
        assert_eq!(check().ok().map(|found| found.len()), quarantined, "errno {errno}");
        assert_eq!(store.snapshots().list(GROUP).unwrap().is_empty(), quarantined.is_some());
    }
}

#[test]
fn quarantine_allows_a_queued_compaction_and_ends_with_the_group() {
    let disk = Disk::new();
    let mut store = store(&disk, Options::default());
    publish(&store, GROUP, &at(1, 1));
    let mut queued = write(GROUP, store.recover(GROUP).unwrap().incarnation, 1);
    queued.rebase = Some(Box::new(Rebase::Compact(at(1, 1))));
    disk.flip("0-0000000000000001-1.snapshot", 30, 1);
    assert_eq!(store.snapshots().quarantine_damaged(GROUP, Some(at(1, 1).last)).unwrap().len(), 1);
    store.commit(&[queued]).unwrap();
    publish(&store, GROUP, &at(1, 1));
    assert_eq!(names(&disk), ["0-0000000000000001-1.snapshot", "0-snapshot.damaged"]);
    store.remove(GROUP).unwrap();
    assert!(names(&disk).is_empty());
}
