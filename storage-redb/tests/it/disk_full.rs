//! Fills a real disk (a small tmpfs in its own mount namespace) at many points of a write.
//! `tests/it/conformance.rs` does the same at every I/O of a workload on an in-memory disk.

use std::{
    env, fs,
    io::{self, Write as _},
    path::Path,
    process::{Command, Stdio},
    sync::atomic::Ordering::Relaxed,
};

use bytes::Bytes;
use quorate_core::{
    GroupId, HardState, Incarnation, Index, LogId, Run, Snapshot, SnapshotInfo, SnapshotWriter, Snapshots,
    Store, Term,
};
use quorate_storage_conformance::Disk;
use quorate_storage_redb::{Error, Options, RedbStore};

use crate::common::{
    IDENTITY, at, commit_first, create_store, hooked::Hooked, on_disk::OnDisk, read_log, stage, voters, write,
};

const GROUP: GroupId = GroupId(0);
const INSIDE: &str = "QUORATE_TEST_DISK_FULL";

/// Reports a missing prerequisite: fails with `CI=true`, and otherwise prints past the harness's capture.
fn skipped(why: &str) {
    assert!(!std::env::var("CI").is_ok_and(|ci| ci == "true"), "CI=true forbids skipping this test: {why}");
    let test = std::thread::current();
    let notice = format!("SKIPPED {}: {why}\n", test.name().unwrap_or("a test"));
    std::io::stderr().write_all(notice.as_bytes()).unwrap();
}

#[test]
fn a_full_disk_stops_the_store_and_nothing_acknowledged_is_lost() {
    if env::var_os(INSIDE).is_some() {
        return;
    }
    let mut unshare = Command::new("unshare");
    unshare.args(["--user", "--map-root-user", "--mount"]);
    let may = |command: &mut Command| {
        command.stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|status| status.success())
    };
    if !may(Command::new("unshare").args(["--user", "--map-root-user", "--mount", "true"])) {
        skipped("this machine allows no mount namespaces");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let output = unshare
        .arg(env::current_exe().unwrap())
        .args(["--exact", "disk_full::inside", "--nocapture", "--test-threads=1"])
        .env(INSIDE, dir.path())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{said}\n{}", String::from_utf8_lossy(&output.stderr));
    println!("{}", said.lines().filter(|line| line.starts_with("filled")).collect::<Vec<_>>().join("\n"));
    assert!(said.contains("filled 40 disks"), "{said}");
}

/// Otherwise no space would be left for commits.
#[test]
fn rejects_a_snapshot_that_would_fill_the_disk() {
    let disk = Disk::new();
    let directory = Hooked::new(OnDisk(disk.clone()), |_, _| Ok(()));
    directory.free.store(1 << 20, Relaxed);
    let mut store = create_store(Options::default(), directory, GROUP);
    store.recover(GROUP).unwrap();
    let staged = || disk.list().unwrap().iter().any(|name| name.ends_with(".receiving"));
    // As much again is to be left.
    for (bytes, fits) in [(1 << 19, true), ((1 << 19) + 1, false)] {
        let begun =
            store.snapshots().receive(GROUP, &SnapshotInfo { snapshot: at(1, 5), bytes, checksum: 0 });
        assert_eq!((begun.as_ref().err().is_none_or(is_full), begun.is_ok(), staged()), (true, fits, fits));
    }
}

