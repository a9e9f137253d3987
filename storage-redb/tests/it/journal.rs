//! Append-only commits go to the journal first, which is observable only in their cost.

use quorate_core::{
    ENTRY_HEADER, GroupId, HardState, Index, Load, LoadId, Loaded, LogReader as _, NodeId, Run, Store, Term,
};
use quorate_storage_conformance::{Disk, Event, Left, Rng};
use quorate_storage_redb::{Error, Inspection, Options, RedbStore};

use crate::common::{
    IDENTITY,
    contents::{Files, SECTOR},
    create_store,
    on_disk::OnDisk,
    read_log, voters, write,
};

const GROUP: GroupId = GroupId(1);
const STORE: &str = "quorate.store";
const FRONT: usize = 16 << 10;

fn options(journal: u32) -> Options {
    Options::default().journal_bytes(journal)
}

/// A new store, with its group recovered.
fn create(disk: &Disk, journal: u32) -> RedbStore {
    let mut store = create_store(options(journal), OnDisk(disk.clone()), GROUP);
    store.recover(GROUP).unwrap();
    store
}

fn open(disk: &Disk, options: Options) -> Result<RedbStore, Error> {
    RedbStore::open_on(options, OnDisk(disk.clone()), IDENTITY)
}

/// Commits one entry after the other, the first of them `first`; each of another size.
fn commit(store: &mut RedbStore, seqs: std::ops::Range<u64>, first: u64) {
    for (seq, index) in seqs.zip(first..) {
        let mut made = write(GROUP, quorate_core::Incarnation(1), seq);
        if seq == 1 {
            made.hard_state = Some(HardState { term: Term(1), vote: Some(NodeId(2)) });
        }
        let command = vec![index as u8; (index * 37 % 300) as usize];
        made.entries.push(Run::commands(Term(1), Index(index), &[command]).unwrap());
        store.commit(&[made]).unwrap();
    }
}

fn lengths(store: &RedbStore, last: u64) -> Vec<u64> {
    let log = read_log(store, GROUP, Index(0), Index(last)).unwrap();
    log.into_iter().map(|(_, _, payload)| payload.len() as u64).collect()
}

fn expected(last: u64) -> Vec<u64> {
    (1..=last).map(|index| index * 37 % 300).collect()
}

#[test]
fn small_commit_writes_only_the_journal_and_a_watermark() {
    let disk = Disk::new();
    let mut store = create(&disk, 64 << 10);
    commit(&mut store, 1..3, 1);
    let before = Files::of_disk(&disk);
    commit(&mut store, 3..4, 3);
    let changed = Files::of_disk(&disk).changed_since(&before);
    let places: Vec<usize> = changed.iter().map(|(_, sector)| sector * SECTOR).collect();
    assert!((2..=4).contains(&places.len()), "{places:?}");
    assert!(places.iter().all(|at| (4096..FRONT + (64 << 10)).contains(at)), "{places:?}");
}

#[test]
fn a_large_commit_is_written_once() {
    let disk = Disk::new();
    let mut store = create(&disk, 1 << 20);
    commit(&mut store, 1..3, 1);
    let journal = |disk: &Disk| Files::of_disk(disk).0[STORE][FRONT..FRONT + (1 << 20)].to_vec();
    let before = journal(&disk);
    let mut large = write(GROUP, quorate_core::Incarnation(1), 3);
    large.entries.push(Run::commands(Term(1), Index(3), &[vec![3; 100_000]]).unwrap());
    store.commit(&[large]).unwrap();
    assert!(journal(&disk) == before, "it went past the journal");
    assert_eq!(lengths(&store, 3), [37, 74, 100_000]);
}

