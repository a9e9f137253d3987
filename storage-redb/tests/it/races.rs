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
    GroupId, Index, Load, LoadId, LogReader, Membership, NodeId, Rebase, Run, Snapshot, SnapshotInfo,
    SnapshotWriter, Snapshots, Store, Term,
};
use quorate_storage_conformance::Disk;
use quorate_storage_redb::{ArchiveHeader, ArchiveWriter, Error, Identity, Options, RedbStore};

use crate::common::{
    IDENTITY, at, commit_first, create_store,
    hooked::Hooked,
    on_disk::{OnDisk, power_failure},
    publish, rebase, stage, write,
};

const GROUP: GroupId = GroupId(0);

fn announced(term: u64, index: u64, bytes: &[u8]) -> SnapshotInfo {
    SnapshotInfo { snapshot: at(term, index), bytes: bytes.len() as u64, checksum: crc32c::crc32c(bytes) }
}

/// A store with one group and an entry in its log.
fn store(disk: &Disk, options: Options) -> RedbStore {
    let mut store = create_store(options, OnDisk(disk.clone()), GROUP);
    let entries = Run::commands(Term(1), Index(1), &[vec![7; 100]]).unwrap();
    commit_first(&mut store, GROUP, None, entries);
    store
}

/// Runs it, and fails if it takes more than half a minute.
fn in_time<T: Send + 'static>(what: &str, run: impl FnOnce() -> T + Send + 'static) -> T {
    let (done, result) = mpsc::channel();
    thread::spawn(move || done.send(run()));
    result.recv_timeout(Duration::from_secs(30)).unwrap_or_else(|_| panic!("{what} does not end"))
}