/// The log and other snapshots grow meanwhile, so the writer stops as soon as the remainder cannot fit.
#[test]
fn snapshot_is_aborted_when_free_space_runs_low() {
    const MIB: u64 = 1 << 20;
    let directory = Hooked::new(OnDisk::new(), |_, _| Ok(()));
    let free = directory.free.clone();
    let mut store = create_store(Options::default(), directory, GROUP);
    store.recover(GROUP).unwrap();
    let snapshots = store.snapshots();
    let part = vec![7; 9 * MIB as usize];
    let mut index = 0;
    // Half a MiB of 20 has come when it is looked first. How much is to come of one that is taken isn't known: it is looked again 1 MiB later. 8 stay for the log.
    for (taken, enough) in [(false, 28 * MIB), (true, 9 * MIB)] {
        for (room, fits) in [(enough, true), (enough - MIB, false)] {
            free.store(u64::MAX, Relaxed);
            // Another one each time: it would go on with the last.
            index += 1;
            let info = SnapshotInfo { snapshot: at(1, index), bytes: 20 * MIB, checksum: 0 };
            let begun =
                if taken { snapshots.take(GROUP, &at(1, index)) } else { snapshots.receive(GROUP, &info) };
            let mut writer = begun.unwrap();
            free.store(room, Relaxed);
            // Whoever receives syncs it as often as it likes.
            let mut parts = part.chunks(MIB as usize / 2);
            let written = parts.try_for_each(|part| writer.write(part).and_then(|()| writer.sync()));
            assert_eq!(written.is_ok(), fits, "taken: {taken}, {room}: {written:?}");
            assert!(written.err().is_none_or(|error| is_full(&error)));
        }
    }
}

/// Partial snapshots can be recreated, so opening deletes them to make room.
#[test]
fn opens_on_a_disk_filled_by_partial_snapshots() {
    let disk = Disk::new();
    let mut store = create_store(Options::default(), OnDisk(disk.clone()), GROUP);
    commit_first(&mut store, GROUP, None, commands(1, 1, 0));
    let info = SnapshotInfo { snapshot: at(1, 9), bytes: 1 << 20, checksum: 0 };
    let _received = stage(&store, GROUP, &info, &[7; 100_000]);
    let mut taken = store.snapshots().take(GROUP, &at(1, 9)).unwrap();
    taken.write(&[7; 100_000]).unwrap();
    // Killed: nobody tidies up.
    let image = disk.copy();
    let staged = |disk: &Disk| disk.list().unwrap().iter().filter(|name| name.contains("ing")).count();
    assert_eq!(staged(&image), 2);
    let looks = image.clone();
    let directory = Hooked::new(OnDisk(image.clone()), move |doing, name| {
        let full = doing == "write" && name == "quorate.store" && staged(&looks) > 0;
        if full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    });
    directory.free.store(0, Relaxed);
    let mut store = RedbStore::open_on(Options::default(), directory, IDENTITY).unwrap();
    assert_eq!(store.recover(GROUP).unwrap().last, Index(1 + 1));
}

/// Not a test: the part that runs inside the mount namespace.
#[test]
fn inside() {
    let Some(dir) = env::var_os(INSIDE) else { return };
    let dir = Path::new(&dir);
    let mut acknowledged = 0;
    for round in 0..40_u64 {
        // Another size each time, so that the disk is full at another point of a write.
        let size = format!("size={}k", 900 + 4 * round);
        let mount = |args: &[&str]| {
            assert!(Command::new(args[0]).args(&args[1..]).arg(dir).status().unwrap().success());
        };
        mount(&["mount", "-t", "tmpfs", "-o", &size, "tmpfs"]);
        acknowledged += fill(dir, round);
        mount(&["umount"]);
    }
    println!("\nfilled 40 disks; {acknowledged} commits were acknowledged on them");
}

fn commands(seq: u64, first: u64, round: u64) -> Run {
    let len = 1 + (seq * 7919 + round * 104_729) % 30_000;
    let commands: Vec<Vec<u8>> = (0..1 + seq % 3)
        .map(|n| format!("{seq}.{n};").bytes().cycle().take(len as usize).collect())
        .collect();
    Run::commands(Term(1), Index(first), &commands).unwrap()
}

fn is_full(error: &Error) -> bool {
    let mut source: Option<&dyn std::error::Error> = Some(error);
    while let Some(error) = source {
        if error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::StorageFull) {
            return true;
        }
        source = error.source();
    }
    error.to_string().contains("No space left")
}