#[test]
fn log_reads_span_the_journal_and_the_database() {
    let disk = Disk::new();
    // Full every dozen commits.
    let mut store = create(&disk, 4096);
    for round in 0..20 {
        commit(&mut store, 1 + round * 5..6 + round * 5, 1 + round * 5);
        let last = (round + 1) * 5;
        assert_eq!(lengths(&store, last), expected(last));
        // As a killed process leaves it, and again without ever having been closed.
        let left = Files::of_disk(&disk).disk();
        for _ in 0..2 {
            let mut store = open(&left, options(4096)).unwrap();
            let recovered = store.recover(GROUP).unwrap();
            assert_eq!(
                (recovered.last, recovered.hard_state),
                (Index(last), HardState { term: Term(1), vote: Some(NodeId(2)) })
            );
            assert_eq!(lengths(&store, last), expected(last));
        }
    }
}

#[test]
fn loads_respect_the_byte_limit_with_and_without_a_journal() {
    for journal in [0, 64 << 10] {
        let disk = Disk::new();
        let mut store = create(&disk, journal);
        for index in 1..=4 {
            let mut made = write(GROUP, quorate_core::Incarnation(1), index);
            made.hard_state = (index == 1).then_some(HardState { term: Term(1), vote: None });
            made.entries.push(Run::commands(Term(1), Index(index), &[[7; 10 - ENTRY_HEADER]]).unwrap());
            store.commit(&[made]).unwrap();
        }
        // Each is of 10 bytes.
        for (first, last, max_bytes, count) in [
            (1, 4, 40, 4),
            (1, 4, 39, 3),
            (1, 4, 20, 2),
            (1, 4, 19, 1),
            (1, 4, 0, 1),
            (2, 3, 100, 2),
            (4, 4, 10, 1),
        ] {
            let load = Load { id: LoadId::default(), first: Index(first), last: Index(last), max_bytes };
            let Loaded::Entries(runs) = store.reader().load(GROUP, &load).unwrap() else {
                panic!("compacted")
            };
            let found: u64 = runs.iter().map(Run::count).sum();
            assert_eq!(found, count, "{load:?} with a journal of {journal} bytes");
        }
    }
}

#[test]
fn opening_in_two_phase_mode_replays_the_journal() {
    let disk = Disk::new();
    let mut store = create(&disk, 64 << 10);
    commit(&mut store, 1..9, 1);
    let left = Files::of_disk(&disk).disk();
    let mut store = open(&left, options(64 << 10).two_phase(true)).unwrap();
    assert_eq!(store.recover(GROUP).unwrap().last, Index(8));
    assert_eq!(lengths(&store, 8), expected(8));
}

#[test]
fn cleanly_closed_store_does_not_need_its_journal() {
    let disk = Disk::new();
    let mut store = create(&disk, 64 << 10);
    commit(&mut store, 1..9, 1);
    store.close().unwrap();
    let mut left = Files::of_disk(&disk);
    left.0.get_mut(STORE).unwrap()[FRONT..FRONT + (64 << 10)].fill(0);
    let mut store = open(&left.disk(), options(64 << 10)).unwrap();
    assert_eq!(store.recover(GROUP).unwrap().last, Index(8));
    assert_eq!(lengths(&store, 8), expected(8));
}

#[test]
fn inspection_reads_the_journal_of_an_unclosed_store() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = RedbStore::create(dir.path(), IDENTITY, &[(GROUP, voters(&[1, 2, 3]))]).unwrap();
    store.recover(GROUP).unwrap();
    commit(&mut store, 1..9, 1);
    drop(store);
    for _ in 0..2 {
        let inspection = Inspection::of(dir.path()).unwrap();
        assert!(inspection.is_sound(), "{inspection:?}");
        assert_eq!((inspection.groups[0].last.index, inspection.groups[0].entries), (Index(8), 8));
    }
}