/// The store's cluster id changes just before the lock is taken.
#[test]
fn identity_is_checked_after_taking_the_lock() {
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

/// Creating a snapshot file fails while another thread is closing the store.
#[test]
fn close_does_not_deadlock_with_a_failing_snapshot() {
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

/// Another process may own the file once the store is closed, so no read may outlast the close.
#[test]
fn close_waits_for_reads_in_progress() {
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

/// Both the synced bytes and the file's name must be durable.
#[test]
fn synced_transfer_resumes_after_a_power_failure() {
    let disk = Disk::new();
    disk.record();
    let store = store(&disk, Options::default());
    let bytes = vec![3; 300_000];
    let info = announced(1, 30, &bytes);
    let writer = stage(&store, GROUP, &info, &bytes[..200_000]);
    let left = power_failure(&disk);
    drop((writer, store));
    let store = RedbStore::open_on(Options::default(), OnDisk(left), IDENTITY).unwrap();
    assert_eq!(store.snapshots().receive(GROUP, &info).unwrap().staged(), 3 * 65_536);
}

/// Another process may own the directory once the store is closed.
#[test]
fn snapshot_handles_do_no_io_after_close() {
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

/// Its header could not be read back.
#[test]
fn rejects_a_snapshot_with_an_oversized_membership() {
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

/// A follower whose acknowledgement was lost gets the snapshot again, perhaps with different bytes. A damaged snapshot
/// that was never installed must not prevent that.
#[test]
fn receiving_replaces_an_existing_or_damaged_snapshot() {
    let disk = Disk::new();
    let mut first = store(&disk, Options::default());
    publish(&first, GROUP, &at(1, 1));
    let receive = |store: &RedbStore, index: u64, bytes: &[u8]| {
        stage(store, GROUP, &announced(1, index, bytes), bytes).publish().unwrap();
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

/// This holds whether or not the transfer's writer is still open.
#[test]
fn publishing_a_later_snapshot_deletes_a_partial_transfer() {
    for under_way in [false, true] {
        let disk = Disk::new();
        let store = store(&disk, Options::default());
        let bytes = vec![3; 200_000];
        let writer = stage(&store, GROUP, &announced(1, 20, &bytes), &bytes[..100_000]);
        let held = Some(writer).filter(|_| under_way);
        assert_eq!(names(&disk), ["0-0000000000000014-1.receiving"]);
        publish(&store, GROUP, &at(1, 25));
        drop(held);
        assert_eq!(names(&disk), ["0-0000000000000019-1.snapshot"], "under way: {under_way}");
    }
}

/// The log has overtaken the transfer, whose file must not take up space that the local snapshot needs.
#[test]
fn starting_a_snapshot_deletes_the_partial_transfer_it_covers() {
    let disk = Disk::new();
    let store = store(&disk, Options::default());
    let bytes = vec![3; 200_000];
    for index in [20, 30] {
        drop(stage(&store, GROUP, &announced(1, index, &bytes), &bytes[..100_000]));
        let left = format!("0-{index:016x}-1.receiving");
        drop(store.snapshots().take(GROUP, &at(1, index - 1)).unwrap());
        assert_eq!(names(&disk), [left]);
        drop(store.snapshots().take(GROUP, &at(1, index)).unwrap());
        assert!(names(&disk).is_empty());
    }
}

/// The disk fills up while a snapshot is received. Its file is deleted, and commits continue.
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
    let mut writer = stage(&store, GROUP, &info, &bytes[..200_000]);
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

/// Reads fail in a snapshot that the log does not depend on, and in a partial transfer.
#[test]
fn a_bad_sector_in_a_snapshot_harms_nothing_else() {
    let disk = Disk::new();
    let first = store(&disk, Options::default());
    publish(&first, GROUP, &at(1, 1));
    publish(&first, GROUP, &at(1, 2));
    let bytes = vec![3; 200_000];
    let info = announced(1, 30, &bytes);
    drop(stage(&first, GROUP, &info, &bytes[..100_000]));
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

/// An error such as EMFILE is returned, and both snapshots and partial transfers are kept.
#[test]
fn transient_open_errors_do_not_discard_snapshots() {
    let disk = Disk::new();
    let first = store(&disk, Options::default());
    publish(&first, GROUP, &at(1, 1));
    let info = announced(1, 30, &[3; 200_000]);
    drop(stage(&first, GROUP, &info, &[3; 100_000]));
    first.close().unwrap();
    let but = |end: &'static str| {
        let directory = Hooked::new(OnDisk(disk.clone()), move |doing, name| {
            let fails = doing == "open" && name.ends_with(end);
            // EMFILE
            if fails { Err(io::Error::from_raw_os_error(24)) } else { Ok(()) }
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
fn superseded_snapshots_and_transfers_are_deleted() {
    let disk = Disk::new();
    let mut store = store(&disk, Options::default().keep_snapshots(1));
    let incarnation = store.recover(GROUP).unwrap().incarnation;
    publish(&store, GROUP, &at(1, 1));
    // The leader has gone on to a newer one.
    for index in [30, 31] {
        drop(stage(&store, GROUP, &announced(1, index, b"state"), b"state"));
    }
    assert_eq!(names(&disk), ["0-0000000000000001-1.snapshot", "0-000000000000001f-1.receiving"]);
    let mut writer = store.snapshots().receive(GROUP, &announced(1, 31, b"state")).unwrap();
    writer.write(&b"state"[usize::try_from(writer.staged()).unwrap()..]).unwrap();
    writer.publish().unwrap();
    assert_eq!(names(&disk).len(), 2, "it is not installed yet");
    store.commit(&[rebase(GROUP, incarnation, 1, Rebase::Install(at(1, 31)))]).unwrap();
    assert_eq!(names(&disk), ["0-000000000000001f-1.snapshot"]);
}

/// The log still depends on the earlier snapshot, even after a restart.
#[test]
fn uninstalled_snapshot_does_not_replace_the_current_one() {
    let disk = Disk::new();
    let options = || Options::default().keep_snapshots(1);
    let mut first = store(&disk, options());
    let incarnation = first.recover(GROUP).unwrap().incarnation;
    publish(&first, GROUP, &at(1, 1));
    first.commit(&[rebase(GROUP, incarnation, 1, Rebase::Compact(at(1, 1)))]).unwrap();
    stage(&first, GROUP, &announced(1, 31, b"state"), b"state").publish().unwrap();
    first.close().unwrap();
    let mut second = RedbStore::open_on(options(), OnDisk(disk), IDENTITY).unwrap();
    assert_eq!(second.recover(GROUP).unwrap().snapshot, Some(at(1, 1)));
    assert_eq!(second.snapshots().list(GROUP).unwrap().len(), 2);
}

/// A commit that coincides with a snapshot's sync waits for all of that sync's data.
#[test]
fn snapshot_writer_syncs_every_mib() {
    let (synced, syncs) = mpsc::channel();
    let directory = Hooked::new(OnDisk::new(), move |what, name| {
        if what == "sync_data" && name.ends_with(".taking") {
            synced.send(()).unwrap();
        }
        Ok(())
    });
    let store = create_store(Options::default(), directory, GROUP);
    let mut writer = store.snapshots().take(GROUP, &at(1, 9)).unwrap();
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

/// A repair pauses while it verifies or moves a damaged file, and a transfer replaces that file.
#[test]
fn quarantine_spares_a_concurrently_received_replacement() {
    let kept = ["read", "rename"].map(|pause_at| {
        let (disk, (pause, paused), (resume, resumed)) =
            (Disk::new(), mpsc::channel(), mpsc::channel::<()>());
        let resumed = Mutex::new(Some(resumed));
        let directory = Hooked::new(OnDisk(disk.clone()), move |doing, name| {
            let resumed =
                resumed.lock().unwrap().take_if(|_| doing == pause_at && name.ends_with(".snapshot"));
            if let Some(resumed) = resumed {
                pause.send(()).unwrap();
                let _transfer_is_blocked = resumed.recv_timeout(Duration::from_millis(300));
            }
            Ok(())
        });
        let store = create_store(Options::default(), directory, GROUP);
        let (snapshots, info, last) = (store.snapshots(), announced(1, 3, b"state"), at(1, 3).last);
        let taking = snapshots.take(GROUP, &at(1, 1)).unwrap();
        stage(&store, GROUP, &info, b"state").publish().unwrap();
        disk.flip("0-0000000000000003-1.snapshot", 30, 1);
        let repair =
            thread::spawn(move || snapshots.quarantine_damaged(GROUP, Some(last)).and(taking.publish()));
        paused.recv_timeout(Duration::from_secs(30)).unwrap();
        stage(&store, GROUP, &info, b"state").publish().unwrap();
        drop(resume);
        repair.join().unwrap().unwrap();
        store.snapshots().open(GROUP, last).map(|reader| reader.is_some()).map_err(|error| error.to_string())
    });
    assert_eq!(kept, [Ok(true), Ok(true)]);
}