fn fill(dir: &Path, round: u64) -> u64 {
    let ballast = dir.join("ballast");
    fs::write(&ballast, vec![1; 300_000]).unwrap();
    let home = dir.join("store");
    // What is in the journal needs its place twice when the store is opened.
    let options = Options::default().journal_bytes(64 << 10);
    let mut store = RedbStore::create_with(options, &home, IDENTITY, &[(GROUP, voters(&[1, 2, 3]))]).unwrap();
    let mut incarnation = store.recover(GROUP).unwrap().incarnation;
    let mut log: Vec<Bytes> = Vec::new();
    let append = |store: &mut RedbStore, log: &mut Vec<Bytes>, incarnation: Incarnation, seq: u64| {
        let mut made = write(GROUP, incarnation, seq);
        if seq == 1 {
            made.hard_state = Some(HardState { term: Term(1), vote: None });
        }
        let run = commands(seq, log.len() as u64 + 1, round);
        made.entries.push(run.clone());
        store.commit(&[made])?;
        log.extend(run.entries().map(|entry| entry.payload));
        Ok::<_, Error>(())
    };
    // A snapshot that doesn't fit does no harm, but to itself.
    append(&mut store, &mut log, incarnation, 1).unwrap();
    let at = Snapshot { last: LogId::new(Term(1), Index(1)), membership: voters(&[1, 2, 3]) };
    let mut snapshot = store.snapshots().take(GROUP, &at).unwrap();
    let error = (0..).find_map(|_| snapshot.write(&[7; 50_000]).err()).unwrap();
    assert!(is_full(&error) && error.to_string().contains("writing a snapshot"), "{error}");
    assert!(snapshot.publish().is_err());
    assert_eq!(store.snapshots().list(GROUP).unwrap(), []);
    // Nor does one that a peer sends.
    let ahead = Snapshot { last: LogId::new(Term(1), Index(99)), ..at };
    let info = SnapshotInfo { snapshot: ahead, bytes: 10 << 20, checksum: 0 };
    let received: Result<(), Error> = store.snapshots().receive(GROUP, &info).and_then(|mut writer| {
        loop {
            writer.write(&[7; 50_000])?;
        }
    });
    assert!(received.is_err_and(|error| is_full(&error)));
    let left = fs::read_dir(&home).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert_eq!(left.filter(|name| name.ends_with(".receiving")).count(), 0);

    let mut seq = 2;
    let error = loop {
        match append(&mut store, &mut log, incarnation, seq) {
            Ok(()) => seq += 1,
            Err(error) => break error,
        }
    };
    assert!(is_full(&error), "round {round}: {error:?}");
    assert!(matches!(append(&mut store, &mut log, incarnation, seq), Err(Error::Stopped { .. })));
    drop(store);
    let acknowledged = seq - 1;
    // Started again on a disk that is still full, it works, or says so again.
    match RedbStore::open(&home, IDENTITY).and_then(|mut store| store.recover(GROUP).map(drop)) {
        Ok(()) => {}
        Err(error) => assert!(is_full(&error), "round {round}: {error:?}"),
    }
    // Room is made.
    fs::remove_file(&ballast).unwrap();
    let mut store = RedbStore::open(&home, IDENTITY).unwrap();
    let recovered = store.recover(GROUP).unwrap();
    let found = read_log(&store, GROUP, Index(0), recovered.last).unwrap();
    let found: Vec<Bytes> = found.into_iter().map(|(_, _, payload)| payload).collect();
    // What was under way may be there, whole.
    let under_way: Vec<Bytes> =
        commands(seq, log.len() as u64 + 1, round).entries().map(|entry| entry.payload).collect();
    let whole = found == log || found == [&log[..], &under_way[..]].concat();
    assert!(whole, "round {round}: {} entries, {} acknowledged", found.len(), log.len());
    log = found;
    incarnation = recovered.incarnation;
    for seq in 1..4 {
        append(&mut store, &mut log, incarnation, seq).unwrap();
    }
    store.close().unwrap();
    acknowledged
}