/// The journal continues from a commit that the database lacks.
#[test]
fn detects_a_database_older_than_its_journal() {
    let disk = Disk::new();
    let mut store = create(&disk, 4096);
    let database = FRONT + 4096;
    let mut next = 1;
    let mut until_taken_over = || {
        loop {
            let before = Files::of_disk(&disk);
            commit(&mut store, next..next + 1, next);
            next += 1;
            let now = Files::of_disk(&disk);
            if now.changed_since(&before).iter().any(|(_, sector)| sector * SECTOR >= database) {
                return now;
            }
        }
    };
    // The journal is empty, so its watermark says no more than the database has.
    let older = until_taken_over();
    until_taken_over();
    commit(&mut store, next..next + 1, next);
    let mut mixed = Files::of_disk(&disk);
    let (file, old) = (mixed.0.get_mut(STORE).unwrap(), &older.0[STORE]);
    file.truncate(old.len());
    file[database..].copy_from_slice(&old[database..]);
    // With the old watermark as well, so that nothing but the journal knows.
    file[4096..FRONT].copy_from_slice(&old[4096..FRONT]);
    let error = open(&mixed.disk(), options(4096)).unwrap_err();
    assert!(matches!(error, Error::Lost(_)), "{error}");
}

/// A power failure keeps a commit but loses the two watermarks before it. The next open then crashes at every point.
#[test]
fn interrupted_open_can_be_retried() {
    let disk = Disk::new();
    let mut store = create(&disk, 64 << 10);
    commit(&mut store, 1..4, 1);
    let watermarks = Files::of_disk(&disk).0[STORE][4096..FRONT].to_vec();
    commit(&mut store, 4..6, 4);
    let mut left = Files::of_disk(&disk);
    left.0.get_mut(STORE).unwrap()[4096..FRONT].copy_from_slice(&watermarks);
    let disk = left.disk();
    disk.record();
    drop(open(&disk, options(64 << 10)).unwrap());
    disk.freeze();
    let trace = disk.take_trace();
    let (mut replay, mut rng, mut images) = (trace.replay(), Rng::new(3), 0);
    loop {
        for kind in [Left::Nothing, Left::All, Left::Some(50)] {
            let image = replay.image(kind, &mut rng);
            let mut store =
                open(&image, options(64 << 10)).unwrap_or_else(|error| panic!("{kind:?}: {error}"));
            assert_eq!(store.recover(GROUP).unwrap().last, Index(5));
            assert_eq!(lengths(&store, 5), expected(5));
            images += 1;
        }
        if replay.step(&mut rng).is_none() {
            break;
        }
    }
    assert!(images > 20, "{images}");
}

/// A record as the store writes them: the group is in this term, and has voted for nobody. Then come so many writes of nothing.
fn record(number: u64, term: u64, more: usize) -> Vec<u8> {
    let mut rest = [number, GROUP.0].map(u64::to_le_bytes).concat();
    rest.push(1);
    rest.extend_from_slice(&term.to_le_bytes());
    // No vote, no entries.
    rest.extend_from_slice(&[0; 12]);
    for _ in 0..more {
        rest.extend_from_slice(&GROUP.0.to_le_bytes());
        rest.extend_from_slice(&[0; 5]);
    }
    let front = [8 + rest.len() as u32, crc32c::crc32c(&rest)].map(u32::to_le_bytes).concat();
    [front, rest].concat()
}

/// How long the first record of the journal is.
fn first_record(files: &Files) -> usize {
    let (len, _) = files.0[STORE][FRONT..].split_first_chunk().unwrap();
    u32::from_le_bytes(*len) as usize
}

/// A client's command looks like the next record, and lies at the offset where that record would begin.
#[test]
fn command_payload_is_never_parsed_as_a_journal_record() {
    const JOURNAL: u32 = 4096;
    // The record before it ends in the middle of a sector, or about where one ends. With 95 writes more it is of 1,280 bytes: the lowest of its length is a zero
    // anyway.
    for (len, more) in [10].into_iter().chain(412..422).flat_map(|len| [(len, 0), (len, 95)]) {
        let disk = Disk::new();
        let append = |store: &mut RedbStore, index: u64, payload: Vec<u8>| {
            let mut made = write(GROUP, store.recover(GROUP).unwrap().incarnation, 1);
            made.entries.push(Run::commands(Term(1), Index(index), &[payload]).unwrap());
            store.commit(&[made]).unwrap();
        };
        let mut store = create_store(options(JOURNAL), OnDisk(disk.clone()), GROUP);
        append(&mut store, 1, [vec![1; len], record(7, 99, more)].concat());
        // This is commit 4, the next recovery 5, and the next entry 6.
        store.close().unwrap();
        let before = Files::of_disk(&disk);
        let mut store = open(&disk, options(JOURNAL)).unwrap();
        append(&mut store, 2, vec![2; len]);
        drop(store);
        let whole = Files::of_disk(&disk);
        // The power has failed while it was written: its own sectors are there, and none behind them.
        let mut torn = whole.clone();
        let behind = FRONT + first_record(&whole).next_multiple_of(SECTOR)..FRONT + JOURNAL as usize;
        torn.0.get_mut(STORE).unwrap()[behind.clone()].copy_from_slice(&before.0[STORE][behind]);
        for left in [whole, torn] {
            let mut store = open(&left.disk(), options(JOURNAL)).unwrap();
            let found = store.recover(GROUP).unwrap();
            assert_eq!((found.hard_state.term, found.last), (Term(0), Index(2)), "{len} bytes, {more} more");
        }
    }
}

/// The record is intact and in sequence, but no correct node could have written it.
#[test]
fn record_that_changes_the_vote_is_reported_as_damage() {
    let disk = Disk::new();
    let mut store = create(&disk, 4096);
    commit(&mut store, 1..2, 1);
    drop(store);
    let end = FRONT + first_record(&Files::of_disk(&disk));
    disk.open(STORE).unwrap().write_at(end as u64, &record(4, 1, 0)).unwrap();
    let error = open(&disk, options(4096)).unwrap_err();
    assert!(matches!(error, Error::Damaged(_)) && error.to_string().contains("changes the vote"), "{error}");
}

#[test]
fn commit_hints_cost_no_sync_and_survive_a_crash() {
    // Without a journal, and with one that fills up several times.
    for journal in [0, 4096] {
        let syncs = [false, true].map(|hinted| {
            let disk = Disk::new();
            let mut store = create(&disk, journal);
            disk.record();
            for index in 1..=60 {
                commit(&mut store, index..index + 1, index);
                if hinted {
                    store.set_commit_hint(GROUP, Index(index));
                }
                let idle = index % 3 == 0;
                if idle {
                    store.settle().unwrap();
                }
                // The second open finds what the first one moved from the journal to the database.
                let crashed = disk.copy();
                for _ in (0..2).filter(|_| hinted) {
                    let store = open(&crashed, options(journal)).unwrap();
                    assert_eq!(store.commit_hint(GROUP), Index(if idle { index } else { index - 1 }));
                    assert_eq!(lengths(&store, index), expected(index));
                }
            }
            let (trace, mut rng) = (disk.take_trace(), Rng::new(1));
            let mut replay = trace.replay();
            let events = std::iter::from_fn(|| replay.step(&mut rng));
            events.filter(|event| matches!(event, Event::Io(kind) if kind.is_sync())).count()
        });
        // One for each of 60 commits and 20 idle moments. redb adds one when it resizes its file.
        assert!(syncs.iter().all(|count| (80..=82).contains(count)), "{syncs:?}");
    }
}

#[test]
fn a_failed_sync_names_the_next_step_once() {
    let disk = Disk::new();
    let mut store = create(&disk, 4096);
    disk.freeze();
    // The error itself, and the refusal that follows it.
    for _ in 0..2 {
        let error = store.settle().unwrap_err().to_string();
        assert_eq!(error.matches("restart the machine first").count(), 1, "{error}");
    }
}
